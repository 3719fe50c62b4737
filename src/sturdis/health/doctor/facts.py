"""The data that `doctor` evaluates: Kubernetes objects, node, volume and server state."""

import math
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cached_property

import msgspec
from msgspec import Struct

from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.health.doctor.attempts import get_longest_attempt
from sturdis.health.doctor.compare import Traits
from sturdis.health.doctor.duplicate_jobs import BacklogContents, DuplicateJobs
from sturdis.health.doctor.history import PubSubOutcomes, RecentQueueHistory
from sturdis.health.doctor.profile import QueueProfile, QueueReading, build_profile
from sturdis.health.doctor.replica_sample import ReplicaSample
from sturdis.model import replies
from sturdis.model.bullmq.applications import FailedResults
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.expectations import QueueExpectation
from sturdis.model.bullmq.failures import FailedJob, FailureGroup
from sturdis.model.bullmq.job_sizes import JobSizes
from sturdis.model.bullmq.problems import QueueProblem
from sturdis.model.bullmq.queues import (
    FINISHED_STATES,
    WORKER_BLOCKING_COMMANDS,
    MemoryShare,
    Queue,
    QueueSnapshot,
    may_wait_for_jobs,
    queues_from_client_name,
)
from sturdis.model.bullmq.schedulers import Scheduler
from sturdis.model.commands import Commands
from sturdis.model.facts import ServerFacts, Unavailable
from sturdis.model.manifests import Manifest, ResourceKind


class ClientConnection(Struct, frozen=True):
    """A connection parsed from CLIENT LIST output."""

    address: str
    """HOST:PORT, or PATH:0 for a Unix socket."""
    name: str
    idle: int
    """Seconds since the connection's last command."""
    command: str
    """The connection's last or currently blocking command, in lower case."""
    flags: str
    library: str
    """The client library name, if reported."""
    pending: int
    """Bytes of unread replies."""
    db: int | None = None
    """The selected database, or None if it is the same one that `doctor` uses."""
    age: int | None = None
    """Connection age in seconds, or None if unknown."""
    queued: int = 0
    """Bytes of commands received from the client but not yet executed."""
    is_anonymous_resp3: bool = False
    """Whether the client uses RESP3 and sent no library name, though the server supports it."""

    @property
    def is_blocked(self) -> bool:
        """Whether the client is waiting in a blocking command."""
        return "b" in self.flags

    @property
    def has_fetched(self) -> bool:
        """Whether the last command is a worker's blocking read, such as BZPOPMIN."""
        return self.command in WORKER_BLOCKING_COMMANDS

    @property
    def is_nameless_worker(self) -> bool:
        """Whether this looks like a blocked worker but has no name identifying its queue."""
        return self.is_blocked and self.has_fetched and not self.name

    @property
    def host(self) -> str:
        """The client's address without the port."""
        return self.address.rpartition(":")[0]


class Reconnect(Struct, frozen=True):
    """A worker's blocking connection that was reopened after closing during its first read."""

    client: ClientConnection
    seconds: float
    """Seconds between opening the old connection and opening the new one."""


class ClosedConnection(Struct, frozen=True):
    """A named connection that was closed while `doctor` sampled the server."""

    client: ClientConnection
    opened: float
    """When it was opened. This and `closed` are in seconds before the end of the sample."""
    closed: float


class QueueSample(QueueSnapshot, frozen=True):
    """A queue snapshot with the results of spot checks on its jobs. The ID sets are partial."""

    highest: int = 0
    """The highest auto-generated ID among the sampled jobs."""
    active: frozenset[str] | None = None
    """Active job IDs, or None if not sampled."""
    unlocked: frozenset[str] = frozenset()
    """Active jobs without a lock."""
    missing: frozenset[str] = frozenset()
    """IDs in `wait` or `active` whose job hash does not exist."""
    twice: frozenset[str] = frozenset()
    """Job IDs that appear more than once in the queue's lists."""
    legacy: tuple[str, ...] = ()
    """Repeatable jobs stored in the BullMQ 5 format."""
    is_checked: bool = False
    """Whether the `stalled-check` key exists, which running workers set periodically."""

    @property
    def held(self) -> int:
        """The number of jobs waiting in a paused queue, or 0 if it is not paused."""
        return self.waiting + self.counts.get("paused", 0) if self.is_paused else 0

    @property
    def is_processing(self) -> bool:
        """Whether a worker may be processing one of the queue's jobs."""
        if self.active is None:
            return self.counts.get("active", 0) > 0
        return bool(self.active - self.unlocked)


