# Outrigger as the sidecar of the TCP service `web`, with its defaults: mutual TLS in, bytes out. @NAME@ is filled in by run.py.
version: 1
service: { name: web, address: "@APP@", protocol: tcp }
workers: 1
mtls:
  mode: strict
  trust_domain: mesh.local
  ca: { mode: files, cert_file: "@CERT_FILE@", key_file: "@KEY_FILE@", ca_file: "@CA_FILE@" }
intentions:
  rules:
    - { source: "*", action: allow }
listeners:
  inbound: { address: "@LISTEN@" }
  outbound: { address: "127.0.0.1:0" }
  max_connections: 12000
admin: { address: "127.0.0.1:@ADMIN_PORT@", metrics_address: "127.0.0.1:@METRICS_PORT@" }
telemetry:
  access_log: { enabled: true, path: stdout, only: errors }
shutdown: { grace: 0s, drain_timeout: 1s }
