# All configuration keys. A value is the default, unless its comment says "example" or names another default.
# docs/reference/configuration-keys.md is generated from this file: see build/manual/reference_keys.py.
# Unknown keys are errors, including keys of later versions. Validate a file with `outrigger check FILE`.
#
# Durations: numbers with d, h, m, s, ms (`1h30m`, `500ms`). Sizes: B, KB, KiB, MB, MiB, GB, GiB. Percentages: `5%`.
# ${env:NAME} inserts an environment variable and ${file:/path} the content of a file (without its last newline)
# into any value; both are masked in all output. Write `$${` for a literal `${`.
# "restart" marks keys that need a restart; all other keys are applied by a reload.

version: 1 # The version of the file format; 1 is the only one

service: # The application that runs beside this sidecar. A plain proxy, which has none and is in no mesh, needs no `service`
  # The name of the application's service: 1 to 64 of the characters a-z A-Z 0-9 . _ and -. Metrics use it as a label. Required,
  # except in a plain proxy, which is named `outrigger`; example.     restart
  name: web
  # The address of the application: `ip:port` or `unix:/absolute/path`. Required for `listeners.inbound`, `listeners.transparent`
  # and `health_check`; example
  address: 127.0.0.1:8080
  # With `true` and `listeners.transparent`, every port of this machine belongs to the application, as in a pod. Callers then
  # choose the port, and the sidecar does not use `address`
  all_ports: false
  # The protocol of the application. `auto` uses HTTP/2 for gRPC, and for other callers of HTTP/2 if the application speaks
  # only that version. `http2` always uses it (h2c with prior knowledge). `tcp` forwards any protocol as a byte stream
  protocol: auto
  # The tags of this instance. The tag `zone` names its zone; see `services.NAME.zones`. Default: none
  tags: { zone: eu-1, version: v2 }
  timeout: 0s # The timeout for a whole inbound request; `0s` means none. Default: `defaults.timeout`
  max_request_size: 0B # Like `routes[].max_request_size`, for inbound requests
  # idempotency: {} # Like `routes[].idempotency`, for inbound requests. Default: none
  rate_limit: { rate: 1000/s, burst: 1000, key: source_address } # Like `routes[].rate_limit`, for inbound requests. Default: none
  # The hosts outside the mesh that the application may call. Needs `listeners.transparent`. A shared policy can have this key,
  # too. Default: no list, and all hosts are allowed
  egress:
    mode: enforce # `enforce` denies calls to other hosts. `audit` allows them, and reports them in the status and the access log
    # Up to 500 names, patterns, addresses or networks, each with or without a port; example
    hosts: [api.example.com, "*.example.org", "db.example.com:5432", 10.8.0.0/16]
  concurrency: # Limits for concurrent requests to the application: a fixed one, and one that is learned from its latency
    # The most requests, or TCP connections, that this instance gets at once from all callers. Further ones wait for the first
    # instance that has room. It holds in every `mode`, and the shared policy of the service overrides it. 0 means no limit
    limit: 0
    # `observe` only reports the learned limit in metrics. `enforce` replies 503 above it. With `enforce`, the header
    # `x-outrigger-priority` decides when a request is rejected: at 75 % of the limit for `sheddable`, at 100 % for `critical`,
    # and at 90 % for all other requests
    mode: observe
    min: 20 # The lowest value of the learned limit
    max: 1000 # The highest value of the learned limit
  # The health check of the application, with the keys of `services.NAME.health_check`. Default: none, and the application counts
  # as healthy
  health_check:
    path: /healthz # The path that the sidecar requests; example
    # The time between two checks. The default is shorter than in `services.NAME.health_check`, because the application is local
    interval: 5s

# The number of threads that handle requests. The variable OUTRIGGER_WORKERS overrides it. Default: one per core.     restart
# workers: 4

