# What `status --all` concludes. The first member asks. ../tests.rs describes the form.

a cause is followed through the services that pass it on:
  mesh:
    members:
      - &web
        member: web-1
        calls: [{ service: cart, endpoint_count: 1, traffic: &failing { requests: { total: 100, failed: 90 }, attempts: 100, failed_attempts: 90 } }]
      - &cart
        member: cart-1
        application: { traffic: *failing }
        calls: &to_pay [{ service: pay, endpoint_count: 1, traffic: *failing }]
      - &pay { member: pay-1, application: { traffic: *failing } }
  is: warning application-failing pay-1; cart>pay; web>cart
  states: { web-1: healthy, cart-1: affected, pay-1: degraded }

a small failure further on does not hide a large one:
  mesh:
    members:
      - member: cart-1
        application: { traffic: *failing }
        calls: &few [{ service: pay, endpoint_count: 1, traffic: { requests: { total: 100, failed: 2 } } }]
      - *pay
  is: warning application-failing pay-1; cart>pay | warning application-failing cart-1
  states: { cart-1: degraded }

services that blame each other still have a cause:
  mesh:
    members:
      - *cart
      - { member: pay-1, application: { traffic: *failing }, calls: [{ service: cart, endpoint_count: 1, traffic: *failing }] }
  is: warning application-failing cart-1; pay>cart; cart>pay

failing calls without a known cause are reported as that:
  mesh:
    members:
      - { member: cart-1, calls: *to_pay, failures: [{ peer: pay, reason: connection_reset, count: 90 }] }
      - { member: pay-1, application: {} }
  is: warning service-failing cart-1; cart>pay
  says: [connection_reset, the cause is not known]

instances with the same fault are one entry:
  mesh:
    members:
      - { member: pay-1, application: { address: ":1", refusal: it refused } }
      - { member: pay-2, application: { address: ":2", refusal: it refused } }
  is: error application-unreachable pay-1 pay-2

a drained instance explains no failures while another serves:
  mesh: { members: [{ member: cart-1, calls: *few }, { member: pay-1, process: { drained_since: 900 } }] }
  is: warning drained pay-1

a wrong name at the caller is not blamed on the service:
  mesh:
    members:
      - { member: cart-2, calls: [{ service: pay, source: dns, traffic: *failing }] }
      - { member: pay-1, application: { traffic: { slowness: [900, 9] } } }
  is: error service-unknown cart-2; cart>pay | warning application-slow pay-1

an endpoint in the file of one caller explains only its calls:
  mesh:
    members:
      - { member: cart-1, calls: *few }
      - member: batch-1
        calls: [{ service: pay, source: list, endpoint_count: 2, traffic: *failing, endpoints: [{ address: "10.0.0.9:80", outage: [ejected, {}] }] }]
  is: warning endpoints-out 10.0.0.9:80; batch>pay

two callers confirm what one only suspects:
  mesh:
    members:
      - member: cart-1
        calls: &late
          - { service: pay, endpoint_count: 2, endpoints: [{ node: pay-2, trouble: [{ slow: { responses: 1, millis: 500, others_micros: 9 } }, 0] }] }
      - { member: cart-2, calls: *late }
  is: warning endpoint-late pay-2

a long poll at an instance that serves others is nothing:
  mesh:
    members:
      - member: web-1
        calls: [{ service: pay, endpoint_count: 1, endpoints: [{ node: pay-1, trouble: [{ silent: { stuck: 3, given_up: 0, seconds: 20 } }, 0] }] }]
      - { member: pay-1, application: { holds_and_answers: true } }
  is: ""

a new timeout is the cause, not the application:
  mesh:
    members:
      - *web
      - member: cart-1
        application: { traffic: *failing }
        calls: *to_pay
        failures: &timeouts [{ peer: pay, reason: request_timeout, status: 504, count: 90, total: 300, first: 940, served_before: 940 }]
        changes:
          - { key: policies/pay, revision: 9, at: 940, topics: [other], services: [pay] }
          - { key: policies/pay, revision: 8, at: 939, topics: [timeout], services: [pay] }
      - &hanging
        member: pay-1
        application: { traffic: *failing, trouble: [{ silent: { stuck: 5, given_up: 90, seconds: 60 } }, 940] }
  is: error calls-timed-out cart-1; cart>pay; web>cart
  says: [revision 8, 1m 1s ago, "`outrigger state revert 7 --only policies/pay`"]
  states: { pay-1: affected }

