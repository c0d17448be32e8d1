# Prometheus may read the metrics of all applications, and Grafana may call Prometheus.
apiVersion: v1
kind: ConfigMap
metadata:
  name: monitoring
  # Only a ConfigMap in the namespace of the servers affects other namespaces.
  namespace: outrigger
  labels: { outrigger.dev/rules: "true" }
data:
  rules.yaml: |
    intentions:
      scrapes:
        source: prometheus.monitoring
        destination: "*.*"
        action: allow
        permissions: [{ methods: [GET], path: /metrics }]
      grafana: { source: grafana.monitoring, destination: prometheus.monitoring, action: allow }
