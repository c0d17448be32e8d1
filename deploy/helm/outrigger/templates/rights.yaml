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
  - { apiGroups: [""], resources: [services, pods, namespaces, configmaps], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes, grpcroutes], verbs: [list, watch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes/status, grpcroutes/status], verbs: [patch] }
  # Why a ConfigMap with rules was rejected.
  - { apiGroups: [""], resources: [events], verbs: [create] }
  # The roots in each namespace. This role owns them, so that they are deleted with it.
  - { apiGroups: [""], resources: [configmaps], resourceNames: [outrigger-roots], verbs: [create, patch] }
  - { apiGroups: [rbac.authorization.k8s.io], resources: [clusterroles], resourceNames: [outrigger], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: outrigger
  labels: { app.kubernetes.io/name: outrigger }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: outrigger }
subjects:
  - { kind: ServiceAccount, name: outrigger, namespace: {{ .Release.Namespace }} }
