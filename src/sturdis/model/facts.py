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
    """IDs that can be passed to `doctor --ignore` to suppress this entry. Not used in comparisons.
    """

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
    """A fact that this kind of target never exposes.

    See docs/decisions/checks.md#not-applicable.
    """

    reason: str


class AclCredential(Struct, frozen=True):
    """An ACL user and the hash of its password."""

    key: str
    """The key of the password in the Kubernetes Secret."""
    user: str
    digest: str
    """The SHA-256 password hash, in the format expected by ACL SETUSER."""


class PingResult(Struct, frozen=True):
    """The reply to PING, and how long it took."""

    text: str
    milliseconds: float


class RefusedAttempt(Struct, frozen=True):
    """An operation that the server rejected, with its error reply as the reason."""

    reason: str


class RoundTrip(Struct, frozen=True):
    """The result of writing, reading back and deleting a test key."""

    key: str
    written: str
    read: str | None
    deleted: int


class JobRun(Struct, frozen=True):
    """A BullMQ job that was added to a test queue and processed."""

    queue: str
    job_id: str
    state: str
    """The job's final BullMQ state."""
    sent: str
    returned: str
    milliseconds: float


class ScrapeFailure(Struct, frozen=True):
    """A failed metrics scrape and its cause."""

    url: str
    reason: str
    timed_out: bool = False
    """Whether the request timed out."""


class ScrapeResult(Struct, frozen=True):
    """Unlabeled samples scraped from a metrics endpoint, keyed by metric name."""

    url: str
    samples: Mapping[str, float]


class OldSnapshot(Struct, frozen=True):
    """An RDB file in the server's data directory, which the next snapshot would overwrite."""

    path: str
    copy: str
    """An unused path for backing up the snapshot in the same directory."""
    keys: int | None = None
    """The number of keys in its first database, or None if unknown."""
    is_left_out: bool = False
    """Whether the snapshot contains keys that are missing from the server's new AOF."""

    @property
    def backup_command(self) -> str:
        """A shell command that backs up the snapshot without overwriting an existing backup.

        Snapshots are replaced atomically, so a hard link serves as a copy and uses no extra space.
        """
        test_exists = shell_command("test", "-e", self.copy)
        return f"{test_exists} || {shell_command('ln', self.path, self.copy)}"


class ColocatedServer(Struct, frozen=True):
    """Another server on the same machine that may use the same files."""

    pid: int
    address: str
    """The server address, or an empty string if unknown."""
    files: tuple[str, ...] | None
    """Data files that both servers write (or would write with AOF enabled), or None if unknown."""
    reads_config: bool = False
    """Whether both servers use the same config file."""
    shares_only_aof: bool = False
    """Whether only the AOF is shared, which is safe while the inspected server has AOF disabled."""

    @property
    def name(self) -> str:
        """A display name with the process ID and address."""
        return f"process {self.pid} at {self.address}" if self.address else f"process {self.pid}"


class HostFacts(Struct, frozen=True):
    """Facts about the server's host. All sizes are in bytes."""

    memory_limit: int | Unavailable
    """The server's memory limit: the host's total memory or a lower cgroup limit."""
    limited_by: str
    """A description of where the memory limit comes from, such as a cgroup."""
    available: int | Unavailable
    """Memory available for a fork, calculated as available RAM plus free swap."""
    commit_room: int | Unavailable
    """Memory left below the kernel's commit limit, which applies if overcommit is 2."""
    overcommit: str | Unavailable
    """vm.overcommit_memory: 0, 1 or 2."""
    huge_pages: str | Unavailable | NotVisible
    """Transparent huge pages: always, madvise or never."""
    disk_free: int | NotVisible | Unavailable
    """Free space available to the server on its data disk."""
    old_snapshot: OldSnapshot | NotVisible | None = None
    """An RDB file that the next snapshot would overwrite, if any."""
    unloaded_file: str = ""
    """Path of an AOF that is ignored because AOF is disabled. Empty if none was found."""
    neighbours: Sequence[ColocatedServer] | NotVisible = ()
    saved: Mapping[str, str] | NotVisible = NotVisible("the server has no configuration file")
    """Settings from the server's config file. Command-line options take precedence over these."""
    listening: Sequence[str] = ()
    """Dragonfly's listen addresses, which CONFIG does not expose. Empty if unknown."""


def meminfo_sum(memory: Mapping[str, int] | Unavailable, *names: str) -> int | Unavailable:
    """Return the sum of the given /proc/meminfo fields."""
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
    """Total number of keys in the sampled databases."""
    stray: int
    """Number of sampled keys that have no TTL and are not part of a BullMQ queue."""
    stray_bytes: int
    """Total size of all stray keys, estimated from a sample."""
    examples: Sequence[str]
    other_bytes: int = 0
    """Total size of all other keys, estimated from a sample."""
    dataset_bytes: int | None = None
    """The value of used_memory_dataset at sampling time, if the sample is cached for later checks.
    """


class FeatureSupport(Struct, frozen=True):
    """Test results for the commands BullMQ requires. `missing` contains the error replies."""

    missing: Mapping[str, str]
    tried: int
    needs_tags: bool = False
    """Whether queues need a hash tag in their name or prefix for the commands to work."""


class RestartTestResult(Struct, frozen=True):
    """The result of writing a marker key, restarting the server and reading the key back."""

    marker: str
    written: str
    read: str | None
    downtime_milliseconds: float
    """Time from server exit to the first PONG after the restart."""