OVERDUE_SECONDS = 5
"""How long a delayed job may be overdue before it counts as waiting.

An idle worker would fetch it immediately."""


SETTLE_SECONDS = 10
"""A stall or backlog shorter than this may just be a worker restart or a burst of jobs."""

RECENT_WORK_SECONDS = 600
"""Grace period after the last job ran, during which missing workers might just be restarting."""

MIN_BACKLOG_JOBS = 20
"""Minimum number of waiting jobs that can count as a backlog."""

MAX_BURST_SECONDS = 60
"""Wait time below which a backlog may just be a harmless burst."""


class StuckQueueTimes(Struct, frozen=True):
    """Ages and TTLs, in seconds, that help explain why a queue's jobs are not being fetched."""

    waited: float = 0.0
    """Age of the job that is next in line."""
    busy: float | None = None
    """Runtime of the most recently started active job, or None if unknown or no job is active."""
    finished: float | None = None
    """Time since the newest retained job finished, or None if no finished jobs are retained."""
    checked: float | None = None
    """TTL of the `stalled-check` key (set only by workers), or None if it is missing."""
    limited: float | None = None
    """TTL of the `limiter` key, infinity if it never expires, or None if it is missing."""


class QueueSamples(Struct, frozen=True, dict=True):
    """Two queue samples taken seconds apart, plus all other data collected for the queue."""

    before: QueueSample
    after: QueueSample
    standstill: StuckQueueTimes = StuckQueueTimes()
    """Stuck queue timings. Only collected if no waiting job was fetched or active jobs lack locks.
    """
    history: RecentQueueHistory | None = None
    """Recent events and sampled jobs, or None if they were not read."""
    seconds: float = 0.0
    """Seconds between the two samples, or 0 if unknown."""
    expected: QueueExpectation = QueueExpectation()
    is_examined: bool = True
    """False if `watch` or `--queue` skipped the queue. `before` and `after` are then identical."""
    failed_groups: Sequence[FailureGroup] | None = None
    """Recent failed jobs grouped by error, or None if there are none or they were not read."""
    failed_in_events: Sequence[FailedJob] = ()
    """Failures from the whole events stream, read only if failed jobs may have been removed."""
    published: PubSubOutcomes | None = None
    twins: DuplicateJobs = DuplicateJobs()
    largest: tuple[int, str, str] | None = None
    """The largest field among a few sampled jobs, as (bytes, field name, job)."""
    schedulers: Sequence[tuple[Scheduler, str]] = ()
    """The schedulers that are due next, each with its job ID prefix."""
    is_watched: bool = False
    """Whether the samples came from `watch`, which tracks the jobs affected by an incident and
    suggests its own retry or promote commands."""
    has_unread_outcomes: bool = False
    """Whether time ran out before the queue's failed and duplicate jobs were read."""
    sizes: JobSizes | None = None
    """Field sizes from a larger sample than `largest`, or None if they were not measured."""
    backlog: BacklogContents | None = None
    long_history: RecentQueueHistory | None = None
    """More events and jobs, which are read for only a few queues."""
    traits: Mapping[str, Traits] = {}
    """The traits of some jobs in `long_history`."""

    @cached_property
    def profile(self) -> QueueProfile:
        """The queue's outcomes, rates and times."""
        samples = (self.before, self.after, self.seconds, self.published, self.failed_results)
        profile = build_profile(QueueReading(self.best_history, *samples))
        is_unread = self.history is None and any(self.after.counts.values())
        return QueueProfile(flow=profile.flow) if is_unread and not profile.outcomes else profile

    @cached_property
    def failed_results(self) -> FailedResults:
        """The results with which a completed job counts as failed."""
        return FailedResults.for_queue(self.queue, self.expected.failed_results)

    @property
    def short_history(self) -> RecentQueueHistory:
        """The history that is read for every queue, or an empty one if it was not read."""
        return self.history or RecentQueueHistory()

    @property
    def best_history(self) -> RecentQueueHistory:
        """The longest history that was read, or an empty one."""
        return self.long_history or self.short_history

    @property
    def queue(self) -> Queue:
        """The queue's prefix, name and database."""
        return self.after.queue

    @property
    def name(self) -> str:
        """The queue's display name, such as `bull:mails`."""
        return str(self.queue)

    @property
    def failed_jobs(self) -> int:
        """The number of retained failed jobs."""
        return self.after.counts.get("failed", 0)

    @property
    def is_at_concurrency(self) -> bool:
        """Whether the number of active jobs reached the global concurrency limit."""
        limit = self.history.limits.concurrency if self.history else 0
        return (
            0 < limit <= max(sample.counts.get("active", 0) for sample in (self.before, self.after))
        )

    @property
    def is_stuck(self) -> bool:
        """Whether jobs were waiting throughout the sample and none was fetched.

        An idle worker fetches the next job within milliseconds.
        """
        if not self.is_examined:
            return False
        samples = self.before, self.after
        finished = [
            [sample.counts.get(state, 0) for state in FINISHED_STATES] for sample in samples
        ]
        added = self.after.counter - self.before.counter
        # A new LIFO or higher-priority job can change the head of the queue without any fetch.
        only_grew = added > 0 and (
            added == self.after.waiting - self.before.waiting or self._is_idle
        )
        return (
            all(sample.waiting or sample.held for sample in samples)
            and (self.before.next_jobs == self.after.next_jobs or only_grew)
            and self.before.active == self.after.active
            and finished[0] == finished[1]
        )

    @property
    def _is_idle(self) -> bool:
        """Whether the events show that no job was started or finished for a while."""
        if not (self.history and self.history.events):
            return False
        age = self.history.last_activity_age
        span = self.history.events[0].age
        return min(span, span if age is None else age) > max(SETTLE_SECONDS, self.seconds)

    @property
    def may_be_hung(self) -> bool:
        """Whether the queue is blocked by jobs running over twice as long as any recent job."""
        return self.is_stuck and (self.standstill.busy or 0) > 2 * self.longest_attempt

    @property
    def longest_attempt(self) -> float:
        """The longest recent time in which the processor returned or threw, in seconds."""
        return get_longest_attempt(self.history) if self.history else 0.0

    @property
    def is_stalled_check_missing(self) -> bool:
        """Whether the `stalled-check` key, which workers renew, was missing in every sample."""
        # The key may be briefly missing between renewals.
        key_existed = (
            self.before.is_checked,
            self.after.is_checked,
            self.standstill.checked is not None,
        )
        return self.history is not None and not any(key_existed)

    @property
    def needs_another_sample(self) -> bool:
        """Whether another sample is needed because the queue just stalled or started growing."""
        history = self.history
        after = self.after
        if history is None or after.is_paused:
            return False
        if not self.is_stuck:
            waits = (job.wait_seconds for job in (*history.waiting, *history.prioritized))
            is_growing = after.waiting > max(MIN_BACKLOG_JOBS, self.before.waiting)
            return is_growing and max(waits, default=0) < SETTLE_SECONDS
        last_work_age = math.inf if history.last_activity_age is None else history.last_activity_age
        had_workers = not self.is_stalled_check_missing or last_work_age < RECENT_WORK_SECONDS
        is_held = after.is_processing or after.is_limited
        return (
            had_workers
            and not is_held
            and min(self.standstill.waited, last_work_age) < SETTLE_SECONDS
        )