listeners: # The ports on which the sidecar accepts traffic, and the limits for their clients
  inbound: # The listener for requests from the network to the application
    # Whether the sidecar opens this listener. A file without `service.address` and without this section has none.     restart
    enabled: true
    # The address, as `ip:port`. Port 0 selects a free port. Required unless `mtls.mode` is `strict`.     restart
    address: "0.0.0.0:15006"
    # How connections are distributed over the workers. `exact` gives each one to the worker with the fewest connections, which
    # suits few, long-lived connections. With `kernel` the kernel chooses, which is cheaper for many short connections
    connection_balance: exact
    # With `required`, each connection must start with a PROXY header (version 1 or 2) that has the client's address. Other
    # connections are closed. Use it only if the listener cannot be reached except through a load balancer.     restart
    proxy_protocol: none
    # With `true`, a connection that does not start like HTTP is forwarded as a byte stream, and is closed if it later turns out
    # to be HTTP. If `intentions` requires the token of an end user or `ext_authz`, such a connection is closed at
    # once.     restart
    detect: false
    # With `listeners.transparent`, `true` forwards connections to other ports than the application's, and `false` closes
    # them.     restart
    passthrough: true
    # The number of trusted proxies in front of the sidecar, each of which adds an address to X-Forwarded-For. The sidecar treats
    # the clients of a listener as outside the mesh if this number is above 0, or if the listener has `proxy_protocol` or
    # (outbound only) `tls`. For such clients, the sidecar sets X-Forwarded-For, -Proto and -Host for the application, and drops
    # the values that untrusted clients sent.     restart
    trusted_hops: 0
    # Headers of proxies that pass as they arrive, such as `script_name` or `x-forwarded-host`. Otherwise the sidecar removes those
    # that could change a path or host that `intentions` has judged, and all from clients outside the mesh.     restart
    trusted_headers: []
    # clients: # Not allowed on this listener, because `intentions` says who may call
    # tls: # Not allowed on this listener, because callers use the mutual TLS of the mesh; see `mtls`
  outbound: # The listener for requests from the application to other services; see `routes`
    enabled: true # Whether the sidecar opens this listener.     restart
    address: 127.0.0.1:15001 # The address, as `ip:port`.     restart
    connection_balance: kernel # See `listeners.inbound`.     restart
    proxy_protocol: none # See `listeners.inbound`.     restart
    # With `listeners.transparent`, `true` forwards connections that match no route to their original destination. `false` replies
    # 404, or closes a connection that is not HTTP.     restart
    passthrough: true
    # TLS for the clients of this listener. For visitors, use `listeners.http` instead. Default: plaintext.     restart
    tls:
      # The certificates. The server name (SNI) selects one, and the first one is the default. The sidecar checks the files for
      # changes every second
      certificates:
        - { cert_file: /etc/ssl/shop.crt, key_file: /etc/ssl/shop.key } # example
      min_version: "1.2" # The oldest accepted version of TLS
    trusted_hops: 0 # See `listeners.inbound`. A number above 0 also works without `tls`.     restart
    trusted_headers: [] # See `listeners.http`.     restart
    # `trusted` says that only your own programs can connect. It is required with an address other than loopback, `tls`,
    # `proxy_protocol` or `trusted_hops`. For visitors, use `listeners.http`. Default: `any`; example.     restart
    clients: trusted
    # detect: # Not allowed on this listener. Use `listeners.tcp` for services that are not HTTP
  # Entry points: listeners for visitors, which serve only the routes that name them, and local HTTP ports for services. A reload
  # opens, changes and closes them. Default: none
  http:
    - name: public # Required. The name by which `routes[].listeners` refers to the listener; example
      address: "0.0.0.0:443" # Required. The address, as `ip:port`; example
      # With `any`, the sidecar removes the deadlines, trace contexts and `x-outrigger-*` headers of clients. With `trusted`, it
      # obeys them like those of the application
      clients: any
      proxy_protocol: none # See `listeners.inbound`
      trusted_hops: 0 # The number of proxies in front of this listener whose X-Forwarded-For and -Proto entries count
      # Further headers of proxies that pass as they arrive, such as `x-forwarded-host`. List only those that the proxy in front
      # always sets or removes
      trusted_headers: []
      tls: # TLS for clients, who need no certificate. Default: plaintext
        # The certificates. The server name (SNI) selects one, and the first one is the default. The sidecar checks the files for
        # changes every second
        certificates:
          - { cert_file: /etc/ssl/shop.crt, key_file: /etc/ssl/shop.key } # example
        min_version: "1.2" # The oldest accepted version of TLS
    - name: api
      address: 127.0.0.1:15080
      # Makes the listener a local port for a program that cannot use a proxy: each request is routed like the application's call
      # to this service, whatever its Host header says. Only on loopback, and without TLS. Default: none; example
      service: api
  # Listeners for connections from the application to TCP services. In a mesh, such a service needs no entry under `services`.
  # Open connections continue when their listener is removed. Default: none
  tcp:
    - name: db # Required. The name of the listener in logs; example
      address: 127.0.0.1:15432 # Required. The address, as `ip:port`; example
      # `trusted` says that whoever can connect may call the service in the name of this one. With mutual TLS, it is required for
      # an address other than loopback, and for `proxy_protocol`
      clients: any
      proxy_protocol: none # See `listeners.inbound`
      # The service that receives the connections. If `routes` is set, this service receives only the connections that match no
      # route. If `service` is not set, those connections are closed; example
      service: postgres
      # subset: { zone: eu-1 } # Only endpoints of `service` with these tags, as in `routes[].subset`. Default: all endpoints
      idle_timeout: 1h # Timeout for connections without traffic. Default: `listeners.tcp_idle_timeout`
      max_connections: 100000 # The most open connections; further ones are closed at once. Default: `listeners.max_connections`
    - name: tls
      address: 127.0.0.1:15443
      # Selects the service by the server name (SNI) in the TLS handshake. The sidecar does not terminate TLS. In a name, `*.`
      # matches one or more labels. Each item can have a `subset`
      routes:
        - { sni: [db.example, "*.db.example"], service: postgres } # `*.` matches one or more labels
      # service: postgres # For other server names and connections without one; default: close the connection
  # A loopback address, such as `127.0.0.1:15053`, at which the sidecar answers DNS queries for `NAME.mesh` over UDP and TCP.
  # Needs `transparent`, `mesh.route_by_name` and `mesh.data_dir`. Run `outrigger iptables apply` after a change.     restart
  dns: none
  # With `detect` or `transparent`, how long the sidecar waits for the first bytes of a client. If none arrive, the sidecar
  # assumes a protocol in which the server sends first, and forwards the connection as a byte stream. `0s` waits without a limit.
  # With `transparent` the default is 100ms
  detect_timeout: 0s
  # The idle timeout of connections that are forwarded as a byte stream. With `transparent` the default is 24h
  tcp_idle_timeout: 1h
  # With `true`, the sidecar accepts connections that `outrigger iptables` redirects, for IPv4 and IPv6.     restart
  transparent: false
  # Which outbound connections `outrigger iptables` redirects: `all`, or with `mesh` only those to `NAME.mesh` and to the addresses
  # of members. `mesh` needs `dns`, and `outrigger iptables watch` must run
  capture: all
  # With `true` and `transparent`, servers on this machine see the addresses of their callers, and `connect()` fails if the
  # destination does not accept. Needs the capability CAP_NET_RAW, and `outrigger iptables apply -c` with this file.     restart
  preserve_source: false
  # The most open connections per listener. A further one replaces an idle one, or is closed; plaintext HTTP first gets 503
  max_connections: 100000
  # The most new connections per listener, such as `1000/s`. Further ones are closed as with `max_connections`
  connection_rate: none
  max_requests: 0 # The most concurrent requests per listener; further ones get 503. 0 means no limit
  # The time in which the request headers must arrive, counted from the start of the connection or from the first byte of a later
  # request. For the local application, it always counts from the first byte
  header_timeout: 10s
  # The timeout for connections without a request. Make it longer than the idle timeout of a load balancer in front of the
  # sidecar. With `transparent` the default is 1h
  idle_timeout: 620s
  # The time in which the request body must arrive. After that time, the client gets 408. The limit also applies to streaming
  # requests. `0s` means no limit
  request_timeout: 0s
  # The sidecar aborts a request if the client pauses for this long while it sends the request body or reads the response
  stream_idle_timeout: 5m
  # The sidecar aborts a request if the endpoint sends nothing for this long while the client waits, or if a tunnel has no traffic
  # for this long. If you set `stream_idle_timeout` but not this key, this key takes the same value. If you set neither, the
  # default with `transparent` is 24h
  silence_timeout: 1h
  max_header_size: 60KiB # Maximum size of the request headers (8KiB to 1MiB); larger requests get a 431 reply
  max_headers: 100 # Maximum number of request headers; requests with more get a 431 reply
  # The spelling of header names on HTTP/1, for programs that do not ignore case. `title` writes `Content-Type`, but keys of
  # object metadata in lower case (`x-amz-meta-owner`). `preserve` keeps the received spelling if client and application use
  # HTTP/1, and costs some CPU; set it on every sidecar that the request passes
  header_case: title
  # Has no effect: hyper always reads and writes HTTP/1. The key is accepted so that older files stay valid; example
  # http1_codec: hyper
  # The most concurrent requests on one HTTP/2 connection of a client. The client makes further requests wait
  max_concurrent_streams: 4096
  # How the sidecar treats paths and headers that servers interpret in different ways. It applies these keys before routing. If a
  # route or rule depends on the path, the sidecar resolves the segments `.` and `..`, and replies 400 to a path with a backslash
  # or an invalid escape. Otherwise it forwards the path unchanged, unless `escaped_slashes` or `merge_slashes` differs from its
  # default
  normalize:
    # What happens to %2f and %5c in a path. `unescape` turns them into `/`, and `reject` replies 400. A path is always rejected
    # if decoding these escapes would produce the segment `..`
    escaped_slashes: keep
    merge_slashes: false # With `true`, `//` in a path becomes `/`
    # What happens to header names with `_`, which some applications treat like `-`. `reject` replies 400. A header that could be
    # mistaken for one that only sidecars may set is always dropped
    headers_with_underscores: allow

# Values for all services that do not set these keys. The shared policy for `*` replaces single keys for outbound calls
defaults:
  timeout: 0s # The timeout for a request, from the end of its body to the end of its response, with retries; `0s` means none
  # The timeout for one connection attempt. If there are other endpoints, the sidecar tries the next endpoint after a fifth of
  # this time or after 1s, whichever is longer
  connect_timeout: 5s
  idle_timeout: 10s # Idle timeout of pooled connections; it must be shorter than the idle timeout of the endpoints
  load_balancer: { policy: peak_ewma } # See `services.NAME.load_balancer`
  retry: { attempts: 2 } # See `routes[].retry`. A service inherits each key that it does not set
  retry_budget: { percent: 20, min_per_second: 3 } # See `services.NAME.retry_budget`
  circuit_breaker: { errors: gateway, consecutive_errors: 7 } # See `services.NAME.circuit_breaker`; `none` disables it
  outlier_detection: { interval: 10s, base_ejection_time: 30s } # See `services.NAME.outlier_detection`; `none` disables it
  slow_start: 0s # See `services.NAME.slow_start`
  zones: { mode: none } # See `services.NAME.zones`
  limits: { max_requests: 100000 } # See `services.NAME.limits`
  panic_threshold: auto # See `services.NAME.panic_threshold`
  subset_fallback: none # See `services.NAME.subset_fallback`

