# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: jobs
  namespace: queues
  labels:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
  annotations:
    sturdis/startup-budget: "max(60 s, 4 x maxmemory 268435456 B / 50000000 B/s) = 60 s"
    checkov.io/skip1: "CKV_K8S_11=A server that is throttled answers nobody; it has a request, and no limit."
    checkov.io/skip2: "CKV_K8S_15=The tag does not move; a registry that is down must not keep the pod down."
    checkov.io/skip3: "CKV_K8S_40=999 is redis in the official images, and owns what they wrote before."
    checkov.io/skip4: "CKV_K8S_43=Tags are of one release each; engine.image takes a digest."
    checkov.io/skip5: "CKV_K8S_35=redis-cli in the container reads REDISCLI_AUTH; the server forgets it."
    kube-score/ignore: "container-ephemeral-storage-request-and-limit,container-image-pull-policy,container-resources,container-security-context-user-group-id,pod-networkpolicy"
    sturdis/kube-score: "As for checkov; and nothing is written but the volume and the log."
spec:
  replicas: 1
  serviceName: jobs-headless
  selector:
    matchLabels:
      app.kubernetes.io/name: jobs
      app.kubernetes.io/managed-by: sturdis
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  template:
    metadata:
      labels:
        app.kubernetes.io/name: jobs
        app.kubernetes.io/managed-by: sturdis
      annotations:
        sturdis/config-digest: ba2e7356e978c655208c6e7856332b147676e71fff187fd16dbda5ebd16e6071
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
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: redis
        image: redis:8.0.5
        command:
        - sh
        - /etc/redis/start.sh
        env:
        - name: REDISCLI_AUTH
          valueFrom:
            secretKeyRef:
              name: redis-auth
              key: password
        - name: EXPORTER_PASSWORD
          valueFrom:
            secretKeyRef:
              name: redis-auth
              key: exporter-password
        - name: STURDIS_PASSWORD
          valueFrom:
            secretKeyRef:
              name: redis-auth
              key: sturdis-password
        ports:
        - name: redis
          containerPort: 6379
        resources:
          requests:
            cpu: "100m"
            memory: "512Mi"
          limits:
            memory: "512Mi"
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop:
            - ALL
        startupProbe:
          exec:
            command:
            - sh
            - /etc/redis/probe.sh
            - ready
          periodSeconds: 1
          timeoutSeconds: 5
          failureThreshold: 60
        livenessProbe:
          exec:
            command:
            - sh
            - /etc/redis/probe.sh
            - alive
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 6
        readinessProbe:
          exec:
            command:
            - sh
            - /etc/redis/probe.sh
            - ready
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 3
        volumeMounts:
        - name: data
          mountPath: /data
        - name: config
          mountPath: /etc/redis
          readOnly: true
        - name: run
          mountPath: /run/redis
        terminationMessagePolicy: FallbackToLogsOnError
      - name: redis-exporter
        image: oliver006/redis_exporter:v1.69.0
        env:
        - name: REDIS_ADDR
          value: redis://localhost:6379
        - name: REDIS_EXPORTER_WEB_LISTEN_ADDRESS
          value: ":9121"
        - name: REDIS_EXPORTER_SCRIPT
          value: /etc/redis/queues.lua
        - name: REDIS_USER
          value: exporter
        - name: REDIS_PASSWORD
          valueFrom:
            secretKeyRef:
              name: redis-auth
              key: exporter-password
        ports:
        - name: metrics
          containerPort: 9121
        resources:
          requests:
            cpu: "10m"
            memory: "32Mi"
          limits:
            memory: "128Mi"
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop:
            - ALL
        volumeMounts:
        - name: config
          mountPath: /etc/redis
          readOnly: true
        readinessProbe:
          tcpSocket:
            port: metrics
          periodSeconds: 2
        livenessProbe:
          httpGet:
            path: /health
            port: metrics
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
      volumes:
      - name: config
        configMap:
          name: jobs-config
      - name: run
        emptyDir:
          medium: Memory
          sizeLimit: "1Mi"
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
      labels:
        app.kubernetes.io/name: jobs
        app.kubernetes.io/managed-by: sturdis
    spec:
      accessModes:
      - ReadWriteOnce
      storageClassName: fast
      volumeMode: Filesystem
      resources:
        requests:
          storage: "4Gi"
