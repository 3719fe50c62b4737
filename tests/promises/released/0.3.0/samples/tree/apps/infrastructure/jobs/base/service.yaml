# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: v1
kind: Service
metadata:
  name: jobs
  namespace: queues
  labels:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
  ports:
  - name: redis
    protocol: TCP
    port: 6379
    targetPort: redis