# Routes decide where outbound requests go; there are none by default. A request that matches no route gets 404, unless
# `mesh.route_by_name` or `listeners.outbound.passthrough` applies. If several routes match, the route with the most specific host
# wins. If the hosts are equally specific, an exact path wins over a regular expression, and that wins over a prefix; a longer
# prefix wins over a shorter one. Remaining ties are decided by `match.precedence`, then by the highest number of conditions, and
# then by the order in this file. `path_prefix: /` counts as a prefix, so it wins over a route without a path.
# `outrigger check --routes FILE` prints the order, and `check` warns if one route hides another
routes:
  - name: api # The name of the route. Metrics use it as a label, so keep it stable. Default: `<service>-<position in the list>`
    # The listeners that serve the route: `outbound`, and names from `listeners.http`. Default: `[outbound]`; example
    listeners: [outbound, public]
    match: # The conditions of the route. A request must meet all that are present
      hosts: [api, api.mesh, "*.api.mesh"] # The host must be one of these. `*.` matches one or more labels; example
      # The path must start with these segments: /api matches /api/x, but not /apix. Use only one of `path`, `path_prefix` and
      # `path_regex`; example
      path_prefix: /api
      methods: [GET, POST] # The method must be one of these; example
      # All of these headers must match. Each item has a `name`, and one of the other keys. A `regex` must match the whole value
      headers:
        - { name: x-canary, exact: "1" }
        - { name: user-agent, prefix: curl/ }
        - { name: x-tenant, regex: "[a-z]+" } # Must match the whole value, as in path_regex
        - { name: x-debug, present: false }
      query: # Like `headers`, for query parameters. Only the first parameter with the name counts
        - { name: version, exact: "2" }
      precedence: 0 # Among routes whose host and path are equally specific, the highest number wins
    # The service that gets the requests. A route has one of `service`, `split`, `redirect` and `direct_response`; example
    service: api
    subset: { version: v1 } # Only endpoints with all of these tags get the requests. Default: all endpoints
    rewrite: # Changes to the forwarded request. Default: none
      path_prefix: / # Replaces the matched prefix. The key `path` replaces the whole path instead; example
      host: api.internal # Replaces the Host header; example
    timeout: 0s # The timeout for the whole request; `0s` means none. Default: `services.NAME.timeout`
    retry: # Retries of failed attempts, if possible at another endpoint. Default for each key: `services.NAME.retry`
      attempts: 2 # Maximum number of retries, 0 to 10
      # The failures that cause a retry. `connect-failure`, `refused-stream` and `reset-before-request` apply to all methods,
      # because the request was not processed. `reset`, `gateway-error` (502 to 504), `5xx`, `retriable-4xx` (409) and statuses
      # such as 429 apply only to idempotent methods. The other words are gRPC statuses
      retry_on: [connect-failure, refused-stream, reset-before-request, reset]
      # The timeout for the response headers of one attempt. With `0s`, only the timeout of the whole request applies
      per_try_timeout: 0s
      # The wait before retry N is `min` plus a random time. That time is below (2^N - 1) x `base`, and below `max`
      backoff: { min: 0s, base: 25ms, max: 250ms }
      max_body: 64KiB # Requests with a larger body are not retried (0B to 16MiB)
      # `true` also retries POST and PATCH requests that may have been processed. `with_key` does so only for those with an
      # `Idempotency-Key`; use it for services that run each key once
      retry_non_idempotent: false
      # Sends a second attempt if the first one is slow. It applies to requests without a body, and uses the retry budget. POST
      # and PATCH are hedged only if `retry_non_idempotent` permits a retry. Default: none
      hedge:
        percentile: 95 # An attempt is slow if it takes longer than this percentage of recent responses
        min_delay: 10ms # Minimum delay before the second attempt
    # One rate limit, or a list of them. A request must pass all of them, or it gets 429 (gRPC status 8). Default: none
    rate_limit:
      rate: 100/s # Required. The rate, as N/s, N/m or N/h; example
      burst: 50 # example; maximum burst after a pause. Default: the number in `rate`
      # What the limit counts separately: each client address (`source_address`; a /64 for IPv6), or each value of a header (`{
      # header: x-tenant }`). `service.rate_limit` also accepts `source_service`, for each calling service. Default: `route`,
      # which counts all requests together
      key: source_address
      # With `instance`, each sidecar counts separately. With `mesh`, all instances of this sidecar's service share the limit
      scope: instance
      shadow: false # With `true`, requests above the limit are counted in metrics, but not rejected
      max_keys: 100000 # The maximum number of keys that are counted separately. All further keys share one counter
    max_request_size: 0B # Maximum size of a request body; larger requests get a 413 reply. `0B` means no limit
    # idempotency: # Default: none. Executes requests with the same `Idempotency-Key` only once; needs `store`
    #   ttl: 1h # Time to keep the response, 1s to 24h
    #   wait: 30s # Maximum time that a repeated request waits for the first one
    #   max_response_size: 64KiB # Larger responses are not kept. The highest allowed value is 256KiB
    #   required: false # With `true`, POST and PATCH requests without a key get 400
    #   unknown: refuse # What happens to a repeated request if it is unknown whether the first one ran. `refuse` replies 409
    #   without_store: refuse # What happens to a request while the store is unavailable. `refuse` replies 503
    #   # Who shares a key: one user of one calling service (`user`), a calling service (`caller`), or all callers (`service`)
    #   scope: user
    #   # The headers and cookies that identify a user. Default: the built-in list in the reference page on idempotency keys
    #   credentials: [x-user-id, "cookie:session"]
    #   # What happens if a key is sent again with another session, or with another token from which the sidecar cannot read a
    #   # user. `refuse_repetition` replies 409 to the same request, and runs a different one. `refuse` replies 409 to both, and
    #   # `run` runs both
    #   other_credentials: refuse_repetition
    fault: # Default: none. Fault injection for tests
      delay: 200ms # example; delay before forwarding; default: none
      abort: 503 # example; reply with this status, 400 to 599; default: none
      percent: 1 # Percentage of affected requests, 0 to 100, such as 0.5. Default: 100
      # With `true`, clients can ask for faults with the headers x-outrigger-fault-delay (in ms) and x-outrigger-fault-abort (a
      # status)
      headers: false
    mirror: # Default: none. One mirror, or a list of up to 16. Sends copies of requests to another service, and ignores its responses
      service: api # The service that gets the copies; example
      subset: { version: v2 } # Only its endpoints with these tags get them. Default: all endpoints; example
      percent: 5 # Percentage of requests, 0 to 100, such as 0.5. Default: 100. Bodies larger than 64KiB are not copied
    # With this section, the sidecar answers preflight requests, and replaces the `Access-Control-*` headers of responses.
    # Default: none
    cors:
      # Required. The origins that may call; `"*"` allows all; example
      allow_origins: ["https://shop.example", "https://*.shop.example:8443"]
      allow_methods: [PUT, DELETE] # The allowed methods besides GET, HEAD and POST; `["*"]` allows all. Default: none
      allow_headers: [authorization, content-type] # The request headers that pages may set; `["*"]` allows all. Default: none
      expose_headers: [x-request-id] # The response headers that pages may read; `["*"]` allows all. Default: none
      allow_credentials: false # With `true`, pages may read responses to requests with cookies. Not with the origin `"*"`
      max_age: 5s # How long a browser keeps the response to a preflight
    headers: # Changes to headers, applied in the order `remove`, `set`, `add`. Hop-by-hop and framing headers cannot be changed
      request: { remove: [x-debug], set: { x-env: prod }, add: { x-hop: web } } # Changes to the request; example
      response: { remove: [server], set: { x-frame-options: deny }, add: { x-via: web } } # Changes to the response; example

  - name: canary
    match: { path: /checkout } # Exact match of the whole path
    split: # Divides the requests among several services or subsets
      - { service: api, subset: { version: v1 }, weight: 90 }
      - service: payments # The service that gets this share; example
        weight: 10 # The share of the requests, relative to the sum of all weights; example
        # Like `headers` of the route, and applied after them. Mirrored requests do not get these changes. Default: none
        headers: { request: { set: { x-canary: "1" } } }
    # Sends all requests of one user to the same item of `split`. The value says what identifies a user, with the same keys as
    # `services.NAME.load_balancer.hash_on`. Default: a random choice for each request
    sticky: { header: x-user }
    # With `true`, the other items of `split` with a weight take a request if the chosen item has no available endpoint, or if
    # none of its endpoints has processed the request
    failover: false
    rewrite: { path: /v2/checkout }

  - name: moved
    match: { path_regex: "/old(/.*)?" }
    redirect: # Replies with a redirect. Parts of the URL that are not set here are copied from the request
      status: 302 # One of 301, 302, 303, 307 or 308
      scheme: https # The scheme of the new URL; example
      host: www.example.com # The host of the new URL; example
      port: 8443 # The port of the new URL; example
      path: /new # The path of the new URL. The key `path_prefix` instead replaces the prefix that the route matched; example

  - name: tunnel
    match: { hosts: [db.internal], methods: [CONNECT] } # Only routes with this condition can use a service with `protocol: tcp`
    service: postgres # Reply 200, then forward bytes in both directions, on the connection or on the HTTP/2 stream

  - name: teapot
    match: { path_prefix: /teapot }
    # Replies without calling a service. The status is 200 to 599, and the body is a text of at most 64KiB; example
    direct_response: { status: 418, body: "short and stout" }

