# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: v1
kind: Namespace
metadata:
  name: queues
  labels:
    app.kubernetes.io/managed-by: sturdis
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/warn: restricted
  annotations:
    argocd.argoproj.io/sync-options: "Prune=false,Delete=false"
