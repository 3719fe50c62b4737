# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: redis
  namespace: argocd
  labels:
    app.kubernetes.io/name: redis
    app.kubernetes.io/managed-by: sturdis
spec:
  project: default
  source:
    repoURL: https://git.example/app.git
    targetRevision: main
    path: apps/infrastructure/redis/overlays/prod
  destination:
    server: https://kubernetes.default.svc
    namespace: redis
  syncPolicy:
    automated:
      prune: true
      selfHeal: true
    syncOptions:
    - "ServerSideApply=true"
