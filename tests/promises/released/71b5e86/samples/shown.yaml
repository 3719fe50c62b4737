# Name of the deployment: a DNS label of at most 52 characters, which leaves room for
# Kubernetes' suffixes. Default redis: clients find it at redis.redis.svc.cluster.local; on
# this machine it names the data folder.
name: "jobs"  # from the base, line 1
# Namespace of the deployment: a DNS label. Default redis: part of the address that clients
# are given.
namespace: "queues"  # from the base, line 2
# Which server runs in the cluster.
engine:
  # Which server: redis or valkey; both are tested (docs/adr/0010). Default redis. `up` runs
  # what it finds on this machine: --server.
  kind: "redis"
  # Container image of the server, with a tag or digest that stays: never `latest`
  # (docs/adr/0022). Default: the newest tested release of its kind.
  image: null  # comes to redis:8.0.5
# How much memory the server may use.
memory:
  # Memory limit of the container, in bytes (1Gi, 512Mi, 1e9), at least 32Mi. Default 1Gi:
  # room for about 600 MiB of jobs and cache.
  limit: "512Mi"  # from the base, line 3
  # Bytes of data at which writes are refused, at least 4Mi. Default: 60 % of the limit, the
  # rest is for a rewrite's copy-on-write (docs/adr/0009); more than 90 % is refused.
  maxmemory: "256Mi"  # from the base, line 3
  # What happens at maxmemory. Only noeviction, the default: BullMQ's queues are right only
  # where no key is ever evicted (BullMQ, Going to production).
  maxmemoryPolicy: "noeviction"
# What reaches the disk, and when.
persistence:
  # When the append-only file is forced to disk. Default everysec: a killed process loses
  # nothing while no fsync runs; then, and at a power cut, at most 2 s, or the longest fsync
  # plus 1 s. `always`: every write waits for the disk (docs/adr/0008).
  fsync: "always"  # from the base, line 4
# The volume of the append-only file, in a cluster.
storage:
  # StorageClass of the volume. Default longhorn-replicated: one Redis, so the storage keeps
  # three copies (docs/adr/0007).
  class: "fast"  # from the base, line 5
  # Size of the volume, in bytes, at least 3 times maxmemory: base, increment and the next
  # base at once; 5 times where writes never pause (docs/adr/0022). Default 10Gi; 5Gi in the
  # environment stage, 20Gi in prod.
  size: "4Gi"  # from the base, line 5
# How the deployment is watched.
monitoring:
  # The metrics endpoint.
  exporter:
    # Container image of the exporter beside the server, with a tag or digest that stays.
    # Default: the release whose metrics ours are held against.
    image: "oliver006/redis_exporter:v1.69.0"
    # TCP port of /metrics; 0 takes a free one, on this machine alone. Default 9121,
    # redis_exporter's own.
    port: 9121
  # Whether Prometheus' operator scrapes the exporter, every 30 seconds. Default true.
  serviceMonitor: true
  # Whether the alerts are installed, as a PrometheusRule. Default true.
  rules: true
  # Whether the Grafana dashboard is installed. Default true.
  dashboard: false  # from the base, line 6
  # BullMQ queues whose depth is watched, by name. Default none: an alert on a queue that
  # does not exist never fires.
  queues: ["mails"]  # from the base, line 6
  # When an alert fires.
  thresholds:
    # RedisConnectionsHigh: above this many connections for 5 minutes. Default 100: BullMQ
    # opens one or two per queue and worker; more is a leak.
    connections: 100
    # RedisMemoryHigh: above this share of maxmemory, in per cent, for 5 minutes. Default
    # 80: time to act before writes are refused.
    memoryPercent: 80
    # Queue depth: above this many waiting jobs in one of `queues` for 5 minutes. Default
    # 1000, a judgement: set it to what your workers clear in time.
    waitingJobs: 50  # from the base, line 6
# Who may connect.
access:
  # Secret that holds the password, by name; the password itself is never in a spec. Default
  # none: whoever reaches the port is let in (docs/adr/0011).
  passwordSecret: "redis-auth"  # from the base, line 7
  # Whether only pods with the deployment's client label may connect. Default false: as open
  # as the deployment it stands for (docs/adr/0011).
  networkPolicy: true  # from the base, line 7
# How Argo CD finds the deployment.
gitops:
  # Git repository that Argo CD reads, without a password in it. Default: the origin of the
  # work tree.
  repoURL: "https://git.example/app.git"  # from the base, line 8
  # Branch, tag or commit that Argo CD follows. Default main.
  revision: "main"
  # Argo CD project. Default default, the one that always is.
  project: "default"
  # Environment that the Application deploys. Default prod.
  environment: "prod"
# Sturdis itself, in a cluster.
tools:
  # Container image of Sturdis, for what needs it beside the server, such as queue metrics;
  # with a tag or digest that stays. Default none.
  image: null
# What differs from the above, by environment; `--env` chooses one. Mappings are merged, a
# value or list replaces, null takes back what the base says. Default: stage and prod, with
# 5Gi and 20Gi of storage, unless storage.size is written (docs/adr/0022).
environments:
  stage:
    storage: {}
  prod:
    storage: {}
