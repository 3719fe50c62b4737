# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: redis
  namespace: redis
  labels:
    app.kubernetes.io/name: redis
    app.kubernetes.io/managed-by: sturdis
spec:
  groups:
  - name: redis.redis
    rules:
    - alert: RedisDown
      expr: 'max by (namespace, job) (redis_up{namespace="redis",job="redis"} == 0 or redis_loading_dump_file{namespace="redis",job="redis"} == 1) or absent(redis_up{namespace="redis",job="redis"})'
      for: 5m
      labels: {severity: critical}
      annotations:
        summary: "redis/redis is down, or its exporter is"
        description: "For 5 minutes the server has not answered, or has been loading its data. No jobs are added or processed, unless only the exporter is down."
        runbook: "docs/operations.md#redisdown"
    - alert: RedisConnectionsHigh
      expr: 'redis_connected_clients{namespace="redis",job="redis"} > 100'
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: "redis/redis has more than 100 connections"
        description: "Connections: {{ $value }}. A queue opens one and a worker two; a number that keeps growing is a leak."
        runbook: "docs/operations.md#redisconnectionshigh"
    - alert: RedisMemoryHigh
      expr: 'redis_memory_used_bytes{namespace="redis",job="redis"} / (redis_memory_max_bytes{namespace="redis",job="redis"} > 0) > 0.8'
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: "redis/redis uses more than 80 % of maxmemory"
        description: "Used: {{ $value | humanizePercentage }} of maxmemory, which is 614.4Mi in the spec. At 100 % every new job is refused."
        runbook: "docs/operations.md#redismemoryhigh"
