apiVersion: v1
kind: ServiceAccount
metadata:
  name: outrigger
  namespace: {{ .Release.Namespace }}
  labels: { app.kubernetes.io/name: outrigger }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: outrigger
  labels: { app.kubernetes.io/name: outrigger }
rules:
  - { apiGroups: [""], resources: [services, pods, nodes, namespaces, configmaps], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list, watch] }
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes, grpcroutes], verbs: [list, watch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes/status, grpcroutes/status], verbs: [patch] }
  # Why a ConfigMap with rules was rejected.
  - { apiGroups: [""], resources: [events], verbs: [create] }
  # The roots in each namespace. This role owns them, so that they are deleted with it.
  - { apiGroups: [""], resources: [configmaps], resourceNames: [outrigger-roots], verbs: [create, patch] }
  - { apiGroups: [rbac.authorization.k8s.io], resources: [clusterroles], resourceNames: [outrigger], verbs: [get] }
  # For the names of machines, and for a dry run that tells the range of ClusterIPs before Kubernetes 1.33. The policy below
  # rejects every other Service.
  - { apiGroups: [""], resources: [services], verbs: [create] }
  {{- $names := ne (toString (.Values.machines).names) "false" }}
  {{- if $names }}
  - { apiGroups: [""], resources: [services], verbs: [delete] }
  - { apiGroups: [""], resources: [namespaces], resourceNames: [mesh], verbs: [get, create, patch] }
  {{- end }}
---
# A Role cannot do this, because the namespace only exists once a machine has joined.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: outrigger-names
  labels: { app.kubernetes.io/name: outrigger }
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], operations: [CREATE, DELETE], resources: [services] }
  matchConditions:
    - name: by-a-server
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:outrigger'
  validations:
    - expression: >-
        {{ $names }} && request.namespace == 'mesh' && [request.operation == 'DELETE' ? oldObject : object].all(service,
          'outrigger.dev/names' in service.metadata.?labels.orValue({}) && service.spec.type == 'ClusterIP'
          && !has(service.spec.externalIPs) && !has(service.spec.selector))
      message: the servers of Outrigger may only write the names of machines, in the namespace `mesh`
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: outrigger-names
  labels: { app.kubernetes.io/name: outrigger }
spec:
  policyName: outrigger-names
  validationActions: [Deny]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: outrigger
  labels: { app.kubernetes.io/name: outrigger }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: outrigger }
subjects:
  - { kind: ServiceAccount, name: outrigger, namespace: {{ .Release.Namespace }} }
