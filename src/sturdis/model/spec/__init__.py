"""The model of a deployment. `Spec()` is the default one.

Every field's `description` gives its unit, its default, and the reason with its source. `sturdis
spec show` prints them, and a test compares docs/spec.md with them. A sturdis.yaml contains a spec
and its environments: model/spec/file.
"""

import math
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from sturdis.model.spec.archive import Archive as Archive
from sturdis.model.spec.failover import Failover
from sturdis.model.spec.forms import (
    DNS_LABEL,
    LABEL_VALUE,
    ONE_WORD,
    QUEUE_NAME,
    SHORT_NAME,
    WEB_ADDRESS,
    Bytes,
    Cores,
    Image,
    Key,
    Labels,
    StorageClass,
    Subdomain,
)
from sturdis.model.spec.forms import Section as Section
from sturdis.model.spec.proxy import Proxy
from sturdis.model.spec.watch import Watch
from sturdis.text import units

IMAGES = {"redis": "redis:8.2.10", "valkey": "valkey/valkey:9.1.2"}
"""An image of a maintained release without known vulnerabilities, by kind of engine:
docs/decisions/spec.md#default-images."""


class Engine(Section, frozen=True):
    """Which server runs in the cluster."""

    kind: Annotated[
        Literal["redis", "valkey"],
        Meta(
            description="Which server: redis or valkey; both are tested "
            "(docs/decisions/servers.md). Default redis. `up` runs a server of this machine: see "
            "--server."
        ),
    ] = "redis"
    image: Annotated[
        Image | None,
        Meta(
            description="Container image of the server, with a fixed tag or a digest, never "
            "`latest` (docs/decisions/spec.md). Default: a release without known vulnerabilities."
        ),
    ] = None


class Storage(Section, frozen=True):
    """The volume of the append-only file, in a cluster."""

    storage_class: Annotated[
        StorageClass | None,
        Meta(
            description='StorageClass of the volume; null or "": the cluster\'s default. Default '
            "longhorn-replicated: there is only one Redis, so the storage keeps three copies "
            "(docs/decisions/kubernetes.md)."
        ),
    ] = msgspec.field(default="longhorn-replicated", name="class")
    size: Annotated[
        Bytes,
        Meta(
            description="Size of the volume, in bytes: at least 3 times maxmemory, for the base, "
            "an increment and the next base, and 5 times if writes never pause "
            "(docs/decisions/spec.md). Default 10Gi; 5Gi in the environment stage, 20Gi in prod."
        ),
    ] = "10Gi"
    existing_claim: Annotated[
        Subdomain | None,
        Meta(
            description="Volume claim to use instead of a new one, whatever its class; `size` is "
            "its size. Default none: the StatefulSet creates data-NAME-0."
        ),
    ] = None

    def __post_init__(self) -> None:
        """Read an empty class as Helm charts do; to Kubernetes it would mean no provisioning."""
        if self.storage_class == "":
            msgspec.structs.force_setattr(self, "storage_class", None)


class Access(Section, frozen=True):
    """Who may connect."""

    password_secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of the Secret with the passwords, which are never in a spec. "
            "Default: the one that a running deployment uses; `apply` creates one for a new one "
            "(docs/decisions/clients.md)."
        ),
    ] = None
    tls_secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of a Secret with tls.crt and tls.key, as cert-manager keeps it: "
            "clients may then use TLS, on port 6380. Default none (docs/decisions/clients.md)."
        ),
    ] = None
    open: Annotated[
        bool,
        Meta(
            description="Whether a new deployment has no password: whoever reaches the port may "
            "read and delete every job. Default false."
        ),
    ] = False
    network_policy: Annotated[
        bool,
        Meta(
            description="Whether only pods with the deployment's client label may connect, and "
            "only Prometheus reads the metrics. Default false (docs/decisions/clients.md)."
        ),
    ] = False
    client_namespaces: Annotated[
        tuple[Annotated[str, Meta(pattern=DNS_LABEL)], ...],
        Meta(
            max_length=1000,
            description="Namespaces whose pods with that label `networkPolicy` lets in, beside the "
            "deployment's own. Default none.",
        ),
    ] = ()


