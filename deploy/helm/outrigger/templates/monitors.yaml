{{- /* For the Prometheus Operator. deploy/prometheus/kubernetes.yaml selects the same targets without it. */}}
{{- if (.Values.podMonitors).enabled }}
{{- range list "servers" "sidecars" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: outrigger-{{ . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{ merge (dict "app.kubernetes.io/name" "outrigger") ($.Values.podMonitors.labels | default dict) | toJson }}
spec:
  {{- if eq . "servers" }}
  selector:
    matchLabels: { app.kubernetes.io/name: outrigger }
  {{- else }}
  namespaceSelector: { any: true }
  selector:
    matchLabels: { outrigger.dev/sidecar: "true" }
  {{- end }}
  podMetricsEndpoints:
    - port: {{ eq . "servers" | ternary "metrics" "mesh-metrics" }}
      # The alerts and the dashboard refer to this job.
      relabelings: [{ action: replace, targetLabel: job, replacement: outrigger }]
{{- end }}
{{- end }}
