{{- /*
Adds the sidecar to the pods of namespaces with the label outrigger.dev/inject, inside the API server. The result must be
the same as that of `outrigger inject` (src/tools/inject); tests/fixtures/kubernetes has the pods that are compared.
*/}}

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

{{- /* New pods in labelled namespaces that have not opted out, and are neither injected, nor servers, nor static. */}}
{{- define "outrigger.injection.match" -}}
matchConstraints:
  resourceRules:
    - { apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }
  namespaceSelector:
    matchExpressions:
      - { key: outrigger.dev/inject, operator: In, values: [enabled, without-capture] }
  objectSelector:
    matchExpressions:
      - { key: outrigger.dev/inject, operator: NotIn, values: [disabled] }
matchConditions:
  - name: not-injected
    expression: >-
      !object.spec.?initContainers.orValue([]).exists(c, c.name == 'outrigger'
        && c.?env.orValue([]).exists(v, v.name == 'OUTRIGGER_KUBERNETES' && v.?value.orValue('') == 'pod'))
  - name: not-a-server
    expression: >-
      !object.spec.?containers.orValue([]).exists(c,
        c.?env.orValue([]).exists(v, v.name == 'OUTRIGGER_KUBERNETES' && v.?value.orValue('') == 'server'))
  - name: not-static
    expression: "!('kubernetes.io/config.mirror' in object.metadata.?annotations.orValue({}))"
{{- end }}

{{- /* `problems` has the reasons why a pod cannot be injected. */}}
{{- define "outrigger.injection.variables" -}}
- name: captures
  expression: namespaceObject.metadata.labels['outrigger.dev/inject'] == 'enabled'
- name: annotations
  expression: object.metadata.?annotations.orValue({})
- name: containers
  expression: object.spec.?initContainers.orValue([]) + object.spec.?containers.orValue([])
- name: problems
  expression: >-
    (object.spec.?os.?name.orValue('') == 'windows' ? ['the sidecar does not run on Windows'] : [])
    + variables.containers.filter(c, c.name in ['outrigger', 'outrigger-rules'])
      .map(c, 'the sidecar needs the name of container `' + string(c.name) + '`: rename the container')
    + object.spec.?volumes.orValue([]).filter(v, v.name in ['outrigger-state', 'outrigger-identity'])
      .map(v, 'the sidecar needs the name of volume `' + string(v.name) + '`: rename the volume')
    + variables.containers.filter(c, c.?ports.orValue([]).exists(p,
        p.containerPort in [7946, 7947] || p.containerPort >= 15000 && p.containerPort <= 15020))
      .map(c, 'container `' + string(c.name) + '` has a port of the sidecar (7946, 7947, 15000-15020): choose another port')
    + variables.containers.filter(c, variables.captures
        && c.?securityContext.?runAsUser.or(object.spec.?securityContext.?runAsUser).orValue(0) == 1337)
      .map(c, 'container `' + string(c.name) + '` runs as user 1337, whose connections bypass the sidecar: choose another `runAsUser`')
    + ['outrigger.dev/skip-inbound', 'outrigger.dev/skip-outbound'].filter(key, key in variables.annotations
        && !string(variables.annotations[key]).replace(' ', '').split(',').all(range,
          range.matches('^[0-9]{1,5}(-[0-9]{1,5})?$') && range.split('-').map(port, int(port)).isSorted()
          && range.split('-').all(port, int(port) >= 1 && int(port) <= 65535)))
      .map(key, 'the annotation `' + key + '` is invalid: write ports and ranges, such as "5432,9000-9010"')
    + (variables.annotations[?'outrigger.dev/mtls'].orValue('strict') in ['strict', 'permissive'] ? []
      : ['the annotation `outrigger.dev/mtls` is invalid: write `strict` or `permissive`'])
{{- end }}

{{- $version := "" }}
{{- range list "v1beta1" "v1" }}
  {{- if $.Capabilities.APIVersions.Has (printf "admissionregistration.k8s.io/%s/MutatingAdmissionPolicy" .) }}
    {{- $version = . }}
  {{- end }}
{{- end }}

{{- if $version }}
{{- $added := .Files.Get "sidecar.yaml" | fromYaml }}
{{- range list $added.rules $added.sidecar }}
  {{- $_ := set . "image" (printf "%s:%s" $.Values.image.repository (toString ($.Values.image.tag | default $.Chart.AppVersion))) }}
  {{- $_ := set . "resources" (mergeOverwrite .resources (deepCopy $.Values.sidecar.resources)) }}
  {{- $_ := set . "imagePullPolicy" ($.Values.image.pullPolicy | default "") }}
{{- end }}
{{- $join := dict "name" "OUTRIGGER_JOIN" "value" (printf "outrigger.%s.svc" .Release.Namespace) }}
{{- $_ := set $added.sidecar "env" (append $added.sidecar.env $join) }}
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicy
metadata:
  name: outrigger-inject
