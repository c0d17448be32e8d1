# Recording rules and alerts for one mesh. docs/guides/observe/prometheus.md says how to load them; rules.test.yaml has their cases.
#
# `critical` should wake somebody, `warning` can wait for the morning. No alert has the label `instance`: one cause is one
# alert, however many sidecars see it.
groups:
  - name: outrigger-requests
    rules:
      # The service of each sidecar, for metrics that do not name it. `topk` keeps joins valid while it changes.
      - record: instance_service:outrigger_config:info
        expr: topk by (instance) (1, group by (instance, service) (outrigger_config_info))

      # As the caller sees them, after retries. Callers without an identity are counted by the sidecar that they call.
      - record: source_service_status:outrigger_http_requests:rate5m
        expr: |
          sum by (source, service, status) (
            rate(outrigger_http_requests_total{direction="outbound"}[5m])
            or rate(outrigger_http_requests_total{direction="inbound",source="unknown"}[5m])
          )

      - record: service_grpc_status:outrigger_grpc_calls:rate5m
        expr: sum by (service, grpc_status) (rate(outrigger_grpc_calls_total{direction="outbound"}[5m]))

      # Time to the first byte, so that downloads and streams do not count as slow.
      - record: source_service_le:outrigger_http_time_to_first_byte_seconds_bucket:rate5m
        expr: |
          sum by (source, service, le) (
            rate(outrigger_http_time_to_first_byte_seconds_bucket{direction="outbound"}[5m])
            * on (instance) group_left (source)
              label_replace(instance_service:outrigger_config:info, "source", "$1", "service", "(.*)")
          )

      # The minimum counts keep alerts quiet at low traffic. `for` is not shorter than the window, which one burst fills.
      - alert: OutriggerRequestsFail
        expr: |
          (sum by (source, service) (source_service_status:outrigger_http_requests:rate5m{status=~"5.."}) >= 10 / 300)
            / sum by (source, service) (source_service_status:outrigger_http_requests:rate5m) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests from {{ $labels.source }} to {{ $labels.service }} fail"
          runbook: docs/reference/troubleshooting.md#outriggerrequestsfail

      # A failed gRPC call has the HTTP status 200. These are UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE, DATA_LOSS.
      - alert: OutriggerGrpcCallsFail
        expr: |
          (sum by (service) (service_grpc_status:outrigger_grpc_calls:rate5m{grpc_status=~"2|4|13|14|15"}) >= 10 / 300)
            / sum by (service) (service_grpc_status:outrigger_grpc_calls:rate5m) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the gRPC calls to {{ $labels.service }} fail"
          runbook: docs/reference/troubleshooting.md#outriggergrpccallsfail

      - alert: OutriggerRequestsSlow
        expr: |
          histogram_quantile(0.9, source_service_le:outrigger_http_time_to_first_byte_seconds_bucket:rate5m) > 2.5
            and on (source, service)
              source_service_le:outrigger_http_time_to_first_byte_seconds_bucket:rate5m{le="+Inf"} >= 100 / 300
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "A tenth of the requests from {{ $labels.source }} to {{ $labels.service }} wait more than 2.5 s"
          runbook: docs/reference/troubleshooting.md#outriggerrequestsslow

      # Seconds of waiting per second are the mean length of a queue. A short one is normal for busy instances, so requests must
      # spend most of their time in it. Each is counted by one sidecar, at its caller or at its instance.
      - alert: OutriggerInstancesNeeded
        expr: |
          sum by (service) (rate(outrigger_queue_wait_seconds_sum[5m])) >= 1
          unless on (service)
            2 * sum by (service) (rate(outrigger_queue_wait_seconds_sum[5m]))
            <= sum by (service) (
              rate(outrigger_http_request_duration_seconds_sum[5m]) and on (instance, service) outrigger_queue_wait_seconds_sum
            )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }} needs more instances: on average, {{ $value | humanize }} requests wait for it"
          runbook: docs/reference/troubleshooting.md#outriggerinstancesneeded

      # Decisions include TCP connections. Tokens and ext_authz are about end users, who are denied every day.
      - alert: OutriggerRequestsDenied
        expr: |
          sum by (source, service) (
            increase(outrigger_authz_decisions_total{action="deny",reason=~"intention|default|no_identity"}[5m])
            * on (instance) group_left (service) instance_service:outrigger_config:info
          ) >= 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The rules of {{ $labels.service }} deny calls from {{ $labels.source }}"
          runbook: docs/reference/troubleshooting.md#outriggerrequestsdenied

      # A sidecar lists its own application as a service; only callers count.
      - record: service_result:outrigger_upstream_connects:rate2m
        expr: |
          sum by (service, result) (
            rate(outrigger_upstream_connects_total[2m]) unless on (instance, service) instance_service:outrigger_config:info
          )

      # Circuit breakers leave a last endpoint "healthy", so failed connections count as well. A service that nobody calls
      # may be off.
      - alert: OutriggerServiceDown
        expr: |
          (
            max by (service) (
              outrigger_endpoints{state="healthy"} unless on (instance, service) instance_service:outrigger_config:info
            ) == 0
            or sum by (service) (service_result:outrigger_upstream_connects:rate2m{result!="ok"}) > 0
              unless on (service) service_result:outrigger_upstream_connects:rate2m{result="ok"} > 0
              unless on (service) (
                outrigger_upstream_connections > 0 unless on (instance, service) instance_service:outrigger_config:info
              )
          )
          and on (service) (
            source_service_status:outrigger_http_requests:rate5m > 0
            or label_replace(rate(outrigger_peer_connections_total{direction="outbound"}[5m]) > 0, "service", "$1", "peer", "(.*)")
          )
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "No caller has a usable endpoint of {{ $labels.service }}"
          runbook: docs/reference/troubleshooting.md#outriggerservicedown

      # Such a service has no series of its own. `for` is longer than the window and one burst of calls together.
      - alert: OutriggerServiceMissing
        expr: |
          count by (service) (
            (max_over_time(outrigger_missing_services[2m]) > 0)
            * on (instance) group_left (service) instance_service:outrigger_config:info
          )
        for: 4m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.service }} keeps calling a service that has no instance"
          runbook: docs/reference/troubleshooting.md#outriggerservicemissing

  - name: outrigger-sidecars
    rules:
      # The median, because one sidecar may be cut off, and a new one counts from its start.
      - record: mesh:outrigger_store_staleness_seconds:median
        expr: quantile(0.5, outrigger_store_staleness_seconds)

      # The same sidecar must be down all the time: in a rolling restart, there is always one.
      - alert: OutriggerSidecarsDown
        expr: count(max_over_time(up{job="outrigger"}[5m]) == 0 and up offset 5m and up)
        labels: { severity: critical }
        annotations:
          summary: "Sidecars that have not responded for five minutes: {{ $value }}"
          runbook: docs/reference/troubleshooting.md#outriggersidecarsdown

      # Left out: what OutriggerServiceDown, OutriggerServiceMissing, OutriggerStoreDown and OutriggerSidecarWarning report.
      - alert: OutriggerSidecarError
        expr: |
          count by (condition) (
            min_over_time(outrigger_condition{
              severity="error",
              condition!~"service-down|service-unknown|store-no-quorum|store-unreachable",
              condition!~"application-unreachable|application-unhealthy|pod-not-ready"
            }[2m]) > 0
            and outrigger_condition offset 2m and outrigger_condition
          )
        labels: { severity: critical }
        annotations:
          summary: "Sidecars with the condition {{ $labels.condition }}: {{ $value }}"
          runbook: docs/reference/troubleshooting.md#outriggersidecarerror

      - alert: OutriggerSidecarWarning
        expr: |
          count by (condition) (
            outrigger_condition{condition=~"application-unreachable|application-unhealthy|pod-not-ready|name-unresolved"} > 0
            or outrigger_condition{condition=~"disk-low|keyspaces-low|store-quota-low|store-few-voters|store-not-started"} > 0
            or outrigger_condition{condition=~"shared-left-out|shared-faulty|token-keys-stale|kubernetes-failing|pods-outside-mesh"} > 0
            or outrigger_condition{condition=~"clock-wrong|member-locked-out|servers-crowded|services-bypassed"} > 0
            or (
              outrigger_condition{condition=~"store-no-quorum|store-unreachable"} > 0
              unless on () mesh:outrigger_store_staleness_seconds:median > 30
            )
          )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Sidecars with the condition {{ $labels.condition }}: {{ $value }}"
          runbook: docs/reference/troubleshooting.md#outriggersidecarwarning

      - alert: OutriggerReloadFailed
        expr: count(outrigger_config_last_reload_successful == 0)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Sidecars that reject their configuration file: {{ $value }}"
          runbook: docs/reference/troubleshooting.md#outriggerreloadfailed

      # Begins when the servers are lost. With the default lifetime, more than 16 hours are left then.
      - alert: OutriggerCertificatesNotRenewed
        expr: |
          min(
            outrigger_tls_certificate_expiry_timestamp_seconds{kind="leaf"} - time()
            and on (instance) outrigger_condition{condition="certificate-not-renewed"} > 0
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Certificates are not renewed, and the first expires in {{ $value | humanizeDuration }}"
          runbook: docs/reference/troubleshooting.md#outriggercertificatesnotrenewed

      # Every source has renewed long before. A sixth is four hours of the default lifetime.
      - alert: OutriggerCertificatesExpire
        expr: |
          count(count without (kind) (
            outrigger_tls_certificate_expiry_timestamp_seconds{kind=~"leaf|external"} - time()
              < clamp_max(outrigger_tls_certificate_lifetime_seconds{kind=~"leaf|external"} / 6, 7 * 86400)
          ))
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Sidecars whose certificate is about to expire: {{ $value }}"
          runbook: docs/reference/troubleshooting.md#outriggercertificatesexpire

      # The sidecars decide when it is time. The second part is for those of release 0.5.
      - alert: OutriggerRootExpires
        expr: |
          min(
            (outrigger_expiring_timestamp_seconds{kind=~"root|intermediate"} > 0) - time()
            or outrigger_tls_certificate_expiry_timestamp_seconds{kind=~"ca|external_ca"} - time()
              < clamp_max(outrigger_tls_certificate_lifetime_seconds{kind=~"ca|external_ca"} / 10, 30 * 86400)
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A root certificate expires in {{ $value | humanizeDuration }}"
          runbook: docs/reference/troubleshooting.md#outriggerrootexpires

      # Everything else of which `outrigger status` warns, unless OutriggerCertificatesNotRenewed reports it.
      - alert: OutriggerExpiresSoon
        expr: |
          min by (kind) (
            outrigger_expiring_timestamp_seconds{kind!~"root|intermediate"} > 0
            unless (
              outrigger_expiring_timestamp_seconds{kind="identity"}
              and on (instance) outrigger_condition{condition="certificate-not-renewed"} > 0
            )
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Something of the kind {{ $labels.kind }} runs out, by {{ $value | humanizeTimestamp }}"
          runbook: docs/reference/troubleshooting.md#outriggerexpiressoon

      - alert: OutriggerAuthorityAtRisk
        expr: count(outrigger_ca_copy_behind_seconds > 60 or outrigger_ca_superseded == 1)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The copy of the certificate authority is out of date, or another authority has taken over
          runbook: docs/reference/troubleshooting.md#outriggerauthorityatrisk

      # Every server reads the same history, and compares it with its `store.backup_interval`.
      - alert: OutriggerBackupsFail
        expr: max by (condition) (outrigger_condition{condition=~"backup-failed|backup-overdue"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The backups of the mesh have stopped: {{ $labels.condition }}"
          runbook: docs/reference/troubleshooting.md#outriggerbackupsfail

      # Every server counts the same machines. The window bridges the restart of the only one.
      - alert: OutriggerMachinesAbsent
        expr: max(max_over_time(outrigger_condition{condition="member-absent"}[2m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Lasting machines that are absent: {{ $value }}"
          runbook: docs/reference/troubleshooting.md#outriggermachinesabsent

      - alert: OutriggerMeshSplit
        expr: max(outrigger_gossip_members{state="alive"}) - min(outrigger_gossip_members{state="alive"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Sidecars disagree on the number of members, by {{ $value }}"
          runbook: docs/reference/troubleshooting.md#outriggermeshsplit

      - alert: OutriggerStoreDown
        expr: mesh:outrigger_store_staleness_seconds:median > 30
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The store has no leader with a quorum, or most sidecars cannot reach it
          runbook: docs/reference/troubleshooting.md#outriggerstoredown

      # `for` is longer than the window, so that one rolling restart of the servers does not count.
      - alert: OutriggerStoreUnstable
        expr: max(increase(outrigger_raft_leader_changes_total[10m])) > 3
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The leader of the store keeps changing
          runbook: docs/reference/troubleshooting.md#outriggerstoreunstable