services: # The destinations of routes, by name. With `mesh`, list only the services that need settings. Default: none
  api:
    # The instances of the service. An item is either an address, or a map with the keys below. With `mesh`, a service that has
    # neither `endpoints` nor `dns` is discovered in the mesh
    endpoints:
      - unix:/run/api.sock
      - address: 10.0.0.1:8443 # The address, as `ip:port`, `name:port` or `unix:/absolute/path`; example
        weight: 1 # The share of the requests, relative to the other endpoints
        # Requests go to the endpoints with the lowest number. If some of these fail, each healthy one takes up to 1.4 times its
        # normal share. The remaining requests go to the endpoints with the next higher number
        priority: 0
        # Default: none; example. The tags of the endpoint. `zones` uses the tag `zone`, and `routes[].subset` selects by any tag
        tags: { zone: eu-1, version: v1 }
        check_port: 8009 # The port for the health checks of this endpoint. Default: `health_check.port`; example
      - { address: 10.0.0.2:8443, tags: { zone: eu-2, version: v2 } }
    # The service of the mesh whose instances this service has, and whose identity they prove. It gives the same instances a
    # second name with other settings, such as another health check. Default: the name of this service; example
    instances_of: api
    # Only the instances that have these tags are endpoints. With `instances_of`, this gives one version a name, and
    # settings of its own. Default: all instances; example
    subset: { version: v2 }
    # The protocol of the endpoints. `auto` uses HTTP/2 for gRPC, between sidecars of the mesh, and for other callers of HTTP/2 if
    # the endpoint speaks only that version. With `http2`, WebSockets use extended CONNECT if the endpoint supports it, and
    # otherwise HTTP/1.1. `tcp` forwards connections as a byte stream
    protocol: auto
    # The Host header that endpoints get: that of the `request`, or with `endpoint` the name by which each is listed in `endpoints`
    host_header: request
    load_balancer: # How the sidecar chooses an endpoint. Default: `defaults.load_balancer`
      # `peak_ewma` takes the endpoint with the least load, and avoids one that is much slower, has stopped answering, or has
      # just failed. `least_request` compares two random endpoints, and takes the one with fewer concurrent requests;
      # with `full_scan: true`, it compares all endpoints. `round_robin` and its other name `weighted_round_robin` take the
      # endpoints in turn, and `random` randomly. `ring_hash`, `maglev` and `jump_hash` choose by `hash_on`. All heed weights,
      # except for `jump_hash`, which also needs a list of endpoints that grows only at its end
      policy: peak_ewma
    # The timeout for a whole request to this service, unless its route has one; `0s` means none. Default: `defaults.timeout`
    timeout: 0s
    retry: { attempts: 2 } # See `routes[].retry`. Each key holds unless the route sets it. Default for each key: `defaults.retry`
    connect_timeout: 5s # The timeout for one connection attempt. Default: `defaults.connect_timeout`
    idle_timeout: 10s # The idle timeout of pooled connections. Default: `defaults.idle_timeout`
    retry_budget: # Limits the additional traffic of retries. Default: `defaults.retry_budget`
      percent: 20 # The retries allowed for every 100 requests of the last 10 s
      min_per_second: 3 # The retries per second that are allowed in addition to `percent`
    # Stops requests to a failing endpoint, unless too few endpoints would be left (`panic_threshold`). `none` disables it.
    # Default: `defaults.circuit_breaker`
    circuit_breaker:
      # The responses that count as errors, in addition to timeouts, resets and failed connections. `gateway` means 502 to 504.
      # Default: `gateway`, or `5xx` if `consecutive_errors` or `error_rate` is set
      errors: gateway
      consecutive_errors: 7 # The circuit opens after this many errors in a row; 0 disables this
      # The circuit opens if this percentage of the requests in the window fails; `none` disables this
      error_rate: { percent: 50, window: 10s, min_requests: 20 }
      # The circuit opens if this percentage of the responses in the window of `error_rate` is slower than `duration`. Default:
      # none
      slow_calls: { duration: 1s, percent: 80 }
      # How long the circuit stays open, plus a random time of up to 50 %. A successful health check or connection to the endpoint
      # ends this time early, and the circuit is then half-open
      open_time: 500ms
      # `open_time` doubles after each failed test request, up to this limit. If the endpoint asks for a pause with Retry-After,
      # the circuit also stays open for at most this time. Default: `open_time`
      max_open_time: 500ms
      half_open_requests: 1 # After `open_time`, the circuit is half-open, and this many test requests must succeed to close it
    # Ejects endpoints that perform worse than the others. `none` disables it. Default: `defaults.outlier_detection`
    outlier_detection:
      # Errors that count, see `circuit_breaker`. Default: gateway, or 5xx if one of `success_rate_*` or
      # `failure_percentage_*` is set
      errors: gateway
      # Ejects an endpoint after this many errors in a row. 0 disables this. The circuit breaker already reacts to errors in a
      # row, and uses the endpoint again sooner
      consecutive_5xx: 0
      consecutive_gateway_failure: 0 # Like `consecutive_5xx`, for the statuses 502 to 504
      consecutive_local_origin_failure: 0 # Like `consecutive_5xx`, for attempts without a response
      interval: 10s # The time between two comparisons of the endpoints
      base_ejection_time: 30s # An ejection lasts this long, multiplied by the number of consecutive ejections
      max_ejection_time: 5m # The longest time of an ejection
      # The longest random time that is added to an ejection, so that endpoints do not return at the same time
      max_ejection_time_jitter: 0s
      # The maximum percentage of ejected endpoints. If the service has several endpoints, one of them can be ejected even if that
      # exceeds this percentage
      max_ejection_percent: 30
      success_rate_minimum_hosts: 5 # With fewer endpoints, success rates are not compared
      success_rate_request_volume: 100 # The comparison of success rates ignores endpoints with fewer requests in the interval
      # Ejects an endpoint whose success rate is this far below the mean, in thousandths of a standard deviation: 1900 means 1.9
      # standard deviations. 0 disables this
      success_rate_stdev_factor: 1900
      failure_percentage_threshold: 85 # Ejects an endpoint if this percentage of its requests fails; 0 disables this
      failure_percentage_minimum_hosts: 5 # With fewer endpoints, `failure_percentage_threshold` does not apply
      failure_percentage_request_volume: 50 # `failure_percentage_threshold` ignores endpoints with fewer requests in the interval
    # The time in which a new endpoint gradually reaches its full share of the requests. For an endpoint that returns after an
    # ejection, this time is always 10s. The policies that use a hash ignore it
    slow_start: 0s
    limits: # Limits for open and waiting requests of this sidecar
      max_requests: 100000 # The most concurrent requests; further ones get 503
      max_retries: 1024 # The most concurrent retries
      # The most connections per endpoint, with any number of workers. HTTP/1 and HTTP/2 are counted separately. Further requests
      # wait; with `protocol: tcp`, further connections are closed at once
      max_connections: 50000
      max_pending_requests: 100000 # The most requests that wait for a connection, per endpoint; further ones get 503
      queue_timeout: 30s # Maximum wait for a connection
      max_requests_per_connection: 0 # Close a connection after this number of requests; 0 means never
      max_connection_age: 0s # No new requests on a connection after this time; `0s` means never
    health_check: # Active health checks of the endpoints. Default: none, and every endpoint counts as healthy
      # The path that the sidecar requests. Use at most one of `path`, `tcp` and `grpc`. Without them, the check opens a
      # connection, or requests `/` if `host`, `headers` or `expected_statuses` is set; example
      path: /healthz
      # The port that is asked on the machine of each endpoint. Default: the endpoint itself; example
      port: 8008
      # The TLS of a check, if it differs from that of the service: `none`, `unverified` for any certificate, or the keys of
      # `services.NAME.tls`. Without `server_name`, the certificate must be for the endpoint's host name or address. Only in a
      # file. Default: the TLS of the service; example
      tls: unverified
      host: api.internal # The Host header of a check. Default: the name of the service
      headers: { x-probe: outrigger } # Further headers of a check. Default: none
      expected_statuses: ["200-299"] # The statuses that count as healthy
      interval: 10s # The time between two checks of an endpoint, with a jitter of 10 %. While the checks fail, the interval is 1s
      # The timeout for one check; it must be shorter than `interval`. If you set only one of the two, the other one adapts
      timeout: 1s
      healthy_threshold: 2 # Consecutive successes until an endpoint is healthy
      unhealthy_threshold: 3 # Consecutive failures until an endpoint is unhealthy
    # With `true`, the sidecar uses only endpoints that have passed their health check, and closes its connections to the
    # others. The defaults of `health_check` are then `interval: 1s`, `timeout: 900ms`, `healthy_threshold: 1` and
    # `unhealthy_threshold: 2`
    only_healthy: false
    # With `auto`, an endpoint that fails its health check gets no requests while another one passes, and circuit breakers leave
    # half of the endpoints available. With a percentage, the sidecar uses all endpoints as soon as a smaller share is healthy,
    # and circuit breakers leave that share. With 0, circuit breakers and health checks can block all endpoints, so that a
    # service with one endpoint fails fast
    panic_threshold: auto
    # How long a request or a TCP connection waits while the service has no instance. With `0s`, it fails at once
    wait_for_instance: 0s
    # concurrency: # Only for the shared policy of a service. It has no effect in the file of a caller. Default: none
    #   limit: 4 # Required. Overrides `service.concurrency.limit` at the instances of the service; example
    zones: # Distribution of requests over the zones of the endpoints, see `tags`. Default: `defaults.zones`
      # `none` ignores zones. `local` keeps requests in the sidecar's zone while at least 5/7 of the endpoints there are healthy.
      # With fewer, the requests that exceed the capacity of the zone go to other zones. `aware` keeps as many requests in the
      # sidecar's zone as it can without loading the endpoints unequally; it assumes that all zones have equally many callers.
      # `weighted` divides the requests among the zones by `weights`. A weight is 0 to 1000, and a zone that is not listed has the
      # weight 1. `zones: local` is short for `zones: { mode: local }`
      mode: none
      # min_endpoints: 6 # With `aware`, zones are ignored if the service has fewer endpoints
    # What happens if the `subset` of a route has no endpoints. With `none` the request fails, and `any` uses all endpoints
    subset_fallback: none
    session_affinity: # Default: none. A cookie sends a client to the same endpoint for as long as that can serve it
      cookie: outrigger-session # Required. The name of the cookie; example
      ttl: 0s # Lifetime of the cookie; with `0s` it lasts until the browser is closed
      path: / # Path of the cookie
      domain: shop.example # Browsers also send the cookie to the hosts below this domain. Default: only to its own host; example
      same_site: lax # Which requests from pages of other sites carry the cookie: `lax`, `strict` or `none`
      # Whether browsers send the cookie only over HTTPS. Default: `true` if the client uses HTTPS, or if browsers demand it
      secure: true # example
      http_only: true # Whether scripts cannot read the cookie

  payments:
    # A DNS name with a port, or an SRV name such as `_http._tcp.example.com`, in place of `endpoints`. The sidecar resolves it
    # again when its TTL expires. A name without a final dot is also tried in the search domains of /etc/resolv.conf, depending on
    # `ndots`, so `payments:80` works in Kubernetes; example
    dns: payments.example.com:80
    # TLS to services outside of the mesh. Default: the mutual TLS of the mesh, or plaintext if `mtls` is off. An endpoint without
    # a sidecar and without TLS needs `mode: disabled`
    tls:
      # With `simple`, only the endpoint has a certificate. With `mutual`, the sidecar has one, too. `mesh` uses the mutual TLS of
      # the mesh. Default: the mode that the other keys are for; example
      mode: mutual
      # With `mesh`, the identity that the endpoints must have. It can be in another trust domain. Default: the identity of the
      # service that this section describes
      # identity: spiffe://other.mesh/service/payments
      server_name: payments.example.com # SNI, and expected name in the certificate. Default: the host name or address of each endpoint; example
      ca_file: /etc/ssl/payments-ca.pem # Trusted CAs, or the server's own certificate; PEM. Default: the trust store of the system
      cert_file: /etc/outrigger/client.pem # The client certificate in PEM, followed by its chain. Required for `mutual`; example
      # The key of the client certificate in PEM; other users must not be able to change the file. Required for `mutual`; example
      key_file: /etc/outrigger/client.key
      min_version: tls1.2 # The oldest accepted version of TLS
    dns_refresh: 5s # The shortest time between two DNS queries for a name under `dns` or `endpoints`
    load_balancer:
      policy: maglev
      # For the policies that use a hash, the maximum load of one endpoint in percent of the average load. Further requests go to
      # another endpoint. Default: none; example
      max_load: 125
      # What the hash is computed from: `{ header: NAME }`, `{ cookie: NAME }`, `{ query: NAME }`, `{ path: true }` or `{
      # source_address: true }`; example
      hash_on: { header: x-user-id }
    health_check: { tcp: true } # Healthy if the endpoint accepts a connection

  ledger:
    endpoints:
      - { address: 10.0.0.9:9000, tags: { zone: eu-1 } }
      - { address: 10.0.0.10:9000, tags: { zone: eu-2 } }
    protocol: http2
    zones: { mode: weighted, weights: { eu-1: 3, eu-2: 1 } } # example
    health_check: { grpc: { service: shop.Ledger } } # grpc.health.v1; `{}` checks the whole server

  postgres:
    endpoints: [10.0.0.11:5432, 10.0.0.12:5432]
    # Connections from `listeners.tcp` are forwarded as a byte stream. The load balancer counts open connections.
    # `limits.max_connections` is per endpoint for the whole sidecar; more connections are closed immediately.
    protocol: tcp
    load_balancer: { policy: least_request, full_scan: false } # example
    # With `v1` or `v2`, the sidecar sends the client's address in a PROXY header. The default of `protocol` is then `tcp`
    send_proxy_protocol: none
    health_check: { tcp: true }

