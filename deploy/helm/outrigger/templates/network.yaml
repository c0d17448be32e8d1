{{- /*
Opens the ports of the mesh for pods that other NetworkPolicies isolate. A policy isolates each pod that it selects, so there is
none by default, and each selects only what its entry names.
*/}}
{{- $sidecar := dict "matchLabels" (dict "outrigger.dev/sidecar" "true") }}
{{- $server := dict "matchLabels" (dict "app.kubernetes.io/name" "outrigger") }}
{{- $sidecars := dict "podSelector" $sidecar "namespaceSelector" dict }}
{{- $servers := dict "podSelector" $server "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" .Release.Namespace)) }}
{{- range $name, $entry := .Values.networkPolicies }}
{{- if $entry }}
{{- $isForServers := eq $entry.namespace $.Release.Namespace }}
{{- $types := $entry.policyTypes | default (list "Ingress") }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: outrigger-{{ $name }}
  namespace: {{ quote $entry.namespace }}
  labels: { app.kubernetes.io/name: outrigger }
spec:
  podSelector: {{ merge (deepCopy $entry.podSelector) (ternary $server $sidecar $isForServers | deepCopy) | toJson }}
  policyTypes: {{ toJson $types }}
  {{- range $types }}
  {{- $key := eq . "Ingress" | ternary "from" "to" }}
  {{- $peers := get $entry $key | default (list $sidecars) }}
  {{- $members := list $sidecars $servers }}
  {{- range concat ($entry.from | default list) ($entry.to | default list) | uniq }}
    {{- if .ipBlock }}{{ $members = append $members . }}{{ end }}
  {{- end }}
  {{ lower . }}:
    # Gossip and the store.
    - {{ $key }}: {{ toJson $members }}
      ports:
        {{- range list 7946 15007 }}
        - { protocol: UDP, port: {{ . }} }
        - { protocol: TCP, port: {{ . }} }
        - { protocol: TCP, port: {{ add1 . }} }
        {{- end }}
    {{- if not $isForServers }}
    # Calls.
    - {{ $key }}: {{ toJson $peers }}
      ports: [{ protocol: TCP, port: 15006 }]
    {{- end }}
    {{- if or $isForServers (eq . "Egress") }}
    # Certificates.
    - {{ $key }}: {{ eq . "Egress" | ternary (list $servers) $members | toJson }}
      ports: [{ protocol: TCP, port: 15012 }]
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
