{{- /* Parts of the admission policies in injection.yaml. */}}

{{- /* The version of MutatingAdmissionPolicy, or `none`. Helm knows kinds such as v1/Pod only if it has asked a cluster. */}}
{{- define "outrigger.injection.version" -}}
  {{- $version := .Values.admissionPolicy | default "auto" -}}
  {{- range list "v1" "v1beta1" -}}
    {{- $kind := printf "admissionregistration.k8s.io/%s/MutatingAdmissionPolicy" . -}}
    {{- if and (eq $version "auto") ($.Capabilities.APIVersions.Has $kind) -}}
      {{- $version = . -}}
    {{- end -}}
  {{- end -}}
  {{- if not (has $version (list "auto" "v1" "v1beta1" "none")) -}}
    {{- fail "`admissionPolicy` must be `auto`, `v1`, `v1beta1` or `none`" -}}
  {{- else if ne $version "auto" -}}
    {{- $version -}}
  {{- else if .Capabilities.APIVersions.Has "v1/Pod" -}}
    {{- fail (print "this cluster has no MutatingAdmissionPolicy, so no pod would get a sidecar. Start the API server with "
      "`--feature-gates=MutatingAdmissionPolicy=true --runtime-config=admissionregistration.k8s.io/v1beta1=true`, "
      "or use `--set admissionPolicy=none` and add the sidecars with `outrigger inject`") -}}
  {{- else if semverCompare ">=1.36.0-0" .Capabilities.KubeVersion.Version -}}
    v1
  {{- else -}}
    v1beta1
  {{- end -}}
{{- end }}

{{- /* Not empty if the agent of each node writes the rules of pods. */}}
{{- define "outrigger.nodeAgent" -}}
  {{- if eq (toString (.Values.nodeAgent).enabled) "true" }}true{{ end -}}
{{- end }}

{{- /* A value as a CEL literal. Without dyn(), all elements of a list or map must have one type. */}}
{{- define "outrigger.injection.literal" -}}
  {{- if kindIs "map" . -}}
    dyn({ {{- range $key, $value := . }}{{ toJson $key }}: {{ include "outrigger.injection.literal" $value }}, {{ end -}} })
  {{- else if kindIs "slice" . -}}
    dyn([ {{- range . }}{{ include "outrigger.injection.literal" . }}, {{ end -}} ])
  {{- else -}}
    dyn({{ toJson . }})
  {{- end -}}
{{- end }}

{{- define "outrigger.injection.namespaces" -}}
namespaceSelector:
  matchExpressions:
    - { key: outrigger.dev/inject, operator: In, values: [enabled, without-capture] }
{{- end }}

{{- /* New pods that have not opted out, and are neither servers nor static. */}}
{{- define "outrigger.injection.match" -}}
matchConstraints:
  resourceRules:
    - { apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }
  objectSelector:
    matchExpressions:
      - { key: outrigger.dev/inject, operator: NotIn, values: [disabled] }
  {{- with .namespaces }}
  {{- include "outrigger.injection.namespaces" . | nindent 2 }}
  {{- end }}
matchConditions:
  - name: not-a-server
    expression: >-
      !object.spec.?containers.orValue([]).exists(c,
        c.?env.orValue([]).exists(v, v.name == 'OUTRIGGER_KUBERNETES' && v.?value.orValue('') == 'server'))
  - name: not-static
    expression: "!('kubernetes.io/config.mirror' in object.metadata.?annotations.orValue({}))"
{{- end }}

{{- define "outrigger.injection.isInjected" -}}
object.spec.?initContainers.orValue([]).exists(c, c.name == 'outrigger'
  && c.?env.orValue([]).exists(v, v.name == 'OUTRIGGER_KUBERNETES' && v.?value.orValue('') == 'pod'))
{{- end }}

{{- define "outrigger.injection.isWindows" -}}
(object.spec.?os.?name.orValue('') == 'windows' || object.spec.?nodeSelector[?'kubernetes.io/os'].orValue('') == 'windows')
{{- end }}

{{- /* Conditions that leave out the pods which no small change would make fit for a sidecar. */}}
{{- define "outrigger.injection.possible" -}}
- name: own-network
  expression: "!object.spec.?hostNetwork.orValue(false)"
- name: not-windows
  expression: >-
    !{{ include "outrigger.injection.isWindows" . }}
{{- end }}

