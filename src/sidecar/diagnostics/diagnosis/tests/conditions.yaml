# What one sidecar concludes from its own observations. ../tests.rs describes the form.

nothing is wrong:
  seen: { application: {}, store: {} }
  is: ""

a stopped application hides its other symptoms:
  seen: { application: { address: "127.0.0.1:80", refusal: it refused, failed_check: {} } }
  is: error application-unreachable
  says: ["127.0.0.1:80"]

a failed check:
  seen: { application: { failed_check: { text: status 503 } } }
  is: error application-unhealthy
  says: ["status 503"]

a pod that is not ready:
  seen: { application: { is_pod_unready: true } }
  is: error pod-not-ready

5 % fail:
  seen: { application: { traffic: { attempts: 100, failed_attempts: 5 } } }
  is: warning application-failing

4 % fail:
  seen: { application: { traffic: { attempts: 200, failed_attempts: 8 } } }
  is: ""

4 % still fail:
  seen: { application: { traffic: { attempts: 200, failed_attempts: 8 } }, held: [[application-failing, "", 60]] }
  is: warning application-failing
  says: ["1970-01-01T00:01:00Z"]

a slow application:
  seen: { application: { traffic: { slowness: [900, 9] } } }
  is: warning application-slow

a silent application:
  seen: { application: { trouble: [{ silent: { stuck: 3, given_up: 0, seconds: 6 } }, 994] } }
  is: error application-hanging

most clients give up:
  seen: { application: { traffic: { attempts: 20, cancelled_attempts: 40 } } }
  is: error application-hanging

some clients give up:
  seen: { application: { traffic: { attempts: 20, cancelled_attempts: 6 } } }
  is: ""

the command for a host keeps the allowed ones:
  seen: { hosts: { is_captured: true, is_enforced: true, policy: web, allowed: ["*.a.example"], unlisted: [b.example] } }
  is: warning hosts-denied
  says: ["web 'egress.hosts=[\\\"*.a.example\\\", b.example]'"]

an audited host:
  seen: { hosts: { is_captured: true, unlisted: [b.example] } }
  is: note hosts-audited

a list without capture:
  seen: { hosts: { policy: web } }
  is: warning hosts-unchecked

an address that is not announced:
  seen: { mesh: { unannounced_call: [cart, "10.0.0.9:80"] } }
  is: warning address-unannounced

one denied connection:
  seen: { denied_callers: [{ caller: cart, ports: [5432] }] }
  is: warning callers-denied
  says: ["intentions allow cart --to web"]

a load balancer without a sidecar:
  seen: { rejected_clients: [{ address: 10.0.0.9, port: 8443, count: 3 }] }
  is: note clients-rejected
  says: ["10.0.0.9", "8443"]

a port scan:
  seen: { rejected_clients: [{ address: 10.0.0.9, port: 8443, count: 1 }] }
  is: ""

overload:
  seen: { process: { is_overloaded: true } }
  is: error overloaded

few descriptors:
  seen: { process: { lacks_descriptors: true } }
  is: warning descriptors-low

a full listener:
  seen: { process: { has_full_listener: true } }
  is: warning listener-full

no firewall rules:
  seen: { process: { capture_gap: all_rules } }
  is: error capture-missing

an image whose user is that of the sidecar:
  seen: { process: { capture_gap: same_user } }
  is: error capture-missing
  says: [bypass the mesh, runAsUser]

members that are not captured:
  seen: { process: { capture_gap: members } }
  is: warning capture-incomplete
  says: [plaintext, iptables watch]

a list of hosts beside outbound rules of the machine:
  seen: { process: { capture_gap: { outbound_rule: 15001 } }, hosts: { is_captured: true, is_pending: true } }
  is: warning capture-incomplete | so hosts-unchecked
  says: [port 15001]

a list of hosts where the firewall cannot see destinations:
  seen: { process: { capture_gap: destinations }, hosts: { is_captured: true, is_pending: true } }
  is: warning capture-incomplete | so hosts-unchecked
  says: [outbound rules, "listeners.capture: all"]

a list of hosts that would defeat a rule for a user:
  seen: { process: { missed_rule: { rule: meta skuid 7 drop, stopped_users: [7] } }, hosts: { is_captured: true, is_pending: true } }
  is: warning capture-incomplete | so hosts-unchecked
  says: [held back, meta skuid 7 drop, hook `output`]

