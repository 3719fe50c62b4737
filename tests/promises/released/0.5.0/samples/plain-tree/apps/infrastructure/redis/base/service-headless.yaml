# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: v1
kind: Service
metadata:
  name: redis-headless
  namespace: redis
  labels:
    app.kubernetes.io/name: redis
    app.kubernetes.io/managed-by: sturdis
    app.kubernetes.io/component: headless
spec:
  type: ClusterIP
  clusterIP: None
  publishNotReadyAddresses: true  # an exporter that is not ready must not cut clients off
  selector:
    app.kubernetes.io/name: redis
    app.kubernetes.io/managed-by: sturdis
  ports:
  - {name: redis, protocol: TCP, port: 6379, targetPort: redis}
  - name: metrics
    protocol: TCP
    port: 9121
    targetPort: metrics