class KeyCheck(Struct, frozen=True):
    """The result of `queues check` on a sample of the keys."""

    problems: Sequence[QueueProblem] = ()
    gaps: Sequence[str] = ()
    """Descriptions of the keys and lists that were not checked."""
    examined: Sequence[Queue] = ()
    """Queues whose parent jobs and schedulers were checked, fully or by sampling."""
    sampled: Sequence[Queue] = ()
    """Queues in which only some of the job IDs or keys were checked."""
    skipped: Sequence[Queue] = ()
    """Queues whose jobs, flows or schedulers were not checked, because time ran out."""
    displaced: Sequence[Queue] = ()
    """Queues whose flows or schedulers were not checked, because `keyPrefix` split their keys."""


class Latency(Struct, frozen=True):
    """A LATENCY LATEST entry."""

    age: int
    """Seconds since the event last exceeded the latency threshold."""
    last: int
    longest: int
    """The event's maximum latency. Like `last`, this is in milliseconds."""


class DiskSample(Struct, frozen=True):
    """A point-in-time sample of the AOF state."""

    at: float
    """Monotonic time in seconds."""
    turns: int | None
    """Number of times the fsync thread has slept, which increases with each fsync. Read just before
    the other fields, or None if the process is not visible."""
    size: int
    """File size in bytes."""
    is_syncing: bool
    """Whether an fsync is running."""


