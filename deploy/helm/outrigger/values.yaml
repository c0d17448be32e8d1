# For servers and sidecars. A published chart names the image of its release in a registry. The chart in the repository and in
# the packages names an image that is loaded on each node.
image:
  repository: outrigger
  tag: latest
  pullPolicy: IfNotPresent

# Part of every identity. It is fixed at the first start.
trustDomain: mesh.local

# The volume of each server. It holds the store and the key of the certificate authority.
storage:
  size: 1Gi
  # Empty: the cluster's default.
  className: ""

# The version of MutatingAdmissionPolicy, which adds the sidecars: `v1`, `v1beta1` or `auto`. With `auto`, Helm asks the cluster,
# and fails if that has neither; `helm template` cannot ask, and takes `v1` from `--kube-version 1.36.0` on.
# With `none`, you use `outrigger inject` instead.
admissionPolicy: auto

# Before an upgrade, a Job has the new image check `servers.settings`, `sidecar.settings` and the annotations of pods. If one is
# invalid, the upgrade stops, and changes nothing.
checkSettings: true

machines:
  # Whether pods resolve NAME.mesh for the services outside the cluster. The servers then keep Services in the namespace `mesh`.
  names: true

# A DaemonSet that redirects the connections of new pods, so that they need no privileged init container, and pass the Pod Security
# level `restricted`. It has a namespace of its own, `outrigger-nodes`, because it has the rights of root on its node.
nodeAgent:
  enabled: false
  resources:
    requests: { cpu: 10m, memory: 32Mi }
  # Secrets in `outrigger-nodes`.
  imagePullSecrets: []
  # It runs on all Linux nodes with these labels. On other nodes, pods with a sidecar do not start.
  nodeSelector: {}

sidecar:
  # Added to the requests in sidecar.yaml, for both injected containers. In a `Guaranteed` pod, the limits are also the requests.
  # The annotation outrigger.dev/resources of a pod overrides them.
  resources: {}
  # Whether servers see the address of their caller (`listeners.preserve_source`). The sidecar then gets the capability NET_RAW.
  # The annotation outrigger.dev/preserve-source of a pod overrides it.
  preserveSource: false
  # Keys of the configuration for each injected sidecar. The annotation outrigger.dev/settings of a pod is merged over them.
  settings: {}

servers:
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  # Keys of the configuration for the servers, such as `mtls: { ca: { leaf_ttl: 11d } }`. Backups need a recovery key:
  # create one with `age-keygen`, and put its public half here: `store: { backup_recipients: [age1…] }`. Keep the key itself
  # neither in the cluster nor with the backups.
  settings: {}
  # For pulling the image of the servers; pods with sidecars use their own.
  imagePullSecrets: []
  nodeSelector: {}
  tolerations: []
  # Empty: the chart creates the class `outrigger-servers`. `none`: no class.
  priorityClassName: ""

# Opens the ports of the mesh for pods that a NetworkPolicy of yours isolates. Copy the fields from that policy: a pod that only
# the entry selects becomes isolated.
#   api:
#     namespace: shop
#     podSelector: { matchLabels: { app: api } }
#     policyTypes: [Ingress]       # the default
#     from: [{ podSelector: {} }]  # who may call; `to` for Egress. Default: all pods with a sidecar
networkPolicies: {}

# Objects that make the Prometheus Operator scrape all sidecars and servers. They need the operator's resource definitions.
podMonitors:
  enabled: false
  # The labels by which your Prometheus selects its PodMonitors.
  labels: {}