a rule for a user that has come after the list of hosts:
  seen: { process: { missed_rule: { rule: meta skuid 7 drop, stopped_users: [7] } }, hosts: { is_captured: true } }
  is: warning capture-incomplete
  says: [calls of user 7, meta skuid 7 drop]

a port that a test has reached:
  seen: { process: { capture_faults: [{ open: [8080] }] } }
  is: error capture-missing
  says: [port 8080]

an untracked port:
  seen: { process: { capture_faults: [{ untracked: [[8080], tcp dport 8080 notrack] }], silent_application: 8080 } }
  is: error capture-untracked | so capture-blocked
  says: [port 8080, tcp dport 8080 notrack]

a list of hosts where a test call is blocked:
  seen: { process: { capture_faults: [blocked], outbound_port: 15001 }, hosts: { is_captured: true, is_pending: true } }
  is: warning capture-incomplete | so hosts-unchecked
  says: [port 15001]

a nearly full table of connections:
  seen: { process: { tracked_connections: [59000, 65536] } }
  is: warning conntrack-full
  says: [nf_conntrack_max, 59000 of at most 65536]

a container that has called a member:
  seen: { process: { container_stopped_at: 990, tracked_connections: [58000, 65536] } }
  is: warning containers-stopped
  says: [--network host]

a plaintext call from the machine of a member:
  seen: { rejected_clients: [{ address: 10.0.0.9, port: 8443, count: 3 }], rejected_members: [10.0.0.9] }
  is: note clients-rejected
  says: [container on a bridge, --network host]

an application that listens on all addresses:
  seen: { process: { exposed_at: "10.0.0.1:8080" } }
  is: warning application-exposed
  says: ["10.0.0.1:8080", 127.0.0.1, capture, "open_ports: [8080]"]

no capability:
  seen: { process: { capture_gap: capability } }
  is: warning capture-incomplete

a normal start:
  seen: { process: { started: 998, awaited: the rules, awaits_rules: true } }
  is: note rules-awaited | so starting

a start that lasts:
  seen: { process: { awaited: the rules, awaits_rules: true } }
  is: error rules-awaited | so starting

an application that starts after its sidecar:
  seen: { process: { started: 998 }, application: { refusal: it refused, has_never_worked: true } }
  is: note application-unreachable

a drained machine:
  seen: { process: { drained_since: 990 }, application: { refusal: it refused } }
  is: warning drained | so application-unreachable

a pod that terminates:
  seen: { process: { is_pod: true, drained_since: 990 }, application: { is_pod_unready: true } }
  is: note pod-not-ready | note stopping

a full disk:
  seen: { process: { disks: [{ directory: /d, free: 100, size: 64000000 }] } }
  is: error disk-full

a file that waits for the disk:
  seen: { process: { unsaved_files: [{ subject: /d/trust.json, text: no space left }] } }
  is: warning files-unsaved
  says: [/d/trust.json]

a small disk that is low:
  seen: { process: { disks: [{ directory: /d, free: 2000000, size: 64000000 }] } }
  is: warning disk-low

20 GB left of 10 TB:
  seen: { process: { disks: [{ directory: /d, free: 20000000000, size: 10000000000000 }] } }
  is: ""

an invalid file:
  seen: { process: { refused_configuration: { text: unknown key } } }
  is: warning configuration-refused

a program that was replaced:
  seen: { process: { restart_due: it would cut 1 connection } }
  is: warning restart-due

a key that needs a restart:
  seen: { process: { pending_restart: [workers] } }
  is: note restart-awaited

a rejected entry:
  seen: { process: { rejected_entries: [{ subject: routes/a, text: no service }] } }
  is: warning shared-left-out
  says: ["routes/a"]

a stored rule that denies nothing:
  seen: { process: { faulty_entries: [{ subject: intentions/a, text: this rule never matches }] } }
  is: warning shared-faulty
  says: ["intentions/a"]

no API server:
  seen: { process: { kubernetes_errors: [no answer] } }
  is: warning kubernetes-failing

pods of another mesh:
  seen: { process: { pods_outside: [prod/a] } }
  is: warning pods-outside-mesh

