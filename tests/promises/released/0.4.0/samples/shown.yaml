# Name of the deployment: a DNS label of at most 52 characters, which leaves room for
# Kubernetes' suffixes. Default redis: clients find it at redis.redis.svc.cluster.local; on
# this machine it names the data folder.
name: "jobs"  # from the base, line 1
# Namespace of the deployment: a DNS label. Default redis. It is part of the address for
# clients.
namespace: "queues"  # from the base, line 2
# single, the default: one server. sentinel: three, of which one is the master, and three
# sentinels that promote another when it fails (docs/decisions/sentinel.md).
topology: "single"
# Which server runs in the cluster.
engine:
  # Which server: redis or valkey; both are tested (docs/decisions/servers.md). Default
  # redis. `up` runs a server of this machine: see --server.
  kind: "redis"
  # Container image of the server, with a fixed tag or a digest, never `latest`
  # (docs/decisions/spec.md). Default: a release without known vulnerabilities.
  image: null  # which is redis:8.2.10
# How much memory the server may use.
memory:
  # Memory limit of the container, in bytes (1Gi, 512Mi, 1e9), at least 32Mi. Default 1Gi:
  # room for about 600 MiB of jobs and cache.
  limit: "512Mi"  # from the base, line 3
  # Bytes of data at which writes are refused, at least 4Mi. Default: 60 % of the limit,
  # since a rewrite needs the rest for copy-on-write (docs/decisions/persistence.md); more
  # than 90 % is rejected.
  maxmemory: "256Mi"  # from the base, line 3
  # What happens at maxmemory. Only noeviction, the default, is accepted: BullMQ loses jobs
  # if keys are evicted (BullMQ, Going to production).
  maxmemoryPolicy: "noeviction"
# What reaches the disk, and when.
persistence:
  # When the append-only file is forced to disk. Default everysec: a kill loses nothing
  # unless an fsync is running; then, and at a power cut, it loses at most 2 s of writes, or
  # the longest fsync plus 1 s. `always`: every write waits for the disk
  # (docs/decisions/persistence.md).
  fsync: "always"  # from the base, line 4
# The volume of the append-only file, in a cluster.
storage:
  # StorageClass of the volume; null or "": the cluster's default. Default longhorn-
  # replicated: there is only one Redis, so the storage keeps three copies
  # (docs/decisions/kubernetes.md).
  class: "fast"  # from the base, line 5
  # Size of the volume, in bytes: at least 3 times maxmemory, for the base, an increment and
  # the next base, and 5 times if writes never pause (docs/decisions/spec.md). Default 10Gi;
  # 5Gi in the environment stage, 20Gi in prod.
  size: "4Gi"  # from the base, line 5
  # Volume claim to use instead of a new one, whatever its class; `size` is its size.
  # Default none: the StatefulSet creates data-NAME-0.
  existingClaim: null
# How the deployment is monitored.
monitoring:
  # The metrics endpoint.
  exporter:
    # Container image of the exporter in the server's pod, with a fixed tag or a digest.
    # Default: a release that sends its password to nobody (docs/security.md), on Alpine,
    # for wget.
    image: "oliver006/redis_exporter:v1.92.1-alpine"
    # TCP port of /metrics; 0 chooses a free one, only on this machine. Default 9121,
    # redis_exporter's own.
    port: 9121
  # Whether Prometheus' operator scrapes the exporter, every 30 seconds. Default true.
  serviceMonitor: true
  # Whether the alerts are installed, as a PrometheusRule. Default true.
  rules: true
  # Address of docs/operations.md where your team reads it; each alert then has a
  # runbook_url that can be clicked. Default none: those of the full profile name the file.
  runbookURL: null
  # Whether the Grafana dashboard is installed. Default true.
  dashboard: false  # from the base, line 6
  # A page that shows the queues: bull-board.
  board:
    # Container image with Node, bull-board and BullMQ, which you build (docs/board.md).
    # Default none: there is no page.
    image: null
    # Name of the Secret whose key `password` opens the page, with any user name. The page
    # needs one. Default none.
    passwordSecret: null
    # Whether the page may change jobs and queues. Default false.
    write: false
    # Address at which your team opens the page, through an Ingress of yours; the Grafana
    # dashboard then links to its queues. Default none.
    url: null
  # Names of the BullMQ queues whose depth is monitored. Default none: an alert on a queue
  # that does not exist never fires.
  queues: ["mails"]  # from the base, line 6
  # When an alert fires.
  thresholds:
    # RedisConnectionsHigh: above this many connections for 5 minutes. Default 100: BullMQ
    # opens one or two per queue and worker; more is a leak.
    connections: 100
    # RedisMemoryHigh: above this share of maxmemory, in per cent, for 5 minutes. Default
    # 80: time to act before writes are refused.
    memoryPercent: 80
    # RedisQueueDepthHigh: above this many waiting jobs in one of `queues` for 5 minutes.
    # Default 1000; set it to what your workers can clear in time.
    waitingJobs: 50  # from the base, line 6
  # Messages when something breaks.
  watch:
    # Name of a Secret whose key STURDIS_NOTIFY has the URLs for messages, and
    # STURDIS_HEARTBEAT the one for the heartbeat. With it, a pod or a Compose service
    # watches the server (docs/watch.md). It needs `tools.image`. Default none.
    secret: null
    # Time between rounds, also for `up --watch`. Default 1m.
    every: "1m"
    # What messages call the deployment. Default none: its address.
    name: null
    # Address at which your team opens the page, for a link in messages. Default none.
    url: null
