# Written by sturdis render from the spec; edit the spec, not this file.
format: 1
helpers: sturdis.28794ca46bb8
constants:
  maxmemoryPercent: 60
  mostPercent: 90
  smallestLimit: 33554432
  smallestMaxmemory: 4194304
  largestBacklog: 67108864
  startMargin: 8
  loadBytesPerSecond: 50000000
  shortestStart: 60
  longestStart: 86400
  downAfter: 2000
  replTimeout: 60
  replyTimeout: 1500
  probeSeconds: 5
  silentProbes: 6
  spareProbes: 3
  configDigest: sturdis/config-digest
  comments:
    ".sh": "(?m)^ *(#.*)?\\n| +# .*"
    ".lua": "(?m)^ *(--.*)?\\n| +-- [^\"\\n]*$"
    ".conf": "(?m)^ *(#.*)?\\n"
  ownKeys: "^app\\.kubernetes\\.io/name$|^app\\.kubernetes\\.io/managed\\-by$|^app\\.kubernetes\\.io/component$|^sturdis/|^pod\\-security\\.kubernetes\\.io/"
  record: "# sturdis values of"
environments:
  stage:
    name: jobs
    namespace: queues
    claim: data-jobs-0
    pod: jobs-0
    volume: data-jobs-0
    open: false
    storageFactor: 3
    options: " --env stage"
    template: sturdis.e89e55965658
    defaults:
      engine.image: redis:8.2.10
      monitoring.exporter.image: oliver006/redis_exporter:v1.92.1-alpine
      tools.image: null
      proxy.image: haproxy:3.2.19-alpine
      memory.limit: "512Mi"
      memory.maxmemory: "256Mi"
      storage.class: fast
      storage.size: "4Gi"
      access.passwordSecret: redis-auth
      pod.cpu: "100m"
      pod.cpuLimit: null
      pod.nodeSelector: {}
      pod.tolerations: []
      pod.affinity: {}
      pod.priorityClass: null
      pod.pullSecrets: []
      pod.lostNodeSeconds: null
      labels: {}
      annotations: {}
      monitoring.serviceMonitor: true
      monitoring.rules: true
      monitoring.dashboard: false
      monitoring.thresholds.connections: 100
      monitoring.thresholds.memoryPercent: 80
      monitoring.thresholds.waitingJobs: 50
      failover.longestScriptSeconds: 10
    differences: {}
    unused:
      tools.image: "the spec has no archive.store and no monitoring.watch that run it"
      proxy.image: "the spec has no proxy"
      failover.longestScriptSeconds: "the spec has no sentinels"
  prod:
    name: jobs
    namespace: queues
    claim: data-jobs-0
    pod: jobs-0
    volume: data-jobs-0
    open: false
    storageFactor: 3
    options: " --env prod"
    template: sturdis.e89e55965658
    defaults:
      engine.image: redis:8.2.10
      monitoring.exporter.image: oliver006/redis_exporter:v1.92.1-alpine
      tools.image: null
      proxy.image: haproxy:3.2.19-alpine
      memory.limit: "512Mi"
      memory.maxmemory: "256Mi"
      storage.class: fast
      storage.size: "4Gi"
      access.passwordSecret: redis-auth
      pod.cpu: "100m"
      pod.cpuLimit: null
      pod.nodeSelector: {}
      pod.tolerations: []
      pod.affinity: {}
      pod.priorityClass: null
      pod.pullSecrets: []
      pod.lostNodeSeconds: null
      labels: {}
      annotations: {}
      monitoring.serviceMonitor: true
      monitoring.rules: true
      monitoring.dashboard: false
      monitoring.thresholds.connections: 100
      monitoring.thresholds.memoryPercent: 80
      monitoring.thresholds.waitingJobs: 50
      failover.longestScriptSeconds: 10
    differences: {}
    unused:
      tools.image: "the spec has no archive.store and no monitoring.watch that run it"
      proxy.image: "the spec has no proxy"
      failover.longestScriptSeconds: "the spec has no sentinels"
