"""The deployment configuration model. `Spec()` gives the default configuration.

Every field's `description` gives its unit, its default, and the reason with its source. `sturdis
spec show` prints them, and a test compares docs/spec.md with them. A sturdis.yaml contains a spec
and its environments: model/spec/file.
"""

import math
from decimal import Decimal
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from sturdis.model.spec.archive import Archive as Archive
from sturdis.model.spec.failover import Failover
from sturdis.model.spec.gitops import GitOps as GitOps
from sturdis.model.spec.pod import Pod as Pod
from sturdis.model.spec.pod import Toleration as Toleration
from sturdis.model.spec.proxy import Proxy
from sturdis.model.spec.takeover import Takeover
from sturdis.model.spec.value_types import (
    DNS_LABEL_PATTERN,
    HTTP_URL_PATTERN,
    PORT_NAME_PATTERN,
    QUEUE_NAME_PATTERN,
    SHORT_NAME_PATTERN,
    ByteQuantity,
    Image,
    LabelKey,
    Labels,
    ServerSettings,
    StorageClass,
    Subdomain,
)
from sturdis.model.spec.value_types import Section as Section
from sturdis.model.spec.watch import Watch
from sturdis.text import units

DEFAULT_IMAGES = {"redis": "redis:8.2.10", "valkey": "valkey/valkey:9.1.2"}
"""The default image for each engine: a maintained version with no known vulnerabilities. See
docs/decisions/spec.md#default-images."""


class Engine(Section, frozen=True):
    """Which server runs in the cluster."""

    kind: Annotated[
        Literal["redis", "valkey"],
        Meta(
            description="Server to run: redis or valkey. Default redis. Both are tested "
            "(docs/decisions/servers.md). The `up` command uses a local binary: see "
            "--server."
        ),
    ] = "redis"
    image: Annotated[
        Image | None,
        Meta(
            description="Container image for the server, with a fixed tag or a digest. Default: a "
            "version without known vulnerabilities. The tag `latest` is not allowed "
            "(docs/decisions/spec.md)."
        ),
    ] = None
    settings: Annotated[
        ServerSettings,
        Meta(
            description="Additional redis.conf settings, such as notify-keyspace-events. Default "
            "none. The settings that Sturdis depends on cannot be changed (docs/spec.md)."
        ),
    ] = msgspec.field(default_factory=dict)


class Storage(Section, frozen=True):
    """The volume of the append-only file, in a cluster."""

    storage_class: Annotated[
        StorageClass | None,
        Meta(
            description='StorageClass for the volume; null or "" uses the cluster\'s default. '
            "Default longhorn-replicated. With a single Redis server, the storage provides the "
            "redundancy by keeping three copies (docs/decisions/kubernetes.md)."
        ),
    ] = msgspec.field(default="longhorn-replicated", name="class")
    size: Annotated[
        ByteQuantity,
        Meta(
            description="Size of the volume, in bytes. Default 10Gi; 5Gi in the stage environment "
            "and 20Gi in prod. It must be at least 3 times maxmemory, to leave room for an AOF "
            "rewrite. Use 5 times if writes never pause (docs/decisions/spec.md)."
        ),
    ] = "10Gi"
    existing_claim: Annotated[
        Subdomain | None,
        Meta(
            description="Existing PersistentVolumeClaim to use instead of a new one, of any class. "
            "Default none, so the StatefulSet creates data-NAME-0. Set `size` to the size of "
            "the claim."
        ),
    ] = None

    def __post_init__(self) -> None:
        """Treat an empty storage class as the cluster default, as Helm charts do.

        Kubernetes would take an empty string to mean no dynamic provisioning.
        """
        if self.storage_class == "":
            msgspec.structs.force_setattr(self, "storage_class", None)


class Access(Section, frozen=True):
    """Who may connect."""

    password_secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of the Secret that contains the passwords, which are never stored in "
            "this file. Default: the Secret that the deployment already uses, or NAME-passwords "
            "for a new one. `apply` creates that Secret, and `render` prints the command "
            "(docs/decisions/clients.md)."
        ),
    ] = None
    tls_secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of a Secret with tls.crt and tls.key, such as one from cert-manager. "
            "Default none. If set, clients can use TLS on port 6380 "
            "(docs/decisions/clients.md)."
        ),
    ] = None
    open: Annotated[
        bool,
        Meta(
            description="Whether to deploy to Kubernetes without a password. Default false. If "
            "true, anyone who can reach the port can read and delete every job."
        ),
    ] = False
    network_policy: Annotated[
        bool | Literal["namespaces"],
        Meta(
            description="Which pods may connect: any (false), pods with the client label (true), "
            "or all pods in this namespace and in labeled namespaces (namespaces). Default false. "
            "With a policy, only Prometheus can read the metrics (docs/decisions/clients.md)."
        ),
    ] = False
    client_namespaces: Annotated[
        tuple[Annotated[str, Meta(pattern=DNS_LABEL_PATTERN)], ...],
        Meta(
            max_length=1000,
            description="Other namespaces from which `networkPolicy: true` allows pods with the "
            "client label. Default none.",
        ),
    ] = ()
    pod_security: Annotated[
        Literal["restricted", "baseline", "privileged", "unset"],
        Meta(
            description="Pod Security level that the rendered Namespace enforces, or unset to omit "
            "its labels. Default restricted. The level applies to every pod in the namespace "
            "(docs/takeover.md)."
        ),
    ] = "restricted"


