# Runs next to the Redis in apps/infrastructure, and does not change it; see docs/protect.md#kubernetes.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sturdis
  namespace: redis
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: sturdis}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sturdis
        redis-client: "true"  # required if access.networkPolicy is on
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false  # the redis Service would set REDIS_PORT=tcp://…
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      # Avoid the node of Redis, so that one failure does not stop both.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: redis}
      # Leave a failed node after 30s instead of the default five minutes.
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      containers:
        - name: sturdis
          image: REGISTRY/sturdis:VERSION
          args: [protect]
          envFrom:
            - secretRef: {name: sturdis}
          env:
            # Commands in alerts start with this, so that you can paste them into your terminal.
            - name: STURDIS_COMMAND
              value: kubectl -n redis exec -it deploy/sturdis -- sturdis
            # The login, if Redis has a password. The Secret's name is access.passwordSecret.
            - name: REDIS_USERNAME
              value: sturdis
            - name: REDIS_PASSWORD
              valueFrom:
                secretKeyRef: {name: redis-passwords, key: sturdis-password, optional: true}
          # There is no liveness probe, because a failure of the alerts must not stop the backup.
          readinessProbe:
            httpGet: {path: /healthz, port: 9180}
            periodSeconds: 5
          resources:
            requests: {cpu: 50m, memory: 256Mi}
            limits: {memory: 1280Mi}  # see docs/protect.md#memory
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
