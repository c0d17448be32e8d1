# Edge proxy: terminates TLS for external clients (HTTP/2 or HTTP/1.1) and forwards requests to the application on
# port 9000. docs/guides/traffic/https.md has the command that creates a test certificate.
listeners:
  outbound: { enabled: false }
  http:
    - { name: http, address: "0.0.0.0:8080" }
    - name: https
      address: "0.0.0.0:8443"
      tls: { certificates: [{ cert_file: target/edge.crt, key_file: target/edge.key }] }
routes:
  - { listeners: [http], redirect: { scheme: https, port: 8443 } }
  - { listeners: [https], service: web }
services:
  web: { endpoints: [127.0.0.1:9000] }
admin: { address: 127.0.0.1:15000, metrics_address: 127.0.0.1:15020 }
