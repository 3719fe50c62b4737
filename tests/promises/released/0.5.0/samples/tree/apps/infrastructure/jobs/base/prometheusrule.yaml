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
        summary: "queues/jobs is down, or its exporter is"
        description: "For 5 minutes the server has not answered, or has been loading its data. No jobs are added or processed, unless only the exporter is down."
        runbook: "docs/operations.md#redisdown"
    - alert: RedisRestartLoop
      expr: "count by (namespace, job) (count by (namespace, job, run_id) (last_over_time(redis_instance_info{namespace=\"queues\",job=\"jobs\"}[30m]))) > 4"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs keeps restarting"
        description: "Runs of the server within 30m: {{ $value }}. The cause will not go away by itself."
        runbook: "docs/operations.md#redisrestartloop"
    - alert: RedisConnectionsHigh
      expr: "redis_connected_clients{namespace=\"queues\",job=\"jobs\"} > 100"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs has more than 100 connections"
        description: "Connections: {{ $value }}. A queue opens one and a worker two; a number that keeps growing is a leak."
        runbook: "docs/operations.md#redisconnectionshigh"
    - alert: RedisConnectionsRejected
      expr: "increase(redis_rejected_connections_total{namespace=\"queues\",job=\"jobs\"}[10m]) > 0"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs rejects connections"
        description: "Connections rejected because of maxclients: about {{ $value | humanize }} within 10m. Rejected workers process no jobs."
        runbook: "docs/operations.md#redisconnectionsrejected"
    - alert: RedisAofDisabled
      expr: "redis_aof_enabled{namespace=\"queues\",job=\"jobs\"} == 0"
      for: "1m"
      labels:
        severity: critical
      annotations:
        summary: "the append-only file of queues/jobs is off"
        description: "Somebody switched appendonly off: a restart loses every write since."
        runbook: "docs/operations.md#redisaofdisabled"
    - alert: RedisAofWriteFailing
      expr: "redis_aof_last_write_status{namespace=\"queues\",job=\"jobs\"} == 0"
      for: "1m"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs cannot write its append-only file and refuses writes (MISCONF)"
        description: "The last write or fsync failed. The only complete copy of the data is in the server's memory: do not restart it until the runbook says so."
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
        summary: "queues/jobs is waiting for its disk"
        description: "Writes delayed by an fsync of more than 2 s: about {{ $value | humanize }} within 10m. A crash at such a moment loses up to 2 s, or the longest fsync plus 1 s."
        runbook: "docs/operations.md#redisaoffsyncdelayed"
    - alert: RedisMemoryHigh
      expr: "redis_memory_used_bytes{namespace=\"queues\",job=\"jobs\"} / (redis_memory_max_bytes{namespace=\"queues\",job=\"jobs\"} > 0) > 0.8"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs uses more than 80 % of maxmemory"
        description: "Used: {{ $value | humanizePercentage }} of maxmemory, which is 256Mi in the spec. At 100 % every new job is refused."
        runbook: "docs/operations.md#redismemoryhigh"
    - alert: RedisMaxmemoryUnset
      expr: "redis_memory_max_bytes{namespace=\"queues\",job=\"jobs\"} == 0"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs has no maxmemory"
        description: "The server can grow until it reaches the memory limit, where the kernel kills it."
        runbook: "docs/operations.md#redismaxmemoryunset"
    - alert: RedisKeysEvicted
      expr: "increase(redis_evicted_keys_total{namespace=\"queues\",job=\"jobs\"}[10m]) > 0"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs deletes keys to stay below maxmemory"
        description: "Keys evicted: about {{ $value | humanize }} within 10m. Jobs may be among them: maxmemory-policy is no longer noeviction."
        runbook: "docs/operations.md#rediskeysevicted"
    - alert: RedisOutOfMemoryErrors
      expr: "increase(redis_errors_total{namespace=\"queues\",job=\"jobs\",err=\"OOM\"}[10m]) > 0 or (redis_errors_total{namespace=\"queues\",job=\"jobs\",err=\"OOM\"} unless redis_errors_total{namespace=\"queues\",job=\"jobs\",err=\"OOM\"} offset 10m) > 0"
      labels:
        severity: critical
      annotations:
        summary: "queues/jobs refuses writes: it is at maxmemory"
        description: "OOM errors: about {{ $value | humanize }}. New jobs are lost unless the producer retries."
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
        summary: "the volume of queues/jobs has less than 20 % free"
        description: "Free: {{ $value | humanizePercentage }} of the claim data-jobs-0. When it is full, writes are refused."
        runbook: "docs/operations.md#redisvolumefilling"
    - alert: RedisArchiveBehind
      expr: "(max by (namespace, job) (redis_connected_slave_offset_bytes{namespace=\"queues\",job=\"jobs\",slave_port=\"0\"}) < max by (namespace, job) (redis_master_repl_offset{namespace=\"queues\",job=\"jobs\"} offset 1m)) or (max by (namespace, job) (last_over_time(redis_connected_slave_offset_bytes{namespace=\"queues\",job=\"jobs\",slave_port=\"0\"}[1d])) unless max by (namespace, job) (redis_connected_slave_offset_bytes{namespace=\"queues\",job=\"jobs\",slave_port=\"0\"}))"
      for: "3m"
      labels:
        severity: warning
      annotations:
        summary: "the archive of queues/jobs does not get what the server writes"
        description: "For 3 minutes the archiver has been more than a minute behind, or gone. What was written since is only on the server."
        runbook: "docs/operations.md#redisarchivebehind"
    - alert: RedisQueueNotServed
      expr: "max by (namespace, job, queue) (label_replace(redis_script_values{namespace=\"queues\",job=\"jobs\",filename=~\".*every-queue.lua\",key=~\"(?s)untaken .*\"}, \"queue\", \"$1\", \"key\", \"(?s)untaken (.*)\")) > 0"
      for: "5m"
      labels:
        severity: critical
      annotations:
        summary: "jobs are waiting in a queue of queues/jobs, and nobody takes them"
        description: "Jobs waiting in {{ $labels.queue }}: {{ $value }}. For 5 minutes no job of the queue was active: its workers are gone, or run without fetching."
        runbook: "docs/operations.md#redisqueuenotserved"
    - alert: RedisQueueBehind
      expr: "max by (namespace, job, queue) (label_replace(redis_script_values{namespace=\"queues\",job=\"jobs\",filename=~\".*every-queue.lua\",key=~\"(?s)waiting .*\"}, \"queue\", \"$1\", \"key\", \"(?s)waiting (.*)\")) > 0"
      for: "60m"
      labels:
        severity: warning
      annotations:
        summary: "jobs have been waiting in a queue of queues/jobs for an hour"
        description: "Jobs waiting in {{ $labels.queue }}: {{ $value }}. The queue was never empty for an hour: it is paused, or its workers do not keep up."
        runbook: "docs/operations.md#redisqueuebehind"
    - alert: RedisQueueFailing
      expr: "max by (namespace, job, queue) (label_replace(redis_script_values{namespace=\"queues\",job=\"jobs\",filename=~\".*every-queue.lua\",key=~\"(?s)failing .*\"}, \"queue\", \"$1\", \"key\", \"(?s)failing (.*)\")) > 0"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "most jobs in a queue of queues/jobs fail"
        description: "Jobs of {{ $labels.queue }} that failed for good within 10 minutes: {{ $value }}, more than were completed."
        runbook: "docs/operations.md#redisqueuefailing"
    - alert: RedisDelayedJobsOverdue
      expr: "max by (namespace, job, queue) (label_replace(redis_script_values{namespace=\"queues\",job=\"jobs\",filename=~\".*every-queue.lua\",key=~\"(?s)overdue .*\"}, \"queue\", \"$1\", \"key\", \"(?s)overdue (.*)\")) > 0"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "delayed jobs in a queue of queues/jobs are overdue"
        description: "Delayed jobs of {{ $labels.queue }} that were due over a minute ago: {{ $value }}. Only its workers move them on."
        runbook: "docs/operations.md#redisdelayedjobsoverdue"
    - alert: RedisFlowParentsStuck
      expr: "max by (namespace, job, queue) (label_replace(redis_script_values{namespace=\"queues\",job=\"jobs\",filename=~\".*every-queue.lua\",key=~\"(?s)stuck .*\"}, \"queue\", \"$1\", \"key\", \"(?s)stuck (.*)\")) > 0"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "parents of flows in a queue of queues/jobs will never run"
        description: "Parents in {{ $labels.queue }} that wait for a child that has failed or is gone: at least {{ $value }}."
        runbook: "docs/operations.md#redisflowparentsstuck"
    - alert: RedisSchedulerDead
      expr: "max by (namespace, job, queue) (label_replace(redis_script_values{namespace=\"queues\",job=\"jobs\",filename=~\".*every-queue.lua\",key=~\"(?s)dead .*\"}, \"queue\", \"$1\", \"key\", \"(?s)dead (.*)\")) > 0"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "a job scheduler in a queue of queues/jobs has stopped"
        description: "Schedulers of {{ $labels.queue }} that are overdue and have no next job: {{ $value }}."
        runbook: "docs/operations.md#redisschedulerdead"
    - alert: RedisQueuesNotWatched
      expr: "max by (namespace, job) (redis_script_values{namespace=\"queues\",job=\"jobs\",key=~\"unsearched|left out\"}) > 0"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "queues/jobs has too many keys or queues to look at all of them"
        description: "Not looked at: {{ $value }}. The alerts on every queue may not fire; that on monitoring.queues does."
        runbook: "docs/operations.md#redisqueuesnotwatched"
    - alert: RedisQueueDepthUnknown
      expr: "min by (namespace, job) (redis_script_result{namespace=\"queues\",job=\"jobs\"}) == 0"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "the jobs of queues/jobs cannot be counted"
        description: "A script that counts them fails, so the alerts on queues cannot fire."
        runbook: "docs/operations.md#redisqueuedepthunknown"
    - alert: RedisQueueDepthHigh
      expr: "max by (namespace, job, queue) (label_replace(redis_script_values{namespace=\"queues\",job=\"jobs\",filename!~\".*every-queue.lua\"}, \"queue\", \"$1\", \"key\", \"(?s)(.*)\")) > 50"
      for: "5m"
      labels:
        severity: warning
      annotations:
        summary: "more than 50 jobs are waiting in a queue of queues/jobs"
        description: "Jobs waiting in {{ $labels.queue }}: {{ $value }}, including prioritized ones and those of a paused queue."
        runbook: "docs/operations.md#redisqueuedepthhigh"
