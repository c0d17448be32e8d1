{{- /* Parts of check.yaml. */}}

{{- /*
A list of the pods with the annotation outrigger.dev/settings that will get the new sidecar: those that run, and those of workloads
that have none at present. A workload whose pods fail already is left out, so that it cannot block an upgrade. `lookup` finds nothing
with `helm template`, and so with Argo CD.
*/}}
{{- define "outrigger.check.pods" -}}
  {{- $injected := dict -}}
  {{- range (lookup "v1" "Namespace" "" "").items -}}
    {{- if has (dig "metadata" "labels" "outrigger.dev/inject" "" .) (list "enabled" "without-capture") -}}
      {{- $_ := set $injected .metadata.name true -}}
    {{- end -}}
  {{- end -}}

  {{- $candidates := list -}}
  {{- range (lookup "v1" "Pod" "" "").items -}}
    {{- if and (eq (dig "status" "phase" "" .) "Running") (dig "metadata" "labels" "outrigger.dev/sidecar" "" .) -}}
      {{- $candidates = append $candidates (dict "kind" "Pod" "owner" .metadata "pod" .) -}}
    {{- end -}}
  {{- end -}}
  {{- range $kind := list "Deployment" "StatefulSet" -}}
    {{- range (lookup "apps/v1" $kind "" "").items -}}
      {{- if eq (dig "spec" "replicas" 1 . | int) 0 -}}
        {{- $candidates = append $candidates (dict "kind" $kind "owner" .metadata "pod" .spec.template) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
  {{- range (lookup "batch/v1" "CronJob" "" "").items -}}
    {{- if dig "status" "lastSuccessfulTime" "" . -}}
      {{- $candidates = append $candidates (dict "kind" "CronJob" "owner" .metadata "pod" .spec.jobTemplate.spec.template) -}}
    {{- end -}}
  {{- end -}}

  {{- $found := list -}}
  {{- range $candidates -}}
    {{- $settings := dig "metadata" "annotations" "outrigger.dev/settings" "" .pod -}}
    {{- $hasOptedOut := eq (dig "metadata" "labels" "outrigger.dev/inject" "" .pod) "disabled" -}}
    {{- if and $settings (hasKey $injected .owner.namespace) (not $hasOptedOut) -}}
      {{- $name := printf "the annotation of %s %s/%s" .kind .owner.namespace .owner.name -}}
      {{- $mtls := dig "metadata" "annotations" "outrigger.dev/mtls" "" .pod -}}
      {{- $found = append $found (dict "name" $name "mtls" $mtls "settings" $settings) -}}
    {{- end -}}
  {{- end -}}
  {{- toYaml $found -}}
{{- end }}
