# The configuration of a Prometheus in the cluster. Its account must be allowed to list and watch pods.
# docs/guides/kubernetes/prometheus.md has the commands. The chart's PodMonitors select the same targets as the first job.
global:
  scrape_interval: 15s
rule_files: [rules.yaml]
scrape_configs:
  # Sidecars and servers. The alerts and the dashboard refer to the name of this job.
  - job_name: outrigger
    kubernetes_sd_configs: [{ role: pod }]
    relabel_configs:
      - action: keep
        source_labels:
          - __meta_kubernetes_pod_label_outrigger_dev_sidecar
          - __meta_kubernetes_pod_label_app_kubernetes_io_name
          - __meta_kubernetes_pod_container_port_name
        regex: "true;.*;mesh-metrics|;outrigger;metrics"
      # The sidecar of a finished Job is not down.
      - { action: drop, source_labels: [__meta_kubernetes_pod_phase], regex: Succeeded|Failed }
      - { source_labels: [__meta_kubernetes_namespace], target_label: namespace }
      - { source_labels: [__meta_kubernetes_pod_name], target_label: pod }

  # Applications whose pods have the annotation `prometheus.io/port`.
  - job_name: applications
    kubernetes_sd_configs: [{ role: pod }]
    relabel_configs:
      - { action: keep, source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_port], regex: "[0-9]+" }
      - { action: keep, source_labels: [__meta_kubernetes_pod_phase], regex: Running }
      - source_labels: [__address__, __meta_kubernetes_pod_annotation_prometheus_io_port]
        regex: '(\[.+\]|[^:]+)(?::[0-9]+)?;(.+)'
        replacement: $1:$2
        target_label: __address__
      - { source_labels: [__meta_kubernetes_namespace], target_label: namespace }
      - { source_labels: [__meta_kubernetes_pod_name], target_label: pod }
