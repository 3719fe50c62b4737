# Rules for Prometheus on the metrics of `sturdis up`: alerts on every queue, without naming any.
# In a cluster, `sturdis render` installs its own. What to do: docs/operations.md.
groups:
  - name: queues
    rules:
      - alert: RedisQueueNotServed
        expr: |
          sum by (job, prefix, queue) (bullmq_job_count{state=~"waiting|prioritized"}) > 0
          unless sum by (job, prefix, queue) (bullmq_job_count{state="active"}) > 0
          unless max by (job, prefix, queue) (bullmq_queue_paused) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "jobs are waiting in {{ $labels.queue }}, and nobody takes them"
          description: "Jobs waiting: {{ $value }}. `sturdis doctor` says why."
      - alert: RedisQueueBehind
        expr: max by (job, prefix, queue) (bullmq_oldest_waiting_job_age_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the next job of {{ $labels.queue }} was added over an hour ago"
          description: "It was added {{ $value | humanizeDuration }} ago."
      - alert: RedisQueueFailing
        expr: |
          sum by (job, prefix, queue) (bullmq_recent_jobs{state="failed"}) >= 10
          and sum by (job, prefix, queue) (bullmq_recent_jobs{state="failed"})
            > sum by (job, prefix, queue) (bullmq_recent_jobs{state="completed"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "most jobs of {{ $labels.queue }} fail"
          description: "Jobs that failed after all attempts within 10 minutes: {{ $value }}."
      - alert: RedisDelayedJobsOverdue
        expr: max by (job, prefix, queue) (bullmq_overdue_delayed_jobs) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "delayed jobs of {{ $labels.queue }} are overdue"
          description: "Delayed jobs that are due: {{ $value }}. Only workers move them on."
      - alert: RedisFlowParentsStuck
        expr: max by (job, prefix, queue) (bullmq_stuck_parents) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "parents of flows in {{ $labels.queue }} will never run"
          description: "Parents that wait for a child that has failed or is gone: at least {{ $value }}."
      - alert: RedisSchedulerDead
        expr: max by (job, prefix, queue) (bullmq_dead_schedulers) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a job scheduler of {{ $labels.queue }} has stopped"
          description: "Schedulers that are overdue and have no next job: {{ $value }}."
      - alert: RedisQueuesNotWatched
        expr: max by (job) (bullmq_queues_left_out) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "there are more queues than metrics are given of"
          description: "Queues left out, those with the least to do: {{ $value }}."
