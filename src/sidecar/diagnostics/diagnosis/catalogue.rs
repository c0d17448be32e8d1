//! All conditions. `OUTRIGGER_UPDATE=1 cargo test -p outrigger-diagnostics` writes their comments to docs/reference/status.md.

use outrigger_types::text_enum;

text_enum! {
    #[derive(PartialOrd, Ord)]
    pub(crate) enum Severity {
        /// Requests fail, or written data may be lost.
        Error = "error",
        /// A failure with limited impact so far, or an imminent failure.
        Warning = "warning",
        /// No request and no stored data is at risk.
        Note = "note",
        /// Part of normal life: a note at its sidecar, and shown for the mesh only if a problem follows from it.
        Passing = "passing",
        /// Shown only if a problem follows from it.
        Hidden = "hidden",
        /// Never shown.
        Clue = "clue",
    }
}

text_enum! {
    /// The questions that the status answers first: whether the application can be called, whether it can call its services, and
    /// whether the store works.
    pub(crate) enum Concern {
        Inbound = "inbound",
        Outbound = "outbound",
        Shared = "shared",
    }
}

/// Where a condition appears besides the status.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Record {
    /// In the metric and in the log.
    Logged,
    /// In the metric. The code that meets it has logged it with more details.
    Counted,
    /// Nowhere, because it is no condition of one sidecar.
    Unrecorded,
}

pub(crate) struct Entry {
    pub(crate) name: &'static str,
    pub(crate) severity: Severity,
    pub(crate) concerns: &'static [Concern],
    pub(crate) record: Record,
    /// The fixed part of its message. `{}` stands for the subject.
    pub(super) text: &'static str,
    /// `NODE` stands for the instance, and `SERVICE` for the called service, or else for that of the instance.
    pub(super) remedy: &'static str,
}

macro_rules! catalogue {
    ($($section:literal {$(
        $(#[doc = $meaning:literal])+
        $kind:ident = $name:literal, $severity:ident, [$($concern:ident),*], $record:ident, $text:expr, $remedy:expr;
    )+})+) => {
        /// A condition. Of two that explain each other, the earlier is the cause.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Kind { $($($kind,)+)+ }

        impl Kind {
            pub(crate) const ALL: &[Self] = &[$($(Self::$kind,)+)+];
            /// The sections of the reference, with the meaning of each condition.
            #[cfg(test)]
            pub(super) const SECTIONS: &[(&str, &[(Self, &str)])] = &[$(($section, &[$((Self::$kind, concat!($($meaning),+)),)+]),)+];

            pub(crate) fn entry(self) -> &'static Entry {
                static ENTRIES: &[Entry] = &[$($(Entry {
                    name: $name,
                    severity: Severity::$severity,
                    concerns: &[$(Concern::$concern),*],
                    record: Record::$record,
                    text: $text,
                    remedy: $remedy,
                },)+)+];
                &ENTRIES[self as usize]
            }
        }
    };
}