class AclDenial(Struct, frozen=True):
    """An ACL LOG entry."""

    reason: str
    """`auth`, `command`, `key` or `channel`."""
    name: str
    """The command, key or channel that was denied."""
    user: str
    """The username. Left empty unless it is in ACL USERS, since it could be a mistyped password."""
    command: str
    """The client's command, which is `evalsha` if a script was denied."""
    host: str
    count: int
    age: float
    """Seconds since the most recent matching denial."""
    is_user_missing: bool = False
    """Whether ACL USERS confirms that the user does not exist."""


class SlowCommand(Struct, frozen=True):
    """A SLOWLOG entry, excluding arguments that could contain job data."""

    age: float
    seconds: float
    command: str
    """The command name in lowercase."""
    key: str
    """The command's first key, or an empty string if it has none."""
    host: str
    operation: str = ""
    """The BullMQ operation that ran the script, such as `clean()`, if it was recognized."""
    script: str = ""
    """The start of the script's SHA, if known."""
    is_nested: bool = False
    """Whether a script ran the command. `host`, `operation` and `script` are then the script's."""
    is_own: bool = False
    """Whether Sturdis sent the command."""


class ServerLoadSample(Struct, frozen=True):
    """INFO samples from before and after an interval during which `doctor` is mostly idle."""

    seconds: float
    before: Mapping[str, str]
    """INFO fields, including command statistics."""
    after: Mapping[str, str]
    slow: Sequence[SlowCommand] = ()
    """SLOWLOG entries, newest first. Empty if SLOWLOG is denied."""