two servers on one node:
  seen: { process: { crowded_servers: "the node `a` has outrigger-0, outrigger-1, although 3 nodes can take a server" } }
  is: warning servers-crowded

a node that replaces ClusterIPs:
  seen: { process: { bypassed_service: api.prod } }
  is: warning services-bypassed

no collector:
  seen: { process: { span_export: { text: the collector } } }
  is: note span-export-failing

without a certificate it blames nobody else:
  seen: { certificates: { invalid: it expired }, store: { has_quorum: false } }
  is: error certificate-invalid

a removed member:
  seen: { mesh: { is_shut_out: true, has_lost_most: true }, certificates: { renewal: { text: it refused } } }
  is: error certificate-revoked

an expired file:
  seen: { certificates: { others: [{ key: listeners.outbound.tls, ends: 999 }] } }
  is: error certificate-file-expired

a root that has ended is still in use:
  seen: { certificates: { others: [{ kind: root, role: root certificate, ends: 999 }] } }
  is: warning certificate-expiring
  says: [ca rotate]

an intermediate ends soon:
  seen: { certificates: { others: [{ kind: intermediate, key: services.pay.tls, ends: 4600 }, { kind: certificate, warn_from: 1001, ends: 2000 }] } }
  is: warning certificate-expiring
  says: [in 1h, without a restart]

a revocation list that nobody renews:
  seen: { certificates: { others: [{ kind: revocation_list, key: mtls.ca, ends: 999 }] } }
  is: warning certificate-expiring
  says: [ca crl]

an invitation ends soon:
  seen: { certificates: { others: [{ kind: invitation, subject: 5f1c, service: pay, ends: 87400 }] } }
  is: warning invitation-expiring
  says: [in 1d, outrigger invite pay, --revoke 5f1c]

an operator's key ends soon:
  seen: { certificates: { others: [{ kind: operator, subject: backup, ends: 87400 }] } }
  is: warning operator-expiring
  says: [in 1d, operators end backup]

an invitation is used up:
  seen: { certificates: { others: [{ kind: invitation, subject: 5f1c, service: pay, ends: 900, uses: [0, 500] }] } }
  is: warning invitation-expiring
  says: [all its 500 uses]

an absent machine will need an invitation:
  seen:
    certificates: { others: [{ kind: absent_machine, subject: pay-1, service: pay, ends: 4600 }] }
    mesh: { absent: [{ node: pay-1, service: pay }] }
  is: warning member-expiring | warning member-absent
  says: [only until 1970-01-01T01:16:40Z]

the own clock is ahead:
  seen:
    mesh: { own_clock: { ahead: 172800 } }
    certificates: { validity: [0, 900], invalid: it expired, lacks_authority: true, renewal: { text: no server } }
  is: error clock-wrong | so certificate-invalid | so certificate-renewal-failed
  says: [the clock of this machine is 2 days ahead]

a server sees the clock of an absent machine:
  seen:
    certificates: { renew_after_expiry: 100 }
    mesh: { wrong_clocks: [{ node: pay-1, service: pay, ahead: -3600 }], absent: [{ node: pay-1, service: pay }] }
  is: warning clock-wrong | so member-absent
  says: [the clock of pay-1 is 1 hour behind]

a member leaves other members to the servers:
  seen: { mesh: { wrong_clocks: [{ node: pay-1, ahead: -3600 }], locked_out: [{ node: pay-2 }] } }
  is: ""

the servers refuse an expired certificate:
  seen: { certificates: { validity: [0, 900], invalid: it expired, is_refused: true, renewal: { text: it refused } } }
  is: error certificate-invalid | so certificate-renewal-failed
  says: [refuse to renew, outrigger invite web]

a server sees that an absent machine is locked out:
  seen:
    certificates: { renew_after_expiry: 100, others: [{ kind: absent_machine, subject: pay-1, service: pay, ends: 600 }] }
    mesh: { locked_out: [{ node: pay-1, service: pay, expired_at: 500 }], absent: [{ node: pay-1, service: pay }] }
  is: warning member-locked-out | so member-absent
  says: [renew_after_expiry, outrigger invite pay]

a fifth of the lifetime is left:
  seen: { certificates: { validity: [0, 1200] } }
  is: warning certificate-expiring

