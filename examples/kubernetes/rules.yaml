# Pods of the account `web` may call those of `api`. Both are in the namespace `default`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: callers
  labels: { outrigger.dev/rules: "true" }
data:
  rules.yaml: |
    intentions:
      web-to-api: { source: web.default, destination: api.default, action: allow }