class ServerActivity(Struct, frozen=True, dict=True):
    """A server's activity between two samples."""

    seconds: float
    """Time between the samples."""
    before: Mapping[str, str]
    """INFO fields from the first sample."""
    after: Mapping[str, str]
    """INFO fields from the second sample."""
    disk_samples: Sequence[DiskSample] = ()
    latencies: Mapping[str, Latency] = msgspec.field(default_factory=dict)
    clients: Sequence[ClientConnection] | Unavailable = ()
    queues: Sequence[QueueSamples] | Unavailable = ()
    memory: Sequence[MemoryShare] | Unavailable = ()
    skipped: str = ""
    """Description of any queues and jobs skipped due to the time limit."""
    coverage: SearchCoverage = SearchCoverage()
    """Queue search coverage."""
    denials: Sequence[AclDenial] = ()
    """Recent ACL LOG entries, if the user has permission to read them."""
    flushes: Mapping[str, int] = msgspec.field(default_factory=dict)
    """FLUSHALL and FLUSHDB call counts since the server's statistics were reset."""
    check: KeyCheck | Unavailable = KeyCheck()
    skipped_at_start: Sequence[AclDenial] | Unavailable = ()
    """ACL LOG entries for commands denied while loading the AOF."""
    denied_to_default: Sequence[str] = ()
    """BullMQ write commands denied to the `default` user, which the next AOF load would skip."""
    reconnects: Sequence[Reconnect] = ()
    load: ServerLoadSample | None = None
    """CPU and command statistics, or None if not measured."""
    departures: Sequence[ClosedConnection] = ()
    repeats: bool = False
    """Whether this is a periodic `watch` check, which records history instead of inferring it."""
    replicas: Sequence[ReplicaSample] = ()
    congested_clients: Sequence[ClientConnection] = ()
    """Connections that had commands waiting behind a blocking read at some time in the sample."""
    host_addresses: Sequence[str] = ()
    """The addresses of the server's host name, within one address family."""

    @property
    def visible_queues(self) -> Sequence[QueueSamples]:
        """The sampled queues, or empty if they could not be read."""
        return () if isinstance(self.queues, Unavailable) else self.queues

    @property
    def visible_clients(self) -> Sequence[ClientConnection]:
        """The client connections, or empty if they could not be listed."""
        return () if isinstance(self.clients, Unavailable) else self.clients

    @cached_property
    def workers(self) -> Mapping[str, Sequence[ClientConnection]]:
        """All connections, keyed by their name without the per-worker `:w:` suffix."""
        by_name: dict[str, list[ClientConnection]] = {}
        for client in self.visible_clients:
            by_name.setdefault(client.name.partition(":w:")[0], []).append(client)
        return by_name

    def get_workers(self, queue: Queue) -> list[ClientConnection]:
        """Return a queue's worker connections."""
        if self.workers.keys().isdisjoint(queue.worker_names):
            return []
        named_clients = (
            [] if queue in self.producer_only_queues else self._get_named_clients_in_db(queue)
        )
        # Some versions of Bull name all three connections of a worker, and those of producers.
        if any(client.command == "brpoplpush" for client in named_clients):
            named_clients = [each for each in named_clients if may_wait_for_jobs(each.command)]
        # A Python worker gives its name to all its connections. Only the blocking one counts,
        # whose last command is CLIENT SETNAME until the worker first waits for a job.
        pooled_clients = {
            client
            for client in self.workers.get(queue.base, ())
            if not (client.has_fetched or client.command.startswith("client"))
        }
        return [client for client in named_clients if client not in pooled_clients] or named_clients

    @cached_property
    def script_clients(self) -> Sequence[ClientConnection]:
        """Connections that last ran a script, as producers and workers typically do."""
        return [client for client in self.visible_clients if client.command in ("eval", "evalsha")]

    def _get_named_clients_in_db(self, queue: Queue) -> list[ClientConnection]:
        return [client for client in self.get_named_clients(queue) if client.db == queue.db]

    @cached_property
    def producer_only_queues(self) -> frozenset[Queue]:
        """Bull queues that have named connections but no sign of a worker.

        Later versions of Bull 3 name every connection, including producer connections. Earlier
        versions leave the fetching connection unnamed.
        """
        if any(client.has_fetched for client in self.workers.get("", ())):
            return frozenset()
        without_worker = set()
        for queue in self.visible_queues:
            has_worker = (
                queue.before.is_checked or queue.after.is_checked or queue.after.is_processing
            )
            if has_worker or not queue.after.is_bull:
                continue
            named_clients = self._get_named_clients_in_db(queue.queue)
            if named_clients and not any(client.has_fetched for client in named_clients):
                without_worker.add(queue.queue)
        return frozenset(without_worker)

    def get_named_clients(self, queue: Queue) -> list[ClientConnection]:
        """Return the connections named after a queue, in any database."""
        return [client for name in queue.worker_names for client in self.workers.get(name, ())]

    @cached_property
    def queues_with_workers(self) -> Sequence[Queue]:
        """The queues that have connected workers, derived from connection names."""
        queues: set[Queue] = set()
        for name, clients in self.workers.items():
            for client in () if name.endswith((":qe", ":qs")) else clients:
                candidates = queues_from_client_name(name, client.db)
                decoded = {
                    queue for queue in candidates if queue.base != name and queue.name.isprintable()
                }
                queues |= decoded or (candidates if client.has_fetched else set())
        return sorted(queues - self.producer_only_queues, key=str)

    @cached_property
    def never_used_queues(self) -> Sequence[Queue]:
        """Queues that have workers but have never had a job added."""
        samples = (queue.after for queue in self.visible_queues)
        used = {sample.queue for sample in samples if sample.counter or any(sample.counts.values())}
        return [queue for queue in self.queues_with_workers if queue not in used]

    @cached_property
    def has_unnamed_clients(self) -> bool:
        """Whether unnamed connections or an unavailable client list could be hiding workers."""
        return isinstance(self.clients, Unavailable) or "" in self.workers

    @cached_property
    def has_sentinels(self) -> bool:
        """Whether Sentinel monitors the server, based on `sentinel-ID-cmd` connection names."""
        return any(name.startswith("sentinel-") and name.endswith("-cmd") for name in self.workers)

    @cached_property
    def nameless_workers(self) -> int:
        """The number of connections that block like workers but have no queue name."""
        return sum(client.is_nameless_worker for client in self.visible_clients)

    @property
    def fsync_sample_count(self) -> int:
        """The number of samples in which an fsync was in progress."""
        return sum(sample.is_syncing for sample in self.disk_samples)

    @cached_property
    def script_errors(self) -> tuple[int, int]:
        """Failed script call count in each sample, excluding rejections like OOM or NOSCRIPT."""
        return _count_script_errors(self.before), _count_script_errors(self.after)

    def get_counter_delta(self, name: str) -> int:
        """Return the increase in an INFO counter, or 0 if it is not numeric or was reset."""
        before = self.before.get(name, "0")
        after = self.after.get(name, "0")
        if before.isdecimal() and after.isdecimal():
            return max(0, int(after) - int(before))
        return 0

    def get_info_number(self, name: str) -> int:
        """Return a numeric INFO field from the second sample, or 0 if it is missing."""
        return replies.get_int_field(self.after, name)