no authority:
  seen: { certificates: { validity: [0, 4600], lacks_authority: true, renewal: { text: no server } } }
  is: warning certificate-not-renewed | so certificate-renewal-failed
  says: ["expires in 1h"]

a foreign root:
  seen: { certificates: { is_untrusted: true } }
  is: note certificate-untrusted

an exposed root:
  seen: { certificates: { has_exposed_root: true } }
  is: warning root-exposed

no keys for tokens:
  seen: { certificates: { missing_token_keys: [{ subject: issuer, text: not found }] } }
  is: error token-keys-missing

old keys for tokens:
  seen: { certificates: { stale_token_keys: [{ subject: issuer, text: not found }] } }
  is: warning token-keys-stale

the last instance was stopped:
  seen: { calls: [{ service: pay, left_members: [pay-1] }] }
  is: error service-unknown
  says: ["pay-1"]

a Service without ready pods:
  seen: { calls: [{ service: pay, source: { pods: 2 } }] }
  is: error service-down

a pod behind a NetworkPolicy:
  seen: { calls: [{ service: pay, source: { pods: 1 }, endpoint_count: 1, endpoints: [{ outage: [unreachable, {}] }] }] }
  is: error service-down
  says: ["NetworkPolicy must allow port 15006"]

a timeout:
  seen: { failures: [{ peer: pay, reason: request_timeout, status: 504, millis: 1000, count: 3, total: 3 }] }
  is: warning calls-timed-out
  says: ["1s"]

injected faults:
  seen: { failures: [{ peer: pay, route: chaos, reason: fault_injected, status: 503, count: 9, total: 9 }] }
  is: warning calls-rejected
  says: ["chaos"]

404s are everyday life:
  seen: { failures: [{ peer: pay, reason: not_found, status: 404, count: 90, total: 90 }] }
  is: ""

so are strangers without a token:
  seen: { failures: [{ is_inbound: true, peer: anonymous, reason: token_missing, status: 401, count: 90, total: 90 }] }
  is: ""

commands that look like HTTP:
  seen: { failures: [{ is_inbound: true, is_tcp: true, peer: nginx, reason: http, count: 1, total: 1 }] }
  is: warning protocol-mismatch
  says: ["`protocol: tcp`"]

a header that names a caller after malformed HTTP:
  seen: { failures: [{ is_inbound: true, is_tcp: true, peer: nginx, reason: identity_header, count: 1, total: 1 }] }
  is: warning protocol-mismatch
  says: ["`x-outrigger-source`", "leave out"]

an ejected endpoint:
  seen: { calls: [{ service: pay, endpoint_count: 2, endpoints: [{ node: pay-1, outage: [ejected, {}] }] }] }
  is: warning endpoints-out
  says: ["1 of 2"]

endpoints that panic mode brings back:
  seen: { calls: [{ service: pay, endpoint_count: 3, panic_threshold: 80, endpoints: [{ outage: [unhealthy, {}] }] }] }
  is: warning endpoints-out
  says: ["still get requests", "`panic_threshold` of 80 %"]

one side of a split is down:
  seen: { calls: [{ service: pay, endpoint_count: 1, split_route: checkout, endpoints: [{ outage: [unreachable, {}] }] }] }
  is: error service-down
  says: ["`failover: true` in the route `checkout`"]

a standby:
  seen: { calls: [{ service: db, endpoint_count: 2, endpoints: [{ is_standby: true, outage: [unhealthy, {}] }] }] }
  is: ""

three rare failures in a row:
  seen: { calls: [{ service: pay, endpoint_count: 1, traffic: { is_series: true, requests: { total: 3, failed: 3 } } }] }
  is: warning service-failing

a slow service:
  seen: { calls: [{ service: pay, endpoint_count: 1, traffic: { slowness: [900, 9] } }] }
  is: warning service-slow

old addresses:
  seen: { calls: [{ service: pay, endpoint_count: 1, failed_lookup: { text: no answer } }] }
  is: warning name-unresolved

denied calls:
  seen: { calls: [{ service: pay, endpoint_count: 1, traffic: { requests: { total: 20, denied: 5 } } }] }
  is: error calls-denied

