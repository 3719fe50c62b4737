# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: jobs
  namespace: queues
  labels:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: jobs
      app.kubernetes.io/managed-by: sturdis
  policyTypes:
  - Ingress
  ingress:
  - from:
    - podSelector:
        matchLabels:
          jobs-client: "true"
    ports:
    - protocol: TCP
      port: redis
  - from:
    - namespaceSelector: {}
      podSelector:
        matchLabels:
          app.kubernetes.io/name: prometheus
    ports:
    - protocol: TCP
      port: metrics
