# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: redis
  namespace: redis
  labels:
    app.kubernetes.io/name: redis
    app.kubernetes.io/managed-by: sturdis
spec:
  replicas: 1
  serviceName: redis-headless
  selector:
    matchLabels:
      app.kubernetes.io/name: redis
      app.kubernetes.io/managed-by: sturdis
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: redis
        app.kubernetes.io/managed-by: sturdis
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: redis
        image: redis:8.2.10
        command:
        - redis-server
        - --appendonly yes
        - --appendfsync everysec
        - --maxmemory-policy noeviction
        - --maxmemory 644245094
        - --save ""
        - --dir /data
        - --protected-mode no
        - --tcp-keepalive 60
        - --aof-timestamp-enabled yes
        ports:
        - {name: redis, containerPort: 6379}
        resources:
          requests: {cpu: 100m, memory: 1Gi}
          limits: {memory: 1Gi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: [ALL]
        startupProbe:
          exec:
            command: [sh, -c, "redis-cli ping | grep -E 'PONG|MISCONF|BUSY'"]
          periodSeconds: 1
          timeoutSeconds: 5
          failureThreshold: 104
        livenessProbe:
          exec:
            command: [redis-cli, ping]
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 6
        readinessProbe:
          exec:
            command: [sh, -c, "redis-cli ping | grep -E 'PONG|MISCONF|BUSY'"]
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 3
        volumeMounts:
        - {name: data, mountPath: /data}
        terminationMessagePolicy: FallbackToLogsOnError
      - name: redis-exporter
        image: oliver006/redis_exporter:v1.92.1-alpine
        env:
        - {name: REDIS_ADDR, value: 'redis://localhost:6379'}
        - {name: REDIS_EXPORTER_WEB_LISTEN_ADDRESS, value: ":9121"}
        - {name: REDIS_EXPORTER_DISABLE_SCRAPE_ENDPOINT, value: "true"}
        ports:
        - {name: metrics, containerPort: 9121}
        resources:
          requests: {cpu: 10m, memory: 32Mi}
          limits: {memory: 128Mi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: [ALL]
        readinessProbe:
          tcpSocket: {port: metrics}
          periodSeconds: 2
        livenessProbe:
          httpGet: {path: /health, port: metrics}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
      labels:
        app.kubernetes.io/name: redis
        app.kubernetes.io/managed-by: sturdis
    spec:
      accessModes: [ReadWriteOnce]
      storageClassName: longhorn-replicated
      volumeMode: Filesystem
      resources:
        requests: {storage: 10Gi}