class GitOps(Section, frozen=True):
    """How Argo CD finds the deployment."""

    application: Annotated[
        bool,
        Meta(
            description="Whether `render` writes the Argo CD Application. Default true; false for "
            "Flux, or kubectl, which need no repoURL."
        ),
    ] = True
    repo_url: Annotated[
        Annotated[str, Meta(pattern=ONE_WORD, max_length=2048)] | None,
        Meta(
            description="Git repository that Argo CD reads, without a password in it. "
            "Default: the origin of the work tree."
        ),
    ] = msgspec.field(default=None, name="repoURL")
    revision: Annotated[
        str,
        Meta(
            pattern=ONE_WORD,
            max_length=256,
            description="Branch, tag or commit that Argo CD follows. Default main.",
        ),
    ] = "main"
    project: Annotated[
        Subdomain, Meta(description="Argo CD project. Default: `default`, which always exists.")
    ] = "default"
    environment: Annotated[
        str,
        Meta(
            pattern=DNS_LABEL,
            description="Environment that the Application deploys. Default prod.",
        ),
    ] = "prod"


class Tools(Section, frozen=True):
    """Sturdis itself, in a cluster."""

    image: Annotated[
        Image | None,
        Meta(
            description="Container image of Sturdis, for what needs it in the cluster: the "
            "archiver, `watch` and the load of drills; with a fixed tag or a digest "
            "(docs/install.md). Default none."
        ),
    ] = None


class Toleration(Section, frozen=True, omit_defaults=True):
    """A taint that the pod tolerates, as in Kubernetes."""

    key: Annotated[Key | None, Meta(description="The taint's key; without one: all taints.")] = None
    operator: Annotated[
        Literal["Equal", "Exists"] | None,
        Meta(description="Equal, the default: the taint has `value`. Exists: it has any."),
    ] = None
    value: Annotated[
        Annotated[str, Meta(pattern=LABEL_VALUE)] | None, Meta(description="The taint's value.")
    ] = None
    effect: Annotated[
        Literal["NoSchedule", "PreferNoSchedule", "NoExecute"] | None,
        Meta(description="The taint's effect; without one: all effects."),
    ] = None
    toleration_seconds: Annotated[
        Annotated[int, Meta(ge=0, le=units.MAX)] | None,
        Meta(description="Seconds until a NoExecute taint removes the pod; without: never."),
    ] = None


class Pod(Section, frozen=True):
    """Where the pod runs, and its processor."""

    cpu: Annotated[
        Cores,
        Meta(
            description="Cores that the server is guaranteed: 250m, 0.5, 2. Default 100m: BullMQ "
            "keeps a server busy only at thousands of jobs a second."
        ),
    ] = "100m"
    cpu_limit: Annotated[
        Cores | None,
        Meta(
            description="Most cores that the server may use, for a namespace whose quota demands "
            "a limit. Default none: a throttled server answers nobody "
            "(docs/decisions/kubernetes.md)."
        ),
    ] = None
    node_selector: Annotated[
        Labels, Meta(description="Labels that the pod's node must have. Default none.")
    ] = msgspec.field(default_factory=dict)
    tolerations: Annotated[
        tuple[Toleration, ...],
        Meta(
            max_length=100,
            description="Taints that the pod tolerates, as in Kubernetes: key, operator, value, "
            "effect, tolerationSeconds. Default none.",
        ),
    ] = ()
    affinity: Annotated[
        dict[str, Any],
        Meta(
            description="Affinity of the pod, as in Kubernetes: nodeAffinity, podAffinity, "
            "podAntiAffinity. Default none."
        ),
    ] = msgspec.field(default_factory=dict)
    priority_class: Annotated[
        Subdomain | None,
        Meta(description="PriorityClass of the pod. Default: the cluster's default."),
    ] = None
    pull_secrets: Annotated[
        tuple[Subdomain, ...],
        Meta(
            max_length=100,
            description="Secrets of the namespace with logins for the images' registries. "
            "Default none.",
        ),
    ] = ()
    lost_node_seconds: Annotated[
        Annotated[int, Meta(ge=1, le=3600)] | None,
        Meta(
            description="Seconds until the pod is evicted from a node that is not ready, so that "
            "Longhorn can move it. This is no fencing: on a node that is only cut off, the old "
            "server acknowledges jobs that are then lost (docs/failures.md). Default none: "
            "Kubernetes waits 300s."
        ),
    ] = None


