# Publishes the Service `api` of ../shop.yaml, and allows the ingress controller to call it.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: api }
spec:
  rules:
    - host: shop.example
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: { service: { name: api, port: { number: 80 } } }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: ingress
  labels: { outrigger.dev/rules: "true" }
data:
  rules.yaml: |
    intentions:
      traefik-to-api: { source: traefik.ingress, destination: api.default, action: allow }