{{- /* `problems` has the reasons why a pod without a sidecar cannot get one. */}}
{{- define "outrigger.injection.variables" -}}
- name: label
  expression: namespaceObject.metadata.labels[?'outrigger.dev/inject'].orValue('')
- name: isInjected
  expression: >-
    {{- include "outrigger.injection.isInjected" . | nindent 4 }}
- name: captures
  expression: >-
    !variables.isInjected ? variables.label == 'enabled' : object.spec.initContainers.exists(c, c.name == 'outrigger-rules'
      || c.name == 'outrigger' && c.?args.orValue([]).exists(arg, arg.startsWith('--ask-node=')))
- name: annotations
  expression: object.metadata.?annotations.orValue({})
- name: containers
  expression: object.spec.?initContainers.orValue([]) + object.spec.?containers.orValue([])
# The port of gossip; the store has the next one.
- name: meshPort
  expression: "variables.containers.exists(c, c.?ports.orValue([]).exists(p, p.containerPort in [7946, 7947])) ? 15007 : 7946"
# The items of the annotation, each as key and amount.
- name: chosen
  expression: string(variables.annotations[?'outrigger.dev/resources'].orValue('')).replace(' ', '').split(',').map(item, item.split('='))
- name: problems
  expression: >-
    variables.containers.filter(c, c.name in ['outrigger', 'outrigger-rules'])
      .map(c, 'the sidecar needs the name of container `' + string(c.name) + '`: rename the container')
    + object.spec.?volumes.orValue([]).filter(v, v.name in ['outrigger-state', 'outrigger-identity'])
      .map(v, 'the sidecar needs the name of volume `' + string(v.name) + '`: rename the volume')
    + variables.containers.map(c, c.?ports.orValue([]).filter(p, p.containerPort in [variables.meshPort, variables.meshPort + 1]
          || p.containerPort in [15001, 15006, 15020] && p.?protocol.orValue('TCP') == 'TCP')
        .map(p, 'container `' + string(c.name) + '` has a port of the sidecar, ' + string(p.containerPort) + ': choose another port'))
      .filter(texts, size(texts) > 0).map(texts, texts[0])
    + variables.containers.filter(c, variables.captures
        && c.?securityContext.?runAsUser.or(object.spec.?securityContext.?runAsUser).orValue(0) == 53719)
      .map(c, 'container `' + string(c.name) + '` runs as user 53719, whose connections bypass the sidecar: choose another `runAsUser`')
    + ['outrigger.dev/skip-inbound', 'outrigger.dev/skip-outbound'].filter(key, key in variables.annotations
        && !string(variables.annotations[key]).replace(' ', '').split(',').all(range,
          range.matches('^[0-9]{1,5}(-[0-9]{1,5})?$') && range.split('-').map(port, int(port)).isSorted()
          && range.split('-').all(port, int(port) >= 1 && int(port) <= 65535)))
      .map(key, 'the annotation `' + key + '` is invalid: write ports and ranges, such as "5432,9000-9010"')
    + (variables.annotations[?'outrigger.dev/mtls'].orValue('strict') in ['strict', 'permissive'] ? []
      : ['the annotation `outrigger.dev/mtls` is invalid: write `strict` or `permissive`'])
    + (variables.annotations[?'outrigger.dev/preserve-source'].orValue('true') in ['true', 'false'] ? []
      : ['the annotation `outrigger.dev/preserve-source` is invalid: write `true` or `false`'])
    + (!('outrigger.dev/resources' in variables.annotations) || variables.chosen.all(item,
        item.join('=').matches('^(requests|limits)[.](cpu|memory)=[0-9]+([.][0-9]+)?(m|k|M|G|Ki|Mi|Gi)?$')) ? []
      : ['the annotation `outrigger.dev/resources` is invalid: write amounts, such as "requests.cpu=50m,limits.memory=256Mi"'])
{{- end }}

{{- /* `described` has the probes and hooks that still lead to the application. */}}
{{- define "outrigger.injection.probes" -}}
# Each container of the application with its JSON pointer.
- name: places
  expression: >-
    object.spec.?initContainers.orValue([]).transformList(i, c, !(c.name in ['outrigger', 'outrigger-rules']),
      {'at': dyn('/spec/initContainers/' + string(i)), 'container': dyn(c)})
    + object.spec.?containers.orValue([]).transformList(i, c, {'at': dyn('/spec/containers/' + string(i)), 'container': dyn(c)})