failing connections:
  seen: { calls: [{ service: db, way: connections, place: "5432", traffic: { requests: { total: 5, failed: 5 } } }] }
  is: warning connections-failing
  says: ["db (TCP)", "5432"]

limited calls:
  seen: { calls: [{ service: pay, endpoint_count: 1, traffic: { requests: { total: 20, limited: 5 } } }] }
  is: warning calls-limited

cancelled calls:
  seen: { calls: [{ service: pay, endpoint_count: 1, traffic: { requests: { total: 20, cancelled: 5 } } }] }
  is: warning calls-cancelled

no route:
  seen: { failures: [{ peer: pya, reason: no_route, status: 404, count: 1, total: 1 }] }
  is: note calls-unrouted
  says: ["pya"]

connections to a service that is not known:
  seen: { failures: [{ peer: db, reason: no_route, is_tcp: true, count: 2, total: 2 }] }
  is: note calls-unrouted
  says: ["to `db` failed, because no instance", start the service]

connections to an address that stands for no name:
  seen: { failures: [{ reason: no_route, is_tcp: true, count: 2, total: 2 }] }
  is: note calls-unrouted
  says: ["from `web` failed, because no service is known at"]

stalled responses:
  seen: { calls: [{ endpoint_count: 2, endpoints: [{ trouble: [{ stalled: { stuck: 3, seconds: 6 } }, 0] }] }] }
  is: warning endpoint-hanging

one stalled response:
  seen: { calls: [{ endpoint_count: 2, endpoints: [{ trouble: [{ stalled: { stuck: 1, seconds: 6 } }, 0] }] }] }
  is: note endpoint-late

a failing endpoint:
  seen: { calls: [{ endpoint_count: 2, endpoints: [{ trouble: [{ failing: { attempts: 3, status: 500 } }, 0] }] }] }
  is: warning endpoint-failing

a slow endpoint:
  seen: { calls: [{ endpoint_count: 2, endpoints: [{ trouble: [{ slow: { responses: 3, millis: 500, others_micros: 9 } }, 0] }] }] }
  is: warning endpoint-slow

the address of a member that is away:
  seen: { mesh: { closed_addresses: [[10.0.0.7, db-1, db]] } }
  is: warning address-closed
  says: ["calls to 10.0.0.7 fail", "outrigger members remove db/db-1"]

a lost address:
  seen: { mesh: { gone_addresses: [10.0.0.1] } }
  is: error address-gone

no seed runs:
  seen: { mesh: { join_error: [seeds_absent, no answer] } }
  is: error mesh-not-joined
  says: ["names a current member"]

no network:
  seen: { mesh: { hears_nobody: true, unanswered_probes: 2, live: 3, live_servers: 1 }, store: { silent_seconds: 5 } }
  is: error mesh-cut-off | so store-unreachable

only UDP is lost:
  seen: { mesh: { hears_nobody: true, unanswered_probes: 2, live: 3 }, store: {} }
  is: ""

a blocked port here:
  seen: { mesh: { blocked_in: [{ peer: { node: a }, name: TCP 15006 }] } }
  is: warning port-blocked-in
  says: ["TCP 15006 from a to web-1"]

a blocked port there:
  seen: { mesh: { blocked_out: [{ peer: { node: a }, name: TCP 15006 }] } }
  is: warning port-blocked-out
  says: ["TCP 15006 from web-1 to a"]

large packets are lost:
  seen: { mesh: { links: [[{ node: a }, { stalled: 1, only_large: true }]] } }
  is: warning link-lossy
  says: ["MTU"]

a busy link:
  seen: { mesh: { links: [[{ node: a }, { sent: 10000, resent: 100 }]] } }
  is: ""

an absent machine:
  seen: { mesh: { absent: [{ node: pay-1, service: pay, invitation: 5f1c0a9e7b3d2c48 }] } }
  is: warning member-absent
  says: ["members remove pay-1", "invite --make-disposable 5f1c0a9e7b3d2c48"]

a copy:
  seen: { mesh: { original: "10.0.0.1:7946", join_error: [other, a copy] } }
  is: error member-is-copy

an original:
  seen: { mesh: { copies: [["10.0.0.2:7946", null]] } }
  is: warning member-copied

half of a rate limit:
  seen: { mesh: { cut_off_limits: [[all, 50]] } }
  is: warning rate-limit-cut-off

