# The label gives each new pod of the namespace a sidecar. docs/guides/kubernetes/gitops.md has the commands.
apiVersion: v1
kind: Namespace
metadata:
  name: default
  labels: { outrigger.dev/inject: enabled }