# An action with the port 15020 leads to the sidecar already.
- name: handlers
  expression: >-
    []
    {{- range list "startupProbe" "readinessProbe" "livenessProbe" "lifecycle/postStart" "lifecycle/preStop" }}
    + variables.places.filter(p, p.container.?{{ replace "/" ".?" . }}.hasValue()).map(p, {
        'at': dyn(p.at + '/{{ . }}'),
        'name': dyn(p.container.name + '/{{ base . }}'),
        'ports': dyn(p.container.?ports.orValue([])),
        'handler': dyn(p.container.{{ replace "/" "." . }}),
        {{- if hasPrefix "lifecycle" . }}
        'kinds': dyn(['httpGet'].filter(kind, kind in p.container.{{ replace "/" "." . }}
          && p.container.{{ replace "/" "." . }}[kind].port != 15020)),
        'timeout': dyn(300)})
        {{- else }}
        'kinds': dyn(['httpGet', 'tcpSocket', 'grpc'].filter(kind, kind in p.container.{{ . }}
          && p.container.{{ . }}[kind].port != 15020)),
        'timeout': dyn(p.container.{{ . }}.?timeoutSeconds.orValue(1))})
        {{- end }}
    {{- end }}
# Those that connect to a port of the pod.
- name: actions
  expression: >-
    variables.handlers.filter(h, size(h.kinds) == 1).map(h, [h.handler[h.kinds[0]]].map(action, {
      'at': dyn(h.at), 'name': dyn(h.name), 'kind': dyn(h.kinds[0]), 'timeout': dyn(h.timeout), 'action': dyn(action),
      'ports': dyn(type(action.port) == int ? [action.port]
        : h.ports.filter(p, p.?name.orValue('') == action.port).map(p, p.containerPort))})[0])
    .filter(p, p.action.?host.orValue('') == '' && size(p.ports) > 0)
# `json` has the format of src/dataplane/probes. The kubelet would expand `$(NAME)` and `$$`. If a manifest without a path is
# applied again, the path of the sidecar stays; it stands for the default.
- name: described
  expression: >-
    variables.actions.map(p, {'at': dyn(p.at), 'name': dyn(p.name), 'kind': dyn(p.kind), 'port': dyn(p.ports[0]), 'json': dyn((
      '{"name":' + strings.quote(p.name)
      + ',"protocol":"' + string(p.kind == 'httpGet' ? p.action.?scheme.orValue('HTTP') : p.kind == 'grpc' ? 'GRPC' : 'TCP')
      + '","port":' + string(p.ports[0])
      + ',"target":' + strings.quote(p.action.?path.orValue('') == '/probes/' + p.name ? '/'
        : p.action.?path.or(p.action.?service).orValue(''))
      + ',"headers":[' + p.action.?httpHeaders.orValue([])
        .map(h, '[' + strings.quote(h.name) + ',' + strings.quote(h.?value.orValue('')) + ']').join(',')
      + '],"timeout_seconds":' + string(p.timeout) + '}').replace('$', '\\u0024'))})
# Those that the sidecar of the pod runs already.
- name: known
  expression: >-
    object.spec.?initContainers.orValue([]).filter(c, c.name == 'outrigger').map(c,
      c.?env.orValue([]).filter(v, v.name == 'OUTRIGGER_PROBES').map(v, string(v.?value.orValue(''))).join('')).join('')
{{- end }}

{{- /* Points `variables.probes` to the sidecar. */}}
{{- define "outrigger.injection.redirect" -}}
variables.probes.map(p, JSONPatch{op: 'remove', path: p.at + '/' + p.kind})
+ variables.probes.map(p, JSONPatch{op: 'add', path: p.at + '/httpGet',
    value: {'path': dyn('/probes/' + p.name), 'port': dyn(15020), 'scheme': dyn('HTTP')}})
{{- end }}

{{- /* Gives the first init container its resources. The API server drops the maps that stay empty. */}}
{{- define "outrigger.injection.resources" -}}
[JSONPatch{op: 'add', path: '/spec/initContainers/0/resources', value: variables.resources}]
+ ['requests', 'limits'].filter(kind, !(kind in variables.resources))
  .map(kind, JSONPatch{op: 'add', path: '/spec/initContainers/0/resources/' + kind, value: {}})
{{- range list "requests" "limits" }}
+ variables.pairs.filter(p, p.{{ . }} != '')
  .map(p, JSONPatch{op: 'add', path: '/spec/initContainers/0/resources/{{ . }}/' + p.name, value: p.{{ . }}})
{{- end }}
{{- end }}