# Mutual TLS between sidecars. The identity of this sidecar is spiffe://<trust_domain>/service/<service.name>. `ca` is
# required, unless the mesh is explicitly in plaintext (`mode: disabled`). A plain proxy needs no `mtls`.
mtls:
  # `strict` accepts only callers of the mesh, `permissive` also accepts plaintext, and `disabled` uses no TLS. A change from or
  # to `disabled` needs a restart
  mode: strict
  trust_domain: mesh.local # The trust domain in the identities of this mesh.     restart
  # Patterns that find the service name in the path of a SPIFFE ID that another CA has issued. `{service}` marks the name, and `*`
  # matches one segment. Default: /service/NAME.     restart
  service_paths: ["/ns/*/sa/{service}"] # example
  # Other trust domains, each with the file of its roots. Workloads of these domains can be called, and can call this
  # service if a rule names them (`spiffe://other.mesh/...`). Default: none.     restart
  federates_with: { other.mesh: /etc/outrigger/other-mesh.pem } # example
  min_version: "1.3" # The oldest accepted version of TLS.     restart
  handshake_timeout: 5s # Time from the first byte to the end of a handshake
  max_handshakes: 1024 # Concurrent handshakes in the process; more handshakes wait up to `handshake_timeout`.     restart
  # Paths that accept plaintext requests even with `strict`. The query of the request does not matter. Use this for health checks
  # that have no certificate, such as those of the kubelet or a load balancer. Use `/grpc.health.v1.Health/Check` for gRPC
  probes: []
  # With `transparent` and `strict`: local ports, besides that of the application, that accept callers without a
  # certificate, for example `[9090]`. All other ports are closed to them. Listing the port of the application says that callers
  # may bypass the sidecar. Then a denial succeeds, and the warning `application-exposed` ends
  open_ports: []
  ca: # Where the sidecar gets its certificate.     restart
    # `files` reads `cert_file`, `key_file`, `ca_file` and `crl_file` every second, and applies them only if all are valid.
    # `spiffe` asks a local SPIFFE agent, such as SPIRE. `builtin` uses Outrigger's own certificate authority (CA). With `spiffe`
    # and `builtin`, the certificate is renewed automatically. Without this key, the other keys select the mode
    mode: files
    cert_file: /etc/outrigger/tls.crt # With `files`, the certificate, followed by the intermediate certificates; example
    # With `files`, the key. Other users must not be able to change the file, and should not be able to read it; example
    key_file: /etc/outrigger/tls.key
    ca_file: /etc/outrigger/ca.crt # With `files`, all trusted roots; there are two during a rotation; example
    crl_file: /etc/outrigger/crl.pem # With `files`, the certificate revocation lists. Default: none
  # Or from a local SPIFFE agent.     restart
  # ca:
  #   mode: spiffe
  #   # With `spiffe`, the Workload API. Default: the variable SPIFFE_ENDPOINT_SOCKET
  #   socket: unix:///run/spire/agent/public/api.sock
  # Or from the built-in CA; see docs/reference/certificates.md.     restart
  # ca:
  #   mode: builtin
  #   # With `builtin`, addresses or names of the CA. The sidecar first tries those that it knows from gossip; example
  #   servers: ["10.0.0.1:15012"]
  #   # authority: # With `builtin`, this section makes the sidecar run the CA itself
  #   #   dir: /var/lib/outrigger/ca # The directory that `outrigger ca init` created; example
  #   #   key_file: /var/lib/outrigger/ca.key # The key that encrypts the directory. Default: next to `dir`
  #   #   address: "0.0.0.0:15012" # The address at which the CA listens
  #   #   advertise: mesh.internal:15012 # The address that `outrigger invite` prints; default: that of this machine
  #   #   # With `true`, servers from `outrigger invite --server` also sign certificates. It needs `store.mode: server`
  #   #   replicated: false
  #   # With `builtin`, the join token for the first certificate. Other users must not be able to change the file; example
  #   token_file: /etc/outrigger/join.token
  #   # In Kubernetes, in place of `token_file`, the directory with the pod's `token` and with `roots.pem`; example
  #   pod_volume: /var/run/outrigger
  #   # With `builtin`, the directory for the certificate, its key, the roots and the revocation lists; example
  #   dir: /var/lib/outrigger/identity
  #   # With `builtin`, the lifetime of the certificate, at least 1m. If this sidecar runs the CA (`authority`), it is also the
  #   # longest lifetime of the certificates that the CA signs. Other sidecars without this key get that lifetime
  #   leaf_ttl: 24h
  #   # With `authority`, for how long after the end of its certificate a machine gets a new one without an invitation. At most
  #   # 365d; `0s` turns it off
  #   renew_after_expiry: 90d
  #   node: web-1 # With `builtin`, the name of this instance of the service. Default: `mesh.node`, or the host name