spec:
  failurePolicy: Fail
  reinvocationPolicy: Never
  {{- include "outrigger.injection.match" . | nindent 2 }}
    - name: own-network
      expression: "!object.spec.?hostNetwork.orValue(false)"
  variables:
    {{- include "outrigger.injection.variables" . | nindent 4 }}
    # Each container with its JSON pointer.
    - name: places
      expression: >-
        object.spec.?initContainers.orValue([]).transformList(i, c, {'at': dyn('/spec/initContainers/' + string(i)), 'container': dyn(c)})
        + object.spec.?containers.orValue([]).transformList(i, c, {'at': dyn('/spec/containers/' + string(i)), 'container': dyn(c)})
    - name: handlers
      expression: >-
        []
        {{- range list "startupProbe" "readinessProbe" "livenessProbe" "lifecycle/postStart" "lifecycle/preStop" }}
        + variables.places.filter(p, variables.captures && p.container.?{{ replace "/" ".?" . }}.hasValue()).map(p, {
            'at': dyn(p.at + '/{{ . }}'),
            'name': dyn(p.container.name + '/{{ base . }}'),
            'ports': dyn(p.container.?ports.orValue([])),
            'handler': dyn(p.container.{{ replace "/" "." . }}),
            {{- if hasPrefix "lifecycle" . }}
            'kinds': dyn(['httpGet'].filter(kind, kind in p.container.{{ replace "/" "." . }})),
            'timeout': dyn(300)})
            {{- else }}
            'kinds': dyn(['httpGet', 'tcpSocket', 'grpc'].filter(kind, kind in p.container.{{ . }})),
            'timeout': dyn(p.container.{{ . }}.?timeoutSeconds.orValue(1))})
            {{- end }}
        {{- end }}
    # Those that connect to a port of the pod.
    - name: probes
      expression: >-
        variables.handlers.filter(h, size(h.kinds) == 1).map(h, [h.handler[h.kinds[0]]].map(action, {
          'at': dyn(h.at), 'name': dyn(h.name), 'kind': dyn(h.kinds[0]), 'timeout': dyn(h.timeout), 'action': dyn(action),
          'ports': dyn(type(action.port) == int ? [action.port]
            : h.ports.filter(p, p.?name.orValue('') == action.port).map(p, p.containerPort))})[0])
        .filter(p, p.action.?host.orValue('') == '' && size(p.ports) > 0)
    # The format of src/dataplane/probes. The kubelet would expand `$(NAME)` and `$$`.
    - name: probeList
      expression: >-
        ('[' + variables.probes.map(p, '{"name":' + strings.quote(p.name)
          + ',"protocol":"' + string(p.kind == 'httpGet' ? p.action.?scheme.orValue('HTTP') : p.kind == 'grpc' ? 'GRPC' : 'TCP')
          + '","port":' + string(p.ports[0])
          + ',"target":' + strings.quote(p.action.?path.or(p.action.?service).orValue(''))
          + ',"headers":[' + p.action.?httpHeaders.orValue([])
            .map(h, '[' + strings.quote(h.name) + ',' + strings.quote(h.?value.orValue('')) + ']').join(',')
          + '],"timeout_seconds":' + string(p.timeout) + '}').join(',') + ']').replace('$', '\\u0024')
    # The documents of OUTRIGGER_SETTINGS. The kubelet expands `$(NAME)`, and turns `$$` into `$`.
    - name: settings
      expression: >-
        [{{ with .Values.sidecar.settings }}{{ toYaml . | toJson }},{{ end }}
        string(variables.annotations[?'outrigger.dev/settings'].orValue(''))]
        .filter(text, text != '').join('\n---\n').replace('$', '$$')
    # Seconds for which the application outlasts the drain.
    - name: pause
      expression: "[5, int(object.spec.?terminationGracePeriodSeconds.orValue(30)) / 2].min()"
    - name: pausing
      expression: >-
        variables.places.filter(p, variables.pause > 0 && p.at.startsWith('/spec/containers/')
          && !p.container.?lifecycle.?preStop.hasValue())
    - name: proxied
      expression: >-
        variables.places.filter(p, !variables.captures && !p.container.?env.orValue([]).exists(v, v.name == 'http_proxy'))
  mutations:
    # One patch, whose order matters: new init containers move the others.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          size(variables.problems) > 0 ? [] :
          variables.probes.map(p, JSONPatch{op: 'remove', path: p.at + '/' + p.kind})
          + variables.probes.map(p, JSONPatch{op: 'add', path: p.at + '/httpGet',
              value: {'path': dyn('/probes/' + p.name), 'port': dyn(15020)}})
          + variables.pausing.filter(p, !has(p.container.lifecycle)).map(p, JSONPatch{op: 'add', path: p.at + '/lifecycle', value: {}})
          + variables.pausing.map(p, JSONPatch{op: 'add', path: p.at + '/lifecycle/preStop', value: {'sleep': {'seconds': variables.pause}}})
          + variables.proxied.filter(p, !has(p.container.env)).map(p, JSONPatch{op: 'add', path: p.at + '/env', value: []})
          + variables.proxied.map(p, JSONPatch{op: 'add', path: p.at + '/env/-',
              value: {'name': 'http_proxy', 'value': 'http://127.0.0.1:15001'}})
          + variables.proxied.filter(p, !p.container.?env.orValue([]).exists(v, v.name in ['no_proxy', 'NO_PROXY']))
            .map(p, JSONPatch{op: 'add', path: p.at + '/env/-',
              value: {'name': 'no_proxy', 'value': 'localhost,127.0.0.1,::1,169.254.169.254'}})
          + (has(object.metadata.labels) ? [] : [JSONPatch{op: 'add', path: '/metadata/labels', value: {}}])
          + ['initContainers', 'volumes'].filter(key, !(key in object.spec)).map(key, JSONPatch{op: 'add', path: '/spec/' + key, value: []})
          + [
            {{- range $index, $volume := $added.volumes }}
            JSONPatch{op: 'add', path: '/spec/volumes/{{ $index }}', value: {{ include "outrigger.injection.literal" $volume }}},
            {{- end }}
            JSONPatch{op: 'add', path: '/metadata/labels/outrigger.dev~1sidecar', value: 'true'},
            JSONPatch{op: 'add', path: '/spec/initContainers/0', value: {{ include "outrigger.injection.literal" $added.sidecar }}}]
          + ['outrigger.dev/mtls'].filter(key, key in variables.annotations).map(key, JSONPatch{op: 'add',
              path: '/spec/initContainers/0/env/-', value: {'name': 'OUTRIGGER_MTLS', 'value': string(variables.annotations[key])}})
          + (variables.settings == '' ? [] : [JSONPatch{op: 'add',
              path: '/spec/initContainers/0/env/-', value: {'name': 'OUTRIGGER_SETTINGS', 'value': string(variables.settings)}}])
          + (size(variables.probes) == 0 ? [] : [JSONPatch{op: 'add',
              path: '/spec/initContainers/0/env/-', value: {'name': 'OUTRIGGER_PROBES', 'value': string(variables.probeList)}}])
          + (!variables.captures ? [] :
            [JSONPatch{op: 'add', path: '/spec/initContainers/0', value: {{ include "outrigger.injection.literal" $added.rules }}}]
            + ['skip-inbound', 'skip-outbound'].filter(key, 'outrigger.dev/' + key in variables.annotations).map(key,
              JSONPatch{op: 'add', path: '/spec/initContainers/0/args/-',
                value: '--' + key + '=' + string(variables.annotations['outrigger.dev/' + key]).replace(' ', '')}))
          {{- if .Values.sidecar.preserveSource }}
          {{- /* The Dockerfile says why the sidecar needs another command and group. */}}
          + (!variables.captures ? [] : [
            JSONPatch{op: 'add', path: '/spec/initContainers/0/args/-', value: '--preserve-source'},
            JSONPatch{op: 'add', path: '/spec/initContainers/1/env/-', value: {'name': 'OUTRIGGER_CAPTURE', 'value': 'true'}},
            JSONPatch{op: 'add', path: '/spec/initContainers/1/securityContext/capabilities/add', value: ['NET_RAW']},
            JSONPatch{op: 'replace', path: '/spec/initContainers/1/securityContext/runAsGroup', value: 1338},
            JSONPatch{op: 'add', path: '/spec/initContainers/1/command',
              value: ['/usr/lib/outrigger/setpriv', '--inh-caps=+net_raw', '--ambient-caps=+net_raw', '/usr/bin/outrigger']}])
          {{- end }}
