# Sidecar of `web`, which calls `api` without configured endpoints. Try it with `curl http://127.0.0.1:15001/`.
# Run from the repository root:
#   outrigger run --config examples/gossip/web.yaml
version: 1
service: { name: web, address: 127.0.0.1:8082 }

routes:
  - service: api

mesh:
  node: web-1
  bind: 127.0.0.1:7948
  join: ["127.0.0.1:7946", "127.0.0.1:7947"] # one reachable member is enough
  gossip_key: ${file:target/gossip.key}
  profile: local
  data_dir: target/gossip/web-1

listeners:
  inbound: { enabled: false } # no service calls `web`
  outbound: { address: 127.0.0.1:15001 }

mtls: { mode: disabled }
admin: { address: 127.0.0.1:15000, metrics_address: 127.0.0.1:15020 }