MAXMEMORY_PERCENT = 60
"""Share of the memory limit for data, in per cent.

The rest is for a rewrite, which forks and copies every page that is written meanwhile:
docs/decisions/persistence.md#memory-limit.
"""


STORAGE_FACTOR = 3
"""Smallest volume, as a multiple of maxmemory: the AOF's base, its increment, and the next base.

A rewrite starts when the file has doubled (auto-aof-rewrite-percentage 100), so this is enough for
one if nothing is written meanwhile. Continuous writes took more:
`python -m bench.volume`; docs/decisions/spec.md#rejected-values.
"""


class Memory(Section, frozen=True):
    """How much memory the server may use."""

    limit: Annotated[
        Bytes,
        Meta(
            description="Memory limit of the container, in bytes (1Gi, 512Mi, 1e9), at least "
            "32Mi. Default 1Gi: room for about 600 MiB of jobs and cache."
        ),
    ] = "1Gi"
    maxmemory: Annotated[
        Bytes | None,
        Meta(
            description="Bytes of data at which writes are refused, at least 4Mi. Default: 60% of "
            "the limit, since a rewrite needs the rest for copy-on-write "
            "(docs/decisions/persistence.md); more than 90% is rejected."
        ),
    ] = None
    maxmemory_policy: Annotated[
        Literal["noeviction"],
        Meta(
            description="What happens at maxmemory. Only noeviction, the default, is accepted: "
            "BullMQ loses jobs if keys are evicted (BullMQ, Going to production)."
        ),
    ] = "noeviction"


class Persistence(Section, frozen=True):
    """What reaches the disk, and when."""

    fsync: Annotated[
        Literal["everysec", "always"],
        Meta(
            description="When the append-only file is forced to disk. Default everysec: a kill "
            "loses nothing unless an fsync is running; then, and at a power cut, it loses at most "
            "2s of writes, or the longest fsync plus 1s. `always`: every write waits for the "
            "disk (docs/decisions/persistence.md)."
        ),
    ] = "everysec"


class Exporter(Section, frozen=True):
    """The metrics endpoint, named as oliver006/redis_exporter names it."""

    image: Annotated[
        Image,
        Meta(
            description="Container image of the exporter in the server's pod, with a fixed tag or "
            "a digest. Default: a release that sends its password to nobody (docs/security.md), on "
            "Alpine, for wget."
        ),
    ] = "oliver006/redis_exporter:v1.92.1-alpine"
    port: Annotated[
        int,
        Meta(
            ge=0,
            le=65535,
            description="TCP port of /metrics; 0 chooses a free one, only on this machine. "
            "Default 9121, redis_exporter's own.",
        ),
    ] = 9121


class Thresholds(Section, frozen=True):
    """When an alert fires."""

    connections: Annotated[
        int,
        Meta(
            ge=1,
            le=1_000_000,
            description="RedisConnectionsHigh: above this many connections for 5 minutes. "
            "Default 100: BullMQ opens one or two per queue and worker; more is a leak.",
        ),
    ] = 100
    memory_percent: Annotated[
        int,
        Meta(
            ge=1,
            le=99,
            description="RedisMemoryHigh: above this share of maxmemory, in per cent, for "
            "5 minutes. Default 80: time to act before writes are refused.",
        ),
    ] = 80
    waiting_jobs: Annotated[
        int,
        Meta(
            ge=1,
            le=units.MAX,
            description="RedisQueueDepthHigh: above this many waiting jobs in one of `queues` for "
            "5 minutes. Default 1000; set it to what your workers can clear in time.",
        ),
    ] = 1000