---
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: outrigger-inject
spec:
  policyName: outrigger-inject
---
# Runs after all mutations: a pod that still matches has got no sidecar.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: outrigger-inject
spec:
  failurePolicy: Fail
  {{- include "outrigger.injection.match" . | nindent 2 }}
    - name: own-network
      expression: "!object.spec.?hostNetwork.orValue(false)"
  variables:
    {{- include "outrigger.injection.variables" . | nindent 4 }}
  validations:
    - expression: "false"
      messageExpression: >-
        'cannot add the sidecar: '
        + (size(variables.problems) > 0 ? variables.problems.join('; ') : 'its policy is not in force yet: try again')
        + '. The label `outrigger.dev/inject: disabled` keeps a pod out of the mesh'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: outrigger-inject
spec:
  policyName: outrigger-inject
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: outrigger-host-network
spec:
  failurePolicy: Ignore
  {{- include "outrigger.injection.match" . | nindent 2 }}
  validations:
    - expression: "!object.spec.?hostNetwork.orValue(false)"
      message: >-
        the pod gets no sidecar, because it uses the network of its node: remove `hostNetwork`, or give the pod the label
        `outrigger.dev/inject: disabled`
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: outrigger-host-network
spec:
  policyName: outrigger-host-network
  validationActions: [Warn]
{{- end }}
