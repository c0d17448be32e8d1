# For servers and sidecars. The defaults name the image of a release, loaded on each node.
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

sidecar:
  # Added to the requests in sidecar.yaml, for both injected containers. A ResourceQuota may need limits.
  resources: {}
  # Whether servers see the address of their caller (`listeners.preserve_source`). The sidecar then gets the capability NET_RAW.
  preserveSource: false
  # Keys of the configuration for each injected sidecar. The annotation outrigger.dev/settings of a pod is merged over them.
  settings: {}

servers:
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  # Keys of the configuration for the servers, such as `mtls: { ca: { leaf_ttl: 11d } }`.
  settings: {}
  # For pulling the image of the servers; pods with sidecars use their own.
  imagePullSecrets: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
