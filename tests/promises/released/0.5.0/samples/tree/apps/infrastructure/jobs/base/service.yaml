# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: v1
kind: Service
metadata:
  name: jobs
  namespace: queues
  labels:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
  annotations:
    kube-score/ignore: service-targets-pod
spec:
  type: ClusterIP
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: jobs-0
  ports:
  - name: redis
    protocol: TCP
    port: 6379
    targetPort: 6379
