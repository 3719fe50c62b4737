# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: v1
kind: Service
metadata:
  name: jobs-headless
  namespace: queues
  labels:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
    app.kubernetes.io/component: headless
spec:
  type: ClusterIP
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
  ports:
  - name: redis
    protocol: TCP
    port: 6379
    targetPort: redis
  - name: metrics
    protocol: TCP
    port: 9121
    targetPort: metrics
