# Outrigger with its defaults: metrics, trace headers, access log of errors. @NAME@ is filled in by run.py.
version: 1
service: { name: bench, address: "@APP@" }
workers: 1
listeners:
  inbound: { address: "127.0.0.1:0" }
  outbound: { address: "@LISTEN@" }
  max_connections: 12000
routes:
  - match: { path_prefix: / }
    service: app
services:
  app:
    endpoints: ["@APP@"]
    protocol: @OUTRIGGER_UPSTREAM@
mtls: { mode: disabled }
admin: { address: "127.0.0.1:@ADMIN_PORT@", metrics_address: "127.0.0.1:@METRICS_PORT@" }
telemetry:
  access_log: { enabled: true, path: stdout, only: errors }
shutdown: { grace: 0s, drain_timeout: 1s }
