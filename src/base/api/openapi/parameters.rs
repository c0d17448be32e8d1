//! The parameters of operations: in the path, the query and the header.

use serde_json::{Value, json};

#[derive(Clone, Copy)]
pub(super) struct Parameter {
    place: &'static str,
    name: &'static str,
    schema_type: &'static str,
    description: &'static str,
    is_required: bool,
    values: Values,
}

/// The values of its type that a parameter accepts.
#[derive(Clone, Copy)]
enum Values {
    Any,
    Words(&'static [&'static str]),
    /// Numbers, with both ends included.
    Between(u64, u64),
    /// Texts that match a regular expression as a whole.
    Pattern(&'static str),
}

impl Parameter {
    const fn new(
        place: &'static str,
        name: &'static str,
        schema_type: &'static str,
        description: &'static str,
    ) -> Self {
        Self { place, name, schema_type, description, is_required: false, values: Values::Any }
    }

    const fn accepts(self, values: Values) -> Self {
        Self { values, ..self }
    }

    pub(super) const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub(super) fn to_json(self) -> Value {
        let Self { place, name, schema_type, description, is_required, values } = self;
        let mut schema = match values {
            Values::Any => json!({}),
            Values::Words(words) => json!({ "enum": words }),
            Values::Between(minimum, maximum) => json!({ "minimum": minimum, "maximum": maximum }),
            Values::Pattern(pattern) => json!({ "pattern": format!("^(?:{pattern})$") }),
        };
        schema["type"] = schema_type.into();
        json!({ "in": place, "name": name, "description": description, "required": is_required, "schema": schema })
    }
}

/// The largest number that every reader of JSON keeps exactly.
const REVISIONS: Values = Values::Between(0, (1 << 53) - 1);
const NUMBER: Values = Values::Pattern("[0-9]{1,19}");
/// A revision, or a time in UTC. The sidecar also accepts some other spellings of times and durations.
const MOMENT: Values = Values::Pattern(concat!(
    "[0-9]{1,19}|2[0-9]{3}-((0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)",
    "T([01][0-9]|2[0-3])(:[0-5][0-9]){2}(\\.[0-9]{1,9})?Z",
    "|20([02468][048]|[13579][26])-02-29T([01][0-9]|2[0-3])(:[0-5][0-9]){2}(\\.[0-9]{1,9})?Z",
));
/// A key of the store: up to 4096 bytes, of which a character may need four.
const STORE_KEY: Values = Values::Pattern(r"[ -~]{1,4096}|[^\x00-\x1f\x7f-\x9f]{1,1024}");

pub(super) const VERBOSE: Parameter = Parameter::new("query", "verbose", "boolean", "Lists each check.");
pub(super) const OBSERVATIONS: Parameter =
    Parameter::new("query", "observations", "boolean", "Adds what the diagnosis was made from.");
pub(super) const DRY_RUN: Parameter =
    Parameter::new("query", "dry_run", "boolean", "Only validates and compares.");
pub(super) const FORCE: Parameter = Parameter::new(
    "query",
    "force",
    "boolean",
    "Makes the change even if a sidecar rejects it, or if it names services that are not in the mesh.",
);
pub(super) const MESSAGE: Parameter =
    Parameter::new("query", "message", "string", "Reason for the change, for the history.");
pub(super) const CONCERNED: Parameter = Parameter::new(
    "query",
    "concerned",
    "boolean",
    "Asks only the sidecars that the change at `revision` concerns. The others have the state `elsewhere`.",
);
pub(super) const FORCE_REMOVAL: Parameter = Parameter::new(
    "query",
    "force",
    "boolean",
    "Removes the canary even if instances that it now excludes would then get requests.",
);
pub(super) const IF_REVISION: Parameter = Parameter::new(
    "query",
    "if_revision",
    "integer",
    "Makes the change only if the last change had this revision. With 0, only if the key or entry does not exist.",
).accepts(REVISIONS);
pub(super) const AT: Parameter =
    Parameter::new("query", "at", "string", "A revision, or a time (RFC 3339). Default: now.")
        .accepts(MOMENT);
pub(super) const FROM: Parameter = Parameter::new(
    "query",
    "from",
    "string",
    "A revision, or a time (RFC 3339). Default: the oldest known revision.",
)
.accepts(MOMENT);
pub(super) const TO: Parameter =
    Parameter::new("query", "to", "string", "A revision, or a time (RFC 3339). Default: now.")
        .accepts(MOMENT);
pub(super) const LIMIT: Parameter =
    Parameter::new("query", "limit", "integer", "Most items in a list, up to 1000.")
        .accepts(Values::Between(1, 1000));
pub(super) const AFTER_REVISION: Parameter = Parameter::new(
    "query",
    "after",
    "integer",
    "List the earliest changes after this revision instead. The list ends with a whole revision, and so may exceed `limit`.",
)
.accepts(REVISIONS);
pub(super) const ENTRY: Parameter =
    Parameter::new("query", "key", "string", "Key of one entry, such as `routes/shop`. Default: all.");