# Who may connect.
access:
  # Name of the Secret with the passwords, which are never in a spec. Default: the one that
  # a running deployment uses; `apply` creates one for a new one
  # (docs/decisions/clients.md).
  passwordSecret: "redis-auth"  # from the base, line 7
  # Name of a Secret with tls.crt and tls.key, as cert-manager keeps it: clients may then
  # use TLS, on port 6380. Default none (docs/decisions/clients.md).
  tlsSecret: null
  # Whether a new deployment has no password: whoever reaches the port may read and delete
  # every job. Default false.
  open: false
  # Whether only pods with the deployment's client label may connect, and only Prometheus
  # reads the metrics. Default false (docs/decisions/clients.md).
  networkPolicy: true  # from the base, line 7
  # Namespaces whose pods with that label `networkPolicy` lets in, beside the deployment's
  # own. Default none.
  clientNamespaces: []
# Continuous backup to a bucket.
archive:
  # Where a pod of its own archives all that the server writes: s3://BUCKET/PREFIX, or the
  # same with az or gs, which no other deployment uses. It needs `tools.image`. Default none
  # (docs/decisions/archive.md).
  store: null
  # Name of a Secret whose keys are AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION,
  # and AWS_ENDPOINT_URL for servers other than Amazon's; or
  # AZURE_STORAGE_CONNECTION_STRING; or GOOGLE_SERVICE_ACCOUNT_KEY. Default none.
  secret: null
  # Whether a server without a volume restores the archive every night and is compared with
  # the live one, which takes as much memory. Its snapshot is stored, for faster restores.
  # Default true.
  prove: true
  # How far back a restore can go, a day or more. Default 30d. Older objects are removed
  # after each successful proof, so never with `prove: false`. null: nothing is removed.
  keep: "30d"
  # How far the archive may be behind, 5s or more, before the server refuses writes; also
  # for `up --archive`. It also refuses them while no archiver runs, and until the archiver
  # has stored a snapshot. It does not work with Sentinel. Default none
  # (docs/decisions/archive.md).
  maxLoss: null
  # Name of an existing ServiceAccount whose role may use the bucket (IRSA, EKS Pod
  # Identity, or other web identity), instead of keys in `secret`. Default none.
  serviceAccount: null
  # Region of the bucket; it overrides AWS_REGION. Default none.
  region: null
  # URL of a server other than Amazon's; it overrides AWS_ENDPOINT_URL. Default none.
  endpoint: null
  # Name of a Secret whose key ca.crt is the private certificate authority of that server,
  # in PEM. Default none.
  caSecret: null
  # Name of a Secret whose key `key` is a file of age-keygen. The archive is encrypted with
  # it, and is lost if the key is lost. Default none (docs/encryption.md).
  keySecret: null
  # More public keys that the archive is encrypted for, such as that of a key in a safe. It
  # needs `keySecret`. Default none.
  recipients: []
