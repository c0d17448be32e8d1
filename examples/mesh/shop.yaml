# Sidecar of `shop`, which calls `web`. Try it with `curl http://127.0.0.1:15001/`. Run from the repository root:
#   outrigger ca issue shop --dir target/ca --node shop-1 --out target/tls/shop
#   outrigger run --config examples/mesh/shop.yaml
version: 1
service: { name: shop, address: 127.0.0.1:8081 }

mtls:
  trust_domain: mesh.local
  ca: { cert_file: target/tls/shop/tls.crt, key_file: target/tls/shop/tls.key, ca_file: target/tls/shop/ca.crt }

intentions: { default_action: deny } # no service calls `shop`

listeners:
  inbound: { enabled: false }
  outbound: { address: 127.0.0.1:15001 }

routes:
  - service: web

services:
  web: { endpoints: [127.0.0.1:15006] }

admin: { address: 127.0.0.1:15010, metrics_address: none } # the sidecar of `web` uses the default ports on the same machine
