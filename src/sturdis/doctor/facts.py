"""The facts that `doctor` judges: a deployment's objects, node and volume, and its server."""

import math
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cached_property

import msgspec
from msgspec import Struct

from sturdis import replies
from sturdis.bullmq.coverage import Coverage
from sturdis.bullmq.expectations import Expectation
from sturdis.bullmq.failures import FailedJob, FailureGroup
from sturdis.bullmq.problems import Problem
from sturdis.bullmq.queues import (
    FINISHED,
    WORKERS_WAIT_IN,
    MemoryShare,
    Queue,
    QueueSnapshot,
    of_connection,
)
from sturdis.commands import Commands
from sturdis.doctor.history import History
from sturdis.doctor.twins import Twins
from sturdis.facts import ServerFacts, Unseen
from sturdis.kubernetes.troubles import DeploymentState
from sturdis.manifests import Kind, Manifest


class Client(Struct, frozen=True):
    """A connection, from a line of CLIENT LIST."""

    address: str
    """HOST:PORT, or PATH:0 for a Unix socket."""
    name: str
    idle: int
    """Seconds since its last command."""
    command: str
    """The last one, or the one that it blocks in; in lower case."""
    flags: str
    library: str
    """Name of its client library, if it reported one."""
    pending: int
    """Bytes of unread replies."""
    db: int | None = None
    """Its database; None: that of `doctor`'s own connection."""
    age: int | None = None
    """Seconds since it was opened; None: not known."""
    queued: int = 0
    """Bytes of commands that it has sent, and that the server has not yet run."""
    is_anonymous_resp3: bool = False
    """Whether it uses RESP3 and reported no library to a server that would have recorded one."""

    @property
    def blocks(self) -> bool:
        """Whether it waits in a blocking command."""
        return "b" in self.flags

    @property
    def has_fetched(self) -> bool:
        """Whether its last command is one in which workers wait for jobs."""
        return self.command in WORKERS_WAIT_IN

    @property
    def is_nameless_worker(self) -> bool:
        """Whether it waits for jobs as workers do, without the name of a queue."""
        return self.blocks and self.has_fetched and not self.name

    @property
    def host(self) -> str:
        """Its address without the port."""
        return self.address.rpartition(":")[0]


class Reconnect(Struct, frozen=True):
    """A worker's connection that was seen to replace one that was cut in its first read."""

    client: Client
    seconds: float
    """Time between the openings of the two."""


class QueueSample(QueueSnapshot, frozen=True):
    """One sample of a queue. Ids come from the jobs that were sampled, never from all."""

    highest: int = 0
    """The highest id among its jobs."""
    active: frozenset[str] | None = None
    """Ids of active jobs; None: not sampled."""
    unlocked: frozenset[str] = frozenset()
    """Active jobs without a lock."""
    missing: frozenset[str] = frozenset()
    """Ids in a list without a job's hash."""
    twice: frozenset[str] = frozenset()
    """Ids that the lists contain more than once."""
    legacy: tuple[str, ...] = ()
    """Repeatable jobs in the format of BullMQ 5."""
    is_checked: bool = False
    """Whether it has the mark of a check for stalled jobs."""

    @property
    def held(self) -> int:
        """How many jobs wait for a paused queue to be resumed; 0: it is not paused."""
        return self.waiting + self.counts.get("paused", 0) if self.is_paused else 0

    @property
    def is_worked_on(self) -> bool:
        """Whether a worker is processing one of its jobs, or may be."""
        if self.active is None:
            return self.counts.get("active", 0) > 0
        return bool(self.active - self.unlocked)


OVERDUE_SECONDS = 5
"""How long a delayed job may be overdue before it counts as waiting: an idle worker fetches it at
once."""


SETTLE_SECONDS = 10
"""How long a queue may stand still or grow before that is more than a restart or a burst."""

SERVED_SECONDS = 600
"""Time since a queue's last job within which its workers may just be restarting."""

BACKLOG_JOBS = 20
"""Waiting jobs from which a queue may have a backlog."""


class Standstill(Struct, frozen=True):
    """What the keys of a queue show besides its jobs if none of them is fetched. In seconds."""

    waited: float = 0.0
    """Since the next job was added."""
    busy: float | None = None
    """Since the active job that was fetched last began; None: not known, or none is active."""
    finished: float | None = None
    """Since a job finished; None: none that did is kept."""
    checked: float | None = None
    """Until the mark of the last check for stalled jobs expires, which only a worker sets; None:
    there is none."""
    limited: float | None = None
    """Until a rate limit ends, which may be never (infinite); None: there is none."""