a timeout that has worked for a while is named, but is not the cause:
  mesh:
    members:
      - member: cart-1
        calls: *to_pay
        failures: *timeouts
        changes: [{ key: policies/pay, revision: 8, at: 900, topics: [timeout], services: [pay] }]
      - *hanging
  is: error application-hanging pay-1; cart>pay; calls-timed-out
  says: [policies/pay]

a health check asks the wrong port:
  mesh:
    members:
      - member: cart-1
        calls:
          - service: pay
            check_port: 9999
            endpoint_count: 2
            endpoints: [{ node: pay-1, outage: [unhealthy, {}] }, { node: pay-2, outage: [unhealthy, {}] }]
            traffic: { requests: { total: 50 } }
        changes: [{ key: policies/pay, revision: 8, at: 980, topics: [health_check], services: [pay] }]
      - { member: pay-1, application: {} }
  is: error service-down cart-1; cart>pay
  says: [port 9999, policies/pay, unhealthy instances still serve]

a route leads to a service that nobody provides:
  mesh:
    members:
      - member: web-1
        calls: [{ service: pay2, traffic: *failing }]
        failures: [{ peer: pay2, route: new, reason: no_endpoint, status: 503, count: 90, first: 990 }]
        changes: [{ key: routes/new, route: new, revision: 8, at: 990, edit: added, topics: [route], services: [pay, pay2] }]
  is: error service-unknown web-1; web>pay2
  says: [--only routes/new]

a database loses its rule for etcd, and so its primary:
  mesh:
    members:
      - member: web-1
        calls:
          - { service: db, endpoint_count: 1, endpoints: [{ node: db-1, outage: [unhealthy, {}] }] }
          - { service: db, way: connections, traffic: { requests: { total: 9, failed: 9 } } }
        connections: [{ direction: outbound, from: web, to: db, total: 9, failed: 9 }]
        changes: [{ key: policies/db, revision: 7, at: 900, topics: [health_check], services: [db] }]
      - member: db-1
        calls: [{ service: etcd, way: address, traffic: { requests: { total: 30, denied: 30 } } }]
      - member: etcd-1
        denied_callers: [{ caller: db, requests: 30 }]
        changes: [{ key: intentions/db/etcd, revision: 8, at: 980, edit: removed, topics: [access], services: [etcd], callers: [db] }]
  is: error calls-denied etcd-1; db>etcd; web>db
  says: [--only intentions/db/etcd, intentions allow db --to etcd]

a rare denial is a note, and explains no other failure:
  mesh:
    members:
      - member: cart-1
        calls: [{ service: pay, endpoint_count: 1, traffic: { requests: { total: 100, denied: 1, failed: 50 } } }]
      - { member: pay-1, denied_callers: [{ caller: cart, requests: 1, is_partial: true }] }
  is: warning service-failing cart-1; cart>pay | note calls-denied pay-1; cart>pay

a denial ends with its rule:
  mesh:
    members:
      - { member: web-1, calls: [{ service: db, way: connections, traffic: { requests: { total: 9, denied: 9 } } }] }
      - { member: db-1, denied_callers: [{ caller: web, barrier: lifted }] }
  is: ""

all callers that exceed a rate limit are one entry:
  mesh:
    members:
      - { member: web-1, calls: &limited [{ service: pay, endpoint_count: 1, traffic: { requests: { total: 100, limited: 50 } } }] }
      - { member: cart-1, calls: *limited }
      - member: pay-1
        failures:
          - { is_inbound: true, peer: web, reason: rate_limit, rule: pay/all, status: 429, count: 50, total: 50 }
          - { is_inbound: true, peer: cart, reason: rate_limit, rule: pay/all, status: 429, count: 50, total: 50 }
  is: warning calls-limited pay-1; web>pay; cart>pay
  says: [pay/all]

a connection that another instance took has not failed:
  mesh:
    members:
      - member: web-1
        calls: [{ service: db, endpoint_count: 2, endpoints: [{ node: db-2, outage: [unreachable, {}] }] }]
        connections: [{ direction: outbound, from: web, to: db, total: 10 }]
      - member: db-2
        application: { refusal: it refused }
        connections: [{ direction: inbound, from: web, to: db, total: 4, failed: 4 }]
  is: error application-unreachable db-2

