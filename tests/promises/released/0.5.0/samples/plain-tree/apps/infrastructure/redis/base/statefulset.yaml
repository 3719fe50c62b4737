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
  podManagementPolicy: Parallel  # so that a pod that cannot start does not block its repair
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
        fsGroupChangePolicy: Always
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: redis
        image: redis:8.2.10
        command:
        - sh
        - -c
        - |
          serve() { exec redis-server "$@"; }
          trap exit TERM
          # A server cuts a torn write off its file, but leaves the transaction open until its next load.
          # Later jobs would then be lost, or run twice. So a torn file is first loaded without clients,
          # by a replica without a master, which writes nothing itself.
          for file in /data/appendonlydir/*.incr.aof; do
            if [ -s "$file" ] && ! redis-check-aof "$file" >/dev/null; then
              serve "$@" --port 0 --unixsocket /dev/shm/first-load.sock --replicaof 127.0.0.1 0 \
                --auto-aof-rewrite-percentage 0 &
              until redis-cli -s /dev/shm/first-load.sock ping 2>&1 | grep -q PONG; do
                kill -0 $! 2>/dev/null && sleep 0.1 || exit 1
              done
              kill $!; wait
            fi
          done
          serve "$@"
        - redis-server  # the script's $0
        - --appendonly yes
        - --appendfsync everysec
        - --maxmemory-policy noeviction
        # maxmemory is 614.4Mi. By default it is 60% of the memory limit.
        - --maxmemory 644245094  # refuse writes before the kernel kills the server; a rewrite needs the rest
        - --save ""  # no snapshots beside the append-only file: a failed one would stop all writes
        - --dir /data  # the volume
        - --protected-mode no  # it would refuse other pods while there is no password
        - --tcp-keepalive 60  # close the connections of a lost node after two minutes, not ten
        - --aof-timestamp-enabled yes  # dates the writes, and stops Redis 6, which would start empty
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
        # The client exits with 0 on any reply, so grep checks the reply. LOADING fails.
        # MISCONF (a disk error) and BUSY (a long script) pass: a restart could lose data.
        startupProbe:
          exec:
            command: [sh, -c, "redis-cli ping | grep -E 'PONG|MISCONF|BUSY'"]
          periodSeconds: 1
          timeoutSeconds: 5
          failureThreshold: 104  # 104s to load the data: 8 x maxmemory at 50 MB/s, and at least 60s
        # Any reply passes, so only a server that hangs is restarted.
        livenessProbe:
          exec:
            command: [redis-cli, ping]
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 6  # restart the container after 30s without a reply
        # The same replies pass as at startup.
        readinessProbe:
          exec:
            command: [sh, -c, "redis-cli ping | grep -E 'PONG|MISCONF|BUSY'"]
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 3  # mark the pod as not ready after 15s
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
          failureThreshold: 6  # restart the container after 60s without a reply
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
