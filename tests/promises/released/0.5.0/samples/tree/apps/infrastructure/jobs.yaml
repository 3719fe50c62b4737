# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: jobs
  namespace: argocd
  labels:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
spec:
  project: default
  source:
    repoURL: https://git.example/app.git
    targetRevision: main
    path: apps/infrastructure/jobs/overlays/prod
  destination:
    server: https://kubernetes.default.svc
    namespace: queues
  syncPolicy:
    automated:
      prune: true
      selfHeal: true
    syncOptions:
    - "ServerSideApply=true"