class SettingChanges(Struct, frozen=True):
    """Configuration changes since startup, as inferred from command statistics."""

    made: bool = False
    """Whether a setting may have been changed by CONFIG SET or REPLICAOF."""
    counted: bool = True
    """Whether the statistics cover the server's entire uptime."""
    is_certain: bool = True
    """Whether `made` is reliable. Before Redis 7.0, the statistics also count CONFIG GET."""
    is_role_only: bool = False
    """Whether the only change was a REPLICAOF call, as in a failover."""


class SentinelView(Struct, frozen=True):
    """One sentinel's view of the master."""

    address: str
    problem: str = ""
    """The error from querying the sentinel, or an empty string on success."""
    master: str = ""
    """The HOST:PORT of the master that this sentinel reports."""
    agreement: str = ""
    """The SENTINEL CKQUORUM reply: `OK …` or the reason a failover is not possible."""
    down_after: int = 0
    """The `down-after-milliseconds` setting, or 0 if unknown."""
    epoch: int = 0
    """The sentinel's `config-epoch`, which increases with each failover it observes."""
    votes_needed: int = 0
    """How many sentinels this one needs for a failover: its quorum, and at least a majority."""


class ReplicaView(Struct, frozen=True):
    """A replica as reported by a sentinel."""

    address: str
    problem: str = ""
    """Why the replica cannot be promoted, or an empty string if it can."""


class SentinelFacts(Struct, frozen=True):
    """The sentinels that monitor a server, and their known replicas."""

    master_name: str
    sentinels: tuple[SentinelView, ...]
    replicas: tuple[ReplicaView, ...]


class ServerFacts(Struct, frozen=True):
    """Everything observed about a running server."""

    address: str
    """The server address, without the password."""
    commands: Commands
    """Builder for suggested commands that target this server."""
    ping: PingResult | Unavailable
    config: Mapping[str, str] | NotVisible | Unavailable
    """Settings from `CONFIG GET`, or `NotVisible` if the server does not expose any."""
    info: Mapping[str, str] | Unavailable
    """The fields of `INFO`."""
    guarded: bool
    """Whether Sturdis checks the AOF for an incomplete tail before each startup."""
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
    """The related Kubernetes objects, or None if --context was not used."""
    sentinels: SentinelFacts | None = None
    """The server's sentinels, or None if none are known."""
    changes: SettingChanges = SettingChanges()
    slots: SlotMap | Unavailable | None = None
    """The slots of a Redis or Valkey Cluster, or None for a standalone server."""
    has_spec: bool = True
    """Whether there is a config file to compare the server with."""
    coverage: SearchCoverage = SearchCoverage()
    """Coverage of the search that produced `queues`."""
    unreached: Mapping[str, str] = field(default_factory=dict)
    """Maps unreachable parts of the Redis Cluster to the failure reason."""
    may_be_cache: bool = True
    """False if other masters in the Redis Cluster might have queues."""
    writes_paused: bool = False
    """Whether writes were paused, for example by CLIENT PAUSE."""
    is_watched: bool | None = None
    """Whether a sentinel is connected, or None if that is unknown or irrelevant."""
    needs_tags: bool = False
    """Whether queue names need hash tags even without cluster mode, as Dragonfly may require."""
    provider: RedisProvider | None = None
    """The managed service that runs the server, or None if none was detected."""
    maxmemory_source: str = ""
    """Where `maxmemory` in `info` came from, if the server's own INFO hides it."""

    @property
    def info_or_empty(self) -> Mapping[str, str]:
        """The `INFO` fields, or an empty mapping if unavailable."""
        return {} if isinstance(self.info, Unavailable) else self.info


LiveObject = Manifest | None | Unavailable | NotVisible
"""A Kubernetes object, None if it does not exist, or `NotVisible` if its kind is unknown."""


class PingFromPod(Struct, frozen=True):
    """The result of sending PING from a pod to the client-facing address."""

    reply: str
    """The server's reply or the redis-cli error message."""
    resolved: str
    """The resolved address, or empty if the image has no DNS lookup tool."""


class ClusterFacts(Struct, frozen=True):
    """Everything observed about a deployment's objects."""

    commands: Commands
    """Builder for suggested commands that target this deployment."""
    host: str
    """The address that clients connect to."""
    wanted: Sequence[Manifest]
    """The manifests rendered from the config file."""
    pod: Manifest
    claim: LiveObject
    live: Mapping[Ref, LiveObject]
    """The live counterparts of the objects in `wanted`."""
    services: Sequence[Manifest] | Unavailable
    """All Services in the namespace. Prometheus discovers the exporter through one of them."""
    events: Sequence[Manifest]
    """Events in the namespace. Only fetched if the pod is not ready."""
    logs: Mapping[str, str]
    """The log tail from each container's previous run. Only fetched if the pod is not ready."""
    from_another_pod: PingFromPod | Unavailable
    from_its_own_pod: PingFromPod | Unavailable
    prometheuses: Sequence[Manifest] | Unavailable = Unavailable("Prometheus objects were not read")
    """Prometheus and PrometheusAgent objects across all namespaces."""
    namespace_labels: Mapping[str, str] | Unavailable = Unavailable("the namespace was not read")
    nodes: Mapping[str, str] | Unavailable = Unavailable("the pods were not read")
    """The node of each scheduled server pod, in a Sentinel deployment."""
    node_down_policy: Manifest | NotVisible | Unavailable = Unavailable(
        "Longhorn's policy was not read"
    )
    """Longhorn's node-down policy Setting. Only read if `pod.lostNodeSeconds` is set."""
    open_transaction: str | Unavailable = ""
    """The AOF transaction that is missing its EXEC, or an empty string if there is none."""
    pods: Sequence[Manifest] | Unavailable = Unavailable("the pods were not read")
    """All pods in the namespace."""
