# Sidecar of `web`. Only `shop`, authenticated by its certificate, may call it. Run from the repository root:
#   outrigger ca init --dir target/ca --trust-domain mesh.local
#   outrigger ca issue web --dir target/ca --node web-1 --out target/tls/web
#   cargo run --release --example echo_app -- --listen 127.0.0.1:8080
#   outrigger run --config examples/mesh/web.yaml
version: 1
service: { name: web, address: 127.0.0.1:8080 }

mtls:
  trust_domain: mesh.local
  ca: { cert_file: target/tls/web/tls.crt, key_file: target/tls/web/tls.key, ca_file: target/tls/web/ca.crt }

intentions:
  rules:
    - { source: shop, action: allow, permissions: [{ methods: [GET, HEAD] }] }

listeners:
  inbound: { address: 127.0.0.1:15006 }
  outbound: { enabled: false }

admin: { address: 127.0.0.1:15000, metrics_address: 127.0.0.1:15020 }