class Board(Section, frozen=True):
    """A page that shows the queues: bull-board, beside the deployment."""

    image: Annotated[
        Image | None,
        Meta(
            description="Container image with Node, bull-board and BullMQ, which you build "
            "(docs/board.md). Default none: there is no page."
        ),
    ] = None
    password_secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of the Secret whose key `password` opens the page, with any user "
            "name. The page needs one. Default none."
        ),
    ] = None
    write: Annotated[
        bool, Meta(description="Whether the page may change jobs and queues. Default false.")
    ] = False
    url: Annotated[
        Annotated[str, Meta(pattern=WEB_ADDRESS, max_length=2048)] | None,
        Meta(
            description="Address at which your team opens the page, through an Ingress of yours; "
            "the Grafana dashboard then links to its queues. Default none."
        ),
    ] = None


class Monitoring(Section, frozen=True):
    """How the deployment is monitored."""

    exporter: Annotated[Exporter, Meta(description="The metrics endpoint.")] = Exporter()
    service_monitor: Annotated[
        bool,
        Meta(
            description="Whether Prometheus' operator scrapes the exporter, every 30 seconds. "
            "Default true."
        ),
    ] = True
    rules: Annotated[
        bool,
        Meta(description="Whether the alerts are installed, as a PrometheusRule. Default true."),
    ] = True
    runbook_url: Annotated[
        Annotated[str, Meta(pattern=WEB_ADDRESS, max_length=2048)] | None,
        Meta(
            description="Address of docs/operations.md where your team reads it; each alert then "
            "has a runbook_url that can be clicked. Default none: alerts give the file's path."
        ),
    ] = msgspec.field(default=None, name="runbookURL")
    dashboard: Annotated[
        bool, Meta(description="Whether the Grafana dashboard is installed. Default true.")
    ] = True
    board: Annotated[Board, Meta(description="A page that shows the queues: bull-board.")] = Board()
    queues: Annotated[
        tuple[Annotated[str, Meta(pattern=QUEUE_NAME, max_length=256)], ...],
        Meta(
            max_length=1000,
            description="Names of the BullMQ queues whose depth is monitored. Default none: an "
            "alert on a queue that does not exist never fires.",
        ),
    ] = ()
    thresholds: Annotated[Thresholds, Meta(description="When an alert fires.")] = Thresholds()
    watch: Annotated[Watch, Meta(description="Messages when something breaks.")] = Watch()


class Spec(Section, frozen=True):
    """A complete deployment."""

    name: Annotated[
        str,
        Meta(
            pattern=SHORT_NAME,
            description="Name of the deployment: a DNS label of at most 52 characters, which "
            "leaves room for Kubernetes' suffixes. Default redis: clients find it at "
            "redis.redis.svc.cluster.local; on this machine it names the data folder.",
        ),
    ] = "redis"
    namespace: Annotated[
        str,
        Meta(
            pattern=DNS_LABEL,
            description="Namespace of the deployment: a DNS label. Default redis. It is part of "
            "the address for clients.",
        ),
    ] = "redis"
    topology: Annotated[
        Literal["single", "sentinel"],
        Meta(
            description="single, the default: one server. sentinel: three, of which one is the "
            "master, and three sentinels that promote another when it fails "
            "(docs/decisions/sentinel.md)."
        ),
    ] = "single"
    engine: Annotated[Engine, Meta(description="Which server runs in the cluster.")] = Engine()
    memory: Annotated[Memory, Meta(description="How much memory the server may use.")] = Memory()
    persistence: Annotated[Persistence, Meta(description="What reaches the disk, and when.")] = (
        Persistence()
    )
    storage: Annotated[
        Storage, Meta(description="The volume of the append-only file, in a cluster.")
    ] = Storage()
    monitoring: Annotated[Monitoring, Meta(description="How the deployment is monitored.")] = (
        Monitoring()
    )
    access: Annotated[Access, Meta(description="Who may connect.")] = Access()
    archive: Annotated[Archive, Meta(description="Continuous backup to a bucket.")] = Archive()
    pod: Annotated[Pod, Meta(description="Where the pod runs in a cluster, and its processor.")] = (
        Pod()
    )
    labels: Annotated[
        Labels,
        Meta(
            description="More labels of every object and of the pod. Default none; "
            "kube-prometheus-stack finds alerts and monitors only with release: ITS-NAME."
        ),
    ] = msgspec.field(default_factory=dict)
    annotations: Annotated[
        dict[Key, str],
        Meta(description="More annotations of every object and of the pod. Default none."),
    ] = msgspec.field(default_factory=dict)
    gitops: Annotated[GitOps, Meta(description="How Argo CD finds the deployment.")] = GitOps()
    tools: Annotated[Tools, Meta(description="Sturdis itself, in a cluster.")] = Tools()
    proxy: Annotated[
        Proxy, Meta(description="With topology: sentinel, what leads port 6379 to the master.")
    ] = Proxy()
    failover: Annotated[
        Failover, Meta(description="With topology: sentinel, when a master is replaced.")
    ] = Failover()
    ignore: Annotated[
        tuple[Annotated[str, Meta(max_length=512)], ...],
        Meta(
            max_length=1000,
            description="Findings that verify, doctor and `queues check` accept, each as ID or "
            "ID:QUEUE: they are counted, and do not set the exit status (docs/stuck-jobs.md). "
            "Default none.",
        ),
    ] = ()
    expect: Annotated[
        tuple[Annotated[str, Meta(max_length=512)], ...],
        Meta(
            max_length=1000,
            description="What doctor and `watch` expect of queues, each as QUEUE:KEY=VALUE, such "
            "as mails:maxWait=10m (docs/watch.md). Default none.",
        ),
    ] = ()
    profile: Annotated[
        Literal["full", "plain"],
        Meta(
            description="How much is rendered. plain: one server with its exporter and three "
            "alerts. full: also a start script that checks the data, all alerts and a dashboard. "
            "Default full (docs/kubernetes.md)."
        ),
    ] = "full"


