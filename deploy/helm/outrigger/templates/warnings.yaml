{{- /* Warnings about namespaces and workloads. Unlike those about the pods of a controller, kubectl and Helm show them. */}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: outrigger-namespaces
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [namespaces] }
  validations:
    - expression: object.metadata.?labels[?'outrigger.dev/inject'].orValue('disabled') in ['enabled', 'without-capture', 'disabled']
      message: "its pods get no sidecar: the label `outrigger.dev/inject` must be `enabled` or `without-capture`"
    - expression: "!object.metadata.?annotations[?'outrigger.dev/inject'].hasValue()"
      message: "the annotation `outrigger.dev/inject` has no effect: make it a label"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: outrigger-workloads
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }
      - { apiGroups: [apps], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [deployments, statefulsets, daemonsets] }
      - { apiGroups: [batch], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [jobs, cronjobs] }
  variables:
    - name: pod
      expression: dyn(object).spec.?jobTemplate.orValue(dyn(object)).spec.?template.orValue(dyn(object))
    - name: label
      expression: variables.pod.?metadata.?labels[?'outrigger.dev/inject'].orValue('')
    - name: namespaceLabel
      expression: namespaceObject.metadata.labels[?'outrigger.dev/inject'].orValue('')
  validations:
    - expression: variables.label in ['', 'disabled', variables.namespaceLabel]
      message: "on a pod, the label `outrigger.dev/inject` has an effect only as `disabled`: the label of the namespace adds sidecars"
    - expression: "!variables.pod.?metadata.?annotations[?'outrigger.dev/inject'].hasValue()"
      message: "the annotation `outrigger.dev/inject` has no effect: make it a label"
    {{- if eq (include "outrigger.injection.version" .) "none" }}
    - expression: >-
        !object.metadata.?annotations[?'helm.sh/hook'].hasValue() || 'disabled' in [variables.label, variables.namespaceLabel]
        || variables.pod.?metadata.?labels[?'outrigger.dev/sidecar'].hasValue()
      message: >-
        this hook gets no sidecar, and Helm 3 gives no hooks to a post-renderer: use Helm 4 with `outrigger inject`, or give its
        pod or namespace the label `outrigger.dev/inject: disabled`
    {{- end }}
{{- range list "namespaces" "workloads" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: outrigger-{{ . }}
spec:
  policyName: outrigger-{{ . }}
  validationActions: [Warn]
{{- end }}