# Access rules: who may call this service on the inbound listener. By default, a sidecar that does not use mutual TLS allows every
# caller, and a sidecar that uses mutual TLS denies every caller
intentions:
  mode: enforce # `audit` rejects nothing; it only counts and logs the requests that `enforce` would reject
  default_action: deny # What happens if no rule matches
  roles: # Named lists of permissions, for the `role` of rules. An item has the keys of `permissions`. Default: none
    operator:
      - { methods: [GET, POST, DELETE], path_prefix: /admin } # example; keys: see `permissions`
  # A rule that denies overrides all rules that allow. A rejected request gets 403 (gRPC status 7), and a rejected connection is
  # closed. The rules also apply to the health checks that callers send
  rules:
    - name: probes # The name of the rule in logs; responses never show it. Default: `rule-` and the position in the list
      # Required. The caller: a service (`web`), a prefix (`batch-*`), any caller with an identity of the trust domain (`*`), or
      # one identity (`spiffe://other.mesh/service/web`). `anonymous` means callers without an identity; without mutual TLS, all
      # callers are anonymous. To allow pods of another Kubernetes namespace, a rule must name that namespace or all namespaces:
      # `batch-*.prod`, `*.prod` or `*.*`; example
      source: anonymous
      action: allow # Required. What happens to a request that matches; example
      # A request must match one of these permissions, with all of its keys. Default: everything, including connections that are
      # not HTTP
      permissions:
        # The exact path. `path_prefix` instead matches whole segments, and `path_regex` the whole path. The path is compared as
        # it is sent to the application. If it has escapes, `;` or repeated slashes, it is also compared in decoded and normalized
        # form. A deny rule applies if either form matches. An allow rule applies only if both forms match. A deny rule also
        # ignores case and a final slash, as some applications do, unless the permission has `exact: true`. Only a deny rule can
        # have wildcards here, such as `/admin/*`; example
        - path: /healthz
          methods: [GET, HEAD] # The method must be one of these. Default: all
          headers: [{ name: x-env, exact: prod }] # Like `routes[].match.headers`. Default: any headers
        - { path_prefix: /public }
        - { path_regex: "/v[0-9]+/status" }
    - source: anonymous
      action: allow
      role: operator # The name of one of `roles`, in place of `permissions`; example
      # For each claim listed here, the verified token of the end user must have one of the listed values. Default: no token is
      # required
      claims: { role: [admin, owner] }
    - source: anonymous
      action: deny
      # The rule applies only to requests and connections for these ports. For the application, that is the port on which it
      # listens, however it was called. Default: all ports; example
      ports: [8080]
      # The rule does not apply to a caller in `sources`, nor to a request in `permissions`. An exception neither allows nor denies:
      # the other rules decide. Default: none
      except:
        sources: [prometheus] # Callers, each like `source`; example
        permissions: [{ path: /healthz }] # Requests, each like an item of `permissions`; example
  jwt: # Default: none. Accepted tokens of end users (`Authorization: Bearer`). Requests with an invalid token get a 401 reply
    - issuer: https://idp.example # Required. The `iss` claim of the tokens; example
      audiences: [web] # Required. The token must have one of these audiences; `any` accepts tokens for all applications; example
      # A file with the issuer's keys; the sidecar notices when it changes. Use only one of `jwks_file`, `jwks_url` and
      # `secret_file`; example
      jwks_file: /etc/outrigger/jwks.json
      # With `true`, a request without a token gets 401; with `false`, it is served. At least one issuer must have this key, and one
      # `true` holds for all; example
      required: true
      leeway: 60s # Maximum clock difference to the issuer, at most 1h
      max_token_size: 16KiB # Longer tokens are rejected without parsing
      # Maps claims of the token to request headers that the application receives. Clients cannot set these headers. Default: none
      forward_claims: { sub: x-user, "realm_access.roles": x-roles }
      forward_token: true # With `false`, the sidecar removes the token from the request
    - issuer: https://other.example
      audiences: [web]
      # The URL of the issuer's keys. `http` is allowed only for this machine, and redirects are not followed; example
      jwks_url: https://other.example/keys
      # The time between two downloads of the keys. A token with an unknown key causes an earlier download. If a download fails,
      # the old keys stay valid
      jwks_refresh: 5m
      ca_file: /etc/ssl/other-ca.pem # Trusted CA certificates, PEM. Default: the trust store of the system
    - issuer: internal
      audiences: any
      # The secret for HS256, at least 32 bytes. It is accepted with and without the spaces and blank lines around it. Other users
      # must not be able to change the file; example
      secret_file: /etc/outrigger/secret
  ext_authz: # Default: none. External authorization: this service is queried before a request is forwarded to the application
    # Required. The authorization service, which must be one of `services`. It receives the method, the path, the host,
    # X-Forwarded-For, -Proto and -Host, but no body; example
    service: api
    subset: { version: v2 } # Only its endpoints with these tags are asked. Default: all endpoints; example
    path: /check # The prefix that the sidecar puts before the path of the request; example
    timeout: 200ms # Timeout for the whole check
    expected_statuses: [200] # Responses that allow the request; also ranges such as "200-299"
    fail_open: false # If the service fails or times out, `true` allows the request, and `false` replies 403
    request_headers: [authorization] # Request headers sent to the service
    # Headers that are copied from the response of the authorization service into the request to the application. They replace the
    # client's headers of the same name. Default: none; example
    upstream_headers: [x-team]
    # Response headers of a rejection that are forwarded to the client. `set-cookie` is also forwarded if the request is allowed
    client_headers: [content-type, location, set-cookie, www-authenticate]
    # The service is not asked about these callers (`sources`) and requests (`permissions`), which are written as in a rule that
    # allows. Default: none; example
    except: { permissions: [{ path: /healthz }, { path: /login }] }

