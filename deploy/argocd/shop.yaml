# The example with its rule and its route. Apply it when the Application `outrigger` is healthy, or its pods get no sidecar.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: shop
  namespace: argocd
  annotations:
    # With server-side apply alone, the defaults that the API server adds to an HTTPRoute count as drift.
    argocd.argoproj.io/compare-options: ServerSideDiff=true
spec:
  project: default
  source:
    repoURL: https://git.example.org/cluster.git
    path: examples/kubernetes
    directory: { recurse: true, include: "{gitops/namespace,shop,rules,route}.yaml" }
  destination: { server: https://kubernetes.default.svc, namespace: default }
  syncPolicy:
    automated: { prune: true, selfHeal: true }
    syncOptions: [ServerSideApply=true]
