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
    sturdis/startup-budget: "max(60 s, 8 x maxmemory 268435456 B / 50000000 B/s) = 60 s"
    checkov.io/skip1: "CKV_K8S_11=A CPU limit would throttle the server; it has a request instead."
    checkov.io/skip2: "CKV_K8S_15=Tags are fixed, and the pod must start even if the registry is down."
    checkov.io/skip3: "CKV_K8S_40=999 is the user redis of the official images, and owns existing data."
    checkov.io/skip4: "CKV_K8S_43=Each tag is one release; engine.image accepts a digest."
    checkov.io/skip5: "CKV_K8S_35=redis-cli in the container reads REDISCLI_AUTH; the server does not keep it."
    kube-score/ignore: "container-ephemeral-storage-request-and-limit,container-image-pull-policy,container-resources,container-security-context-user-group-id,pod-networkpolicy"
    sturdis/kube-score: "As for checkov; and only the volume and the log are written."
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
        sturdis/config-digest: "2229bf6bde8069f44394a7a3e334b970d9eec4633e401282becb6a9cd3ad0eee"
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
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: redis
        image: redis:8.2.10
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
        - name: PREVIOUS_PASSWORD
          valueFrom:
            secretKeyRef:
              name: redis-auth
              key: previous-password
              optional: true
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
        image: oliver006/redis_exporter:v1.92.1-alpine
        env:
        - name: REDIS_ADDR
          value: redis://localhost:6379
        - name: REDIS_EXPORTER_WEB_LISTEN_ADDRESS
          value: ":9121"
        - name: REDIS_EXPORTER_DISABLE_SCRAPE_ENDPOINT
          value: "true"
        - name: REDIS_EXPORTER_DISABLE_EXPORTING_KEY_VALUES
          value: "true"
        - name: REDIS_EXPORTER_SCRIPT
          value: "/etc/redis/every-queue.lua,/etc/redis/queues.lua"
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