# Gossip, by which sidecars discover each other. All members use the same key. A service is discovered in the mesh if it has
# neither `endpoints` nor `dns`, or if a route or listener names it and `services` does not list it. Adding or removing this
# section needs a restart. Default: none
# mesh:
#   node: web-1 # The name of this member, unique in the mesh. Default: the host name.     restart
#   cluster: default # Name of the mesh; members with different names do not join each other.     restart
#   bind: "0.0.0.0:7946" # The address for gossip: UDP, and TCP for large messages.     restart
#   # The address at which other members reach this one. Default: the local address of the route to a member listed in
#   # `join`, or of the default route; it follows when the address of the machine changes.     restart
#   advertise: 10.0.0.9:7946
#   # Address of `listeners.inbound` for other members. Default: the advertised address with the port of the listener; example.     restart
#   advertise_endpoint: 10.0.0.9:15006
#   # The seeds: members that this sidecar contacts to join the mesh. It retries until one responds. An item is `ip:port`,
#   # `name:port` or SRV records. The first member needs none. Default: none; example.     restart
#   join: ["10.0.0.1:7946", "seed.internal:7946", "dns+srv:_mesh._tcp.internal"]
#   # Required. 64 hexadecimal digits from `outrigger keyring generate`; example.     restart
#   gossip_key: ${file:/etc/outrigger/gossip.key}
#   # Selects the timeouts of failure detection: `lan` for one data center, `wan` for several sites, `local` for one
#   # machine.     restart
#   profile: lan
#   # Required. The directory for this member's identity, its keyring and the addresses of some members. With `none`, the sidecar
#   # joins as a new member after each start; example.     restart
#   data_dir: /var/lib/outrigger/mesh
#   weight: 1 # This instance's share of the requests, relative to the other instances of its service
#   # With `true`, a request from this machine that matches no route goes to the service that its host names. For example, the
#   # hosts `shop` and `shop.mesh` name the service `shop`
#   route_by_name: false
#   # With `route_by_name`: the Kubernetes namespace of this pod. A short host name such as `api` is looked up in this namespace
#   # first. The sidecar is then ready only when it knows the cluster's Services. Default: none; example.     restart
#   # namespace: prod

# store: # Default: none. Replicated store for the shared data of the mesh; needs `mesh`, except for `backend: etcd`
#   # `embedded` keeps the store in the sidecars. `etcd` uses an external etcd; then only the keys `data_dir` and `etcd` have an
#   # effect. With the key `etcd` and no keys of the embedded store, the default is `etcd`.     restart
#   backend: embedded
#   # A `server` can keep a replica of the store. Three or five servers vote, up to two more are standbys that keep a replica
#   # without voting, and any further servers act as clients. A `client` sends its requests to the servers.     restart
#   mode: client
#   bind: "0.0.0.0:7947" # The TCP address for other nodes of the store.     restart
#   advertise: 10.0.0.9:7947 # Address for other nodes. Default: the address of `mesh` with the port of `bind`; example.     restart
#   # The directory for the Raft log of a server. With `none`, the log is kept in memory. Required for servers;
#   # example.     restart
#   data_dir: /var/lib/outrigger/store
#   # Key to encrypt the files: 64 hexadecimal digits, created by `outrigger keyring generate`. Default: none; example.     restart
#   encryption_key: ${file:/etc/outrigger/store.key}
#   # Earlier values of `encryption_key`, which are needed to read older data. The item `none` stands for data that was written
#   # before encryption was enabled. Default: none; example.     restart
#   older_encryption_keys: [none]
#   # Number of servers that bootstrap a new store: 1, 3 or 5. With 0, this server never creates a store, and only joins an
#   # existing one.     restart
#   bootstrap_expect: 3
#   # Services (`web`, `batch-*`) or identities (`spiffe://...`) that may write, in addition to the servers. Needs `mtls`.
#   # Default: every member of the mesh; example.     restart
#   allow: [web, "batch-*"]
#   # Services whose sidecars may become servers, in addition to the existing ones. List only services that you trust, because a
#   # server can become the leader, which can write every key. Needs `mtls`. Use the same list on all servers. Default: no others;
#   # example.     restart
#   servers: [keep]
#   # If `true`, this sidecar accepts only the services in `servers` as servers of the store. A server also accepts its own
#   # service. Set it on all sidecars of a mesh whose certificates do not come from `init` or the Helm chart.     restart
#   strict_servers: false
#   # With `true`, a starting sidecar serves no callers until it has loaded the access rules from the store. With `false`, it
#   # accepts callers earlier, even those that a rule in the store denies.     restart
#   wait_for_rules: true
#   # Public keys from `age-keygen` for which the backups of this server are encrypted. The secret key of any one opens them. Either
#   # all are post-quantum, or none. A server that joins copies the list. Default: none, so no backup can be saved; example
#   backup_recipients: [age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p]
#   # How often you back up the mesh. A server warns if a backup fails, or if the last one is older than one and a half of these
#   # intervals. With `0s` it does neither.
#   backup_interval: 1d
#   # A voter starts an election after three to four of these intervals without a heartbeat. The value must be at least 1.5 times
#   # the round-trip time between voters.     restart
#   election_timeout: 300ms
#   heartbeat: 200ms # Interval between heartbeats of the leader. Default: two thirds of `election_timeout`.     restart
#   dead_after: 15s # A voter that is dead in the mesh and does not respond is replaced after this time: 2s to 1h.     restart
#   stable_after: 10s # Time until a new server with an up-to-date log can become a voter: 1s to 1h.     restart
#   # etcd: # The external etcd, for `backend: etcd`. Default: none.     restart
#   #   endpoints: ["https://10.0.0.1:2379"] # The members of the etcd cluster, all with `http` or all with `https`; example
#   #   prefix: outrigger/default/ # Prefix of all keys. Default: outrigger/<mesh.cluster>/
#   #   username: outrigger # The user, together with `password: ${file:/etc/outrigger/etcd.password}`. Default: none
#   #   # For `https`, the trusted CA. `cert` and `key` are a client certificate. Default: none
#   #   tls: { ca: /etc/outrigger/etcd-ca.pem }
#   #   timeout: 3s # Timeout for a read or write, at least 100ms
#   # The quorum keyspaces: groups of keys that are replicated without Raft and without a leader. The name of a keyspace is the
#   # part of a key before its first slash. Use the same value on all nodes. Default: none.     restart
#   keyspaces:
#     sessions:
#       # The default consistency level. With `session`, a read returns nothing older than what the same session has read or
#       # written.     restart
#       level: quorum
#       replicas: 3 # Servers that store each key, 1 to 7.     restart
#       # The replicas that must answer a quorum read. The sum of `quorum_reads` and `quorum_writes` must exceed `replicas`.
#       # Default: a majority, or more if `quorum_writes` is below a majority.     restart
#       quorum_reads: 2
#       quorum_writes: 2 # Replicas that must confirm a write. Default: as for `quorum_reads`.     restart
#       read_timeout: 1s # The timeout for a read: 50ms to 3s.     restart
#       write_timeout: 1s # The timeout for a write: 50ms to 3s.     restart

