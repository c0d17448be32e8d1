# Canary release of a service in several zones: 5 % of users get the new version, requests are rate limited, and traffic
# stays in the local zone while it has healthy endpoints.
#
#   outrigger check examples/shop.yaml
#
# These shares are fixed. In a mesh with a store, `outrigger canary start shop --to version=v2` moves the requests of the
# route `rest` step by step, and back if v2 fails.
version: 1
service: { name: web, address: 127.0.0.1:8080, tags: { zone: a } }

listeners:
  inbound: { enabled: false } # no service calls `web`
  outbound: { address: 127.0.0.1:15001 }

routes:
  - name: checkout
    match: { path_prefix: /checkout }
    split:
      - { service: shop, subset: { version: v1 }, weight: 95 }
      - { service: shop, subset: { version: v2 }, weight: 5 }
    sticky: { header: x-user } # the same user always gets the same version
    timeout: 5s
    max_request_size: 1MiB
    rate_limit: { rate: 100/s, key: source_address }
    retry:
      attempts: 2
      retry_on: [connect-failure, refused-stream, reset, gateway-error]
      per_try_timeout: 1s

  - name: rest
    service: shop
    retry: { hedge: { percentile: 95 } } # hedge requests slower than the 95th percentile

services:
  shop:
    endpoints:
      - { address: 10.1.0.1:8080, tags: { zone: a, version: v1 } }
      - { address: 10.1.0.2:8080, tags: { zone: a, version: v2 } }
      - { address: 10.2.0.1:8080, tags: { zone: b, version: v1 } }
      - { address: 10.2.0.2:8080, tags: { zone: b, version: v2 } }
      - { address: 10.9.0.1:8080, tags: { zone: c, version: v1 }, priority: 1 } # used when the others lack capacity
    zones: { mode: local }
    health_check: { path: /healthz }
    session_affinity: { cookie: shop-session }
    slow_start: 30s

mtls: { mode: disabled }
admin: { address: 127.0.0.1:15000, metrics_address: 127.0.0.1:15020 }
