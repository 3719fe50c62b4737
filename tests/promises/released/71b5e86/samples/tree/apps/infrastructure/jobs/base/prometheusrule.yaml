# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: jobs
  namespace: queues
  labels:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
spec:
  groups:
  - name: queues.jobs
    rules:
    - alert: RedisDown
      expr: "max by (namespace, job) (redis_up{namespace=\"queues\",job=\"jobs\"} == 0 or redis_loading_dump_file{namespace=\"queues\",job=\"jobs\"} == 1) or absent(redis_up{namespace=\"queues\",job=\"jobs\"})"
      for: "5m"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs does not serve, or its exporter is gone"
        description: "For 5 minutes no scrape has seen the server answer and not load its data. No job is added and none is done, unless only the exporter is away."
        runbook: "docs/operations.md#redisdown"
    - alert: RedisRestartLoop
      expr: "count by (namespace, job) (count by (namespace, job, run_id) (last_over_time(redis_instance_info{namespace=\"queues\",job=\"jobs\"}[30m]))) > 4"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs starts over and over"
        description: "Different runs of the server seen within 30m: {{ $value }}. What ends it will not pass by itself."
        runbook: "docs/operations.md#redisrestartloop"
    - alert: RedisConnectionsHigh
      expr: "redis_connected_clients{namespace=\"queues\",job=\"jobs\"} > 100"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs has more than 100 connections"
        description: "Connections: {{ $value }}. A queue opens one and a worker two; a number that only grows is a leak."
        runbook: "docs/operations.md#redisconnectionshigh"
    - alert: RedisConnectionsRejected
      expr: "increase(redis_rejected_connections_total{namespace=\"queues\",job=\"jobs\"}[10m]) > 0"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs turns connections away"
        description: "Connections refused because of maxclients: about {{ $value | humanize }} within 10m. Workers among them do no job."
        runbook: "docs/operations.md#redisconnectionsrejected"
    - alert: RedisAofDisabled
      expr: "redis_aof_enabled{namespace=\"queues\",job=\"jobs\"} == 0"
      for: "1m"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs keeps no append-only file"
        description: "Somebody switched appendonly off: a restart loses every write since."
        runbook: "docs/operations.md#redisaofdisabled"
    - alert: RedisAofWriteFailing
      expr: "redis_aof_last_write_status{namespace=\"queues\",job=\"jobs\"} == 0"
      for: "1m"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs cannot write its append-only file and refuses writes (MISCONF)"
        description: "The last write or fsync failed. The server's memory is the only good copy: do not restart it before the runbook says so."
        runbook: "docs/operations.md#redisaofwritefailing"
    - alert: RedisAofRewriteFailing
      expr: "redis_aof_last_bgrewrite_status{namespace=\"queues\",job=\"jobs\"} == 0"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs cannot rewrite its append-only file"
        description: "The last rewrite failed. The file grows until one succeeds or the volume is full."
        runbook: "docs/operations.md#redisaofrewritefailing"
    - alert: RedisAofFsyncDelayed
      expr: "increase(redis_aof_delayed_fsync{namespace=\"queues\",job=\"jobs\"}[10m]) > 0"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs waits for its disk"
        description: "Writes held up by an fsync that took over 2 s: about {{ $value | humanize }} within 10m. A crash meanwhile loses up to 2 s, or the longest fsync plus 1 s."
        runbook: "docs/operations.md#redisaoffsyncdelayed"
    - alert: RedisMemoryHigh
      expr: "redis_memory_used_bytes{namespace=\"queues\",job=\"jobs\"} / (redis_memory_max_bytes{namespace=\"queues\",job=\"jobs\"} > 0) > 0.8"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs uses more than 80 % of maxmemory"
        description: "Used: {{ $value | humanizePercentage }} of maxmemory, which is 256Mi in the spec. At 100 % every job that is added is refused."
        runbook: "docs/operations.md#redismemoryhigh"
    - alert: RedisMaxmemoryUnset
      expr: "redis_memory_max_bytes{namespace=\"queues\",job=\"jobs\"} == 0"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs has no maxmemory"
        description: "Nothing stops its growth but the kernel, which kills the server at the memory limit."
        runbook: "docs/operations.md#redismaxmemoryunset"
    - alert: RedisKeysEvicted
      expr: "increase(redis_evicted_keys_total{namespace=\"queues\",job=\"jobs\"}[10m]) > 0"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs drops keys to stay below maxmemory"
        description: "Keys evicted: about {{ $value | humanize }} within 10m. Jobs may be among them: maxmemory-policy is no longer noeviction."
        runbook: "docs/operations.md#rediskeysevicted"
    - alert: RedisOutOfMemoryErrors
      expr: "increase(redis_errors_total{namespace=\"queues\",job=\"jobs\",err=\"OOM\"}[10m]) > 0 or (redis_errors_total{namespace=\"queues\",job=\"jobs\",err=\"OOM\"} unless redis_errors_total{namespace=\"queues\",job=\"jobs\",err=\"OOM\"} offset 10m) > 0"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs refuses writes: it is at maxmemory"
        description: "OOM errors: about {{ $value | humanize }}. Jobs that are added now are lost unless the producer tries again."
        runbook: "docs/operations.md#redisoutofmemoryerrors"
    - alert: RedisReadOnlyErrors
      expr: "increase(redis_errors_total{namespace=\"queues\",job=\"jobs\",err=\"READONLY\"}[10m]) > 0 or (redis_errors_total{namespace=\"queues\",job=\"jobs\",err=\"READONLY\"} unless redis_errors_total{namespace=\"queues\",job=\"jobs\",err=\"READONLY\"} offset 10m) > 0"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs refuses writes: it is a replica"
        description: "READONLY errors: about {{ $value | humanize }}. Somebody made it follow another server."
        runbook: "docs/operations.md#redisreadonlyerrors"
    - alert: RedisVolumeFilling
      expr: "kubelet_volume_stats_available_bytes{namespace=\"queues\",persistentvolumeclaim=\"data-jobs-0\"} / kubelet_volume_stats_capacity_bytes{namespace=\"queues\",persistentvolumeclaim=\"data-jobs-0\"} < 0.2"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "the volume of queues/jobs has less than 20 % left"
        description: "Free: {{ $value | humanizePercentage }} of the claim data-jobs-0. When it is full, writes are refused."
        runbook: "docs/operations.md#redisvolumefilling"
    - alert: RedisQueueDepthHigh
      expr: "max by (namespace, job, queue) (label_replace(redis_script_values{namespace=\"queues\",job=\"jobs\"}, \"queue\", \"$1\", \"key\", \"(?s)(.*)\")) > 50"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "more than 50 jobs wait in a queue of queues/jobs"
        description: "Jobs that wait in {{ $labels.queue }}: {{ $value }}, those with a priority and those of a paused queue included."
        runbook: "docs/operations.md#redisqueuedepthhigh"
    - alert: RedisQueueDepthUnknown
      expr: "redis_script_result{namespace=\"queues\",job=\"jobs\"} == 0"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "the jobs that wait in queues/jobs cannot be counted"
        description: "The script that counts them fails, so RedisQueueDepthHigh stays silent."
        runbook: "docs/operations.md#redisqueuedepthunknown"