class Failures(Struct, frozen=True):
    """The jobs of a queue that failed for good."""

    failed: int
    finished: int
    """Jobs of which so many failed: the last ones that finished, or all that were ever added."""
    last: float
    """Seconds since one failed."""
    reason: str = ""
    """The error of the one that failed last; empty: not read."""


class Published(Struct, frozen=True):
    """How the jobs of a queue of Bull ended while `doctor` listened to its channels."""

    seconds: float
    completed: int
    failures: Sequence[FailedJob]


class QueueSamples(Struct, frozen=True):
    """The two samples of a queue."""

    before: QueueSample
    after: QueueSample
    orphans: frozenset[str] = frozenset()
    """Empty: jobs in no state are among the problems of `ServerActivity.check`."""
    judged: int = 0
    failures: Failures | None = None
    """None: few jobs failed."""
    standstill: Standstill = Standstill()
    """Only observed if jobs wait and none was fetched, or active jobs have no lock."""
    history: History | None = None
    """None: there was no time to read it."""
    seconds: float = 0.0
    """Time between the two samples; 0: not known."""
    expected: Expectation = Expectation()
    is_examined: bool = True
    """False: a round of `watch` had no reason to. Both samples are then one snapshot."""
    failed_groups: Sequence[FailureGroup] | None = None
    """The jobs in `failed`, or the newest of them; None: there are none, or they were not read."""
    failed_in_events: Sequence[FailedJob] = ()
    """The failures in its whole stream, if they may not be kept."""
    published: Published | None = None
    twins: Twins = Twins()

    @property
    def queue(self) -> Queue:
        """The queue."""
        return self.after.queue

    @property
    def name(self) -> str:
        """Its name, with the prefix."""
        return str(self.queue)

    @property
    def is_at_concurrency(self) -> bool:
        """Whether as many jobs were active as the global concurrency allows."""
        limit = self.history.limits.concurrency if self.history else 0
        return 0 < limit <= max(one.counts.get("active", 0) for one in (self.before, self.after))

    @property
    def stands_still(self) -> bool:
        """Whether jobs were waiting all the time and none was fetched, for whatever reason.

        An idle worker fetches the next job within milliseconds.
        """
        looks = self.before, self.after
        finished = [[look.counts.get(state, 0) for state in FINISHED] for look in looks]
        added = self.after.counter - self.before.counter
        # A new job with lifo or a higher priority becomes the next one although none was fetched.
        only_grew = 0 < added == self.after.waiting - self.before.waiting
        return (
            self.is_examined
            and all(look.waiting or look.held for look in looks)
            and (self.before.next_jobs == self.after.next_jobs or only_grew)
            and self.before.active == self.after.active
            and finished[0] == finished[1]
        )

    @property
    def has_lost_its_mark(self) -> bool:
        """Whether no worker's check for stalled jobs has reached this server lately."""
        looks = self.before.is_checked, self.after.is_checked, self.standstill.checked is not None
        return self.history is not None and not any(looks)

    @property
    def may_settle(self) -> bool:
        """Whether it began to stand still or grow so recently that a later sample should decide."""
        history, after = self.history, self.after
        if history is None or after.is_paused:
            return False
        if not self.stands_still:
            waits = (job.waited for job in (*history.waiting, *history.prioritized))
            grows = after.waiting > max(BACKLOG_JOBS, self.before.waiting)
            return grows and max(waits, default=0) < SETTLE_SECONDS
        worked = math.inf if history.last_work is None else history.last_work
        had_workers = not self.has_lost_its_mark or worked < SERVED_SECONDS
        is_held = after.is_worked_on or after.is_limited
        return had_workers and not is_held and min(self.standstill.waited, worked) < SETTLE_SECONDS


class KeyCheck(Struct, frozen=True):
    """The result of `queues check` on a sample of the keys."""

    problems: Sequence[Problem] = ()
    gaps: Sequence[str] = ()
    """What the sample left out."""
    examined: Sequence[Queue] = ()
    """The queues whose parents and schedulers were examined, or a sample of them."""


class Latency(Struct, frozen=True):
    """One event of LATENCY LATEST."""

    age: int
    """Seconds since it last exceeded the threshold."""
    last: int
    longest: int
    """Milliseconds."""


class DiskSample(Struct, frozen=True):
    """The state of the append-only file at one moment."""

    at: float
    """Seconds, by the monotonic clock."""
    turns: int | None
    """How often the fsync thread has waited for work, counted just before the other fields; None:
    not visible."""
    size: int
    """Bytes of the file."""
    is_syncing: bool
    """Whether an fsync is running."""


