{{- /*
Adds the sidecar to the pods of namespaces with the label outrigger.dev/inject, inside the API server. The result must be
the same as that of `outrigger inject` (src/tools/inject); tests/fixtures/kubernetes has the pods that are compared.
*/}}

{{- $version := include "outrigger.injection.version" . }}
{{- if ne $version "none" }}
{{- $added := .Files.Get "sidecar.yaml" | fromYaml }}
{{- range list $added.rules $added.sidecar }}
  {{- $_ := set . "image" (printf "%s:%s" $.Values.image.repository (toString ($.Values.image.tag | default $.Chart.AppVersion))) }}
  {{- $_ := set . "imagePullPolicy" ($.Values.image.pullPolicy | default "") }}
{{- end }}
{{- $chosen := .Values.sidecar.resources | default dict }}
{{- $usual := mergeOverwrite $added.resources (deepCopy $chosen) }}
{{- $limits := mergeOverwrite $added.guaranteed (deepCopy ($chosen.limits | default dict)) }}
{{- $join := dict "name" "OUTRIGGER_JOIN" "value" (printf "outrigger.%s.svc" .Release.Namespace) }}
{{- $_ := set $added.sidecar "env" (append $added.sidecar.env $join) }}
# If your cluster does not know this kind, see `admissionPolicy` in values.yaml.
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicy
metadata:
  name: outrigger-inject
