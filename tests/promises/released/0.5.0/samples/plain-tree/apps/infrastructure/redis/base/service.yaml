# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: v1
kind: Service
metadata:
  name: redis
  namespace: redis
  labels:
    app.kubernetes.io/name: redis
    app.kubernetes.io/managed-by: sturdis
spec:
  type: ClusterIP
  publishNotReadyAddresses: true  # an exporter that is not ready must not cut clients off
  selector: {statefulset.kubernetes.io/pod-name: redis-0}
  ports:
  - {name: redis, protocol: TCP, port: 6379, targetPort: 6379}