two stores:
  seen: { store: { stores: [[1, [a]], [2, [b]]] } }
  is: error store-split

a service without servers:
  seen: { store: { disk: [joining, no log], is_unlisted: true } }
  is: warning store-not-started

voters that run must not be recovered:
  seen: { store: { has_quorum: false, silent_seconds: 9, voters: [a, b, c], live_voters: [a, b] } }
  is: error store-no-quorum
  says: ["do not recover"]

an election:
  seen: { store: { silent_seconds: 14 } }
  is: ""

a missing voter:
  seen: { store: { voters: [a, b], live_voters: [a], warnings: { quotas: [], voters: { present: 1, expected: 2, excluded: [] } } } }
  is: warning store-few-voters
  says: ["not running: b"]

a stopped store:
  seen: { store: { failure: an error, silent_seconds: 60 } }
  is: error store-stopped

no space for the store:
  seen: { store: { disk: [full, no space] } }
  is: error store-disk-full

entries that a restore has lost:
  seen: { store: { kept_entries: [routes/a] } }
  is: warning shared-kept
  says: [routes/a, outrigger state revert before-restore, outrigger state revert restored]

a store that went back in time:
  seen: { store: { has_lost_writes: true } }
  is: error store-writes-lost
  says: [outrigger state revert before-restore]

a directory in use:
  seen: { store: { disk: [in-use, it is locked] } }
  is: error store-disk-unusable

a file of another release:
  seen: { store: { disk: [other-release, version 9] } }
  is: error store-other-release

a damaged log:
  seen: { store: { disk: [damaged, bad checksum] } }
  is: error store-log-lost

a disk that went back in time:
  seen: { store: { disk: [rolled-back, its disk went back in time] } }
  is: error store-rolled-back

a full quota:
  seen: { store: { warnings: { quotas: [{ name: mesh, keys: 1, bytes: 100, max_bytes: 100, has_rejected: false }] } } }
  is: error store-quota-full

a low quota:
  seen: { store: { warnings: { quotas: [{ name: mesh, keys: 1, bytes: 85, max_bytes: 100, has_rejected: false }] } } }
  is: warning store-quota-low

full keyspaces:
  seen: { store: { keyspaces: { percent: 99 } } }
  is: error keyspaces-full

low keyspaces:
  seen: { store: { keyspaces: { percent: 80 } } }
  is: warning keyspaces-low

a few failed calls that began together with those of the application are mentioned:
  seen:
    application: { traffic: { attempts: 65, failed_attempts: 65, requests: { total: 65, failed: 65 } } }
    failures:
      - { is_inbound: true, peer: edge, reason: status, status: 500, count: 79, first: 980 }
      - { is_tcp: true, peer: redis, reason: upstream_reset, count: 4, total: 4, first: 981 }
  is: warning application-failing
  says: [redis, upstream_reset]

404s that have begun with a new route:
  seen:
    failures: [{ peer: pay, route: new, reason: not_found, status: 404, count: 9, total: 9, first: 990 }]
    changes: [{ key: routes/new, route: new, revision: 8, at: 990, topics: [route] }]
  is: warning calls-rejected

the same a quarter of an hour later:
  seen:
    failures: [{ peer: pay, route: new, reason: not_found, status: 404, count: 9, total: 900, first: 90 }]
    changes: [{ key: routes/new, route: new, revision: 8, at: 90, topics: [route] }]
  is: ""

requests that keep waiting longer than they work need more instances:
  seen:
    calls:
      - service: pay
        endpoint_count: 2
        traffic: { queue: { waiting: 4, ended: 90, served: 90, wait_millis: 900, work_millis: 200, seconds: 15 } }
  is: warning instances-needed
  says: ["4 requests waiting for a slot", "900ms, for 200ms of work", "start more instances of `pay`"]

a burst, and a queue that is shorter than the work, need none:
  seen:
    calls:
      - { service: pay, endpoint_count: 2, traffic: { queue: { waiting: 80, ended: 9, wait_millis: 5000, work_millis: 200, seconds: 14 } } }
      - { service: db, endpoint_count: 2, traffic: { queue: { waiting: 1, ended: 90, wait_millis: 150, work_millis: 200, seconds: 900 } } }
      - { service: kv, endpoint_count: 2, traffic: { queue: { waiting: 1, ended: 90, wait_millis: 20, work_millis: 2, seconds: 900 } } }
  is: ""

