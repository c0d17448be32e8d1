{{- /*
Refuses an upgrade after which a server or a sidecar could not start. Helm runs this Job before it changes anything else, and the
Job has the new image check each distinct combination of settings. Nothing runs if nobody has any.
*/}}

{{- if ne (toString .Values.checkSettings) "false" }}
{{- /* Each check has four arguments: what it is about, OUTRIGGER_KUBERNETES, OUTRIGGER_MTLS and OUTRIGGER_SETTINGS. */}}
{{- $arguments := list }}
{{- with .Values.servers.settings }}
  {{- $arguments = concat $arguments (list "servers.settings" "server" "" (toYaml .)) }}
{{- end }}
{{- $common := list }}
{{- with .Values.sidecar.settings }}
  {{- $common = list (toYaml .) }}
  {{- $arguments = concat $arguments (list "sidecar.settings" "pod" "" (toYaml .)) }}
{{- end }}

{{- /* Pods from `outrigger inject` do not get the new image from this chart. */}}
{{- if ne (include "outrigger.injection.version" .) "none" }}
  {{- $seen := dict }}
  {{- range include "outrigger.check.pods" . | fromYamlArray }}
    {{- $key := printf "%s\n%s" .mtls .settings }}
    {{- if not (hasKey $seen $key) }}
      {{- $_ := set $seen $key true }}
      {{- $arguments = concat $arguments (list .name "pod" .mtls (append $common .settings | join "\n---\n")) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- if $arguments }}
{{- $image := printf "%s:%s" .Values.image.repository (toString (.Values.image.tag | default .Chart.AppVersion)) }}
{{- $sidecar := (.Files.Get "sidecar.yaml" | fromYaml).sidecar }}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, and `kubectl apply` of a rendered chart would try that.
  name: outrigger-check-{{ list $image $arguments | toJson | sha256sum | trunc 8 }}
  namespace: {{ .Release.Namespace }}
  labels: { app.kubernetes.io/name: outrigger-check }
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Also ends the wait for an image that cannot be pulled.
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        app.kubernetes.io/name: outrigger-check
        outrigger.dev/inject: disabled
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      # The Service would otherwise add variables that start with OUTRIGGER_.
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.servers.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.servers.nodeSelector }}
      tolerations: {{ toJson .Values.servers.tolerations }}
      containers:
        - name: check
          image: {{ quote $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -c
            - |
              code=0
              while [ $# -gt 0 ]; do
                echo "--- $1"
                OUTRIGGER_KUBERNETES=$2 OUTRIGGER_MTLS=$3 OUTRIGGER_SETTINGS=$4 outrigger check --skip-files || code=1
                shift 4
              done
              exit $code
            - check
          # The kubelet turns `$$` into `$`.
          args: {{ toJson $arguments | replace "$" "$$" }}
          # Settings may refer to the variables of a sidecar or a server.
          env:
            {{- range $sidecar.env }}
            - {{ toJson . }}
            {{- end }}
            - { name: OUTRIGGER_ACCOUNT, value: outrigger }
            - { name: OUTRIGGER_JOIN, value: outrigger.{{ .Release.Namespace }}.svc }
            - { name: OUTRIGGER_TRUST_DOMAIN, value: {{ quote .Values.trustDomain }} }
          resources: {{ toJson .Values.servers.resources }}
          securityContext: {{ toJson $sidecar.securityContext }}
          terminationMessagePolicy: FallbackToLogsOnError
{{- end }}
{{- end }}
