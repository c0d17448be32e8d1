# The chart as an Application of Argo CD. docs/guides/kubernetes/gitops.md has the commands.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: outrigger
  namespace: argocd
spec:
  project: default
  source:
    repoURL: https://git.example.org/cluster.git
    path: deploy/helm/outrigger
  destination: { server: https://kubernetes.default.svc, namespace: outrigger }
  syncPolicy:
    automated: { prune: true, selfHeal: true }
    syncOptions: [CreateNamespace=true, ServerSideApply=true]