catalogue! {
    "The local application" {
        /// No process listens at `service.address`, or the process refuses connections.
        ApplicationUnreachable = "application-unreachable", Error, [Inbound], Logged, "the application refuses connections at",
            "start the application, or correct `service.address`";
        /// The application fails the health check in `service.health_check`.
        ApplicationUnhealthy = "application-unhealthy", Error, [Inbound], Logged, "the application fails its health check: ",
            "check the application's log; `service.health_check` defines the check";
        /// Kubernetes considers this pod not ready, so its Services send it no traffic.
        PodNotReady = "pod-not-ready", Error, [Inbound], Counted,
            "Kubernetes takes this pod for not ready, so its Services send it nothing",
            "`kubectl describe pod` shows the probe that fails";
        /// At least 5 % of the recent requests, and at least five, got a 5xx or no complete response. It ends below half of that.
        ApplicationFailing = "application-failing", Warning, [Inbound], Logged, "",
            "the mesh cannot tell whether the cause is in the application or in something that it uses; read its log";
        /// The median latency is five times its usual value, and at least 0.2 s above it. A latency that lasts becomes usual within an
        /// hour.
        ApplicationSlow = "application-slow", Warning, [Inbound], Logged, "the application is slow",
            "check what the application waits for: its database, other services, the CPU";
        /// Three requests have [had no response](#single-endpoints) for 5 s, or clients gave up at least half of the recent requests
        /// after a wait of at least 1 s.
        ApplicationHanging = "application-hanging", Error, [Inbound], Logged, "the application hangs, or is too slow for its callers: ",
            "check whether the application runs, and what it waits for";
        /// In the last 10 minutes, the [list of allowed hosts](egress.md) denied a call, and it would do so again. The entry names the
        /// hosts and the fix.
        HostsDenied = "hosts-denied", Warning, [], Logged, "the list of allowed hosts denies", "";
        /// In the last 24 hours, the application called hosts that only `egress.mode: audit` allows. The entry names them.
        HostsAudited = "hosts-audited", Note, [], Logged, "the list of allowed hosts would deny", "";
        /// The service has a list of allowed hosts, but calls to them are not captured. For the list of `*` on a sidecar without
        /// capture, this is a note.
        HostsUnchecked = "hosts-unchecked", Warning, [], Logged,
            "the list of allowed hosts has no effect, because no connections are captured",
            "set `listeners.transparent: true` and run `outrigger iptables apply -c FILE`, or remove `egress`";
        /// In the last minute, a member called an address of this machine that [is not
        /// announced](capture.md#further-and-floating-addresses). The call came in plaintext, which strict mutual TLS rejects.
        AddressUnannounced = "address-unannounced", Warning, [Inbound], Logged,
            "in plaintext, which strict mutual TLS rejects: the mesh does not know that this machine has that address",
            "call another address, or move this one to a network interface; a member announces up to 8 further addresses, none of \
             loopback or of a bridge for containers, and fewer if it has many tags";
        /// In the last minute, this machine called an address that [stays closed](capture.md#members-that-are-away) while its strict
        /// member is away.
        AddressClosed = "address-closed", Warning, [Outbound], Logged,
            "calls to {} fail: it is the address of a strict member that is away, and gets no plaintext",
            "start the sidecar of NODE; if that machine has gone for good, `outrigger members remove SERVICE/NODE` opens the address";
        /// Without capture, the application listens at an address that other machines can call, so they can bypass the sidecar. If
        /// that is intended, or a firewall closes the port, list it in `mtls.open_ports`. In a pod, this is a note.
        ApplicationExposed = "application-exposed", Warning, [], Logged,
            ", where callers bypass mutual TLS and the access rules, unless a firewall stops them", "";
        /// This sidecar has recently denied a caller. For fewer than five requests, or if others of that caller are allowed, this is a
        /// note. `status --all` shows it as `calls-denied`.
        CallersDenied = "callers-denied", Warning, [], Counted, "", "";
        /// In the last 70 s, strict mutual TLS rejected one client without a certificate of the mesh at least three times.
        ClientsRejected = "clients-rejected", Note, [], Counted, "and was rejected because it has no certificate of the mesh",
            "if it should get in, give it a sidecar, or set `mtls.mode: permissive` and allow the caller `anonymous`; for a health \
             check, list its path in `mtls.probes`";
    }
    "The sidecar and its machine" {
        /// The sidecar rejects all requests, because it is out of memory or a worker thread is stuck.
        Overloaded = "overloaded", Error, [Inbound, Outbound], Counted,
            "all requests are rejected: the sidecar is out of memory, or a worker is stuck",
            "give the sidecar more memory or CPU, or reduce its load; `overload` has the limits";
        /// In the last 10 s, the sidecar has used more than 90 % of its limit of open files. It [closes idle
        /// connections](limits.md#idle-connections-make-room), and new clients may wait.
        DescriptorsLow = "descriptors-low", Warning, [Inbound, Outbound], Logged,
            "the sidecar is near its limit of open files: it closes idle connections, and new clients may wait",
            "raise the hard limit of open files, for example with `LimitNOFILE` or `ulimit -n`";
        /// In the last 10 s, a client has found a listener at its `max_connections`. The client replaced an idle connection, or was
        /// rejected.
        ListenerFull = "listener-full", Warning, [Inbound, Outbound], Logged,
            "a listener has reached `max_connections`: new clients replace idle HTTP connections, or are rejected",
            "raise `max_connections` of the listener, or find the client that keeps so many connections";
        /// The firewall rules of [capture](capture.md) are gone, or a [test connection](capture.md#tests-of-the-rules) has got past
        /// them. The message names the ports that it has reached.
        CaptureMissing = "capture-missing", Error, [Outbound], Logged,
            "the firewall redirects nothing: mutual TLS and access rules do not protect this machine's ports, its programs call \
             others in plaintext, and names of the mesh do not resolve",
            "restart the sidecar's unit, or run `outrigger iptables apply -c FILE`; then find the program that removes firewall rules";
        /// The kernel [does not track](capture.md#untracked-connections) connections that should be captured, so they are dropped.
        /// The message names the ports, and a rule that may be the cause.
        CaptureUntracked = "capture-untracked", Error, [], Logged, "", "";
        /// The application listens, but does not answer a test connection that the sidecar has opened as for a member.
        CaptureBlocked = "capture-blocked", Error, [Inbound], Logged,
            "members do not reach port {}: a test connection from the sidecar got no answer",
            "let the firewall accept all packets on the loopback interface, and check that the application accepts connections";
        /// The kernel's [table of connections](capture.md#the-table-of-connections) is at least 90 % full.
        ConntrackFull = "conntrack-full", Warning, [], Logged, "; at that limit it drops new ones, captured or not",
            "raise `net.netfilter.nf_conntrack_max` with `sysctl`, on the host if this is a container";
        /// In the last 10 minutes, the firewall has stopped the plaintext call of a [container](capture.md#containers-on-the-machine)
        /// to a member that would have rejected it.
        ContainersStopped = "containers-stopped", Warning, [], Logged,
            "a container on a bridge has called a member that requires mutual TLS; such calls are not captured, and were stopped here",
            "";
        /// [`listeners.preserve_source`](capture.md#preserve-the-source-address) lacks its capability or its rules, some members or
        /// ports are not captured, or the machine's [outbound rules](capture.md#outbound-rules) block a test call. The message says
        /// which.
        CaptureIncomplete = "capture-incomplete", Warning, [], Logged, "",
            "give the sidecar CAP_NET_RAW, and run `outrigger iptables apply -c FILE`; `outrigger iptables status -c FILE` shows what \
             is missing";
        /// The sidecar is [not ready](lifecycle.md#ready) yet. The message says what it is waiting for.
        Starting = "starting", Warning, [], Counted, "the sidecar is not ready: it waits for ",
            "fix the reported cause; the sidecar then becomes ready by itself";
        /// Somebody has taken the instance out of service with `outrigger drain`.
        Drained = "drained", Warning, [Inbound], Counted, "`outrigger drain` has asked callers to use other instances",
            "when the application runs again, run `outrigger drain --cancel` on that machine";
        /// The sidecar or its pod is shutting down.
        Stopping = "stopping", Passing, [], Counted, "the instance is shutting down", "start it again, or another instance";
        /// The sidecar has just started. It rejects clients until it has read the access rules from the store.
        RulesAwaited = "rules-awaited", Error, [Inbound], Counted,
            "clients are rejected until the authorization rules are read from the store",
            "restore the store; clients are accepted once its rules are read";
        /// A disk that the sidecar writes to has less than 1 % and less than 16 MiB of free space. This includes the disks of its log
        /// files.
        DiskFull = "disk-full", Error, [Shared], Logged, "",
            "free disk space; until there is space, lines of logs are dropped, files wait to be saved, and a server of the store is \
             inactive";
        /// A disk that the sidecar writes to has less than 5 % and less than 1 GiB of free space.
        DiskLow = "disk-low", Warning, [], Logged, "", "free disk space";
        /// The sidecar cannot [save a file](store-recovery.md#a-sidecar-cannot-save-its-files) that it needs at its next start, such as
        /// its rules, its bans or its certificate. It tries again twice a second.
        FilesUnsaved = "files-unsaved", Warning, [], Counted, "`{}` is not saved: ",
            "free disk space, or fix the reported cause; the sidecar then saves the file by itself, so restart it only after that";
        /// The configuration file is missing, unreadable or invalid. The sidecar keeps its previous configuration.
        ConfigurationRefused = "configuration-refused", Warning, [], Counted, "",
            "correct the file (`outrigger check` there shows the errors); until then the previous configuration is used";
        /// Some changed keys of the configuration file take effect only after a restart.
        RestartAwaited = "restart-awaited", Note, [], Counted, "these changed keys require a restart: ",
            "restart the sidecar at a convenient time";
        /// Another version of the program is installed, but the sidecar still runs the old one. The package does not
        /// [restart a sidecar](lifecycle.md#upgrades-and-open-connections) that has open TCP connections or tunnels.
        RestartDue = "restart-due", Warning, [], Counted, "a restart is due, because another program is installed; ",
            "restart the sidecar when its clients can connect again; stop a node of a cluster, such as a broker, before its sidecar";
        /// This sidecar [ignores](shared-configuration.md#when-an-entry-is-rejected-or-ignored) a shared route, rule, policy or limit.
        /// The message says why.
        SharedLeftOut = "shared-left-out", Warning, [Shared], Counted, "the shared entry `{}` is rejected by this sidecar: ",
            "correct the entry, or the local configuration that it requires";
        /// A shared entry is in use, but [does not do what it says](access.md#rules-that-cannot-work), such as a deny rule that can
        /// never match. The message says what to write.
        SharedFaulty = "shared-faulty", Warning, [], Logged, "the shared entry `{}` does not do what it says: ",
            "correct the entry, or remove it";
        /// In the last 20 s, this server could not reach the Kubernetes API, lacked a permission, or could not save the data that it
        /// read there.
        KubernetesFailing = "kubernetes-failing", Warning, [Shared], Counted, "",
            "check the API server and the ClusterRole `outrigger`; running pods use what they know";
        /// For 20 s, the sidecars of some pods have run without being members, for example because the mesh was [founded
        /// anew](kubernetes.md#when-servers-are-down). The leader of the servers reports it.
        PodsOutsideMesh = "pods-outside-mesh", Warning, [], Logged,
            "the sidecars of these pods run, but are no members of this mesh, so calls to and from them fail; they may belong to an \
             earlier mesh: ",
            "if this mesh was founded anew, replace these pods, for example with `kubectl rollout restart`; otherwise run `outrigger \
             status` in their sidecars";
        /// One node or zone of Kubernetes has most voters of the store, although they [could be
        /// spread](kubernetes-clusters.md#nodes-and-zones). The leader of the servers reports it.
        ServersCrowded = "servers-crowded", Warning, [], Logged, "one failure can stop the store: ",
            "delete the last of these pods, so that it starts elsewhere; if its volume ties it to that place, delete its \
             PersistentVolumeClaim with it";
        /// Calls to a Service arrive at the address of a pod, and a test shows that the node [replaces
        /// ClusterIPs](kubernetes-clusters.md#cilium) inside `connect()`.
        ServicesBypassed = "services-bypassed", Warning, [], Logged,
            "the node replaces ClusterIPs before the sidecar sees them, so routes, policies and load balancing do not apply to \
             Services such as ",
            "set `socketLB.hostNamespaceOnly=true` in the chart of Cilium, and restart its agents; with another network plug-in, turn \
             off its load balancing at `connect()`";
        /// The trace collector [is unavailable or rejects spans](tracing.md#when-the-collector-is-unavailable). The message has the
        /// reason.
        SpanExportFailing = "span-export-failing", Note, [], Counted, "spans do not reach ",
            "check the collector and `telemetry.tracing.export`; requests are not affected";
    }
    "Certificates and tokens" {
        /// The clock of a machine [differs from that of the mesh](certificates.md#wrong-clocks) by more than four minutes. The
        /// machine and the servers report it.
        ClockWrong = "clock-wrong", Warning, [], Logged, "",
            "correct the clock of NODE (`timedatectl set-ntp true`); its sidecar then recovers by itself";
        /// The sidecar's certificate, or an intermediate certificate in its chain, has expired or is not valid yet. The condition also
        /// appears when the SPIFFE agent withdraws the sidecar's identity.
        CertificateInvalid = "certificate-invalid", Error, [Inbound, Outbound, Shared], Counted, "",
            "renew the certificate with `outrigger cert renew`, write new files, or register the identity with the SPIFFE agent again; \
             if it should be valid, correct the clock";
        /// The sidecar's certificate is revoked, as after `members remove`. The sidecar is then not ready, unless it only has the word
        /// of other members.
        CertificateRevoked = "certificate-revoked", Error, [Inbound, Outbound, Shared], Logged, "",
            "if this is a mistake, issue a new certificate; with the built-in authority, a new join token";
        /// A certificate for TLS outside the mesh, or an intermediate certificate of it, has expired. `subject` begins with its
        /// configuration key.
        CertificateFileExpired = "certificate-file-expired", Error, [], Logged, "",
            "write new files; they are used without a restart";
        /// A certificate, an intermediate certificate, a root or a revocation list [expires soon](certificates.md#what-expires), and
        /// has not been replaced.
        CertificateExpiring = "certificate-expiring", Warning, [], Logged, "the certificate was not renewed",
            "renew it with `outrigger cert renew`, or write new files; for a root of the built-in authority, run `outrigger ca \
             rotate`";
        /// On a server: the invitation of a group of machines [expires soon or runs out of uses](certificates.md#what-expires), or has
        /// just done so.
        InvitationExpiring = "invitation-expiring", Warning, [], Logged, "", "";
        /// On a server: the key of an operator [expires soon](certificates.md#what-expires).
        OperatorExpiring = "operator-expiring", Warning, [], Logged, "", "";
        /// No server of the built-in authority renews the certificate. The message counts down to [its
        /// expiry](certificates.md#without-servers).
        CertificateNotRenewed = "certificate-not-renewed", Warning, [], Logged, "no server renews the certificate",
            "start or restore a server before then, or fix the cause that `certificate-renewal-failed` names";
        /// The sidecar could not get a new certificate or trust bundle, or the certificate files are unusable. It keeps its current
        /// certificate.
        CertificateRenewalFailed = "certificate-renewal-failed", Warning, [], Counted,
            "cannot update the certificate or the trust bundle: ",
            "fix the reported cause; the current certificate is used while it is valid";
        /// The sidecar's own certificate was issued under a root that the sidecar does not trust. Members that trust the same roots as
        /// this sidecar reject the certificate.
        CertificateUntrusted = "certificate-untrusted", Note, [], Logged,
            "the certificate of this sidecar is not signed by any of its own trusted roots",
            "add its root to the trust bundle; members with the same roots reject it";
        /// On a server: a removed server has the key of a root that is still trusted. [Rotate the
        /// root](certificates.md#rotate-the-root).
        RootExposed = "root-exposed", Warning, [], Logged,
            "a removed server has the key of a trusted root, and could sign a certificate for any service",
            "rotate the root with `outrigger ca rotate`, and then take a new backup";
        /// The sidecar has no keys to verify the JWTs of an issuer, so it rejects all tokens of that issuer.
        TokenKeysMissing = "token-keys-missing", Error, [Inbound], Counted, "cannot read the JWT keys of {}: ",
            "correct the file or URL of the keys; until then all JWTs of this issuer are rejected";
        /// The sidecar cannot read the new keys of a JWT issuer. It uses the last known keys.
        TokenKeysStale = "token-keys-stale", Warning, [], Counted, "cannot read the JWT keys of {}: ",
            "correct the file or URL of the keys; until then the last known keys are used";
    }
    "Services that the application calls" {
        /// A service has no endpoints: its DNS name does not resolve, or no member provides it. [A
        /// name](mesh.md#call-a-service-by-its-name) that this sidecar has never reached, and that no shared rule or rate limit
        /// mentions, counts from the third call. With
        /// `wait_for_instance`, having none is no problem until a request waits.
        ServiceUnknown = "service-unknown", Error, [Outbound], Logged, "",
            "start the service, or correct its name; `outrigger members` lists the members";
        /// All endpoints of a service are unavailable, or a Kubernetes Service has no ready pod.
        ServiceDown = "service-down", Error, [Outbound], Logged, "", "check the sidecars and applications of the service";
        /// Requests [wait](../guides/traffic/queue.md) for a first instance, or the queue has rejected three. Or for 15 s, new
        /// requests have waited for a slot, on average longer than they work and at least 0.1 s. An instance reports the clients that
        /// wait there. It is an error if requests fail because there is no instance.
        InstancesNeeded = "instances-needed", Warning, [Outbound], Logged, "", "";
        /// The `fault` of a route has delayed at least 5 % of the recent requests to a service, and at least three. With fewer, it is
        /// a note.
        CallsDelayed = "calls-delayed", Warning, [Outbound], Logged, "",
            "remove `fault` from the route when the test is over; `outrigger routes ls` shows it";
        /// A timeout of this sidecar ended at least 5 % of the recent requests to a service, and at least three.
        CallsTimedOut = "calls-timed-out", Warning, [Outbound], Logged, "", "raise the timeout, or make the service answer sooner";
        /// A route, a limit or the check of JWTs ended as many. A 4xx counts only if it began with a change, or if a service of the
        /// mesh gets little else.
        CallsRejected = "calls-rejected", Warning, [Outbound], Logged, "", TAP;
        /// Calls fail because one side speaks another protocol than the sidecar expects.
        ProtocolMismatch = "protocol-mismatch", Warning, [Outbound], Logged, "",
            "set `service.protocol` at the sidecars of `SERVICE`, or without them `protocol` at its callers: `protocol: tcp` if it \
             does not speak HTTP, `http2` if it speaks only that; a local port for HTTP belongs under `listeners.http`; otherwise check its log";
        /// Some endpoints of a service are unavailable.
        EndpointsOut = "endpoints-out", Warning, [Outbound], Logged, "", CHECK_ENDPOINT;
        /// At least 5 % of the recent requests to a service failed, or 25 % of the attempts, and at least five.
        ServiceFailing = "service-failing", Warning, [Outbound], Logged, "", TAP;
        /// A service is much slower than usual. The thresholds are those of `application-slow`.
        ServiceSlow = "service-slow", Warning, [Outbound], Logged, "`{}` is slow", TAP;
        /// The DNS name of a service no longer resolves, or [some of the DNS queries for it fail](configuration.md#dns-names). The
        /// sidecar uses the last known addresses.
        NameUnresolved = "name-unresolved", Warning, [Outbound], Counted, "`{}` uses its last known addresses: ",
            "correct the name or the DNS server; until then the last known addresses are used";
        /// The access control of a service denied at least 25 % of the recent requests, or of the recent TCP connections to one port,
        /// and at least five of them.
        CallsDenied = "calls-denied", Error, [Outbound], Logged, "", TAP;
        /// At least 25 % of the recent TCP connections to one port of a service, and at least five, failed before the application
        /// received a byte. Kubernetes Services without sidecars count, too. Other hosts outside the mesh do not.
        ConnectionsFailing = "connections-failing", Warning, [Outbound], Logged, "", TAP;
        /// A rate limit rejected at least 25 % of the recent requests to a service, and at least five. After a change of the limit, 5 %
        /// are enough.
        CallsLimited = "calls-limited", Warning, [Outbound], Logged, "",
            "send fewer requests, or raise the limit; `outrigger ratelimits ls` at the service shows it";
        /// The application cancelled at least 25 % of its recent requests to a service before the response, and at least five requests.
        CallsCancelled = "calls-cancelled", Warning, [Outbound], Logged, "",
            "compare the application's timeout with the latency in `outrigger top`";
        /// A recent request matched no route, or DNS had no address for its host. It is a warning if it began with a change of the
        /// routes.
        CallsUnrouted = "calls-unrouted", Note, [], Counted, "",
            "`outrigger tap --recent --status 404` shows them; each needs a route, a Service in Kubernetes, or with \
             `mesh.route_by_name` the name of a service";
        /// One endpoint [has stopped responding](#single-endpoints).
        EndpointHanging = "endpoint-hanging", Warning, [Outbound], Logged, "", CHECK_ENDPOINT;
        /// The last three requests to one endpoint failed, while another endpoint works.
        EndpointFailing = "endpoint-failing", Warning, [Outbound], Logged, "", CHECK_ENDPOINT;
        /// The last three responses of one endpoint each took at least 0.1 s, and at least five times as long as the responses of the
        /// other endpoints.
        EndpointSlow = "endpoint-slow", Warning, [Outbound], Logged, "", CHECK_ENDPOINT;
        /// One or two requests are waiting at an endpoint, or were slow there.
        EndpointLate = "endpoint-late", Note, [], Logged, "",
            "if this repeats, `outrigger tap --recent --slower 250ms` shows the requests";
    }
    "Membership" {
        /// The machine has lost an [address that the sidecar announces](mesh.md#addresses). The configuration names that address, or
        /// the machine has no other one. An address that the machine never had, as behind NAT, does not count.
        AddressGone = "address-gone", Error, [Inbound], Logged,
            "this machine no longer has the address {}, at which members call this sidecar",
            "restore the address; if the configuration names it, you can instead remove it there and restart the sidecar, which then \
             follows the address of the machine";
        /// No seed responds, the gossip key or `mesh.cluster` differs, another member has this name, or the others cannot reach
        /// `mesh.advertise`.
        MeshNotJoined = "mesh-not-joined", Error, [Outbound, Shared], Counted, "this sidecar cannot join its mesh: ",
            "change `mesh.node` if the name is taken; otherwise compare `join`, `cluster` and the gossip key in `mesh` with a sidecar \
             that has joined, and check that others reach this one at `mesh.advertise`";
        /// Most other members became unreachable at once, and this sidecar does not reach most servers. While it still reaches another
        /// machine, `status --all` names the lost members instead.
        MeshCutOff = "mesh-cut-off", Error, [Outbound], Counted,
            "most other members became unreachable at once: they have failed, or this sidecar is cut off from them",
            "`outrigger members` lists them; if they run, check the network and firewalls (UDP and TCP on the port of `mesh.bind`)";
        /// Other members [do not reach a port](mesh.md#blocked-ports) of this sidecar. The message names protocol, port and machines.
        PortBlockedIn = "port-blocked-in", Warning, [Inbound], Logged, "", OPEN_PORT;
        /// This sidecar does not reach a port of other members that are running. `status --all` shows both conditions as the cause
        /// `port-blocked`.
        PortBlockedOut = "port-blocked-out", Warning, [Outbound], Logged, "", OPEN_PORT;
        /// TCP sends at least 10 % of its recent segments to a live member again, or only small packets arrive there.
        LinkLossy = "link-lossy", Warning, [], Logged, "",
            "check the network between these machines, for example with `ping` and `ip -s link`";
        /// On a server: a sidecar runs, but its certificate has expired and [is not renewed](certificates.md#machines-that-return).
        MemberLockedOut = "member-locked-out", Warning, [], Logged, "runs, but is locked out",
            "run `outrigger invite SERVICE` on a server, and the line that it prints on NODE";
        /// On a server: an absent machine will soon need a new invitation [to return](certificates.md#machines-that-return).
        MemberExpiring = "member-expiring", Warning, [], Logged, "",
            "start the sidecar of NODE before then; if it is gone for good, run `outrigger members remove NODE` on a server that \
             has the operator token";
        /// Only in `status --all`: a member does not answer. Five minutes after its death this becomes a note, unless `member-absent`
        /// holds. A dead disposable member is named only if it explains another problem.
        MemberSilent = "member-silent", Warning, [], Unrecorded, "the sidecar does not answer: ", FIND_MEMBER;
        /// On a server: a [lasting machine](joining.md#lasting-and-disposable-members) is not in the mesh.
        MemberAbsent = "member-absent", Warning, [], Logged, "is absent: it has joined as a lasting machine, and has not been removed",
            FIND_MEMBER;
        /// This sidecar was started with [a copy of another member's files](mesh.md#copies-of-a-member). It stays out of the mesh until
        /// it is restarted.
        MemberIsCopy = "member-is-copy", Error, [Inbound, Outbound, Shared], Counted,
            "this sidecar was started with a copy of the files of the member",
            "stop this sidecar, empty its directories, and join with a new invitation; to move the member here instead, stop the \
             original and restart this sidecar";
        /// Another sidecar runs with a copy of this member's files. If that sidecar has the same member ID, it gets no requests. If
        /// only the certificate was copied, both sidecars report this condition.
        MemberCopied = "member-copied", Warning, [], Counted,
            "a sidecar at {} runs with a copy of this member's files; it gets no requests",
            "stop the copy, empty its directories, and let it join with a new invitation; if somebody else has the copy, remove this \
             member with `outrigger members remove`";
        /// At least half of the instances that share a [rate limit](rate-limits.md#bounds) do not respond. This instance keeps its last
        /// share of the limit.
        RateLimitCutOff = "rate-limit-cut-off", Warning, [], Logged, "the share of the rate limit `{}` stays at",
            "start the other instances, or restore the network; within 5 minutes this side takes the whole limit";
    }
    "The store" {
        /// The members use different stores, which the message names. [Keep only one store](store-recovery.md#the-mesh-has-two-stores).
        StoreSplit = "store-split", Error, [Shared], Counted, "",
            "keep one store; stop all members of the others, move their `store.data_dir` and `mesh.data_dir/founding` away, and start \
             them with `store.bootstrap_expect: 0`";
        /// This server has no store yet, and cannot [start one](store.md#the-first-start), or its service may not run servers. The
        /// message says what is missing.
        StoreNotStarted = "store-not-started", Warning, [Shared], Logged, "this server has no store and starts none: ",
            "start the missing servers and seeds; all need the same `mesh.join`, which must lead to the addresses that they advertise";
        /// This server has no contact with a quorum, so writes through it fail. Sidecars use the last known configuration.
        StoreNoQuorum = "store-no-quorum", Error, [Shared], Counted, "the store has NO QUORUM",
            "restart the other servers, or restore the network to them; only if most are lost permanently, recover from one disk with \
             `outrigger raft recover`";
        /// This sidecar has no replica, and has not reached etcd or a server with a quorum for 15 s; sooner with `mesh-cut-off`.
        StoreUnreachable = "store-unreachable", Error, [Shared], Counted,
            "no server of the store with a quorum responds; writes fail",
            "run `outrigger raft status` on a server of the store; until then the last known \
             configuration is used";
        /// Only in `status --all`: a member cannot use the store, and has missed a change that others apply.
        SharedOutdated = "shared-outdated", Warning, [], Unrecorded, "",
            "start a server that has the latest changes, or restore the network to it";
        /// Fewer voters run than `store.bootstrap_expect`, or fewer than three if the store has ever had three.
        StoreFewVoters = "store-few-voters", Warning, [Shared], Logged, "",
            "start or reconnect the missing servers, or add some with `outrigger invite --server`; for one that is not admitted, add \
             its service to `store.servers` on all servers";
        /// An error has stopped the store on this sidecar. Fix the cause that the message names, and restart the sidecar.
        StoreStopped = "store-stopped", Error, [Shared], Counted, "the store has stopped here: ",
            "fix the reported cause, then restart this sidecar";
        /// The disk of this server is full. Its sidecar reads and writes the store through the other servers, and rejoins when the disk
        /// has free space.
        StoreDiskFull = "store-disk-full", Error, [Shared], Counted, NO_REPLICA,
            "free space in `store.data_dir`; this server then rejoins by itself";
        /// `store.data_dir` is not writable, is open in another process, or belongs to another member.
        StoreDiskUnusable = "store-disk-unusable", Error, [Shared], Counted, NO_REPLICA,
            "fix the reported cause; the disk is retried without a restart";
        /// This release cannot read a file of the store, because another release wrote it.
        StoreOtherRelease = "store-other-release", Error, [Shared], Counted, NO_REPLICA,
            "start the version that wrote the file, or move the file away to get a new replica from the other servers";
        /// The Raft log of this server is missing, damaged or no longer valid. The server has not rejoined the store yet.
        StoreLogLost = "store-log-lost", Error, [Shared], Counted, NO_REPLICA,
            "keep most other servers running, so that this one can rejoin; without them, stop it and run `outrigger raft snapshot \
             restore`, or restore the file from a backup";
        /// The disk of a server has [returned to a snapshot](store-recovery.md#a-disk-went-back-in-time), and this server has not caught
        /// up with the others yet.
        StoreRolledBack = "store-rolled-back", Error, [Shared], Counted, "this server does not count as a voter of the store: ",
            "start the other voters, and it catches up by itself; if they are lost, stop the servers and run `outrigger raft recover` on \
             the one with the newest log";
        /// The store has lost writes that it had confirmed, because [disks went back in time](store-recovery.md#a-disk-went-back-in-time),
        /// or a private access rule in a restore. It lasts until an operator has run one of the two commands that it names.
        StoreWritesLost = "store-writes-lost", Error, [Shared], Logged,
            "the store went back in time, and has lost writes that it had confirmed; keys of applications may be missing or older",
            AFTER_A_LOSS;
        /// This sidecar [keeps shared entries](store-recovery.md#what-the-members-knew) that the store has lost, so it enforces other
        /// ones than the servers list. The message names them.
        SharedKept = "shared-kept", Warning, [Shared], Logged,
            "the store has lost changes, and this sidecar keeps its newer version of ", AFTER_A_LOSS;
        /// The named [quota](store-quotas.md) is used up. The store rejects writes that count towards this quota. Other quotas are not
        /// affected.
        StoreQuotaFull = "store-quota-full", Error, [Shared], Logged, "a quota of the store is full: ", QUOTA_REMEDY;
        /// At most 20 % of the named quota is left.
        StoreQuotaLow = "store-quota-low", Warning, [], Logged, "a quota of the store is almost used up: ", QUOTA_REMEDY;
        /// This server has no space left for [quorum keyspaces](store-keyspaces.md), so it rejects new keys in them.
        KeyspacesFull = "keyspaces-full", Error, [Shared], Logged, "; new keys are rejected",
            "delete unneeded keys, which frees their space after a day, or add servers";
        /// Less than 20 % of the space for quorum keyspaces is left.
        KeyspacesLow = "keyspaces-low", Warning, [], Logged, "",
            "delete unneeded keys, write fewer short-lived ones, or add servers";
        /// On a server: the last attempt to [back up the mesh](store-recovery.md#when-backups-stop) has failed.
        BackupFailed = "backup-failed", Warning, [], Logged, "the last backup has failed: ",
            "remove the cause, and run the backup job or `outrigger raft snapshot save FILE` again";
        /// On a server: the last backup, or a restore, is older than one and a half times `store.backup_interval`.
        BackupOverdue = "backup-overdue", Warning, [], Logged, "",
            "run the backup job by hand, and read its output; if backups are rarer on purpose, set `store.backup_interval` on the \
             servers";
    }
    "Clues" {
        /// Some calls of the application are harmed, however few.
        CallsAffected = "calls-affected", Clue, [], Unrecorded, "", "";
        /// The same for calls to the application.
        CallersAffected = "callers-affected", Clue, [], Unrecorded, "", "";
        /// The application answers some requests while it holds others.
        Answering = "answering", Clue, [], Unrecorded, "", "";
        /// The sidecar is not ready, and has only just started.
        JustStarted = "just-started", Clue, [], Unrecorded, "", "";
        /// The same for the application.
        ApplicationAwaited = "application-awaited", Clue, [], Unrecorded, "", "";
        /// Callers were asked to use other instances.
        OutOfService = "out-of-service", Clue, [], Unrecorded, "", "";
        /// A condition of a later release.
        Unknown = "unknown", Clue, [], Unrecorded, "", "";
    }
}

const NO_REPLICA: &str = "this server has no replica of the store at present: ";
const AFTER_A_LOSS: &str = "on a server, `outrigger state revert before-restore` takes over the shared entries that the members have \
    kept; `outrigger state revert restored` instead accepts the older ones, also for absent members";
const TAP: &str = "`outrigger tap --recent --failed` shows the calls";
const CHECK_ENDPOINT: &str = "check the application and the sidecar there, and the network to them";
const FIND_MEMBER: &str = "check the machine and its network, and start its sidecar or run `outrigger status` there; if it is gone for good, run \
    `outrigger members remove NODE` on a server that has the operator token";
const OPEN_PORT: &str = "open this port in the firewalls between these machines, or correct its mapping; `outrigger members` has \
    their addresses, and `outrigger status` on the receiver tells if it has lost its own";
const QUOTA_REMEDY: &str = "for applications, remove keys or raise `outrigger/limits`; for idempotency records, shorten \
    `idempotency.ttl` or raise `outrigger/quotas`";
