# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: jobs
  namespace: queues
  labels:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: jobs
      app.kubernetes.io/managed-by: sturdis
      app.kubernetes.io/component: headless
  endpoints:
  - port: metrics
    path: /metrics
    interval: "30s"
    relabelings:
    - action: replace
      targetLabel: job
      replacement: jobs
    - action: replace
      sourceLabels:
      - "__meta_kubernetes_pod_name"
      targetLabel: instance
