//! Stable codes of all findings, with the explanations that `outrigger check --explain` prints. OR1xx are syntax and
//! types, OR2xx are semantics, OR3xx are warnings. A code is never reused with another meaning.

/// Kind of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Code {
    id: &'static str,
    explanation: &'static str,
}

impl Code {
    /// Returns the public code, such as `OR104`.
    pub const fn id(self) -> &'static str {
        self.id
    }

    /// Returns the meaning, the reason and the remedy.
    pub const fn explanation(self) -> &'static str {
        self.explanation
    }

    /// Whether an entry with this error is applied all the same, once it is stored.
    pub fn is_fault(self) -> bool {
        [
            DEAD_CONDITION,
            PATH_WILDCARD,
            DEAD_DENIAL,
            DENIAL_WITHOUT_MTLS,
            UNCHECKED_DENIAL,
            OPEN_CORS,
            REGEX_BUDGET,
        ]
        .contains(&self)
    }

    /// Returns the code with this ID, ignoring case.
    pub fn find(id: &str) -> Option<Self> {
        ALL.iter().find(|code| code.id.eq_ignore_ascii_case(id)).copied()
    }
}

macro_rules! codes {
    ($($name:ident = $id:literal, $explanation:literal;)*) => {
        $(pub(super) const $name: Code = Code { id: $id, explanation: $explanation };)*
        /// All codes, in ascending order.
        pub(super) const ALL: &[Code] = &[$($name),*];
    };
}