spec:
  failurePolicy: Fail
  # Webhooks run after policies. The second run is for the containers that they have added.
  reinvocationPolicy: IfNeeded
  {{- include "outrigger.injection.match" dict | nindent 2 }}
    {{- include "outrigger.injection.possible" . | nindent 4 }}
  variables:
    {{- include "outrigger.injection.variables" . | nindent 4 }}
    {{- include "outrigger.injection.probes" . | nindent 4 }}
    # The ranges of ports that the kubelet reaches itself.
    - name: skipped
      expression: >-
        (!variables.isInjected ? string(variables.annotations[?'outrigger.dev/skip-inbound'].orValue(''))
          : variables.containers.filter(c, c.name in ['outrigger', 'outrigger-rules']).map(c, c.?args.orValue([]).join(' ').split(' ')
            .filter(arg, arg.startsWith('--skip-inbound=')).map(arg, arg.split('=')[1]).join(',')).join(','))
        .replace(' ', '').split(',').filter(range, range.matches('^[0-9]{1,5}(-[0-9]{1,5})?$'))
        .map(range, range.split('-').map(port, int(port)))
    - name: probes
      expression: >-
        variables.described.filter(p, variables.captures
          && !variables.skipped.exists(range, range[0] <= p.port && p.port <= range[size(range) - 1]))
    - name: probeList
      expression: variables.probes.map(p, string(p.json)).join(',')
    # The request and the limit of CPU and of memory, for each container.
    - name: amounts
      expression: >-
        variables.containers.map(c, ['cpu', 'memory'].map(name, [
          string(c.?resources.?requests[?name].orValue('0')), string(c.?resources.?limits[?name].orValue('0'))]))
    - name: hasBudget
      expression: size(object.spec.?resources.?requests.orValue({})) + size(object.spec.?resources.?limits.orValue({})) > 0
    # The pod stays inside its own budget, and in its class of service.
    - name: resources
      expression: >-
        variables.hasBudget ? dyn({})
        : variables.amounts.all(c, c.all(pair, pair[1] != '0' && quantity(pair[0]).compareTo(quantity(pair[1])) == 0))
          ? {{ include "outrigger.injection.literal" (dict "requests" $limits "limits" $limits) }}
        {{- if not $chosen }}
        : variables.amounts.all(c, c.all(pair, pair == ['0', '0'])) ? dyn({})
        {{- end }}
        : {{ include "outrigger.injection.literal" $usual }}
    # For CPU and memory: the request and the limit without the annotation, and those in it. A quota on a limit rejects a pod
    # unless each of its containers has that limit.
    - name: candidates
      expression: >-
        [
        {{- range $index, $name := list "cpu" "memory" }}
        {{- $large := get $added.large $name }}
        [string(variables.resources.?requests.?{{ $name }}.orValue(''))].map(asked, {
          'name': '{{ $name }}', 'request': asked,
          'limit': string(variables.resources.?limits.?{{ $name }}.orValue(
            variables.hasBudget || variables.amounts.exists(c, c[{{ $index }}][1] == '0') ? ''
            : [variables.amounts.all(c, quantity(c[{{ $index }}][1]).isLessThan(quantity('{{ $large }}')))
                ? '{{ get $limits $name }}' : '{{ $large }}']
              .map(limit, asked != '' && quantity(asked).isGreaterThan(quantity(limit)) ? asked : limit)[0])),
          {{- range $key, $kind := dict "newRequest" "requests" "newLimit" "limits" }}
          '{{ $key }}': [[''] + variables.chosen.filter(item, item[0] == '{{ $kind }}.{{ $name }}').map(item, string(item[1]))]
            .map(found, found[size(found) - 1])[0],
          {{- end }}
        })[0],
        {{- end }}
        ]
    # An amount follows the other one if both were equal, or if the request would exceed the limit.
    - name: pairs
      expression: >-
        variables.candidates.map(p, {'name': p.name,
          'requests': p.newRequest != '' ? p.newRequest : p.newLimit != '' && p.request != ''
            && (p.request == p.limit || quantity(p.request).isGreaterThan(quantity(p.newLimit))) ? p.newLimit : p.request,
          'limits': p.newLimit != '' ? p.newLimit : p.newRequest != '' && p.limit != ''
            && (p.request == p.limit || quantity(p.newRequest).isGreaterThan(quantity(p.limit))) ? p.newRequest : p.limit})
    # The cluster autoscaler keeps the node of a pod that has an `emptyDir` which is not in this list.
    - name: evictable
      expression: >-
        (string(variables.annotations[?'cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes'].orValue('')).split(',')
          .filter(name, !(name in ['', 'outrigger-state'])) + ['outrigger-state']).join(',')
    - name: preservesSource
      expression: >-
        variables.captures
        && variables.annotations[?'outrigger.dev/preserve-source'].orValue('{{ not (empty .Values.sidecar.preserveSource) }}') == 'true'
    # What the pod adds to the options of `outrigger iptables apply`.
    - name: options
      expression: >-
        ['skip-inbound', 'skip-outbound'].filter(key, 'outrigger.dev/' + key in variables.annotations)
          .map(key, '--' + key + '=' + string(variables.annotations['outrigger.dev/' + key]).replace(' ', ''))
        + (variables.preservesSource ? ['--preserve-source'] : [])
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
    # An init container that a webhook has put before the sidecar must not wait for it.
    - name: gated
      expression: >-
        variables.places.filter(p, variables.captures && (!variables.isInjected || p.at.startsWith('/spec/containers/'))
          && !p.container.?volumeMounts.orValue([]).exists(m, m.mountPath == '{{ $added.gate.mountPath }}'))
    # Our containers with their JSON pointers, if the pod has them already.
    - name: own
      expression: >-
        object.spec.?initContainers.orValue([]).transformList(i, c, c.name in ['outrigger', 'outrigger-rules'] && has(c.env),
          {'at': dyn('/spec/initContainers/' + string(i) + '/env/'), 'name': dyn(c.name), 'env': dyn(c.env)})
  mutations:
    # One patch, whose order matters: new init containers move the others. It changes the containers of the application.
    # Then it either updates the variables of our containers, or adds those containers.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          !variables.isInjected && (!(variables.label in ['enabled', 'without-capture']) || size(variables.problems) > 0) ? [] :
          {{- include "outrigger.injection.redirect" . | nindent 10 }}
          + variables.pausing.filter(p, !has(p.container.lifecycle)).map(p, JSONPatch{op: 'add', path: p.at + '/lifecycle', value: {}})
          + variables.pausing.map(p, JSONPatch{op: 'add', path: p.at + '/lifecycle/preStop', value: {'sleep': {'seconds': variables.pause}}})
          + variables.gated.filter(p, !has(p.container.volumeMounts)).map(p, JSONPatch{op: 'add', path: p.at + '/volumeMounts', value: []})
          + variables.gated.map(p, JSONPatch{op: 'add', path: p.at + '/volumeMounts/0',
              value: {{ include "outrigger.injection.literal" $added.gate }}})
          + variables.proxied.filter(p, !has(p.container.env)).map(p, JSONPatch{op: 'add', path: p.at + '/env', value: []})
          + variables.proxied.map(p, JSONPatch{op: 'add', path: p.at + '/env/-',
              value: {'name': 'http_proxy', 'value': 'http://127.0.0.1:15001'}})
          + variables.proxied.filter(p, !p.container.?env.orValue([]).exists(v, v.name in ['no_proxy', 'NO_PROXY']))
            .map(p, JSONPatch{op: 'add', path: p.at + '/env/-',
              value: {'name': 'no_proxy', 'value': 'localhost,127.0.0.1,::1,169.254.169.254'}})
          + (variables.isInjected ?
            variables.own.filter(c, c.name == 'outrigger' && size(variables.probes) > 0).map(c,
              [c.env.transformList(i, v, v.name == 'OUTRIGGER_PROBES', string(i))].map(found, JSONPatch{
                op: size(found) > 0 ? 'replace' : 'add', path: c.at + (size(found) > 0 ? found[0] : '-'),
                value: {'name': 'OUTRIGGER_PROBES', 'value': '[' + string(variables.probeList)
                  + (variables.known.startsWith('[{') ? ',' + variables.known.substring(1) : ']')}})[0])
            + variables.own.filter(c, variables.meshPort != 7946 && c.env.exists(v, v.name == 'OUTRIGGER_MESH_PORT')).map(c,
              JSONPatch{op: 'replace', path: c.at + c.env.transformList(i, v, v.name == 'OUTRIGGER_MESH_PORT', string(i))[0],
                value: {'name': 'OUTRIGGER_MESH_PORT', 'value': string(variables.meshPort)}})
          :
          ['labels', 'annotations'].filter(key, !(key in object.metadata)).map(key, JSONPatch{op: 'add', path: '/metadata/' + key, value: {}})
          + ['initContainers', 'volumes'].filter(key, !(key in object.spec)).map(key, JSONPatch{op: 'add', path: '/spec/' + key, value: []})
          + [
            {{- range $index, $volume := $added.volumes }}
            JSONPatch{op: 'add', path: '/spec/volumes/{{ $index }}', value: {{ include "outrigger.injection.literal" $volume }}},
            {{- end }}
            JSONPatch{op: 'add', path: '/metadata/labels/outrigger.dev~1sidecar', value: 'true'},
            JSONPatch{op: 'add', path: '/metadata/annotations/cluster-autoscaler.kubernetes.io~1safe-to-evict-local-volumes',
              value: variables.evictable},
            JSONPatch{op: 'add', path: '/spec/initContainers/0', value: {{ include "outrigger.injection.literal" $added.sidecar }}}]
          + {{- include "outrigger.injection.resources" . | nindent 10 }}
          + [JSONPatch{op: 'add', path: '/spec/initContainers/0/env/-',
              value: {'name': 'OUTRIGGER_MESH_PORT', 'value': string(variables.meshPort)}}]
          + ['outrigger.dev/mtls'].filter(key, key in variables.annotations).map(key, JSONPatch{op: 'add',
              path: '/spec/initContainers/0/env/-', value: {'name': 'OUTRIGGER_MTLS', 'value': string(variables.annotations[key])}})
          + (variables.settings == '' ? [] : [JSONPatch{op: 'add',
              path: '/spec/initContainers/0/env/-', value: {'name': 'OUTRIGGER_SETTINGS', 'value': string(variables.settings)}}])
          + (size(variables.probes) == 0 ? [] : [JSONPatch{op: 'add',
              path: '/spec/initContainers/0/env/-', value: {'name': 'OUTRIGGER_PROBES', 'value': '[' + string(variables.probeList) + ']'}}])
          {{- /* The Dockerfile says why the sidecar needs another command and group. */}}
          + (!variables.preservesSource ? [] : [
            JSONPatch{op: 'add', path: '/spec/initContainers/0/env/-', value: {'name': 'OUTRIGGER_CAPTURE', 'value': 'true'}},
            JSONPatch{op: 'add', path: '/spec/initContainers/0/securityContext/capabilities/add', value: ['NET_RAW']},
            JSONPatch{op: 'replace', path: '/spec/initContainers/0/securityContext/runAsGroup', value: 1338},
            JSONPatch{op: 'add', path: '/spec/initContainers/0/command', value: {{ toJson $added.preserveSource }}}])
          + (!variables.captures ? [JSONPatch{op: 'add', path: '/spec/initContainers/0/env/-',
              value: {{ include "outrigger.injection.literal" $added.withoutCapture }}}] :
            [JSONPatch{op: 'add', path: '/spec/initContainers/0/lifecycle/postStart',
              value: {{ include "outrigger.injection.literal" $added.hold }}}] +
            {{- if include "outrigger.nodeAgent" . }}
            [JSONPatch{op: 'add', path: '/spec/initContainers/0/args/-',
              value: '--ask-node={{ slice $added.rules.args 2 | join " " }}' + variables.options.map(option, ' ' + string(option)).join('')}])
            {{- else }}
            [JSONPatch{op: 'add', path: '/spec/initContainers/0', value: {{ include "outrigger.injection.literal" $added.rules }}},
              JSONPatch{op: 'add', path: '/spec/initContainers/0/env/-',
                value: {'name': 'OUTRIGGER_MESH_PORT', 'value': string(variables.meshPort)}}]
            + {{- include "outrigger.injection.resources" . | nindent 12 }}
            + variables.options.map(option, JSONPatch{op: 'add', path: '/spec/initContainers/0/args/-', value: string(option)}))
            {{- end }}
          )
