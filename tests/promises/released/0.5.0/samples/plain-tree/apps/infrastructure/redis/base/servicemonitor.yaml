# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: redis
  namespace: redis
  labels:
    app.kubernetes.io/name: redis
    app.kubernetes.io/managed-by: sturdis
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: redis
      app.kubernetes.io/managed-by: sturdis
      app.kubernetes.io/component: headless
  endpoints:
  - port: metrics
    path: /metrics
    interval: 30s
    relabelings:
    - {action: replace, targetLabel: job, replacement: redis}
    - action: replace
      sourceLabels: ["__meta_kubernetes_pod_name"]
      targetLabel: instance