machines that are locked out are named after gossip has forgotten them:
  mesh: { members: [{ member: s-1, mesh: { absent: [{ node: pay-1, service: pay }, { node: web-1, service: web }] } }] }
  is: warning member-absent pay-1 web-1
  states: { pay-1: down }

a machine that died long ago stays a warning, and explains no failed call:
  mesh:
    members: [{ member: cart-1, calls: *to_pay, mesh: { absent: [{ node: pay-2, service: pay, since: 1 }] } }]
    silent: [{ node: pay-2, service: pay, cause: dead, since: 1, error: no answer }]
  is: warning service-failing cart-1; cart>pay | warning member-silent pay-2

a deleted pod, a start and a stop are no noise:
  mesh:
    members:
      - { member: web-1, process: { started: 999, awaited: the rules, awaits_rules: true } }
      - { member: web-2, process: { is_stopping: true, drained_since: 999 }, application: { refusal: it refused } }
    silent: [{ node: pay-2, service: pay, cause: dead, is_disposable: true, since: 990 }]
  is: ""

the loss of all servers is one entry:
  mesh:
    members:
      - member: web-1
        mesh: &lost { has_lost_most: true, has_lost_only_servers: true }
        store: { silent_seconds: 60 }
        certificates: { validity: [0, 9000], lacks_authority: true, renewal: { text: no server } }
      - { member: pay-1, mesh: *lost, store: { silent_seconds: 60 }, certificates: { validity: [0, 4600], lacks_authority: true } }
    silent:
      - { node: s-1, is_server: true, cause: dead, since: 940, error: no answer }
      - { node: s-2, is_server: true, error: no route }
  is: error member-silent s-1 s-2; certificate-not-renewed; store-unreachable
  says: [the first expires in 1h]

a dead client explains only its rate limit:
  mesh:
    members: [{ member: pay-1, mesh: { cut_off_limits: [[all, 50]] }, store: { silent_seconds: 60 } }]
    silent: [{ node: pay-2, service: pay, cause: dead }]
  is: error store-unreachable pay-1 | warning member-silent pay-2; rate-limit-cut-off

the full disk of the only server is why nobody can write:
  mesh:
    members:
      - { member: web-1, store: { silent_seconds: 60 } }
      - member: s-1
        mesh: { is_server: true }
        process: { disks: [{ directory: /d, size: 1000 }] }
        store: { disk: [full, no space], silent_seconds: 60 }
  is: error disk-full s-1; store-unreachable; store-disk-full

a wrong clock is why a member does not answer:
  mesh:
    members:
      - { member: s-1, certificates: { renew_after_expiry: 100 }, mesh: { wrong_clocks: [{ node: pay-1, service: pay, ahead: 172800 }] } }
      - { member: web-1, calls: [{ service: pay }] }
    silent: [{ node: pay-1, service: pay, error: no answer }]
  is: error clock-wrong pay-1
  says: [its clock is 2 days ahead]
  states: { pay-1: down }

a clock that is a little ahead explains no failure:
  mesh:
    members:
      - { member: s-1, certificates: { validity: [0, 86400], renew_after_expiry: 100 }, mesh: { wrong_clocks: [{ node: pay-1, service: pay, ahead: 600 }] } }
      - { member: pay-1, certificates: { validity: [0, 86400] }, mesh: { own_clock: { ahead: 600 } }, calls: [{ service: db }] }
  is: error service-unknown pay-1 | warning clock-wrong pay-1

machines that are locked out are one cause, and are not called absent:
  mesh:
    members:
      - member: s-1
        certificates: { renew_after_expiry: 100 }
        mesh:
          locked_out: [{ node: pay-1, service: pay, expired_at: 500 }, { node: pay-2, service: pay, expired_at: 990 }]
          absent: [{ node: pay-1, service: pay }]
    silent: [{ node: pay-2, service: pay, cause: expired }]
  is: error member-locked-out pay-1 pay-2
  says: [renew_after_expiry, gets no new one, outrigger invite pay]

a sidecar without a valid certificate does not blame the others:
  mesh: { members: [{ member: web-1, certificates: { invalid: it expired } }], silent: [{ node: pay-1, error: no answer }] }
  is: error certificate-invalid web-1

a member without the store has missed a change:
  mesh: { members: [{ member: web-1, store: { silent_seconds: 60 } }, { member: pay-1, process: { entries: [1, 8] } }] }
  is: error store-unreachable web-1; shared-outdated