class Denial(Struct, frozen=True):
    """One entry of ACL LOG."""

    reason: str
    """`auth`, `command`, `key` or `channel`."""
    name: str
    """The command, key or channel that was denied."""
    user: str
    """Empty: there is no such user, and the name may be a mistyped password."""
    command: str
    """The client's command; `evalsha` if a script was denied."""
    host: str
    count: int
    age: float
    """Seconds since the last time."""
    is_user_missing: bool = False
    """Whether ACL USERS was read and lacks the user."""


class SlowCommand(Struct, frozen=True):
    """An entry of SLOWLOG, without the arguments that may hold a job's data."""

    age: float
    seconds: float
    command: str
    """In lower case."""
    key: str
    """Its first key; empty: it has none."""
    host: str


class Load(Struct, frozen=True):
    """The work of a server while `doctor` itself only waited."""

    seconds: float
    before: Mapping[str, str]
    """The fields of INFO, with the statistics of commands."""
    after: Mapping[str, str]
    slow: Sequence[SlowCommand] = ()
    """The newest first; empty also if SLOWLOG is refused."""


class ServerActivity(Struct, frozen=True, dict=True):
    """What happened in a server between two samples."""

    seconds: float
    """Time between the samples."""
    before: Mapping[str, str]
    """The fields of INFO in the first sample."""
    after: Mapping[str, str]
    """The same in the second."""
    disk_samples: Sequence[DiskSample] = ()
    latencies: Mapping[str, Latency] = msgspec.field(default_factory=dict)
    clients: Sequence[Client] | Unseen = ()
    queues: Sequence[QueueSamples] | Unseen = ()
    memory: Sequence[MemoryShare] | Unseen = ()
    skipped: str = ""
    """What there was no time to sample, for people; empty: nothing."""
    coverage: Coverage = Coverage()
    """How much the search for `queues` has seen."""
    denials: Sequence[Denial] = ()
    """The newest entries of ACL LOG, if it may be read."""
    flushes: Mapping[str, int] = msgspec.field(default_factory=dict)
    """Calls of FLUSHALL and FLUSHDB since the server's statistics were reset."""
    check: KeyCheck | Unseen = KeyCheck()
    skipped_at_start: Sequence[Denial] | Unseen = ()
    """The entries of ACL LOG for commands of the append-only file."""
    denied_to_default: Sequence[str] = ()
    """Commands of BullMQ that the next start would skip in that file, as far as is known."""
    reconnects: Sequence[Reconnect] = ()
    load: Load | None = None
    """None: not measured."""

    @cached_property
    def workers(self) -> Mapping[str, Sequence[Client]]:
        """Connections by the part of their names that identifies a queue's workers."""
        found: dict[str, list[Client]] = {}
        for client in self.clients if isinstance(self.clients, Sequence) else ():
            found.setdefault(client.name.partition(":w:")[0], []).append(client)
        return found

    def workers_of(self, queue: Queue) -> list[Client]:
        """Return the connections of the workers of a queue."""
        named = [] if queue in self.only_named else self._named_in_database(queue)
        # A Python worker gives its name to all its connections. Only the blocking one counts,
        # whose last command is CLIENT SETNAME until the worker first waits for a job.
        pooled = {
            client
            for client in self.workers.get(queue.base, ())
            if not (client.has_fetched or client.command.startswith("client"))
        }
        return [client for client in named if client not in pooled] or named

    @cached_property
    def script_clients(self) -> Sequence[Client]:
        """The connections whose last command was a script, as with producers and workers."""
        clients = self.clients if isinstance(self.clients, Sequence) else ()
        return [client for client in clients if client.command in ("eval", "evalsha")]

    def _named_in_database(self, queue: Queue) -> list[Client]:
        return [client for client in self.named_for(queue) if client.db == queue.db]

    @cached_property
    def only_named(self) -> frozenset[Queue]:
        """The queues of Bull that have connections with their name, but no sign of a worker.

        Late releases of Bull 3 name every connection, also those of producers. Earlier ones leave
        the connection that fetches unnamed.
        """
        if any(client.has_fetched for client in self.workers.get("", ())):
            return frozenset()
        return frozenset(
            one.queue
            for one in (self.queues if isinstance(self.queues, Sequence) else ())
            if one.after.is_of_bull
            and not (one.before.is_checked or one.after.is_checked or one.after.is_worked_on)
            and (named := self._named_in_database(one.queue))
            and not any(client.has_fetched for client in named)
        )

    def named_for(self, queue: Queue) -> list[Client]:
        """Return the connections that are named for a queue, in whatever database."""
        return [client for name in queue.worker_names for client in self.workers.get(name, ())]

    @cached_property
    def listened_to(self) -> Sequence[Queue]:
        """The queues that the names of workers' connections stand for."""
        found: set[Queue] = set()
        for name, clients in self.workers.items():
            for client in () if name.endswith((":qe", ":qs")) else clients:
                named = of_connection(name, client.db)
                decoded = {one for one in named if one.base != name and one.name.isprintable()}
                found |= decoded or (named if client.has_fetched else set())
        return sorted(found - self.only_named, key=str)

    @cached_property
    def unused_by_producers(self) -> Sequence[Queue]:
        """The queues that workers listen to, and to which no job was ever added."""
        queues = self.queues if isinstance(self.queues, Sequence) else ()
        used = {one.queue for one in queues if one.after.counter or any(one.after.counts.values())}
        return [queue for queue in self.listened_to if queue not in used]

    @cached_property
    def has_unnamed_clients(self) -> bool:
        """Whether workers may be connected that no name gives away."""
        return isinstance(self.clients, Unseen) or "" in self.workers

    @cached_property
    def has_sentinels(self) -> bool:
        """Whether Sentinels watch the server: they name their connections `sentinel-ID-cmd`."""
        return any(name.startswith("sentinel-") and name.endswith("-cmd") for name in self.workers)

    @cached_property
    def nameless_workers(self) -> int:
        """How many connections wait for jobs as workers do, without the name of a queue."""
        clients = self.clients if isinstance(self.clients, Sequence) else ()
        return sum(client.is_nameless_worker for client in clients)

    @property
    def fsyncs(self) -> int:
        """In how many samples an fsync was running."""
        return sum(sample.is_syncing for sample in self.disk_samples)

    @cached_property
    def script_errors(self) -> tuple[int, int]:
        """How many scripts had failed by each sample, for other reasons than the server's state."""
        return _script_errors(self.before), _script_errors(self.after)

    def risen(self, name: str) -> int:
        """Return how much a counter of INFO rose; 0 if it is no number, or was reset."""
        before, after = self.before.get(name, "0"), self.after.get(name, "0")
        if before.isdecimal() and after.isdecimal():
            return max(0, int(after) - int(before))
        return 0

    def number(self, name: str) -> int:
        """Return a number of the second INFO; 0 if it is missing."""
        return replies.number(self.after, name)