def _count_script_errors(info: Mapping[str, str]) -> int:
    failed = replies.sum_command_stats(info, "eval", "evalsha", counter="failed_calls")
    rejection_codes = ("NOSCRIPT", "OOM", "READONLY", "MISCONF", "NOREPLICAS", "NOPERM")
    unexplained = failed - sum(replies.get_error_count(info, code) for code in rejection_codes)
    return max(
        0,
        min(
            unexplained,
            replies.get_error_count(info, "WRONGTYPE") + replies.get_error_count(info, "ERR"),
        ),
    )


VOLUME_ATTACHMENT = ResourceKind(
    "storage.k8s.io", "v1", "VolumeAttachment", "volumeattachments", namespaced=False
)
"""The Kubernetes resource kind that records which node a volume is attached to."""


NO_POD = Unavailable("there is no running pod")
"""Placeholder for server and container information when no pod is running."""

NOT_SAMPLED = Unavailable("the server's activity was not sampled")
"""Placeholder for the `ServerActivity` of a server that was not sampled."""


class Filesystem(Struct, frozen=True):
    """Free and total bytes on the file system that holds the data."""

    free: int
    total: int


class ContainerFacts(Struct, frozen=True):
    """Facts that can only be collected inside the server's container."""

    disk: Filesystem | Unavailable
    stale: frozenset[str] | Unavailable
    """Secret keys whose password has changed since the server started. Passwords are compared by
    salted digest and never displayed."""


class DeploymentFacts(Struct, frozen=True):
    """All information collected about a Kubernetes deployment."""

    target: str
    commands: Commands
    """Builds suggested commands for the deployment."""
    now: datetime
    state: DeploymentState
    node: Manifest | Unavailable | None
    """The pod's node, or None if the pod is unscheduled or the node does not exist."""
    is_set_seen: bool = True
    """Whether the StatefulSet lookup succeeded. If False, it might exist even if not in `state`."""
    declared: Sequence[Manifest] = ()
    """Nodes that have the out-of-service taint."""
    attached: Sequence[Manifest] | Unavailable = ()
    """VolumeAttachments for the PVC's volume."""
    answers: bool | Unavailable = False
    """Whether the pod still responds. Only checked if its node has stopped reporting."""
    server: ServerFacts | Unavailable = NO_POD
    inside: ContainerFacts | Unavailable = NO_POD
    activity: ServerActivity | Unavailable = NOT_SAMPLED
    log: str = ""
    """The tail of the running server's log."""
    unseen: Sequence[Unavailable] = ()
    """Reasons why other objects could not be read."""
    stranded: Sequence["DeploymentFacts"] = ()
    """Information about the deployment's other pods that are on unresponsive nodes."""
    kubelet_error: str = ""
    """The error from the kubelet of a node still marked ready, or empty if it responds."""
    silent_nodes: Sequence[Manifest] = ()
    """All cluster nodes that have stopped reporting."""
    companions: Mapping[str, Sequence[DeploymentState]] = {}
    """The pods of each supporting workload, by its name. Empty if pods could not be listed."""
    has_network_policy: bool = False
    """Whether the config file enables the NetworkPolicy, and the cluster has it."""
    unadmitted_pods: Sequence[Manifest] = ()
    """The running pods that have the server's address, but that the policy does not admit."""
    is_takeover_unfinished: bool = False
    """Whether Sturdis rendered the Service but not the StatefulSet. Only checked without a pod."""
