# Lets Helm 4 add the sidecar to the workloads of any chart. `outrigger` must be in the PATH.
#   HELM_PLUGINS=deploy/helm helm install NAME CHART --post-renderer outrigger --post-renderer-args --image=IMAGE
# Helm 3 cannot read this file, and needs no plugin:
#   helm install NAME CHART --post-renderer outrigger --post-renderer-args inject --post-renderer-args --image=IMAGE
apiVersion: v1
type: postrenderer/v1
name: outrigger
version: 1.0.0
runtime: subprocess
runtimeConfig:
  platformCommand:
    - command: outrigger
      args: [inject]