admin: # The admin API, and the port for metrics and probes
  # The address of the admin API: a loopback address, or `unix:/run/outrigger/admin.sock` (mode 0600; the directory must exist).
  # Any other address requires a token, which is then sent in plaintext.     restart
  address: 127.0.0.1:15000
  # A secret of at least 16 bytes. If it is set, requests over TCP must send it as `Authorization: Bearer`, except those
  # for /livez and /readyz. Requests on a Unix socket need no token. Default: none.     restart
  # token: ${file:/etc/outrigger/admin.token}
  # The public key that belongs to the operator token. The operator token is required to change the access rules of other
  # services, the keyring, and the servers of the store. `outrigger token new` prints this line; use it on all sidecars. It is the
  # key of the operator `initial`; `outrigger operators` adds others. Default: none.     restart
  # operator_token: "ed25519:…"
  # With `true`, only root and the user that runs the sidecar can make changes without a token. In the store, other users of this
  # machine without a token can use only the keys that begin with `SERVICE/`, the name of this sidecar's service. With `false`,
  # every user of this machine has the rights of the sidecar's user.     restart
  restricted: true
  # # The names that a request may have in its Host header, in addition to localhost and `address`. Default: none.     restart
  # hosts: [admin.internal]
  metrics_address: "0.0.0.0:15020" # A second address that serves only /metrics, /livez and /readyz, without a token.     restart
  # The public addresses and networks that may read metrics there, such as `203.0.113.0/24`. Loopback, private networks and members
  # always may. Other clients get only /livez and /readyz. In Kubernetes, the default is all addresses.     restart
  metrics_clients: []
  # With `true`, `metrics_address` also serves /v1/members/targets for the service discovery of Prometheus. Whoever may read the
  # metrics can then read the addresses, names, services and zones of all members.     restart
  public_targets: false

telemetry: # Logs, metrics and tracing
  log: # Log of the sidecar
    # One of `error`, `warn`, `info`, `debug`, `trace` (the same as `debug`) and `off`, or directives such as
    # `info,outrigger::proxy=debug`
    level: info
    format: json # The format of a line
  access_log: # The access log, with one line for each request that `only` and `sample` select
    enabled: true # Whether the sidecar writes an access log
    path: stdout # Either `stdout` or an absolute path. SIGUSR1 reopens the file.     restart
    format: json # The format of a line.     restart
    # Which requests are logged. `errors` means 5xx and failures. `slow` adds the requests that take longer than the key `slow`
    only: errors
    slow: 1s # The threshold for `only: slow`
    sample: 100% # The percentage that is logged of the requests that `only` selects. Failures are always logged
    fields: [default] # Fields of a line, in this order; also `request.headers.NAME` and `response.headers.NAME`
    unmasked: [] # Headers to log in plain text although their names look like secrets, for example `idempotency-key`
  metrics:
    max_series_per_metric: 2000 # The most series of one metric. Further label sets are combined into `__overflow__`.     restart
  tracing:
    propagation: [tracecontext, b3] # Formats of trace headers to read. A trace that starts here is written in the first one
    # With `false`, the sidecar adds no X-Request-Id, and keeps the IDs of other sidecars from its application. Logs still have one
    request_id: true
    export: # Spans for an OpenTelemetry collector; missing keys are read from the environment variables OTEL_*
      # endpoint: http://10.0.0.5:4317 # The collector, or `none` for no export. Default: OTEL_EXPORTER_OTLP_ENDPOINT, else none
      # protocol: grpc # The protocol of the collector. Default: grpc on port 4317, else http/protobuf
      # # Headers for the collector. Their values are masked in all output. Default: none
      # headers: { authorization: "Bearer ${file:/etc/outrigger/otel.token}" }
      # ca_file: /etc/outrigger/otel-ca.pem # Trusted CA certificates for https. Default: the trust store of the system
      # resource: { deployment.environment.name: prod } # Attributes of all spans, in addition to `service.name`. Default: none
      # The percentage that is exported of the traces that start at this sidecar. Failed requests are always exported. With `0%`
      # no trace starts here, and the application decides
      sample: 100%
      # `true` uses the sampling decision of the incoming trace. With `false`, `sample` applies to all requests
      follow_parent: true
      slow: 1s # Requests that take longer are always exported; `0s` disables this
      timeout: 10s # The timeout for one attempt to send a batch

reload: # How the sidecar notices changes of this file. SIGHUP and POST /v1/reload always work
  watch: true # Whether the sidecar checks this file for changes
  interval: 1s # Interval between checks, at least 100ms. A change is applied after two checks with the same content

# Protects the process from overload; the admin API and metrics are exempt. Each of the last four keys names an action. The action
# starts when the use of a resource reaches this percentage of its limit, and stops when the use is 3 percentage points lower
overload:
  enabled: true # Whether the protection is active
  # The limit for resident memory. `0B` uses the lowest limit of the cgroup and its parents, if there is one, and reads it every 5
  # s
  max_memory: 0B
  max_lag: 5s # The limit for lag, which is the time by which a worker falls behind
  stop_keep_alive: 95 # At this use of memory or file descriptors, connections are closed after their current requests
  shed_low_priority: 95 # At this use of memory or lag, requests with `x-outrigger-priority: sheddable` get 503
  refuse_requests: 98 # At this use of memory or lag, all requests get 503
  stop_accepting: 99 # At this use of memory or file descriptors, new connections stay in the queue of the kernel

shutdown: # What happens after SIGTERM. A second signal ends the process at once
  # The longest wait for callers to switch to other instances. Readiness fails meanwhile, but the sidecar still accepts requests
  grace: 5s
  drain_timeout: 30s # After the grace period the listeners close, and open requests have this time to finish

# Only for servers in a Kubernetes cluster. They admit its pods to the mesh, and watch its Services and routes. Default:
# none.     restart
# kubernetes:
#   namespace: outrigger # Required. The namespace of the servers; example.     restart
#   # Required. The ServiceAccount of the servers. Each pod with this account becomes a server; example.     restart
#   account: outrigger