def _script_errors(info: Mapping[str, str]) -> int:
    failed = replies.calls(info, "eval", "evalsha", counter="failed_calls")
    by_state = ("NOSCRIPT", "OOM", "READONLY", "MISCONF", "NOREPLICAS", "NOPERM")
    unexplained = failed - sum(replies.errors(info, word) for word in by_state)
    return max(0, min(unexplained, replies.errors(info, "WRONGTYPE") + replies.errors(info, "ERR")))


VOLUME_ATTACHMENT = Kind(
    "storage.k8s.io", "v1", "VolumeAttachment", "volumeattachments", namespaced=False
)
"""Records which volume is attached to which node."""


NO_POD = Unseen("there is no running pod")
"""Stands for facts about a server without a running pod."""

NOT_SAMPLED = Unseen("the server's activity was not sampled")
"""Stands for the activity of a server that did not answer."""


class Filesystem(Struct, frozen=True):
    """The file system that holds the data, in bytes."""

    free: int
    total: int


class ContainerFacts(Struct, frozen=True):
    """Facts that only the server's container shows."""

    disk: Filesystem | Unseen
    stale: frozenset[str] | Unseen
    """Keys of the Secret whose password is not the one that the server was started with. They are
    compared by salted digests, and never shown."""


class DeploymentFacts(Struct, frozen=True):
    """Everything observed about a deployment in a cluster."""

    target: str
    commands: Commands
    """Commands for the deployment."""
    now: datetime
    state: DeploymentState
    node: Manifest | Unseen | None
    """The pod's node; None: it has none, or that node does not exist."""
    is_set_seen: bool = True
    """Whether the StatefulSet could be looked up; False: it may exist although `state` has none."""
    declared: Sequence[Manifest] = ()
    """Nodes that were declared off: they have the taint out-of-service."""
    attached: Sequence[Manifest] | Unseen = ()
    """VolumeAttachments of the claim's volume."""
    answers: bool | Unseen = False
    """Whether the pod still answers; only asked if its node does not report."""
    server: ServerFacts | Unseen = NO_POD
    inside: ContainerFacts | Unseen = NO_POD
    activity: ServerActivity | Unseen = NOT_SAMPLED
    log: str = ""
    """The end of the running server's log."""
    unseen: Sequence[Unseen] = ()
    """Why other objects could not be read."""
    stranded: Sequence["DeploymentFacts"] = ()
    """The same for each pod of another server whose node does not report."""
    kubelet_error: str = ""
    """Why the kubelet of a node that still counts as ready does not answer; empty: it does."""
    silent_nodes: Sequence[Manifest] = ()
    """All nodes of the cluster that do not report."""
