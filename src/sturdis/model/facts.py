"""Facts collected from a running Redis server for the checks to evaluate.

A fact that could not be collected is `Unavailable`, and makes the check that needs it unknown.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct, field

from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.commands import Commands, shell_command
from sturdis.model.manifests import Manifest, Ref
from sturdis.model.providers import RedisProvider
from sturdis.model.slots import SlotMap

if TYPE_CHECKING:
    from sturdis.model.bullmq.queues import QueueSnapshot


class Unavailable(Struct, frozen=True, eq=False):
    """A fact that could not be collected, and why."""

    reason: str
    ids: tuple[str, ...] = ()
    """The ids under which `doctor --ignore` accepts this gap. Equality ignores them."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Unavailable) and other.reason == self.reason

    def __hash__(self) -> int:
        return hash(self.reason)


SKIPPED_WRITE_CHECK = Unavailable("skipped, because this check writes to the server")
"""Marks a fact that a read-only run cannot collect."""


def failed_search_coverage(reason: Unavailable) -> SearchCoverage:
    """Return the coverage of a server whose keys could not be searched at all."""
    return SearchCoverage(databases_searched=0, failures=(reason.reason,))


class NotVisible(Struct, frozen=True):
    """A fact that this kind of target never exposes: docs/decisions/checks.md#not-applicable."""

    reason: str


class AclCredential(Struct, frozen=True):
    """An ACL user and the hash of its password."""

    key: str
    """The key of the password in the Kubernetes Secret."""
    user: str
    digest: str
    """SHA-256, as ACL SETUSER takes it."""


class PingResult(Struct, frozen=True):
    """The reply to PING, and how long it took."""

    text: str
    milliseconds: float


class RefusedAttempt(Struct, frozen=True):
    """An attempt that was refused; the reason is the server's reply."""

    reason: str


class RoundTrip(Struct, frozen=True):
    """A key that was written, read back and deleted."""

    key: str
    written: str
    read: str | None
    deleted: int


class JobRun(Struct, frozen=True):
    """A BullMQ job that was added to a test queue and processed."""

    queue: str
    job_id: str
    state: str
    """The job's final state, as BullMQ names it."""
    sent: str
    returned: str
    milliseconds: float


class ScrapeFailure(Struct, frozen=True):
    """A metrics endpoint that returned no metrics, and why."""

    url: str
    reason: str
    timed_out: bool = False
    """Whether the request timed out."""


class ScrapeResult(Struct, frozen=True):
    """The samples of a metrics endpoint that have no labels, by name."""

    url: str
    samples: Mapping[str, float]


class OldSnapshot(Struct, frozen=True):
    """An RDB file in the server's data directory, which the next snapshot would overwrite."""

    path: str
    copy: str
    """An unused path beside it, for a backup."""
    keys: int | None = None
    """The number of keys in its first database, or None if unknown."""
    is_left_out: bool = False
    """Whether it has keys that the server's new append-only file lacks."""

    @property
    def backup_command(self) -> str:
        """The shell command that backs it up; running it twice keeps the first backup.

        Snapshots are replaced atomically, so a hard link serves as a copy and uses no extra space.
        """
        test_exists = shell_command("test", "-e", self.copy)
        return f"{test_exists} || {shell_command('ln', self.path, self.copy)}"


class ColocatedServer(Struct, frozen=True):
    """Another server on the same machine that may use the same files."""

    pid: int
    address: str
    """Its address; empty if unknown."""
    files: tuple[str, ...] | None
    """Its data files that this server writes too, or would with AOF on; None if unknown."""
    reads_config: bool = False
    """Whether it reads the same configuration file."""
    shares_only_aof: bool = False
    """Whether `files` is just its AOF, which is safe while this server has AOF off."""

    @property
    def name(self) -> str:
        """Its process id and address, for messages."""
        return f"process {self.pid} at {self.address}" if self.address else f"process {self.pid}"