pub(super) const REVISION: Parameter = Parameter::new(
    "query",
    "revision",
    "integer",
    "The revision to wait for. Default: the one that this sidecar applies.",
)
.accepts(REVISIONS);
pub(super) const WAIT: Parameter = Parameter::new(
    "query",
    "wait",
    "string",
    "How long to wait, with a unit, such as `30s`; at most a minute.",
)
.accepts(Values::Pattern("([0-5]?[0-9]{1,4}|60000)ms|([0-5]?[0-9]|60)s|1m"));
pub(super) const KEY: Parameter =
    Parameter::new("query", "key", "string", "The key. A read has one of `key`, `prefix` and `watch`.")
        .accepts(STORE_KEY);
pub(super) const PREFIX: Parameter = Parameter::new(
    "query",
    "prefix",
    "string",
    "Lists the keys with this prefix. Can be combined with `limit` and `after`.",
);
pub(super) const WATCH: Parameter = Parameter::new(
    "query",
    "watch",
    "string",
    "Waits for changes of the keys with this prefix; needs `after`, and can be combined with `wait`.",
);
pub(super) const AFTER: Parameter = Parameter::new(
    "query",
    "after",
    "string",
    "With `prefix`: `next` of the previous page. With `watch`: a revision.",
)
.accepts(STORE_KEY);
pub(super) const LEVEL: Parameter = Parameter::new(
    "query",
    "level",
    "string",
    "`strong`, `lease`, `eventual`, `at_least:REVISION` or `within:5s`. In a leaderless \
     keyspace `quorum`, `session` or `eventual`.",
)
.accepts(Values::Pattern(
    "strong|lease|eventual|quorum|session|at_least:[0-9]{1,19}|within:[0-9]{1,9}(ms|s|m|h)",
));
pub(super) const WRITE_LEVEL: Parameter = Parameter::new(
    "query",
    "level",
    "string",
    "Only in a leaderless keyspace: how many replicas confirm the write.",
)
.accepts(Values::Words(&["quorum", "session", "eventual"]));
pub(super) const SESSION: Parameter = Parameter::new(
    "query",
    "session",
    "string",
    "In a leaderless keyspace: `session` of the previous response.",
);
pub(super) const STALE: Parameter =
    Parameter::new("query", "stale", "boolean", "Reads this server's replica, without asking the leader.");
pub(super) const RECIPIENT: Parameter = Parameter::new(
    "query",
    "recipient",
    "string",
    "Encrypts for this public key instead of the recovery keys, so that `outrigger raft snapshot save` can add the files of the server.",
);
pub(super) const BY: Parameter =
    Parameter::new("query", "by", "string", "A row for each `service` (default), `route` or `instance`.")
        .accepts(Values::Words(&["service", "route", "instance"]));
pub(super) const CALLER: Parameter = Parameter::new("query", "from", "string", "Only this calling service.");
pub(super) const CALLED: Parameter = Parameter::new("query", "to", "string", "Only this called service.");
/// The session, then the filter.
pub(super) const TAP: [Parameter; 11] = [
    Parameter::new("query", "session", "string", "`session` of the previous response.").accepts(NUMBER),
    CALLER,
    CALLED,
    Parameter::new("query", "node", "string", "Only at this member."),
    Parameter::new("query", "direction", "string", "Only `inbound` or `outbound`.")
        .accepts(Values::Words(&["inbound", "outbound"])),
    Parameter::new("query", "route", "string", "Only this route."),
    Parameter::new("query", "method", "string", "Only this method."),
    Parameter::new("query", "path", "string", "Only paths with this prefix."),
    Parameter::new("query", "status", "string", "Only this status, such as `503` or `5xx`.")
        .accepts(Values::Pattern("[1-5]([0-9]{2}|xx)")),
    Parameter::new("query", "failed", "boolean", "Only failed requests."),
    Parameter::new(
        "query",
        "slower",
        "string",
        "Only requests that took at least this long, such as `200ms`.",
    )
    .accepts(Values::Pattern("[0-9]{1,9}(ms|s|m|h)")),
];
/// The parameter at the end of `path`.
pub(super) fn name_in(path: &str) -> Parameter {
    let (description, values) = match path.split('/').nth(2) {
        Some("kv") => ("Number of the lease.", NUMBER),
        Some("mesh") => ("Request ID or trace ID.", Values::Pattern("[!-~]{1,128}")),
        Some("policies") => {
            ("Name of the service, or `*` for all.", Values::Pattern(r"[a-zA-Z0-9._-]{1,64}|\*"))
        }
        Some("canaries") => ("Name of the service.", Values::Pattern("[a-zA-Z0-9._-]{1,64}")),
        _ => ("Name of the entry or rollout.", Values::Pattern("[a-zA-Z0-9._/-]{1,64}")),
    };
    Parameter::new("path", "name", "string", description).accepts(values).required()
}
pub(super) const IF_MATCH: Parameter =
    Parameter::new("header", "If-Match", "string", "Like `if_revision`, with the revision in double quotes.")
        .accepts(Values::Pattern("\"[0-9]{1,19}\""));
pub(super) const IDEMPOTENCY_KEY: Parameter = Parameter::new(
    "header",
    "Idempotency-Key",
    "string",
    "Makes a write safe to repeat: within 15 minutes, it happens once.",
)
.accepts(Values::Pattern("[!#-~]{1,255}|\"[ !#-\\[\\]-~]{1,255}\""));
pub(super) const NOT_A_FORM: Parameter = Parameter::new(
    "header",
    "X-Outrigger",
    "string",
    "Send `1`. Needed unless the request has `Content-Type: application/json`.",
)
.accepts(Values::Words(&["1"]));