the need for instances ends only well below its limit:
  seen:
    calls: [{ service: db, endpoint_count: 2, traffic: { queue: { ended: 90, wait_millis: 150, work_millis: 200, seconds: 900 } } }]
    held: [[instances-needed, db, 900]]
  is: warning instances-needed

what the queue rejects follows from the lack of instances:
  seen:
    calls: [{ service: pay, endpoint_count: 2, traffic: { requests: { total: 100, failed: 30 } } }]
    failures: [{ peer: pay, reason: queue_full, status: 503, count: 30, total: 30 }]
  is: warning instances-needed | so service-failing
  says: [rejected 30 requests]

errors of the application do not follow from its queue:
  seen:
    calls:
      - service: pay
        endpoint_count: 2
        traffic: { requests: { total: 100, failed: 30 }, queue: { ended: 90, served: 60, wait_millis: 900, seconds: 60 } }
    failures: [{ peer: pay, reason: status, status: 500, count: 30, total: 30 }]
  is: warning instances-needed | warning service-failing

requests wait for a first instance:
  seen: { calls: [{ service: pay, traffic: { queue: { waiting: 2 } } }] }
  is: warning instances-needed
  says: ["`pay` has no instance: 2 requests waiting"]

requests have waited for a first instance in vain:
  seen:
    calls: [{ service: pay, traffic: { requests: { total: 9, failed: 9 }, queue: { ended: 9, wait_millis: 30000 } } }]
    failures: [{ peer: pay, reason: no_endpoint, status: 503, count: 9, total: 9 }]
  is: error instances-needed | so service-failing

a service that may be off is no problem while nobody waits for it:
  seen: { calls: [{ service: pay, may_be_off: true }, { service: api.app_80, source: { pods: 0 }, may_be_off: true }] }
  is: ""

a delay that a route injects is named with its route, and explains the timeouts:
  seen:
    calls: [{ service: pay, endpoint_count: 1, traffic: { requests: { total: 40, failed: 40 } } }]
    failures:
      - { peer: pay, route: slow, reason: fault_delay, millis: 7000, count: 40, total: 40 }
      - { peer: pay, route: slow, reason: request_timeout, status: 504, millis: 1000, count: 40, total: 40 }
  is: warning calls-delayed | so calls-timed-out | so service-failing
  says: [the route `slow` injects faults, a delay of 7s]

a backup that has failed is reported with its cause, also if it was the first:
  seen: { backups: { interval_seconds: 86400, failure: { text: there is no recovery key } } }
  is: warning backup-failed
  says: [there is no recovery key]

a backup that is late by more than half an interval is overdue:
  seen: { backups: { interval_seconds: 100, saved: 849 } }
  is: warning backup-overdue

a backup that is a little late is not:
  seen: { backups: { interval_seconds: 100, saved: 850 } }
  is: ""

a restored mesh needs its backup job again:
  seen: { backups: { interval_seconds: 100, restored: 1 } }
  is: warning backup-overdue
  says: [since its store was restored]

a mesh that has never tried a backup gets no warning:
  seen: { backups: { interval_seconds: 100 } }
  is: ""

a delay of few requests is a note:
  seen:
    calls: [{ service: pay, endpoint_count: 1, traffic: { requests: { total: 400 } } }]
    failures: [{ peer: pay, route: tester, reason: fault_delay, millis: 7000, count: 1, total: 1 }]
  is: note calls-delayed

a caller names a slow version once, and a single instance with its version:
  seen:
    calls:
      - service: pay
        endpoint_count: 6
        versions: [[v1, 3], [v2, 3]]
        endpoints:
          - { node: pay-1, version: v1, trouble: &slow_version [{ slow: { responses: 5, millis: 500, others_micros: 9 } }, 0] }
          - { node: pay-4, version: v2, trouble: *slow_version }
          - { node: pay-5, version: v2, trouble: *slow_version }
          - { node: pay-6, version: v2, trouble: *slow_version }
  is: warning endpoint-slow
  says: [version v2 (all 3 instances) is slow, (version v1) is slow]