def only_ignores(spec: Spec) -> bool:
    """Return whether a spec has only `ignore` and `expect`, so that it describes no server."""
    rules_only = Spec(ignore=spec.ignore, expect=spec.expect)
    return bool(spec.ignore or spec.expect) and spec == rules_only


def memory_limit(spec: Spec) -> int:
    """Return the memory limit of the container, in bytes."""
    return units.parse_bytes(spec.memory.limit)


def maxmemory(spec: Spec) -> int:
    """Return the bytes of data at which the server refuses writes; by default 60 % of the limit."""
    if spec.memory.maxmemory is not None:
        return units.parse_bytes(spec.memory.maxmemory)
    return memory_limit(spec) * MAXMEMORY_PERCENT // 100


def longest_script(spec: Spec) -> int:
    """Return the seconds for which a master may be busy without a failover; 0 without sentinels."""
    return spec.failover.longest_script_seconds if spec.topology == "sentinel" else 0


def max_loss(spec: Spec) -> int | None:
    """Return how many seconds the archive may lag; None if there is no limit."""
    bound = spec.archive.max_loss
    return None if bound is None else int(units.parse_duration(bound))


def archive_keep(spec: Spec) -> str | None:
    """Return `archive.keep` in a form that every release in `tools.image` reads; None: for ever."""
    if spec.archive.keep is None:
        return None
    seconds = math.ceil(units.parse_duration(spec.archive.keep))
    days, rest = divmod(seconds, 86_400)
    return f"{seconds}s" if rest else f"{days}d"


def storage_size(spec: Spec) -> int:
    """Return the size of the volume, in bytes."""
    return units.parse_bytes(spec.storage.size)


def storage_class(spec: Spec) -> str | None:
    """Return the StorageClass that a new claim asks for.

    None: the cluster's default, or no new claim is made.
    """
    return None if spec.storage.existing_claim else spec.storage.storage_class


def millicores(cores: str | float) -> int:
    """Convert a CPU quantity such as `250m` or 0.5 to millicores, rounded up."""
    text = str(cores)
    if text.endswith("m"):
        return int(text[:-1])
    return math.ceil(Decimal(text) * 1000)


def engine_image(spec: Spec) -> str:
    """Return the container image of the server."""
    return spec.engine.image or IMAGES[spec.engine.kind]
