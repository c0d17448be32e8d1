# Minimal mesh configuration: `web` calls `api`. Sidecars discover the instances of `api` through gossip, so no
# endpoints are configured. All keys: config/reference.yaml
version: 1
service: { name: web, address: 127.0.0.1:8080 }

routes:
  - service: api

mesh:
  bind: "0.0.0.0:7946" # the default
  join: ["10.0.0.1:7946", "10.0.0.2:7946", "10.0.0.3:7946"] # one reachable member is enough
  gossip_key: ${file:/etc/outrigger/gossip.key} # create with `outrigger keyring generate`; the same key on all members
  data_dir: /var/lib/outrigger/mesh

mtls:
  ca: { mode: builtin, servers: ["10.0.0.1:15012"], token_file: /etc/outrigger/join.token }

intentions: { rules: [] } # no service may call `web`

# These addresses are the defaults.
listeners:
  inbound: { address: "0.0.0.0:15006" } # mutual TLS
  outbound: { address: 127.0.0.1:15001 }
admin: { address: 127.0.0.1:15000, metrics_address: "0.0.0.0:15020" }