class HostFacts(Struct, frozen=True):
    """The machine that the server runs on; sizes are in bytes."""

    memory_limit: int | Unavailable
    """The memory that the server's process may use: the machine's, or less in a cgroup."""
    limited_by: str
    """The source of that limit, such as a cgroup, for messages."""
    available: int | Unavailable
    """Memory for a fork: what new processes may use without swapping, and the free swap."""
    commit_room: int | Unavailable
    """Memory left below the kernel's commit limit, which applies if overcommit is 2."""
    overcommit: str | Unavailable
    """vm.overcommit_memory: 0, 1 or 2."""
    huge_pages: str | Unavailable | NotVisible
    """Transparent huge pages: always, madvise or never."""
    disk_free: int | NotVisible | Unavailable
    """Free space for the server on the disk with its data."""
    old_snapshot: OldSnapshot | NotVisible | None = None
    """An RDB file that the next snapshot would overwrite; None if there is none."""
    unloaded_file: str = ""
    """The path of an AOF that the server ignores since AOF is off; empty if none is seen."""
    neighbours: Sequence[ColocatedServer] | NotVisible = ()
    saved: Mapping[str, str] | NotVisible = NotVisible("the server has no configuration file")
    """The settings in its configuration file, which options of its start command override."""
    listening: Sequence[str] = ()
    """A Dragonfly's listening addresses, which CONFIG does not show; empty if unknown."""


def meminfo_sum(memory: Mapping[str, int] | Unavailable, *names: str) -> int | Unavailable:
    """Return the sum of some fields of /proc/meminfo."""
    if isinstance(memory, Unavailable):
        return memory
    missing = [name for name in names if name not in memory]
    return (
        Unavailable(f"no {missing[0]} in /proc/meminfo")
        if missing
        else sum(memory[name] for name in names)
    )


def compute_commit_headroom(memory: Mapping[str, int] | Unavailable) -> int | Unavailable:
    """Return `HostFacts.commit_room` from the fields of /proc/meminfo."""
    limit = meminfo_sum(memory, "CommitLimit")
    used = meminfo_sum(memory, "Committed_AS")
    if isinstance(limit, Unavailable) or isinstance(used, Unavailable):
        return Unavailable("no CommitLimit in /proc/meminfo")
    return max(0, limit - used)


class KeySample(Struct, frozen=True):
    """A random sample of the server's keys."""

    looked_at: int
    total: int
    """All keys in the sampled databases."""
    stray: int
    """Sampled keys that belong to no BullMQ queue and never expire."""
    stray_bytes: int
    """Size of all such keys, estimated from some that were measured."""
    examples: Sequence[str]
    other_bytes: int = 0
    """Size of all other keys, estimated likewise."""
    dataset_bytes: int | None = None
    """The server's used_memory_dataset at the time, if the sample is kept for later checks."""


class FeatureSupport(Struct, frozen=True):
    """The result of trying the commands that BullMQ needs; `missing` has the error replies."""

    missing: Mapping[str, str]
    tried: int
    needs_tags: bool = False
    """Whether they only work for queues with a hash tag in their name or prefix."""


class RestartTestResult(Struct, frozen=True):
    """The result of a restart test: a marker key was written before, and read after."""

    marker: str
    written: str
    read: str | None
    downtime_milliseconds: float
    """From the server's exit to the first PONG after the restart."""


class SettingChanges(Struct, frozen=True):
    """What the server's statistics say about changes of its settings since it started."""

    made: bool = False
    """Whether CONFIG SET or REPLICAOF has changed a setting, or may have."""
    counted: bool = True
    """Whether the statistics go back to the start."""
    is_certain: bool = True
    """Whether `made` is known: before Redis 7.0 the statistics count CONFIG GET as well."""
    is_role_only: bool = False
    """Whether REPLICAOF, as in a failover, is all that was called."""


class SentinelView(Struct, frozen=True):
    """One sentinel's view of the master."""

    address: str
    trouble: str = ""
    """Why the sentinel could not be queried; empty if it answered."""
    master: str = ""
    """The HOST:PORT of the master that this sentinel reports."""
    agreement: str = ""
    """Its reply to SENTINEL CKQUORUM: `OK …`, or what is missing for a failover."""
    down_after: int = 0
    """Its `down-after-milliseconds`; 0 if unknown."""
    epoch: int = 0
    """Its `config-epoch`, which grows with each failover that it knows of."""


class ReplicaView(Struct, frozen=True):
    """A replica, as a sentinel sees it."""

    address: str
    trouble: str = ""
    """Why the replica cannot be promoted, or an empty string if it can."""


class SentinelFacts(Struct, frozen=True):
    """The sentinels that monitor a server, and their known replicas."""

    master_name: str
    sentinels: tuple[SentinelView, ...]
    replicas: tuple[ReplicaView, ...]