a list of hosts for all services is one note:
  mesh: { members: [{ member: s-1, hosts: { policy: "*" } }, { member: web-1, hosts: { policy: "*" } }] }
  is: note hosts-unchecked s-1 web-1

the machine at the end of all bad links is named with its calls:
  mesh:
    members:
      - { member: s-1, mesh: &lossy { links: [[{ node: pay-1, service: pay }, { sent: 100, resent: 30 }]] } }
      - { member: cart-1, mesh: *lossy, calls: *to_pay }
    silent: [{ node: pay-1, service: pay, error: no answer }]
  is: warning link-lossy pay-1; cart>pay

the conditions of other releases take part:
  mesh:
    members:
      - { member: cart-1, calls: *to_pay }
      - member: pay-1
        reported:
          - { name: application-hanging, severity: error, concerns: [inbound], text: it hangs }
          - { name: moon-full, severity: warning, text: a later release }
  is: error application-hanging pay-1; cart>pay | warning moon-full pay-1

a member whose large packets are lost cannot say so, but its callers can:
  mesh:
    members: [{ member: cart-1, mesh: { links: [[{ node: pay-1, service: pay }, { sent: 19, stalled: 3 }]] } }]
    silent: [{ node: pay-1, service: pay, error: no answer }]
  is: warning link-lossy pay-1
  says: [MTU]

one segment that was sent again does not hide the stalled connections:
  mesh:
    members: [{ member: cart-1, mesh: { links: [[{ node: pay-1, service: pay }, { sent: 15, resent: 1, stalled: 3 }]] } }]
    silent: [{ node: pay-1, service: pay, error: no answer }]
  is: warning link-lossy pay-1

an application that sends only headers hangs, although its callers have sent it little:
  mesh:
    members:
      - member: pay-2
        application: { holds_and_answers: true, trouble: &stalled [{ stalled: { stuck: 1, unfinished: 2, seconds: 7 } }, 993] }
      - member: cart-1
        calls:
          - { service: pay, endpoint_count: 2, endpoints: [{ node: pay-2, trouble: *stalled }], traffic: { requests: { stuck: 1 } } }
  is: error application-hanging pay-2; cart>pay
  says: ["1 response stuck after the headers, for about 7s, and 2 more unfinished"]

an application is not blamed for errors that its database may have sent:
  mesh:
    members:
      - member: cart-1
        application: { traffic: *failing }
        failures: [{ is_inbound: true, peer: web, reason: status, status: 500, count: 90 }]
        connections: [{ direction: outbound, from: cart, to: redis, total: 60 }]
  is: warning application-failing cart-1
  says: ["`redis` over TCP", cannot tell]

a queue is one cause, wherever requests wait, and no instance is sick for it:
  mesh:
    members:
      - member: cart-1
        application: { traffic: { slowness: [900, 9] } }
        calls:
          - service: pay
            endpoint_count: 1
            endpoints: [{ node: pay-1, trouble: [{ slow: { responses: 5, millis: 900, others_micros: 9 } }, 0] }]
            traffic: { queue: &long_queue { waiting: 4, ended: 90, served: 90, wait_millis: 900, work_millis: 200, seconds: 60 } }
      - member: old-1
        calls:
          - service: pay
            endpoint_count: 1
            endpoints: [{ node: pay-1, trouble: [{ silent: { stuck: 5, given_up: 9, seconds: 6 } }, 0] }]
            traffic: { requests: { total: 100, failed: 30 }, slowness: [900, 200] }
        failures: [{ peer: pay, reason: overload, is_remote: true, status: 503, count: 30, total: 30 }]
      - member: pay-1
        application: { traffic: { queue: *long_queue, attempts: 9, cancelled_attempts: 20 } }
  is: warning instances-needed cart-1 pay-1; cart>pay; old>pay
  says: [8 requests waiting, waits 900ms]
  states: { pay-1: healthy, cart-1: affected }

a queue behind an application that hangs is its consequence:
  mesh:
    members:
      - member: cart-1
        calls: [{ service: pay, endpoint_count: 1, traffic: { queue: { waiting: 40, seconds: 60 } } }]
      - member: pay-1
        application: { trouble: [{ silent: { stuck: 4, given_up: 0, seconds: 60 } }, 940] }
  is: error application-hanging pay-1; cart>pay; instances-needed

