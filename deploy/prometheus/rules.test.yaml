# Cases for `promtool test rules rules.test.yaml`. Samples are a minute apart: `0+60x20` is a counter that grows by one a second.
# Each alert has a case that fires, and a near one with `exp_alerts: []`.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: failures are one alert for each caller and service
    interval: 1m
    input_series:
      - series: 'outrigger_http_requests_total{instance="web-1",direction="outbound",source="web",service="api",status="200"}'
        values: 0+540x20
      - series: 'outrigger_http_requests_total{instance="web-1",direction="outbound",source="web",service="api",status="503"}'
        values: 0+60x20
      - series: 'outrigger_http_requests_total{instance="web-2",direction="outbound",source="web",service="api",status="200"}'
        values: 0+540x20
      - series: 'outrigger_http_requests_total{instance="web-2",direction="outbound",source="web",service="api",status="500"}'
        values: 0+60x20
      - series: 'outrigger_http_requests_total{instance="api-1",direction="inbound",source="web",service="api",status="500"}'
        values: 0+600x20
      - series: 'outrigger_http_requests_total{instance="api-1",direction="inbound",source="unknown",service="api",status="500"}'
        values: 0+60x20
    alert_rule_test:
      - { alertname: OutriggerRequestsFail, eval_time: 4m, exp_alerts: [] }
      - alertname: OutriggerRequestsFail
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, source: web, service: api }
            exp_annotations:
              summary: "10% of the requests from web to api fail"
              runbook: docs/reference/troubleshooting.md#outriggerrequestsfail
          - exp_labels: { severity: critical, source: unknown, service: api }
            exp_annotations:
              summary: "100% of the requests from unknown to api fail"
              runbook: docs/reference/troubleshooting.md#outriggerrequestsfail

  - name: four percent, one failure a minute, client errors and a short burst are no failure
    interval: 1m
    input_series:
      - series: 'outrigger_http_requests_total{instance="web-1",direction="outbound",source="web",service="api",status="200"}'
        values: 0+576x20
      - series: 'outrigger_http_requests_total{instance="web-1",direction="outbound",source="web",service="api",status="503"}'
        values: 0+24x20
      - series: 'outrigger_http_requests_total{instance="web-1",direction="outbound",source="web",service="rare",status="503"}'
        values: 0+1x20
      - series: 'outrigger_http_requests_total{instance="web-1",direction="outbound",source="web",service="files",status="404"}'
        values: 0+600x20
      - series: 'outrigger_http_requests_total{instance="web-1",direction="outbound",source="web",service="burst",status="503"}'
        values: 0x9 900x10
    alert_rule_test:
      - { alertname: OutriggerRequestsFail, eval_time: 14m, exp_alerts: [] }
      - { alertname: OutriggerRequestsFail, eval_time: 15m, exp_alerts: [] }

  - name: a service needs instances if its requests keep waiting longer than they work
    interval: 1m
    input_series:
      - { series: 'outrigger_queue_wait_seconds_sum{instance="web-1",service="render"}', values: 0+300x20 }
      - { series: 'outrigger_http_request_duration_seconds_sum{instance="web-1",service="render"}', values: 0+420x20 }
      - { series: 'outrigger_queue_wait_seconds_sum{instance="render-1",service="render"}', values: 0+60x20 }
      - { series: 'outrigger_http_request_duration_seconds_sum{instance="render-1",service="render"}', values: 0+180x20 }
      - { series: 'outrigger_queue_wait_seconds_sum{instance="web-1",service="busy"}', values: 0+300x20 }
      - { series: 'outrigger_http_request_duration_seconds_sum{instance="web-1",service="busy"}', values: 0+900x20 }
      - { series: 'outrigger_queue_wait_seconds_sum{instance="web-1",service="rare"}', values: 0+10x20 }
      - { series: 'outrigger_http_request_duration_seconds_sum{instance="web-1",service="rare"}', values: 0+11x20 }
      - { series: 'outrigger_queue_wait_seconds_sum{instance="web-1",service="burst"}', values: 0x9 9000x10 }
      - { series: 'outrigger_http_request_duration_seconds_sum{instance="web-1",service="burst"}', values: 0x9 9100x10 }
    alert_rule_test:
      - { alertname: OutriggerInstancesNeeded, eval_time: 9m, exp_alerts: [] }
      - alertname: OutriggerInstancesNeeded
        eval_time: 14m
        exp_alerts:
          - exp_labels: { severity: warning, service: render }
            exp_annotations:
              summary: "render needs more instances: on average, 6 requests wait for it"
              runbook: docs/reference/troubleshooting.md#outriggerinstancesneeded

  - name: gRPC calls fail
    interval: 1m
    input_series:
      - series: 'outrigger_grpc_calls_total{instance="web-1",direction="outbound",service="api",grpc_status="0"}'
        values: 0+540x20
      - series: 'outrigger_grpc_calls_total{instance="web-1",direction="outbound",service="api",grpc_status="14"}'
        values: 0+60x20
    alert_rule_test:
      - alertname: OutriggerGrpcCallsFail
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, service: api }
            exp_annotations:
              summary: "10% of the gRPC calls to api fail"
              runbook: docs/reference/troubleshooting.md#outriggergrpccallsfail

  - name: NOT_FOUND, four percent and one failure a minute are no failure of gRPC
    interval: 1m
    input_series:
      - series: 'outrigger_grpc_calls_total{instance="web-1",direction="outbound",service="api",grpc_status="0"}'
        values: 0+500x20
      - series: 'outrigger_grpc_calls_total{instance="web-1",direction="outbound",service="api",grpc_status="5"}'
        values: 0+76x20
      - series: 'outrigger_grpc_calls_total{instance="web-1",direction="outbound",service="api",grpc_status="14"}'
        values: 0+24x20
      - series: 'outrigger_grpc_calls_total{instance="web-1",direction="outbound",service="rare",grpc_status="14"}'
        values: 0+1x20
    alert_rule_test:
      - { alertname: OutriggerGrpcCallsFail, eval_time: 15m, exp_alerts: [] }

  - name: a fifth of the requests is slow
    interval: 1m
    input_series:
      - { series: 'outrigger_config_info{instance="web-1",service="web"}', values: 1x30 }
      - series: 'outrigger_http_time_to_first_byte_seconds_bucket{instance="web-1",direction="outbound",service="api",le="2.5"}'
        values: 0+80x20
      - series: 'outrigger_http_time_to_first_byte_seconds_bucket{instance="web-1",direction="outbound",service="api",le="5"}'
        values: 0+100x20
      - series: 'outrigger_http_time_to_first_byte_seconds_bucket{instance="web-1",direction="outbound",service="api",le="+Inf"}'
        values: 0+100x20
    alert_rule_test:
      - { alertname: OutriggerRequestsSlow, eval_time: 8m, exp_alerts: [] }
      - alertname: OutriggerRequestsSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, source: web, service: api }
            exp_annotations:
              summary: "A tenth of the requests from web to api wait more than 2.5 s"
              runbook: docs/reference/troubleshooting.md#outriggerrequestsslow

  - name: nine percent, or all of a few requests, are slow
    interval: 1m
    input_series:
      - { series: 'outrigger_config_info{instance="web-1",service="web"}', values: 1x30 }
      - series: 'outrigger_http_time_to_first_byte_seconds_bucket{instance="web-1",direction="outbound",service="api",le="2.5"}'
        values: 0+91x20
      - series: 'outrigger_http_time_to_first_byte_seconds_bucket{instance="web-1",direction="outbound",service="api",le="5"}'
        values: 0+100x20
      - series: 'outrigger_http_time_to_first_byte_seconds_bucket{instance="web-1",direction="outbound",service="api",le="+Inf"}'
        values: 0+100x20
      - series: 'outrigger_http_time_to_first_byte_seconds_bucket{instance="web-1",direction="outbound",service="rare",le="2.5"}'
        values: 0+0x20
      - series: 'outrigger_http_time_to_first_byte_seconds_bucket{instance="web-1",direction="outbound",service="rare",le="5"}'
        values: 0+19x20
      - series: 'outrigger_http_time_to_first_byte_seconds_bucket{instance="web-1",direction="outbound",service="rare",le="+Inf"}'
        values: 0+19x20
    alert_rule_test:
      - { alertname: OutriggerRequestsSlow, eval_time: 20m, exp_alerts: [] }

  - name: denials of two instances are one alert
    interval: 1m
    input_series:
      - { series: 'outrigger_config_info{instance="api-1",service="api"}', values: 1x30 }
      - { series: 'outrigger_config_info{instance="api-2",service="api"}', values: 1x30 }
      - series: 'outrigger_authz_decisions_total{instance="api-1",source="web",action="deny",reason="default"}'
        values: 0+2x20
      - series: 'outrigger_authz_decisions_total{instance="api-2",source="web",action="deny",reason="default"}'
        values: 0+2x20
    alert_rule_test:
      - alertname: OutriggerRequestsDenied
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, source: web, service: api }
            exp_annotations:
              summary: "The rules of api deny calls from web"
              runbook: docs/reference/troubleshooting.md#outriggerrequestsdenied

  - name: a few denials, audit mode and tokens of end users are not reported
    interval: 1m
    input_series:
      - { series: 'outrigger_config_info{instance="api-1",service="api"}', values: 1x30 }
      - series: 'outrigger_authz_decisions_total{instance="api-1",source="web",action="deny",reason="default"}'
        values: 0+1x20
      - series: 'outrigger_authz_decisions_total{instance="api-1",source="web",action="audit_deny",reason="default"}'
        values: 0+60x20
      - { series: 'outrigger_authz_decisions_total{instance="api-1",source="web",action="deny",reason="token"}', values: 0+60x20 }
    alert_rule_test:
      - { alertname: OutriggerRequestsDenied, eval_time: 15m, exp_alerts: [] }

  - name: no caller has an endpoint, whatever the service's own sidecar sees
    interval: 1m
    input_series:
      - { series: 'outrigger_config_info{instance="api-1",service="api"}', values: 1x30 }
      - { series: 'outrigger_endpoints{instance="api-1",service="api",state="healthy"}', values: 1x20 }
      - { series: 'outrigger_endpoints{instance="web-1",service="api",state="healthy"}', values: 0x20 }
      - { series: 'outrigger_endpoints{instance="web-2",service="api",state="healthy"}', values: 0x20 }
      - series: 'outrigger_http_requests_total{instance="web-1",direction="outbound",source="web",service="api",status="503"}'
        values: 0+1x20
      - { series: 'outrigger_endpoints{instance="web-1",service="db",state="healthy"}', values: 0x20 }
      - { series: 'outrigger_peer_connections_total{instance="web-1",direction="outbound",peer="db"}', values: 0+1x20 }
    alert_rule_test:
      - alertname: OutriggerServiceDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, service: api }
            exp_annotations:
              summary: "No caller has a usable endpoint of api"
              runbook: docs/reference/troubleshooting.md#outriggerservicedown
          - exp_labels: { severity: critical, service: db }
            exp_annotations:
              summary: "No caller has a usable endpoint of db"
              runbook: docs/reference/troubleshooting.md#outriggerservicedown

  - name: a service is not down if one caller reaches it, or nobody calls it
    interval: 1m
    input_series:
      - { series: 'outrigger_endpoints{instance="web-1",service="api",state="healthy"}', values: 0x20 }
      - { series: 'outrigger_endpoints{instance="web-2",service="api",state="healthy"}', values: 1x20 }
      - series: 'outrigger_http_requests_total{instance="web-1",direction="outbound",source="web",service="api",status="503"}'
        values: 0+1x20
      - { series: 'outrigger_endpoints{instance="web-1",service="idle",state="healthy"}', values: 0x20 }
      - series: 'outrigger_http_requests_total{instance="web-1",direction="outbound",source="web",service="idle",status="200"}'
        values: 7x20
    alert_rule_test:
      - { alertname: OutriggerServiceDown, eval_time: 10m, exp_alerts: [] }

  - name: a healthy endpoint refuses all connections; other services have new or open ones
    interval: 1m
    input_series:
      - series: 'outrigger_endpoints{instance="web-1",service="db",state="healthy"}'
        values: 1x10
      - series: 'outrigger_peer_connections_total{instance="web-1",peer="db",direction="outbound"}'
        values: 0+9x10
      - series: 'outrigger_upstream_connects_total{instance="web-1",service="db",result="refused"}'
        values: 0+3x10
      - series: 'outrigger_upstream_connects_total{instance="web-1",service="db",result="ok"}'
        values: 5x10
      - series: 'outrigger_endpoints{instance="web-1",service="cache",state="healthy"}'
        values: 1x10
      - series: 'outrigger_peer_connections_total{instance="web-1",peer="cache",direction="outbound"}'
        values: 0+9x10
      - series: 'outrigger_upstream_connects_total{instance="web-1",service="cache",result="refused"}'
        values: 0+3x10
      - series: 'outrigger_upstream_connects_total{instance="web-1",service="cache",result="ok"}'
        values: 0+6x10
      - series: 'outrigger_endpoints{instance="web-1",service="queue",state="healthy"}'
        values: 1x10
      - series: 'outrigger_peer_connections_total{instance="web-1",peer="queue",direction="outbound"}'
        values: 0+9x10
      - series: 'outrigger_upstream_connects_total{instance="web-1",service="queue",result="refused"}'
        values: 0+3x10
      - series: 'outrigger_upstream_connections{instance="web-1",service="queue",state="idle"}'
        values: 2x10
    alert_rule_test:
      - alertname: OutriggerServiceDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, service: db }
            exp_annotations:
              summary: "No caller has a usable endpoint of db"
              runbook: docs/reference/troubleshooting.md#outriggerservicedown

  - name: two sidecars are down
    interval: 1m
    input_series:
      - { series: 'up{job="outrigger",instance="a"}', values: 1x4 0x15 }
      - { series: 'up{job="outrigger",instance="b"}', values: 1x4 0x15 }
      - { series: 'up{job="outrigger",instance="c"}', values: 1x20 }
    alert_rule_test:
      - { alertname: OutriggerSidecarsDown, eval_time: 8m, exp_alerts: [] }
      - alertname: OutriggerSidecarsDown
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "Sidecars that have not responded for five minutes: 2"
              runbook: docs/reference/troubleshooting.md#outriggersidecarsdown

  - name: a rolling restart, a new sidecar, a removed one and other jobs are not down
    interval: 1m
    input_series:
      - { series: 'up{job="outrigger",instance="a"}', values: 1 0x3 1x10 }
      - { series: 'up{job="outrigger",instance="b"}', values: 1x4 0x3 1x10 }
      - { series: 'up{job="outrigger",instance="c"}', values: 1x8 0x3 1x10 }
      - { series: 'up{job="outrigger",instance="new"}', values: _x9 0x3 }
      - { series: 'up{job="outrigger",instance="removed"}', values: 1x4 0x3 stale }
      - { series: 'up{job="node",instance="d"}', values: 0x20 }
    alert_rule_test:
      - { alertname: OutriggerSidecarsDown, eval_time: 11m, exp_alerts: [] }

  - name: an error of two sidecars is one alert
    interval: 1m
    input_series:
      - { series: 'outrigger_condition{instance="a",condition="disk-full",severity="error"}', values: 0x4 1x10 }
      - { series: 'outrigger_condition{instance="b",condition="disk-full",severity="error"}', values: 0x4 2x10 }
      - { series: 'outrigger_condition{instance="c",condition="disk-full",severity="error"}', values: 0x15 }
    alert_rule_test:
      - { alertname: OutriggerSidecarError, eval_time: 6m, exp_alerts: [] }
      - alertname: OutriggerSidecarError
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: critical, condition: disk-full }
            exp_annotations:
              summary: "Sidecars with the condition disk-full: 2"
              runbook: docs/reference/troubleshooting.md#outriggersidecarerror

  - name: short errors, warnings, and errors with another alert wake nobody
    interval: 1m
    input_series:
      - { series: 'outrigger_condition{instance="a",condition="rules-awaited",severity="error"}', values: 0x5 1 1 0x5 }
      - { series: 'outrigger_condition{instance="new",condition="rules-awaited",severity="error"}', values: _x8 1 1 }
      - { series: 'outrigger_condition{instance="a",condition="disk-low",severity="warning"}', values: 1x15 }
      - { series: 'outrigger_condition{instance="a",condition="service-down",severity="error"}', values: 1x15 }
      - { series: 'outrigger_condition{instance="a",condition="application-unreachable",severity="error"}', values: 1x15 }
    alert_rule_test:
      - { alertname: OutriggerSidecarError, eval_time: 8m, exp_alerts: [] }

  - name: lasting warnings, and one sidecar without the store
    interval: 1m
    input_series:
      - { series: 'outrigger_condition{instance="a",condition="disk-low",severity="warning"}', values: 1x20 }
      - { series: 'outrigger_condition{instance="b",condition="disk-low",severity="warning"}', values: 1x20 }
      - { series: 'outrigger_condition{instance="a",condition="store-unreachable",severity="error"}', values: 1x20 }
      - { series: 'outrigger_store_staleness_seconds{instance="a"}', values: 0+60x20 }
      - { series: 'outrigger_store_staleness_seconds{instance="b"}', values: 1x20 }
      - { series: 'outrigger_store_staleness_seconds{instance="c"}', values: 1x20 }
    alert_rule_test:
      - { alertname: OutriggerSidecarWarning, eval_time: 14m, exp_alerts: [] }
      - alertname: OutriggerSidecarWarning
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, condition: disk-low }
            exp_annotations:
              summary: "Sidecars with the condition disk-low: 2"
              runbook: docs/reference/troubleshooting.md#outriggersidecarwarning
          - exp_labels: { severity: warning, condition: store-unreachable }
            exp_annotations:
              summary: "Sidecars with the condition store-unreachable: 1"
              runbook: docs/reference/troubleshooting.md#outriggersidecarwarning
      - { alertname: OutriggerStoreDown, eval_time: 16m, exp_alerts: [] }

  - name: a store without a quorum is one alert, also when a sidecar restarts; a drain is none
    interval: 1m
    input_series:
      - { series: 'outrigger_condition{instance="a",condition="store-no-quorum",severity="error"}', values: 1x20 }
      - { series: 'outrigger_condition{instance="b",condition="store-unreachable",severity="error"}', values: 1x20 }
      - { series: 'outrigger_condition{instance="c",condition="drained",severity="warning"}', values: 1x20 }
      - { series: 'outrigger_store_staleness_seconds{instance="a"}', values: 0+60x20 }
      - { series: 'outrigger_store_staleness_seconds{instance="b"}', values: 0+60x20 }
      - { series: 'outrigger_store_staleness_seconds{instance="c"}', values: 0+60x19 5 }
    alert_rule_test:
      - alertname: OutriggerStoreDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "The store has no leader with a quorum, or most sidecars cannot reach it"
              runbook: docs/reference/troubleshooting.md#outriggerstoredown
      - { alertname: OutriggerSidecarWarning, eval_time: 20m, exp_alerts: [] }

  - name: a rejected file is reported until it is corrected
    interval: 1m
    input_series:
      - { series: 'outrigger_config_last_reload_successful{instance="a"}', values: 0x12 1x5 }
      - { series: 'outrigger_config_last_reload_successful{instance="b"}', values: 0x12 1x5 }
      - { series: 'outrigger_config_last_reload_successful{instance="c"}', values: 1x18 }
    alert_rule_test:
      - { alertname: OutriggerReloadFailed, eval_time: 9m, exp_alerts: [] }
      - alertname: OutriggerReloadFailed
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Sidecars that reject their configuration file: 2"
              runbook: docs/reference/troubleshooting.md#outriggerreloadfailed
      - { alertname: OutriggerReloadFailed, eval_time: 14m, exp_alerts: [] }

  - name: three hours of a day are left, six days of a year, and 20 days of a root
    interval: 1m
    input_series:
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="a",kind="leaf"}', values: 10800x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="a",kind="leaf"}', values: 86400x20 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="b",kind="leaf"}', values: 518400x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="b",kind="leaf"}', values: 31536000x20 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="a",kind="ca"}', values: 1728900x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="a",kind="ca"}', values: 315360000x20 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="b",kind="ca"}', values: 1728900x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="b",kind="ca"}', values: 315360000x20 }
    alert_rule_test:
      - alertname: OutriggerCertificatesExpire
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "Sidecars whose certificate is about to expire: 2"
              runbook: docs/reference/troubleshooting.md#outriggercertificatesexpire
      - alertname: OutriggerRootExpires
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "A root certificate expires in 20d 0h 0m 0s"
              runbook: docs/reference/troubleshooting.md#outriggerrootexpires

  - name: certificates and a root for the outside are about to expire
    interval: 1m
    input_series:
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="a",kind="leaf"}', values: 10800x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="a",kind="leaf"}', values: 86400x20 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="a",kind="external"}', values: 518400x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="a",kind="external"}', values: 7776000x20 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="b",kind="external"}', values: 518400x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="b",kind="external"}', values: 7776000x20 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="b",kind="external_ca"}', values: 1728900x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="b",kind="external_ca"}', values: 315360000x20 }
    alert_rule_test:
      - alertname: OutriggerCertificatesExpire
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "Sidecars whose certificate is about to expire: 2"
              runbook: docs/reference/troubleshooting.md#outriggercertificatesexpire
      - alertname: OutriggerRootExpires
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "A root certificate expires in 20d 0h 0m 0s"
              runbook: docs/reference/troubleshooting.md#outriggerrootexpires

  - name: each kind of thing that expires is one alert, until it is replaced
    interval: 1m
    input_series:
      - { series: 'outrigger_expiring_timestamp_seconds{instance="a",kind="identity"}', values: 1728000x15 0x5 }
      - { series: 'outrigger_expiring_timestamp_seconds{instance="a",kind="certificate"}', values: 1728000x15 0x5 }
      - { series: 'outrigger_expiring_timestamp_seconds{instance="a",kind="revocation_list"}', values: 1728000x15 0x5 }
      - { series: 'outrigger_expiring_timestamp_seconds{instance="a",kind="invitation"}', values: 1728000x15 0x5 }
      - { series: 'outrigger_expiring_timestamp_seconds{instance="a",kind="absent_machine"}', values: 1728000x15 0x5 }
      - { series: 'outrigger_expiring_timestamp_seconds{instance="a",kind="operator"}', values: 1728000x15 0x5 }
      - { series: 'outrigger_expiring_timestamp_seconds{instance="b",kind="invitation"}', values: 1728000x15 0x5 }
      - { series: 'outrigger_expiring_timestamp_seconds{instance="a",kind="root"}', values: 14688900x15 0x5 }
      - { series: 'outrigger_expiring_timestamp_seconds{instance="b",kind="intermediate"}', values: 14775300x15 0x5 }
    alert_rule_test:
      - alertname: OutriggerExpiresSoon
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, kind: identity }
            exp_annotations:
              summary: "Something of the kind identity runs out, by 1970-01-21 00:00:00 +0000 UTC"
              runbook: docs/reference/troubleshooting.md#outriggerexpiressoon
          - exp_labels: { severity: warning, kind: certificate }
            exp_annotations:
              summary: "Something of the kind certificate runs out, by 1970-01-21 00:00:00 +0000 UTC"
              runbook: docs/reference/troubleshooting.md#outriggerexpiressoon
          - exp_labels: { severity: warning, kind: revocation_list }
            exp_annotations:
              summary: "Something of the kind revocation_list runs out, by 1970-01-21 00:00:00 +0000 UTC"
              runbook: docs/reference/troubleshooting.md#outriggerexpiressoon
          - exp_labels: { severity: warning, kind: invitation }
            exp_annotations:
              summary: "Something of the kind invitation runs out, by 1970-01-21 00:00:00 +0000 UTC"
              runbook: docs/reference/troubleshooting.md#outriggerexpiressoon
          - exp_labels: { severity: warning, kind: absent_machine }
            exp_annotations:
              summary: "Something of the kind absent_machine runs out, by 1970-01-21 00:00:00 +0000 UTC"
              runbook: docs/reference/troubleshooting.md#outriggerexpiressoon
          - exp_labels: { severity: warning, kind: operator }
            exp_annotations:
              summary: "Something of the kind operator runs out, by 1970-01-21 00:00:00 +0000 UTC"
              runbook: docs/reference/troubleshooting.md#outriggerexpiressoon
      - alertname: OutriggerRootExpires
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "A root certificate expires in 170d 0h 0m 0s"
              runbook: docs/reference/troubleshooting.md#outriggerrootexpires
      - { alertname: OutriggerExpiresSoon, eval_time: 17m, exp_alerts: [] }
      - { alertname: OutriggerRootExpires, eval_time: 17m, exp_alerts: [] }

  - name: a certificate that no server renews has its own alert
    interval: 1m
    input_series:
      - { series: 'outrigger_expiring_timestamp_seconds{instance="a",kind="identity"}', values: 9000x20 }
      - { series: 'outrigger_condition{instance="a",condition="certificate-not-renewed",severity="warning"}', values: 1x20 }
    alert_rule_test:
      - { alertname: OutriggerExpiresSoon, eval_time: 15m, exp_alerts: [] }

  - name: a wrong clock and a machine that is locked out
    interval: 1m
    input_series:
      - { series: 'outrigger_condition{instance="s",condition="clock-wrong",severity="warning"}', values: 1x20 }
      - { series: 'outrigger_condition{instance="s",condition="member-locked-out",severity="warning"}', values: 2x20 }
    alert_rule_test:
      - alertname: OutriggerSidecarWarning
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, condition: clock-wrong }
            exp_annotations:
              summary: "Sidecars with the condition clock-wrong: 1"
              runbook: docs/reference/troubleshooting.md#outriggersidecarwarning
          - exp_labels: { severity: warning, condition: member-locked-out }
            exp_annotations:
              summary: "Sidecars with the condition member-locked-out: 1"
              runbook: docs/reference/troubleshooting.md#outriggersidecarwarning

  - name: one service keeps calling a forgotten one, and another has had a burst of wrong names
    interval: 1m
    input_series:
      - { series: 'outrigger_config_info{instance="web-1",service="web"}', values: 1x20 }
      - { series: 'outrigger_config_info{instance="web-2",service="web"}', values: 1x20 }
      - { series: 'outrigger_config_info{instance="pay-1",service="pay"}', values: 1x20 }
      - { series: 'outrigger_missing_services{instance="web-1"}', values: 1x20 }
      - { series: 'outrigger_missing_services{instance="web-2"}', values: 1x20 }
      - { series: 'outrigger_missing_services{instance="pay-1"}', values: 0 3 3 0x17 }
    alert_rule_test:
      - { alertname: OutriggerServiceMissing, eval_time: 3m, exp_alerts: [] }
      - alertname: OutriggerServiceMissing
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, service: web }
            exp_annotations:
              summary: "web keeps calling a service that has no instance"
              runbook: docs/reference/troubleshooting.md#outriggerservicemissing

  - name: no server renews two of three certificates
    interval: 1m
    input_series:
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="a",kind="leaf"}', values: 61200x40 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="b",kind="leaf"}', values: 72000x40 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="c",kind="leaf"}', values: 36000x40 }
      - { series: 'outrigger_condition{instance="a",condition="certificate-not-renewed",severity="warning"}', values: 1x40 }
      - { series: 'outrigger_condition{instance="b",condition="certificate-not-renewed",severity="warning"}', values: 1x40 }
      - { series: 'outrigger_condition{instance="c",condition="certificate-not-renewed",severity="warning"}', values: 0x40 }
    alert_rule_test:
      - { alertname: OutriggerCertificatesNotRenewed, eval_time: 5m, exp_alerts: [] }
      - alertname: OutriggerCertificatesNotRenewed
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Certificates are not renewed, and the first expires in 16h 30m 0s"
              runbook: docs/reference/troubleshooting.md#outriggercertificatesnotrenewed

  - name: a fifth of a day is left, eight days of a year, 31 days of a root, and half of a short root
    interval: 1m
    input_series:
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="a",kind="leaf"}', values: 17280x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="a",kind="leaf"}', values: 86400x20 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="b",kind="leaf"}', values: 691200x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="b",kind="leaf"}', values: 31536000x20 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="a",kind="ca"}', values: 2678400x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="a",kind="ca"}', values: 315360000x20 }
      - { series: 'outrigger_tls_certificate_expiry_timestamp_seconds{instance="b",kind="ca"}', values: 43200x20 }
      - { series: 'outrigger_tls_certificate_lifetime_seconds{instance="b",kind="ca"}', values: 86400x20 }
    alert_rule_test:
      - { alertname: OutriggerCertificatesExpire, eval_time: 15m, exp_alerts: [] }
      - { alertname: OutriggerRootExpires, eval_time: 15m, exp_alerts: [] }

  - name: the copy of the authority falls behind, and catches up
    interval: 1m
    input_series:
      - { series: 'outrigger_ca_copy_behind_seconds{instance="a"}', values: 0+60x14 50x15 }
      - { series: 'outrigger_ca_superseded{instance="a"}', values: 0x30 }
    alert_rule_test:
      - alertname: OutriggerAuthorityAtRisk
        eval_time: 14m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The copy of the certificate authority is out of date, or another authority has taken over"
              runbook: docs/reference/troubleshooting.md#outriggerauthorityatrisk
      - { alertname: OutriggerAuthorityAtRisk, eval_time: 28m, exp_alerts: [] }

  - name: another authority has taken over
    interval: 1m
    input_series:
      - { series: 'outrigger_ca_superseded{instance="a"}', values: 1x15 }
    alert_rule_test:
      - alertname: OutriggerAuthorityAtRisk
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The copy of the certificate authority is out of date, or another authority has taken over"
              runbook: docs/reference/troubleshooting.md#outriggerauthorityatrisk

  - name: the backup job fails, and is mended
    interval: 1m
    input_series:
      - { series: 'outrigger_condition{instance="a",condition="backup-failed",severity="warning"}', values: 1x20 0x5 }
      - { series: 'outrigger_condition{instance="b",condition="backup-failed",severity="warning"}', values: 1x20 0x5 }
      - { series: 'outrigger_condition{instance="a",condition="backup-overdue",severity="warning"}', values: 0x26 }
    alert_rule_test:
      - alertname: OutriggerBackupsFail
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, condition: backup-failed }
            exp_annotations:
              summary: "The backups of the mesh have stopped: backup-failed"
              runbook: docs/reference/troubleshooting.md#outriggerbackupsfail
      - { alertname: OutriggerBackupsFail, eval_time: 23m, exp_alerts: [] }

  - name: two servers miss four machines, and restart meanwhile
    interval: 1m
    input_series:
      - { series: 'outrigger_condition{instance="a",condition="member-absent",severity="warning"}', values: 4x5 0 4x10 }
      - { series: 'outrigger_condition{instance="b",condition="member-absent",severity="warning"}', values: 4x5 0 4x10 }
    alert_rule_test:
      - alertname: OutriggerMachinesAbsent
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Lasting machines that are absent: 4"
              runbook: docs/reference/troubleshooting.md#outriggermachinesabsent

  - name: a machine crashes, and is back after five minutes
    interval: 1m
    input_series:
      - { series: 'outrigger_condition{instance="a",condition="member-absent",severity="warning"}', values: 1x5 0x10 }
    alert_rule_test:
      - { alertname: OutriggerMachinesAbsent, eval_time: 5m, exp_alerts: [] }
      - { alertname: OutriggerMachinesAbsent, eval_time: 11m, exp_alerts: [] }

  - name: two groups do not see each other
    interval: 1m
    input_series:
      - { series: 'outrigger_gossip_members{instance="a",state="alive"}', values: 4x15 }
      - { series: 'outrigger_gossip_members{instance="b",state="alive"}', values: 2x15 }
    alert_rule_test:
      - alertname: OutriggerMeshSplit
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Sidecars disagree on the number of members, by 2"
              runbook: docs/reference/troubleshooting.md#outriggermeshsplit

  - name: all see that members have left, one of them late
    interval: 1m
    input_series:
      - { series: 'outrigger_gossip_members{instance="a",state="alive"}', values: 6 4x15 }
      - { series: 'outrigger_gossip_members{instance="b",state="alive"}', values: 6x2 4x15 }
    alert_rule_test:
      - { alertname: OutriggerMeshSplit, eval_time: 11m, exp_alerts: [] }

  - name: the leader changes every minute
    interval: 1m
    input_series:
      - { series: 'outrigger_raft_leader_changes_total{instance="a"}', values: 0+1x30 }
      - { series: 'outrigger_raft_leader_changes_total{instance="b"}', values: 0+1x30 }
    alert_rule_test:
      - alertname: OutriggerStoreUnstable
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The leader of the store keeps changing"
              runbook: docs/reference/troubleshooting.md#outriggerstoreunstable

  - name: the leader changes in a rolling restart
    interval: 1m
    input_series:
      - { series: 'outrigger_raft_leader_changes_total{instance="a"}', values: 0+1x5 5x25 }
    alert_rule_test:
      - { alertname: OutriggerStoreUnstable, eval_time: 10m, exp_alerts: [] }
      - { alertname: OutriggerStoreUnstable, eval_time: 20m, exp_alerts: [] }