class ServerFacts(Struct, frozen=True):
    """Everything observed about a running server."""

    address: str
    """Its address, without the password."""
    commands: Commands
    """Builds the commands that advice suggests for this server."""
    ping: PingResult | Unavailable
    config: Mapping[str, str] | NotVisible | Unavailable
    """The settings from `CONFIG GET`, by name; `NotVisible` if the server shows none."""
    info: Mapping[str, str] | Unavailable
    """The fields of `INFO`."""
    guarded: bool
    """Whether Sturdis checks the append-only file for a torn end before each start."""
    machine: HostFacts | NotVisible | Unavailable
    password_required: bool | Unavailable
    round_trip: RoundTrip | RefusedAttempt | Unavailable
    scrape: ScrapeResult | ScrapeFailure | NotVisible | Unavailable
    job: JobRun | RefusedAttempt | Unavailable
    features: FeatureSupport | Unavailable
    sample: KeySample | Unavailable
    queues: "Sequence[QueueSnapshot] | Unavailable"
    restarted: RestartTestResult | RefusedAttempt | NotVisible | Unavailable | None = None
    """The result of the restart test, or None if it was not requested."""
    cluster: "ClusterFacts | None" = None
    """The Kubernetes objects around it; None if it was not reached with --context."""
    sentinels: SentinelFacts | None = None
    """Its sentinels; None if none is known."""
    changes: SettingChanges = SettingChanges()
    slots: SlotMap | Unavailable | None = None
    """The slots of a Redis or Valkey Cluster, or None for a standalone server."""
    has_spec: bool = True
    """Whether there is a config file to compare the server with."""
    coverage: SearchCoverage = SearchCoverage()
    """How much of this server the search for `queues` has seen."""
    unreached: Mapping[str, str] = field(default_factory=dict)
    """The parts of its Redis Cluster that could not be reached, each with the reason."""
    may_be_cache: bool = True
    """False if other masters of its Redis Cluster have, or may have, queues."""
    writes_paused: bool = False
    """Whether writes were seen to be paused, as by CLIENT PAUSE."""
    is_watched: bool | None = None
    """Whether a sentinel is connected, or None if that is unknown or irrelevant."""
    needs_tags: bool = False
    """Whether queue names need hash tags even without cluster mode, as Dragonfly may require."""
    provider: RedisProvider | None = None
    """The managed service that runs the server, or None if none was detected."""

    @property
    def info_or_empty(self) -> Mapping[str, str]:
        """The fields of `INFO`; empty if it could not be read."""
        return {} if isinstance(self.info, Unavailable) else self.info


LiveObject = Manifest | None | Unavailable | NotVisible
"""A Kubernetes object; None if it does not exist, `NotVisible` if its kind is unknown."""


class PingFromPod(Struct, frozen=True):
    """The reply to a PING from a pod to the address for clients."""

    reply: str
    """The reply, or the error of redis-cli."""
    resolved: str
    """The resolved address, or empty if the image has no DNS lookup tool."""


class ClusterFacts(Struct, frozen=True):
    """Everything observed about a deployment's objects."""

    commands: Commands
    """Commands for the deployment."""
    host: str
    """The address for clients."""
    wanted: Sequence[Manifest]
    """The rendered objects of the spec."""
    pod: Manifest
    claim: LiveObject
    live: Mapping[Ref, LiveObject]
    """The live counterparts of the objects in `wanted`."""
    services: Sequence[Manifest] | Unavailable
    """All Services of the namespace; Prometheus finds the exporter through one of them."""
    events: Sequence[Manifest]
    """The events of the namespace; only read if the pod is not ready."""
    logs: Mapping[str, str]
    """The last log lines of each container's previous run; only read if the pod is not ready."""
    from_another_pod: PingFromPod | Unavailable
    from_its_own_pod: PingFromPod | Unavailable
    prometheuses: Sequence[Manifest] | Unavailable = Unavailable("Prometheus objects were not read")
    """The Prometheus and PrometheusAgent objects of all namespaces."""
    namespace_labels: Mapping[str, str] | Unavailable = Unavailable("the namespace was not read")
    nodes: Mapping[str, str] | Unavailable = Unavailable("the pods were not read")
    """The node of each scheduled server pod, in a Sentinel deployment."""
    node_down_policy: Manifest | NotVisible | Unavailable = Unavailable(
        "Longhorn's policy was not read"
    )
    """With `pod.lostNodeSeconds`, Longhorn's Setting for the pods on a node that is down."""
    open_transaction: str | Unavailable = ""
    """The transaction of the append-only file that has no EXEC; empty if there is none."""
