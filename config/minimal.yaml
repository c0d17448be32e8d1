# Minimal configuration: the local application and one service it calls.
# Validate with `outrigger check config/minimal.yaml`. All keys: config/reference.yaml
version: 1
service: { name: web, address: 127.0.0.1:8080 }

routes:
  - service: api

services:
  api: { endpoints: [127.0.0.1:9000] }

mtls: { mode: disabled } # no authentication of callers; docs/start/first-mesh.md sets up certificates

listeners:
  inbound: { address: 127.0.0.1:15006 } # "0.0.0.0:15006" lets every machine call the application, in plaintext
  outbound: { address: 127.0.0.1:15001 } # the default
admin: { address: 127.0.0.1:15000, metrics_address: "0.0.0.0:15020" } # the defaults