---
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: outrigger-inject
spec:
  policyName: outrigger-inject
  matchResources:
    {{- include "outrigger.injection.namespaces" . | nindent 4 }}
---
# Webhooks also add containers to the pods that `outrigger inject` has made, in any namespace.
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: outrigger-injected
spec:
  policyName: outrigger-inject
  matchResources:
    objectSelector:
      matchLabels: { outrigger.dev/sidecar: "true" }
---
# Applying the manifest of a running Pod again brings its original probes back, and the API server would reject that change.
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicy
metadata:
  name: outrigger-keep-probes
spec:
  failurePolicy: Ignore
  reinvocationPolicy: Never
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods] }
    objectSelector:
      matchLabels: { outrigger.dev/sidecar: "true" }
  matchConditions:
    - name: changed
      expression: object.spec != oldObject.spec
  variables:
    {{- include "outrigger.injection.probes" . | nindent 4 }}
    # A probe that has really changed is rejected, as it is without a sidecar.
    - name: probes
      expression: variables.described.filter(p, variables.known.contains(p.json))
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          {{- include "outrigger.injection.redirect" . | nindent 10 }}
---
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: outrigger-keep-probes
spec:
  policyName: outrigger-keep-probes
---
# Runs after all mutations: a pod that still matches has got no sidecar. Nobody sees a warning about the pod of a
# controller, so it is rejected instead of running without access rules.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: outrigger-inject
spec:
  failurePolicy: Fail
  {{- include "outrigger.injection.match" (dict "namespaces" true) | nindent 2 }}
    {{- include "outrigger.injection.possible" . | nindent 4 }}
  variables:
    {{- include "outrigger.injection.variables" . | nindent 4 }}
  validations:
    - expression: variables.isInjected
      messageExpression: >-
        'cannot add the sidecar: '
        + (size(variables.problems) > 0 ? variables.problems.join('; ') : 'the MutatingAdmissionPolicy `outrigger-inject` is not '
          + 'in force. Try again; if it does not exist, see `admissionPolicy` in the values of the chart')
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
{{- end }}
# Warns of the pods that are admitted without a sidecar.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: outrigger-host-network
spec:
  failurePolicy: Ignore
  {{- include "outrigger.injection.match" (dict "namespaces" true) | nindent 2 }}
  validations:
    - expression: "!object.spec.?hostNetwork.orValue(false)"
      message: >-
        the pod gets no sidecar, because it uses the network of its node: remove `hostNetwork`, or give the pod the label
        `outrigger.dev/inject: disabled`
    - expression: >-
        !{{ include "outrigger.injection.isWindows" . }}
      message: >-
        the pod gets no sidecar, because the sidecar does not run on Windows: give the pod the label
        `outrigger.dev/inject: disabled`
    {{- if eq $version "none" }}
    - expression: >-
        {{- include "outrigger.injection.isInjected" . | nindent 8 }}
      message: >-
        the pod gets no sidecar, because Outrigger is installed with `admissionPolicy: none`: use `outrigger inject`
    {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: outrigger-host-network
spec:
  policyName: outrigger-host-network
  validationActions: [Warn]