class Tools(Section, frozen=True):
    """Sturdis itself, in a cluster."""

    image: Annotated[
        Image | None,
        Meta(
            description="Container image for Sturdis itself, with a fixed tag or a digest. Default "
            "none. It runs the backup process, `watch` and the test load of drills in the cluster "
            "(docs/install.md)."
        ),
    ] = None


MAXMEMORY_PERCENT = 60
"""Percentage of the memory limit to use for data.

The rest is reserved for AOF rewrites, which fork and copy every page modified while they run. See
docs/decisions/persistence.md#memory-limit."""


MIN_STORAGE_FACTOR = 3
"""Minimum volume size as a multiple of maxmemory. Fits the base, increment and next base.

A rewrite starts when the AOF has doubled in size (auto-aof-rewrite-percentage 100), so this is
enough for a rewrite with no concurrent writes. Continuous writes need more space. See `python -m
bench.volume` and docs/decisions/spec.md#rejected-values."""


class Memory(Section, frozen=True):
    """How much memory the server may use."""

    limit: Annotated[
        ByteQuantity,
        Meta(
            description="Memory limit for the container, in bytes (1Gi, 512Mi, 1e9). Default 1Gi, "
            "which holds about 600 MiB of jobs and cache. The minimum is 32Mi."
        ),
    ] = "1Gi"
    maxmemory: Annotated[
        ByteQuantity | None,
        Meta(
            description="Memory usage at which Redis rejects writes, in bytes. Default: 60% of the "
            "limit, because an AOF rewrite needs the rest for copy-on-write "
            "(docs/decisions/persistence.md). It must be at least 4Mi, and at most 90% of "
            "the limit."
        ),
    ] = None
    maxmemory_policy: Annotated[
        Literal["noeviction"],
        Meta(
            description="What Redis does when it reaches maxmemory. Default noeviction. No other "
            "policy is accepted, because BullMQ loses jobs if keys are evicted (see Going to "
            "production in the BullMQ guide)."
        ),
    ] = "noeviction"


class Persistence(Section, frozen=True):
    """What reaches the disk, and when."""

    fsync: Annotated[
        Literal["everysec", "always"],
        Meta(
            description="How often the append-only file is synced to disk. Default everysec. "
            "Killing the server then loses nothing, unless an fsync is in progress. In that case, "
            "or after a power failure, up to 2s of writes are lost, or the longest fsync plus 1s. "
            "With `always`, every write waits for the disk (docs/decisions/persistence.md)."
        ),
    ] = "everysec"


class Exporter(Section, frozen=True):
    """The metrics endpoint, named as oliver006/redis_exporter names it."""

    image: Annotated[
        Image,
        Meta(
            description="Container image for the metrics exporter in the server's pod, with a "
            "fixed tag or a digest. Default: a version that does not leak its password "
            "(docs/security.md). It is the Alpine variant, which includes wget."
        ),
    ] = "oliver006/redis_exporter:v1.92.1-alpine"
    port: Annotated[
        int,
        Meta(
            ge=0,
            le=65535,
            description="TCP port for /metrics. Default 9121, as in redis_exporter. On a local "
            "server, 0 picks a free port.",
        ),
    ] = 9121
    port_name: Annotated[
        Annotated[str, Meta(pattern=PORT_NAME_PATTERN, max_length=15)],
        Meta(
            description="Name of that port in the pod. Default metrics. A takeover sets it if your "
            "own PodMonitor or Service uses another name (docs/takeover.md)."
        ),
    ] = "metrics"


class Thresholds(Section, frozen=True):
    """When an alert fires."""

    connections: Annotated[
        int,
        Meta(
            ge=1,
            le=1_000_000,
            description="RedisConnectionsHigh fires after 5 minutes above this many connections. "
            "Default 100. BullMQ opens one or two per queue and worker, so a higher number "
            "suggests a leak.",
        ),
    ] = 100
    memory_percent: Annotated[
        int,
        Meta(
            ge=1,
            le=99,
            description="RedisMemoryHigh fires after 5 minutes above this percentage of maxmemory. "
            "Default 80, which leaves time to act before writes are rejected.",
        ),
    ] = 80
    waiting_jobs: Annotated[
        int,
        Meta(
            ge=1,
            le=units.MAX_BYTES,
            description="RedisQueueDepthHigh fires after 5 minutes above this many waiting jobs in "
            "any queue listed in `queues`. Default 1000. Set it to a backlog that your workers can "
            "clear in time.",
        ),
    ] = 1000


