# Holds the volume of a deployment that is scaled to 0, so that its files can be copied out and back.
# docs/repair.md; set the image to that of the deployment, and the claim to data-NAME-0.
apiVersion: v1
kind: Pod
metadata:
  name: redis-repair
  namespace: redis
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 0
  securityContext:
    runAsNonRoot: true
    runAsUser: 999
    runAsGroup: 999
    fsGroup: 999
    fsGroupChangePolicy: Always
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: repair
      image: redis:8.2.10
      command: [sleep, "86400"]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /data}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-redis-0}