# Where the pod runs in a cluster, and its processor.
pod:
  # Cores that the server is guaranteed: 250m, 0.5, 2. Default 100m: BullMQ keeps a server
  # busy only at thousands of jobs a second.
  cpu: "100m"
  # Most cores that the server may use, for a namespace whose quota demands a limit. Default
  # none: a throttled server answers nobody (docs/decisions/kubernetes.md).
  cpuLimit: null
  # Labels that the pod's node must have. Default none.
  nodeSelector: {}
  # Taints that the pod tolerates, as in Kubernetes: key, operator, value, effect,
  # tolerationSeconds. Default none.
  tolerations: []
  # Affinity of the pod, as in Kubernetes: nodeAffinity, podAffinity, podAntiAffinity.
  # Default none.
  affinity: {}
  # PriorityClass of the pod. Default: the cluster's default.
  priorityClass: null
  # Secrets of the namespace with logins for the images' registries. Default none.
  pullSecrets: []
  # Seconds until the pod is evicted from a node that is not ready, so that Longhorn can
  # move it. This is no fencing: on a node that is only cut off, the old server acknowledges
  # jobs that are then lost (docs/failures.md). Default none: Kubernetes waits 300 s.
  lostNodeSeconds: null
# More labels of every object and of the pod. Default none; kube-prometheus-stack finds
# alerts and monitors only with release: ITS-NAME.
labels: {}
# More annotations of every object and of the pod. Default none.
annotations: {}
# How Argo CD finds the deployment.
gitops:
  # Whether `render` writes the Argo CD Application. Default true; false for Flux, or
  # kubectl, which need no repoURL.
  application: true
  # Git repository that Argo CD reads, without a password in it. Default: the origin of the
  # work tree.
  repoURL: "https://git.example/app.git"  # from the base, line 8
  # Branch, tag or commit that Argo CD follows. Default main.
  revision: "main"
  # Argo CD project. Default: `default`, which always exists.
  project: "default"
  # Environment that the Application deploys. Default prod.
  environment: "prod"
# Sturdis itself, in a cluster.
tools:
  # Container image of Sturdis, for what needs it in the cluster: the archiver, `watch` and
  # the load of drills; with a fixed tag or a digest (docs/install.md). Default none.
  image: null
# With topology: sentinel, what leads port 6379 to the master.
proxy:
  # Container image of HAProxy 2.6 or newer, with a fixed tag or a digest. Default: a long-
  # term release. null: no proxy, and clients must speak Sentinel (docs/decisions/proxy.md).
  image: "haproxy:3.2.19-alpine"
  # Pods of the proxy. Default 2, so that one is left when a node fails.
  replicas: 2
  # Whether clients prefer the proxy on their own node, so that another node's crash does
  # not leave their connections hanging. Default false: it needs Kubernetes 1.34
  # (docs/decisions/proxy.md).
  sameNode: false
  # Whether every node runs a proxy for its own clients, so that they need no socketTimeout
  # to survive the loss of another node; also with one server. Default false. With true,
  # replicas and sameNode have no effect (docs/decisions/proxy.md).
  everyNode: false
# With topology: sentinel, when a master is replaced.
failover:
  # Seconds for which one script or command may block the master without a failover, with
  # topology: sentinel. Default 10. A longer one may never take effect; a frozen pod or a
  # lost node is replaced this much later (docs/decisions/sentinel.md).
  longestScriptSeconds: 10
# Findings that verify, doctor and `queues check` accept, each as ID or ID:QUEUE: they are
# counted, and do not set the exit status (docs/stuck-jobs.md). Default none.
ignore: []
# What doctor and `watch` expect of queues, each as QUEUE:KEY=VALUE, such as
# mails:maxWait=10m (docs/watch.md). Default none.
expect: []
# How much is rendered. plain: one server with its exporter and three alerts. full: also a
# start script that checks the data, all alerts and a dashboard. Default full
# (docs/kubernetes.md).
profile: "full"
# Differences from the above, by environment; `--env` selects one. Mappings are merged,
# values and lists are replaced, and null removes a value of the base. Default: stage and
# prod, with 5Gi and 20Gi of storage, unless storage.size is set (docs/decisions/spec.md).
environments:
  stage:
    storage: {}
  prod:
    storage: {}