class Board(Section, frozen=True):
    """A page that shows the queues: bull-board, beside the deployment."""

    image: Annotated[
        Image | None,
        Meta(
            description="Container image with Node, bull-board and BullMQ, which you build "
            "yourself (docs/board.md). Default none, so bull-board is not deployed."
        ),
    ] = None
    password_secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of the Secret whose `password` key is the login for bull-board, with "
            "any user name. Default none. Required if `image` is set."
        ),
    ] = None
    write: Annotated[
        bool, Meta(description="Whether bull-board can modify jobs and queues. Default false.")
    ] = False
    url: Annotated[
        Annotated[str, Meta(pattern=HTTP_URL_PATTERN, max_length=2048)] | None,
        Meta(
            description="URL at which your team opens bull-board, through your own Ingress. "
            "Default none. If set, the Grafana dashboard links to each queue."
        ),
    ] = None


class Monitoring(Section, frozen=True):
    """How the deployment is monitored."""

    exporter: Annotated[Exporter, Meta(description="The metrics endpoint.")] = Exporter()
    service_monitor: Annotated[
        bool,
        Meta(
            description="Whether to install a ServiceMonitor, so that the Prometheus Operator "
            "scrapes the exporter every 30 seconds. Default true."
        ),
    ] = True
    rules: Annotated[
        bool,
        Meta(description="Whether to install the alerts as a PrometheusRule. Default true."),
    ] = True
    runbook_url: Annotated[
        Annotated[str, Meta(pattern=HTTP_URL_PATTERN, max_length=2048)] | None,
        Meta(
            description="URL of the RUNBOOK.md that `render` writes, used for each alert's "
            "runbook_url link. Default none, so alerts show the file's path instead of a "
            "link."
        ),
    ] = msgspec.field(default=None, name="runbookURL")
    dashboard: Annotated[
        bool, Meta(description="Whether to install the Grafana dashboard. Default true.")
    ] = True
    board: Annotated[Board, Meta(description="The bull-board web UI for the queues.")] = Board()
    queues: Annotated[
        tuple[Annotated[str, Meta(pattern=QUEUE_NAME_PATTERN, max_length=256)], ...],
        Meta(
            max_length=1000,
            description="Names of the BullMQ queues whose depth is monitored. Default none, "
            "because an alert on a queue that does not exist never fires.",
        ),
    ] = ()
    thresholds: Annotated[Thresholds, Meta(description="When the alerts fire.")] = Thresholds()
    watch: Annotated[Watch, Meta(description="Notifications about incidents.")] = Watch()
    labels: Annotated[
        Labels,
        Meta(
            description="Extra labels for only the ServiceMonitor and the PrometheusRule. Default "
            "none. They take precedence over the top-level labels."
        ),
    ] = msgspec.field(default_factory=dict)