codes! {
    UNREADABLE = "OR100", "The text cannot be a configuration: it is larger than 4 MiB, not UTF-8, nested \
        deeper than 128 levels, or has more than 500000 values. These limits protect a running sidecar from \
        a file that was overwritten with something else. Check that the path is correct.";
    SYNTAX = "OR101", "The text is not valid YAML. The position is where the parser stopped; the mistake is \
        there or shortly before it. Common causes are wrong indentation, a missing colon, an unclosed quote \
        or bracket, or an unquoted value that contains `: `, ` #`, `{` or `[`. Quote the value when in \
        doubt.";
    UNSUPPORTED_YAML = "OR102", "YAML anchors, aliases, tags, merge keys, compound keys and multiple \
        documents in one file are not supported. They make a configuration hard to read, and aliases can \
        expand a small file into a huge one. Write the value out, or put common values under `defaults`.";
    DUPLICATE_KEY = "OR103", "The same key appears twice in one mapping. YAML parsers disagree on which one \
        wins, so both are rejected. Delete one, or merge their contents.";
    UNKNOWN_KEY = "OR104", "The key is unknown in this section. Unknown keys are never ignored, because a \
        misspelled limit would then silently have no effect. The notes list the valid keys; spelling is \
        snake_case.";
    RESERVED_KEY = "OR105", "The key is reserved for a later version of Outrigger and has no effect yet. It is \
        rejected instead of ignored, because it could be a protection that you rely on. Remove it.";
    MISSING_KEY = "OR106", "A required key is missing. The message names the key and the help shows an \
        example.";
    WRONG_TYPE = "OR107", "The value has the wrong type: for example a list instead of a text, a number \
        instead of a text (quote it), or nothing after the colon. An empty value is not an empty text; write \
        `\"\"` for that.";
    BAD_QUANTITY = "OR108", "Durations and sizes need a unit. Durations: `h`, `m`, `s`, `ms`, as in `1h30m`, \
        `15s` or `500ms`. Sizes: `B`, `KB`, `KiB`, `MB`, `MiB`, `GB`, `GiB`, as in `60KiB`. Shares: a number with a \
        percent sign, as in `5%`.";
    UNKNOWN_WORD = "OR109", "The value is not one of the allowed words. The notes list them all.";
    RESERVED_WORD = "OR110", "The value is reserved for a later version of Outrigger. It is rejected instead of \
        replaced by something similar. The notes list the values that this version supports.";
    OUT_OF_RANGE = "OR111", "The number or duration is out of range; the message gives the limits.";
    MALFORMED = "OR112", "The text does not have the required format: an address (`ip:port` or \
        `unix:/absolute/path`), a name, a path that starts with `/`, a header name or value, a host, a \
        method. The message names the format, the help shows an example.";
    SUBSTITUTION = "OR113", "`${env:NAME}` inserts an environment variable and `${file:/path}` the content of \
        a file without its last newline. The variable must be set, and the file must be readable and at most \
        64 KiB. Otherwise the configuration is rejected: an empty secret is worse than a failed start. Write \
        `$${` for a literal `${`.";
    CHOICE = "OR114", "Exactly one of several keys is required, but none or more than one is set. For \
        example, a route has one of `service`, `split`, `redirect` and `direct_response`.";
    UNKNOWN_SERVICE = "OR201", "A route sends requests to a service that is not defined under `services`. All \
        requests on this route would fail. Define the service, or correct the name.";
    DUPLICATE_NAME = "OR202", "Two routes, or two rules of `intentions`, have the same name. Names are labels \
        of metrics and logs, so they must be unique. The default name of a rule is its position in the list, \
        `rule-1`. The default name of a route is its service with its position in the list, `api-1`.";
    DUPLICATE_ENDPOINT = "OR203", "The same address appears twice in the endpoints of a service. It would be \
        counted, checked and loaded twice. Use a higher `weight` to send it more requests.";
    NO_WEIGHT = "OR204", "All weights of a `split` are 0, so no service would receive requests. Set at least \
        one weight above 0.";
    HASH_ON_MISSING = "OR205", "`ring_hash`, `maglev` and `jump_hash` need a hash key: set `hash_on` to one \
        of `header`, `cookie`, `path`, `query` or `source_address`.";
    HASH_ON_UNUSED = "OR206", "The key belongs to another load-balancing policy: `hash_on` and `max_load` to \
        the hashing policies (`ring_hash`, `maglev`, `jump_hash`), `full_scan` to `least_request`. Choose \
        one of these policies, or remove the key.";
    ADDRESS_CLASH = "OR207", "Two listeners would bind the same port of the same address. The second one \
        could not start.";
    ADMIN_EXPOSED = "OR208", "The admin API can read and change the configuration. On loopback (127.0.0.0/8 \
        or ::1) only this machine can reach it, and on a Unix socket (`unix:/path`, mode 0600) only its \
        owner; on any other address `admin.token` is required. For scrapers and probes, use \
        `admin.metrics_address`: it can be any address and only serves `/metrics`, `/livez` and `/readyz`.";
    BAD_REGEX = "OR209", "The regular expression does not compile, or its compiled form is larger than 5 MiB. \
        The syntax is that of Rust's regex crate: like Perl's, without look-around and backreferences. \
        Expressions must match the whole value; `^` and `$` are not needed.";
    PER_TRY_TOO_LONG = "OR210", "`retry.per_try_timeout` is longer than the `timeout` of the whole request, \
        which includes all attempts, so it could never expire. Set it to `timeout` divided by the number of \
        attempts, or raise `timeout`.";
    CHECK_TIMEOUT = "OR211", "The timeout of a health check is as long as the interval between two checks, or \
        longer, so checks could overlap or be delayed. Make `timeout` smaller than `interval`.";
    FORBIDDEN_HEADER = "OR212", "This header defines the framing of the message or applies to a single \
        connection (RFC 9110 section 7.6.1). The proxy sets it; a changed value could make two parties \
        disagree on where a message ends. For the Host header use `rewrite.host`.";
    PLAINTEXT = "OR213", "Sidecars use mutual TLS for their connections. Each one needs a certificate, a \
        private key and the trusted roots: set them in `mtls.ca`, and create them with `outrigger ca`. To \
        run a mesh in plaintext, set `mtls: { mode: disabled }` explicitly. Only a plain proxy, which has no \
        application and is in no mesh, needs no `mtls`.";
    BAD_STATUS = "OR214", "This action cannot send the status: redirects use 301, 302, 303, 307 or 308, \
        direct responses 200 to 599.";
    LOOP = "OR215", "The proxy would send requests to one of its own listeners in a loop, until a limit is \
        reached. Set the address of the application or of the other service.";
    PREFIX_REWRITE = "OR216", "`path_prefix` in a rewrite or redirect replaces the part of the path that the \
        route matched, so the route needs `match.path_prefix`. Use `path` to replace the whole path.";
    PARTIAL_PERSISTENCE = "OR217", "A server of the store keeps its identity in `mesh.data_dir`, and its votes and \
        log in `store.data_dir`. A server that keeps its identity but loses its log could vote twice in one \
        term, and acknowledged writes could be lost. Keep both or neither: without both, it is a new server \
        after each start.";
    STORE_EXPOSED = "OR218", "Anyone who can reach the port of the store can change the configuration that \
        all sidecars share. With mutual TLS only members of the mesh have access; without it everyone on the \
        network has. Enable `mtls`, or let the store listen on loopback, which only this machine can reach.";
    FIXED_IN_POD = "OR219", "The settings of a pod change its identity, its role in the mesh, or an address that \
        its firewall rules and probes rely on. The identity follows from the ServiceAccount, and other members \
        accept no other one. Remove the key from the annotation `outrigger.dev/settings`, or from \
        `sidecar.settings` of the chart.";
    VISITORS = "OR220", "The outbound listener and TCP listeners are for the application: their clients make calls in the \
        name of this service. The outbound listener also serves every shared route, and obeys headers such as \
        `x-request-timeout-ms`. This listener has an address of the network, `tls`, `proxy_protocol` or `trusted_hops`, so \
        others can use it. Give visitors a listener under `listeners.http`, which serves only the routes that name it. If \
        you trust everybody who can connect, write `clients: trusted`.";
    PUBLISHED = "OR221", "The inbound listener forwards to the application, and its default address is `0.0.0.0:15006`. \
        Without strict mutual TLS, everybody on the network could call an application that listens only on loopback. \
        Write `listeners.inbound.address` to say where it is published, or `listeners.inbound.enabled: false`.";
    NOT_TCP = "OR230", "A service with `protocol: tcp` receives a byte stream, so requests cannot be routed \
        to it. A listener under `listeners.tcp` forwards a byte stream, so it cannot use an HTTP service, \
        which has its own retries, limits and timeouts. Correct the name, or the `protocol` of the service.";
    UNKNOWN_LISTENER = "OR231", "`listeners` of a route names the listeners that serve it: `outbound`, or those under \
        `listeners.http`. One with `service` takes no routes of its own: it is a local port, whose requests are routed \
        like the application's calls to that service. Correct the name, or add the listener.";
    HIDDEN_REJECTION = "OR236", "The route rejects or redirects requests, but another one has precedence and \
        forwards all of them, so they would be served. The path counts before other conditions: give both routes \
        the same kind of path, and put the narrower one first. `outrigger check --routes` prints the order.";
    UNKNOWN_ROLE = "OR240", "A rule of `intentions` refers to a role that is not defined under \
        `intentions.roles`. Without its permissions, the rule can neither allow nor deny anything. Define \
        the role, or correct the name.";
    NEEDS_HTTP = "OR241", "The application uses `protocol: tcp`: its connections are forwarded as a byte stream, \
        so there is no token to verify (`intentions.jwt`) and no request to authorize \
        (`intentions.ext_authz`). Rules about callers also apply to connections. Set `service.protocol` to \
        the protocol of the application, or remove the key.";
    DEAD_CONDITION = "OR242", "The condition needs something that no request has when it is compared: a line \
        break (`>` and `|` of YAML keep the last one, `>-` does not), a space, a query or `..` in a path, or the \
        method `*`. Or every request meets it: an empty prefix, or an empty list such as `hosts: []`, which \
        templates write when a value is not set. Follow the hint.";
    PATH_WILDCARD = "OR243", "`*`, `{id}` and `:id` are wildcards only where a match denies a request. Programs \
        disagree on what they match, so a route, a role or a rule that allows must say it exactly: with \
        `path_prefix` for all paths below a path, and with `path_regex` for other patterns and for these \
        characters themselves.";
    DEAD_DENIAL = "OR244", "The exceptions of a rule that denies leave out all of its callers or all of its \
        requests, so it protects nothing. Make the exception narrower, or remove the rule.";
    DENIAL_WITHOUT_MTLS = "OR245", "The rule denies callers by their identity, but without mTLS all callers are \
        `anonymous`, so it protects nothing. Enable `mtls`, or use `source: anonymous`.";
    UNCHECKED_DENIAL = "OR246", "The sidecar never sees what this would deny: claims without `intentions.jwt`, an \
        identity of a trust domain that is not in `mtls.federates_with`, a port that is not captured, or the \
        requests of a sidecar without `listeners.inbound`. For a shared rule that is meant for several services \
        this is a warning, because it may work at the others.";
    OPEN_TOKENS = "OR247", "`intentions.jwt` must say what it lets through. Each issuer needs `audiences`: an \
        issuer also signs tokens for other applications, and only `audiences: any` accepts those. One issuer \
        needs `required`: `true` rejects requests without a token, and `false` serves them.";
    OPEN_CORS = "OR248", "With `allow_credentials`, a page of an allowed origin can read whatever the user of \
        the browser may read. So `allow_origins` cannot have `*`, `https://*` or a whole top-level domain. List \
        your own origins, or remove `allow_credentials`.";
    REGEX_BUDGET = "OR249", "The regular expressions would take too much memory together: 192 MiB in a file, \
        32 MiB in the shared routes and the rules for several services, or 16 MiB in the shared rules for one \
        service. An ordinary one takes 5 to 20 KiB. A count such as `{1,4096}` multiplies that; write `+` instead.";
    RECORD = "OR250", "A shared entry in the store is invalid: its `name` differs from its key, its \
        `destination` does not match service names, a rule in the file has the same name, or the entries \
        exceed the limits of a sidecar (1000 entries, 1 MiB). The entry is rejected, and everything else is \
        applied. Write it again, or remove it.";
    NOT_IN_MESH = "OR251", "A shared entry refers to something that is not in the mesh: no member is an instance \
        of the service, or none has the tags of the `subset`. If requests would fail, or if the name looks \
        like a misspelling of another one, the entry is rejected unless `--force` is used; otherwise it is \
        written with this warning. In a file, the name of a service that is discovered in the mesh looks \
        like a misspelling of one under `services`.";
    YAML_WORD = "OR301", "YAML 1.1 parsers read this unquoted word as a boolean or a number (`on`, `yes`, \
        `012`, `22:22`), YAML 1.2 parsers as text. Outrigger reads it as text; other tools that use this \
        file may not. Quote it.";
    LONG_IDLE = "OR302", "Idle connections to a service are kept for longer than 60 s. Most servers close \
        idle connections after 60 s or less; a request that is sent while the server closes its connection \
        fails. Stay below the idle timeout of the server.";
    PERMISSIVE = "OR303", "With `mtls.mode: permissive`, callers without a certificate are accepted as \
        anonymous, in addition to authenticated callers. This mode is for the migration of a mesh to mTLS. \
        When `outrigger_mtls_plaintext_connections_total` no longer increases, switch to `strict`.";
    NO_EFFECT = "OR304", "Another key, or its default, leaves this key without effect. The message names both, and \
        the help says what to change. For example, `panic_threshold` keeps the only endpoint of a service in use, \
        so its circuit breaker cannot open unless `panic_threshold` is 0.";
    NO_INTENTIONS = "OR305", "With mTLS, callers are rejected unless a rule under `intentions` allows them, and \
        there are no rules: every request from another service would get a 403 reply. Add rules for the \
        callers of this service; `intentions: { rules: [{ source: \"*\", action: allow }] }` allows every \
        member of the mesh. For a sidecar that only makes calls and receives none, set `intentions: { rules: \
        [] }`.";
    ADMIN_PLAINTEXT = "OR306", "The admin API does not support TLS, so anyone on the network path can read \
        the token and use it. Listen on loopback or on a Unix socket and connect through an encrypted \
        channel (an SSH tunnel, `kubectl port-forward`), or limit the address to a trusted network.";
    LOOKALIKE = "OR308", "Word processors and web pages replace spaces, quotation marks and dashes with other \
        characters. They look alike, but YAML treats them as letters: `“secret”` is two letters longer than \
        `secret`. Use the ordinary character, or put the whole value between `\"` if the character is \
        intended. A space at the end of a file with a password is part of the password, too.";
    SHADOWED = "OR310", "No request can reach this route: another one has precedence and matches all of its \
        requests. The path counts before other conditions: a route with `path_prefix: /` wins over every route \
        without a path, so give both the same kind of path. Among equals the earlier route wins, so put the \
        narrower one first. `outrigger check --routes` prints the order.";
    EMPTY_SUBSET = "OR311", "A route selects endpoints with tags that no endpoint of the service has. Its \
        requests fail, or go to any endpoint if the service has `subset_fallback: any`. Correct the tags of \
        the route or of the endpoints.";
    SHADOWED_RULE = "OR320", "This rule never decides a request: an earlier rule with the same source and \
        action matches all of its requests, or a rule that denies all requests of the same source overrides \
        it. Delete one of the two, or make it narrower.";
    NO_IDENTITIES = "OR321", "The rule matches callers by identity, but without mTLS all callers are \
        `anonymous`, so the rule allows nobody. Use `source: \
        anonymous` while `mtls.mode` is `disabled`.";
    ALLOWS_BY_DEFAULT = "OR322", "Callers without a matching rule have full access, including unexpected \
        ones. Keep `default_action: deny`, and add rules for the callers.";
    ONLY_AUDITED = "OR323", "Nothing is rejected: requests pass even if the rules or `ext_authz` deny them, \
        or if their token is invalid or missing. These requests are counted and logged. Use this mode to \
        test rules. Set `mode: enforce` when `outrigger_authz_decisions_total{action=\"audit_deny\"}` has \
        the expected values.";
    NEVER_MATCHES = "OR324", "The condition is about a header that sidecars remove (`te`, `transfer-encoding`, \
        `authorization` with `forward_token: false`), add (`x-request-id`) or compare in lower case (`upgrade`), \
        so it does not match what the client has sent. Or `except.sources` has `*`, which leaves out every service. \
        Or a rule allows only some requests, and the application has `protocol: tcp`. \
        Remove the condition, or follow the hint.";
    NOT_FEDERATED = "OR325", "The rule has an identity of another trust domain, but this sidecar does not \
        have the roots of that domain: certificates from it are rejected before the rules are evaluated. Set \
        the file with the roots in `mtls.federates_with`, or correct the identity.";
    WILDCARD = "OR326", "`$remote_addr` and `%[src]` are variables in other programs, but in the value of a \
        header they are sent as text.";
    CLOSES_CONNECTIONS = "OR330", "The rule denies some requests, but the application has `protocol: tcp`. The \
        sidecar cannot tell what a connection carries, so it closes all connections of the rule's callers. If that \
        is intended, remove the conditions. Otherwise limit the rule with `destination`, `only` or `ports`.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_unique_ascending_and_found_in_any_case() {
        assert!(ALL.windows(2).all(|pair| pair[0].id < pair[1].id));
        assert_eq!(Code::find("or104"), Some(UNKNOWN_KEY));
        assert_eq!(Code::find("OR999"), None);
    }
}