a sidecar that is too old for a rule needs an upgrade, and the rule stays:
  mesh:
    members:
      - member: db-1
        process: { rejected_entries: [{ subject: intentions/a, text: unknown key }] }
        unreadable_entries: [intentions/a]
  is: warning shared-left-out db-1
  says: [upgrade the sidecar of db-1, keep the entry]

the same if it denies callers because of that rule:
  mesh:
    members:
      - member: db-1
        denied_callers: [{ caller: web, barrier: { shared_rule: { name: a, default_denies: true } } }]
        unreadable_entries: [intentions/a]
  is: warning calls-denied db-1
  says: [upgrade the sidecar of db-1, keep the entry]

a version is one cause, whether its instances or their callers notice:
  mesh:
    members:
      - member: web-1
        calls:
          - service: pay
            endpoint_count: 5
            versions: [[v1, 2], [v2, 3]]
            endpoints:
              - { node: pay-3, version: v2, trouble: &slow_version [{ slow: { responses: 5, millis: 500, others_micros: 9 } }, 0] }
              - { node: pay-4, version: v2, trouble: *slow_version }
      - { at: 1000, member: { node: pay-5, service: pay, app_version: v2 }, application: { traffic: { slowness: [500, 9] } } }
  is: warning application-slow pay-3 pay-4 pay-5
  says: ['"version":"v2"', send no requests to v2]

some instances of a version do not speak against it:
  mesh:
    members:
      - member: web-1
        calls:
          - service: pay
            endpoint_count: 5
            versions: [[v1, 2], [v2, 3]]
            endpoints: [{ node: pay-3, version: v2, trouble: *slow_version }, { node: pay-4, version: v2, trouble: *slow_version }]
  is: warning endpoint-slow pay-3 | warning endpoint-slow pay-4
  says: ['"version":null']

if all versions are slow, none is to blame:
  mesh:
    members:
      - { at: 1000, member: { node: pay-1, service: pay, app_version: v1 }, application: { traffic: { slowness: [500, 9] } } }
      - { at: 1000, member: { node: pay-2, service: pay, app_version: v2 }, application: { traffic: { slowness: [500, 9] } } }
  is: warning application-slow pay-1 pay-2
  says: ['"version":null']

an instance that waits for an injected delay is not to blame:
  mesh:
    members:
      - member: web-1
        calls:
          - service: cart
            endpoint_count: 2
            endpoints: [{ node: cart-1, trouble: &held_up [{ silent: { stuck: 9, given_up: 0, seconds: 6 } }, 0] }]
            traffic: { requests: { stuck: 9 } }
      - member: cart-1
        application: { trouble: *held_up, traffic: { requests: { stuck: 9 } } }
        failures: [{ peer: pay, route: slow, reason: fault_delay, millis: 7000, count: 9, total: 9 }]
  is: error calls-delayed cart-1; cart>pay; web>cart
  says: [the route `slow`, is delayed by 7s]

an instance that gets only copies has no effect on its callers:
  mesh:
    members:
      - member: web-1
        calls:
          - service: pay
            endpoint_count: 2
            endpoints: [{ node: pay-2, gets_only_copies: true }]
            traffic: { requests: { total: 100, cancelled: 30 } }
      - &slow_mirror { member: pay-2, application: { traffic: { slowness: [500, 9] } } }
  is: warning calls-cancelled web-1; web>pay | warning application-slow pay-2
  says: [mirrored requests]

an instance that gets copies from one caller may still harm another:
  mesh:
    members:
      - { member: web-1, calls: [{ service: pay, endpoint_count: 2, endpoints: [{ node: pay-2, gets_only_copies: true }] }] }
      - { member: cart-1, calls: [{ service: pay, endpoint_count: 2, traffic: { requests: { total: 100, cancelled: 30 } } }] }
      - *slow_mirror
  is: warning application-slow pay-2; cart>pay

an injected delay does not follow from a slow instance:
  mesh:
    members:
      - member: web-1
        calls: [{ service: pay, endpoint_count: 2, traffic: { requests: { total: 9 } } }]
        failures: [{ peer: pay, route: slow, reason: fault_delay, millis: 7000, count: 9, total: 9 }]
      - *slow_mirror
  is: warning calls-delayed web-1; web>pay | warning application-slow pay-2
  says: [is delayed by 7s]