class Spec(Section, frozen=True):
    """A complete deployment."""

    name: Annotated[
        str,
        Meta(
            pattern=SHORT_NAME_PATTERN,
            description="Name of the deployment: a DNS label of at most 52 characters, which "
            "leaves room for Kubernetes' suffixes. Default redis. Clients then connect to "
            "redis.redis.svc.cluster.local. For a local server, it is the name of the data "
            "directory.",
        ),
    ] = "redis"
    namespace: Annotated[
        str,
        Meta(
            pattern=DNS_LABEL_PATTERN,
            description="Namespace of the deployment: a DNS label. Default redis. It is part of "
            "the address that clients connect to.",
        ),
    ] = "redis"
    topology: Annotated[
        Literal["single", "sentinel"],
        Meta(
            description="Either single (one server) or sentinel (a master, two replicas and three "
            "sentinels). Default single. The sentinels promote a replica if the master fails "
            "(docs/decisions/sentinel.md)."
        ),
    ] = "single"
    engine: Annotated[Engine, Meta(description="Which server runs in the cluster.")] = Engine()
    memory: Annotated[Memory, Meta(description="How much memory the server can use.")] = Memory()
    persistence: Annotated[Persistence, Meta(description="When data is written to disk.")] = (
        Persistence()
    )
    storage: Annotated[
        Storage, Meta(description="The volume for the append-only file in Kubernetes.")
    ] = Storage()
    monitoring: Annotated[Monitoring, Meta(description="How the deployment is monitored.")] = (
        Monitoring()
    )
    access: Annotated[Access, Meta(description="Who can connect.")] = Access()
    archive: Annotated[Archive, Meta(description="Continuous backup to a bucket.")] = Archive()
    pod: Annotated[Pod, Meta(description="Scheduling and CPU settings for the pod.")] = Pod()
    labels: Annotated[
        Labels,
        Meta(
            description="Extra labels for every object and for the pod. Default none. "
            "kube-prometheus-stack only finds alerts and monitors that are labeled release: "
            "ITS-NAME."
        ),
    ] = msgspec.field(default_factory=dict)
    annotations: Annotated[
        dict[LabelKey, str],
        Meta(description="Extra annotations for every object and for the pod. Default none."),
    ] = msgspec.field(default_factory=dict)
    gitops: Annotated[GitOps, Meta(description="How Argo CD finds the deployment.")] = GitOps()
    tools: Annotated[Tools, Meta(description="How Sturdis itself runs in the cluster.")] = Tools()
    proxy: Annotated[
        Proxy,
        Meta(description="The proxy that routes port 6379 to the master, with topology: sentinel."),
    ] = Proxy()
    failover: Annotated[
        Failover, Meta(description="When the master is replaced, with topology: sentinel.")
    ] = Failover()
    ignore: Annotated[
        tuple[Annotated[str, Meta(max_length=512)], ...],
        Meta(
            max_length=1000,
            description="Findings that verify, doctor and `queues check` ignore, each as ID or "
            "ID:QUEUE. Default none. They are still counted, but do not affect the exit code "
            "(docs/stuck-jobs.md).",
        ),
    ] = ()
    expect: Annotated[
        tuple[Annotated[str, Meta(max_length=512)], ...],
        Meta(
            max_length=1000,
            description="Per-queue rules for doctor and `watch`, each as QUEUE:KEY=VALUE, such as "
            "mails:maxWait=10m. Default none (docs/watch.md).",
        ),
    ] = ()
    profile: Annotated[
        Literal["full", "plain"],
        Meta(
            description="Which features are rendered. Default full. The plain profile has one "
            "server, its exporter and three alerts. The full profile adds a startup check of the "
            "data, all alerts and a dashboard (docs/kubernetes.md)."
        ),
    ] = "full"
    takeover: Annotated[Takeover, Meta(description="How an existing deployment is taken over.")] = (
        Takeover()
    )


def has_only_rules(spec: Spec) -> bool:
    """Return whether a config sets only `ignore` or `expect`, and no server settings."""
    rules_only = Spec(ignore=spec.ignore, expect=spec.expect)
    return bool(spec.ignore or spec.expect) and spec == rules_only


def memory_limit(spec: Spec) -> int:
    """Return the container memory limit in bytes."""
    return units.parse_bytes(spec.memory.limit)


def maxmemory(spec: Spec) -> int:
    """Return maxmemory in bytes, which defaults to 60% of the memory limit."""
    if spec.memory.maxmemory is not None:
        return units.parse_bytes(spec.memory.maxmemory)
    return memory_limit(spec) * MAXMEMORY_PERCENT // 100


def max_script_seconds(spec: Spec) -> int:
    """Return how many seconds a master may block before a failover, or 0 without Sentinel."""
    return spec.failover.longest_script_seconds if spec.topology == "sentinel" else 0


def max_loss_seconds(spec: Spec) -> int | None:
    """Return the maximum backup lag in seconds, or None if there is no limit."""
    bound = spec.archive.max_loss
    return None if bound is None else int(units.parse_duration(bound))


def format_backup_retention(spec: Spec) -> str | None:
    """Format `archive.keep` so that any Sturdis version in `tools.image` can parse it.

    Return None if backups are kept forever.
    """
    if spec.archive.keep is None:
        return None
    seconds = math.ceil(units.parse_duration(spec.archive.keep))
    days, rest = divmod(seconds, 86_400)
    return f"{seconds}s" if rest else f"{days}d"


def storage_size(spec: Spec) -> int:
    """Return the volume size in bytes."""
    return units.parse_bytes(spec.storage.size)


def min_storage_size(spec: Spec) -> int:
    """Return the smallest usable volume size in bytes."""
    size = MIN_STORAGE_FACTOR * maxmemory(spec)
    # With Sentinel, a volume also keeps the data of a former master.
    return 2 * size if spec.topology == "sentinel" else size


def storage_class(spec: Spec) -> str | None:
    """Return the StorageClass to request for a new claim.

    Return None to use the cluster default, or if an existing claim is used.
    """
    return None if spec.storage.existing_claim else spec.storage.storage_class


def to_millicores(cores: str | float) -> int:
    """Convert a CPU quantity such as `250m` or 0.5 to millicores, rounded up."""
    text = str(cores)
    if text.endswith("m"):
        return int(text[:-1])
    return math.ceil(Decimal(text) * 1000)


def engine_image(spec: Spec) -> str:
    """Return the server's container image."""
    return spec.engine.image or DEFAULT_IMAGES[spec.engine.kind]
