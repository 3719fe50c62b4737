"""Catalog of the finding IDs that `doctor` and `watch` can report, and their traits.

Rules decide whether a finding applies and write its message. All other behavior that depends on the
ID, such as ranking and when the finding counts as resolved, is declared here.
"""

from collections.abc import Mapping
from enum import Enum, auto

BACKUP_FAULT_TITLE = "the backup is not current, or not restorable"


class FindingTrait(Enum):
    """A finding attribute that affects ranking, suppression or `watch` behavior."""

    RISK = auto()
    """The finding warns of a future problem. It counts as current only if critical."""
    SETTING = auto()
    """The finding is about a setting. `watch` treats only these as configuration warnings."""
    LOST_JOBS = auto()
    """The finding shows that the server has lost jobs."""
    STOPS_WRITES = auto()
    """No worker can fetch or complete a job on this server."""
    BLAMES_WORKERS = auto()
    """Suppressed while the server refuses writes, since the workers are not at fault."""
    ONLY_DELAYS = auto()
    """The queue has workers, and the only impact is that jobs are delayed."""
    EXPLAINS_FAILURES = auto()
    """The finding explains job failures, so the generic `jobs.failed` is suppressed."""
    FAILS_JOBS = auto()
    """`watch` groups the finding under the symptom of failing jobs."""
    HOLDS_JOBS = auto()
    """`watch` groups the finding under the symptom of waiting jobs."""
    NO_FETCH = auto()
    """No jobs are being fetched. Like `HOLDS_JOBS`, but resolved only by a fetched job."""
    NEEDS_ALL_QUEUES = auto()
    """A server-wide finding that can only be ruled out by reading all queues."""
    NEEDS_ALL_KEYS = auto()
    """Ruling out the finding requires a full key scan rather than a sample."""
    NEEDS_WHOLE_LISTS = auto()
    """The finding can only be ruled out by reading the queue's lists in full."""
    UNSAFE_SETTING = auto()
    """The setting can make the server lose jobs."""
    HOUSEKEEPING = auto()
    """The finding says nothing about the current state of a queue's jobs."""
    OFTEN_HARMLESS = auto()
    """`watch` puts the finding in the digest, unless jobs also wait too long."""
    REQUEUES_JOBS = auto()
    """Jobs start, but return to the queue instead of finishing."""
    FOLLOWS_BACKLOG = auto()
    """`watch` omits the finding while the queue has an alert for waiting jobs."""
    LIBRARY_ERROR = auto()
    """BullMQ or Bull failed the jobs, rather than the processor."""
    ABOUT_WATCHER = auto()
    """The finding is about the watcher itself, so `doctor` has no details."""
    CRASH_SYMPTOM = auto()
    """Suppressed in a crash loop, where the advice to start or restart workers does not help."""
    DELETES_KEYS = auto()
    """The deleted jobs are still missing when the finding ends."""


_DEFAULT_WORDING = {
    FindingTrait.LOST_JOBS: ("data loss", ""),
    FindingTrait.FAILS_JOBS: ("failing", "jobs are succeeding again"),
    FindingTrait.HOLDS_JOBS: ("stuck", "jobs are no longer held up"),
    FindingTrait.NO_FETCH: ("stuck", "jobs are being picked up again"),
}
"""The `status` and `recovery` of the findings that have a trait and no wording of their own."""


class CatalogEntry:
    """Everything that depends on a finding's ID.

    Args:
        traits: The finding's traits.
        status: The affected queue's label in doctor's table and on the dashboard.
        recovery: The headline of a resolved alert. Notifications append "in QUEUE".
        related: The findings on the same queue or server that are part of the same problem.
        supersedes: A symptom that is not reported together with this finding.
    """

    def __init__(
        self,
        *traits: FindingTrait,
        status: str = "",
        recovery: str = "",
        related: tuple[str, ...] = (),
        supersedes: str = "",
    ) -> None:
        defaults = (wording for trait, wording in _DEFAULT_WORDING.items() if trait in traits)
        default_status, default_recovery = next(defaults, ("", ""))
        self.traits = frozenset(traits)
        self.status = status or default_status
        self.recovery = recovery or default_recovery
        self.related = related
        self.supersedes = supersedes


QUEUE_DAMAGE_IDS = (
    "deduplication.stale",
    "flows.orphaned",
    "flows.stuck",
    "ids.behind",
    "jobs.missing",
    "jobs.orphaned",
    "jobs.stalled",
    "jobs.twice",
    "keys.leaked",
    "schedulers.dead",
)
"""The findings that result from deleting some of a queue's keys."""


_DOCTOR_FINDINGS = {
    "aof.cut_short": CatalogEntry(),
    "aof.damaged": CatalogEntry(),
    "aof.skipped": CatalogEntry(),
    "aof.stale": CatalogEntry(),
    "aof.torn": CatalogEntry(),
    "aof.wrong_byte": CatalogEntry(),
    "archive": CatalogEntry(FindingTrait.RISK),
    "claim.pending": CatalogEntry(),
    "clients.blocked": CatalogEntry(),
    "clients.churn": CatalogEntry(recovery="clients have stopped reconnecting"),
    "clients.clock": CatalogEntry(),
    "clients.contract": CatalogEntry(FindingTrait.SETTING),
    "clients.denied": CatalogEntry(recovery="Redis has stopped denying access to clients"),
    "clients.hung": CatalogEntry(FindingTrait.NO_FETCH, recovery="no hung client is detected"),
    "clients.leak": CatalogEntry(),
    "clients.replica": CatalogEntry(related=("workers.idle", "workers.none", "workers.replica")),
    "clients.slow": CatalogEntry(
        FindingTrait.RISK, recovery="all clients are keeping up with their replies again"
    ),
    "disk.slow": CatalogEntry(
        FindingTrait.RISK, recovery="the disk is keeping up again", supersedes="persistence.fsync"
    ),
    "disk.unsynced": CatalogEntry(FindingTrait.RISK),
    "errors.rising": CatalogEntry(recovery="the server's error count has stopped rising"),
    "groups.idle": CatalogEntry(),
    "jobs.aborted": CatalogEntry(
        FindingTrait.EXPLAINS_FAILURES, FindingTrait.FAILS_JOBS, FindingTrait.LIBRARY_ERROR
    ),
    "jobs.absent": CatalogEntry(
        FindingTrait.FOLLOWS_BACKLOG, recovery="jobs are running as often as expected again"
    ),
    "jobs.expiring": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING),
    "jobs.failed": CatalogEntry(FindingTrait.FAILS_JOBS),
    "jobs.failing": CatalogEntry(FindingTrait.EXPLAINS_FAILURES, FindingTrait.FAILS_JOBS),
    "jobs.ignored": CatalogEntry(status="adds ignored"),
    "jobs.locked": CatalogEntry(FindingTrait.HOLDS_JOBS, status="locked"),
    "jobs.looping": CatalogEntry(
        FindingTrait.FAILS_JOBS, FindingTrait.REQUEUES_JOBS, status="looping"
    ),
    "jobs.moved": CatalogEntry(FindingTrait.FAILS_JOBS),
    "jobs.overlong": CatalogEntry(
        FindingTrait.BLAMES_WORKERS,
        FindingTrait.HOLDS_JOBS,
        FindingTrait.OFTEN_HARMLESS,
        status="long jobs",
    ),
    "jobs.postponed": CatalogEntry(recovery="no job with a delay of decades is detected"),
    "jobs.retrying": CatalogEntry(
        FindingTrait.FAILS_JOBS, FindingTrait.REQUEUES_JOBS, status="retrying"
    ),
    "jobs.stalled": CatalogEntry(
        FindingTrait.CRASH_SYMPTOM,
        FindingTrait.BLAMES_WORKERS,
        FindingTrait.HOLDS_JOBS,
        status="stalled",
    ),
    "jobs.stalling": CatalogEntry(
        FindingTrait.EXPLAINS_FAILURES,
        FindingTrait.FAILS_JOBS,
        FindingTrait.REQUEUES_JOBS,
        FindingTrait.LIBRARY_ERROR,
        status="stalling",
    ),
    "jobs.starved": CatalogEntry(
        FindingTrait.BLAMES_WORKERS,
        FindingTrait.ONLY_DELAYS,
        FindingTrait.HOLDS_JOBS,
        FindingTrait.OFTEN_HARMLESS,
        status="starved",
    ),
    "keys.evicted": CatalogEntry(
        FindingTrait.LOST_JOBS,
        FindingTrait.DELETES_KEYS,
        recovery="Redis has stopped evicting keys",
        related=(
            "jobs.stalling",
            "logs.eviction",
            "logs.job_missing",
            "logs.lock_lost",
            "memory.policy",
            "memory.used",
            *QUEUE_DAMAGE_IDS,
        ),
    ),
    "keys.flushed": CatalogEntry(
        FindingTrait.LOST_JOBS,
        FindingTrait.DELETES_KEYS,
        recovery="no further database has been flushed",
    ),
    "load.costly": CatalogEntry(),
    "load.polling": CatalogEntry(),
    "member.damaged": CatalogEntry(),
    "member.empty": CatalogEntry(),
    "member.foreign": CatalogEntry(),
    "member.stopped": CatalogEntry(FindingTrait.RISK),
    "member.undecided": CatalogEntry(),
    "member.unsaved": CatalogEntry(),
    "memory.buffers": CatalogEntry(FindingTrait.RISK),
    "memory.fragmented": CatalogEntry(),
    "memory.killed": CatalogEntry(),
    "node.kubelet": CatalogEntry(),
    "node.returned": CatalogEntry(),
    "node.silent": CatalogEntry(),
    "node.unreachable": CatalogEntry(),
    "node.unwell": CatalogEntry(),
    "password.changed": CatalogEntry(),
    "pod.archiver": CatalogEntry(FindingTrait.RISK),
    "pod.container": CatalogEntry(),
    "pod.crash": CatalogEntry(),
    "pod.image": CatalogEntry(),
    "pod.not_made": CatalogEntry(),
    "pod.restoring": CatalogEntry(),
    "pod.supporting": CatalogEntry(FindingTrait.RISK),
    "pod.unready": CatalogEntry(),
    "pod.unscheduled": CatalogEntry(),
    "pod.volumes": CatalogEntry(),
    "pod.waiting": CatalogEntry(),
    "probe.liveness": CatalogEntry(),
    "probe.startup": CatalogEntry(supersedes="pod.crash"),
    "queue.backlog": CatalogEntry(
        FindingTrait.BLAMES_WORKERS,
        FindingTrait.ONLY_DELAYS,
        FindingTrait.HOLDS_JOBS,
        status="backlog",
        recovery="waiting times are back to normal",
    ),
    "queue.concurrency": CatalogEntry(
        FindingTrait.BLAMES_WORKERS,
        FindingTrait.ONLY_DELAYS,
        FindingTrait.NO_FETCH,
        status="limited",
        related=("jobs.overlong",),
    ),
    "queue.limited": CatalogEntry(
        FindingTrait.ONLY_DELAYS, FindingTrait.NO_FETCH, status="rate limited"
    ),
    "queue.paused": CatalogEntry(
        FindingTrait.HOLDS_JOBS, status="paused", recovery="the pause has been lifted"
    ),
    "queues.abandoned": CatalogEntry(
        FindingTrait.RISK, FindingTrait.SETTING, FindingTrait.NEEDS_ALL_QUEUES
    ),
    "repeat.legacy": CatalogEntry(FindingTrait.SETTING),
    "restore.undone": CatalogEntry(FindingTrait.NEEDS_ALL_QUEUES),
    "scripts.failing": CatalogEntry(recovery="Lua scripts have stopped failing"),
    "server.emptied": CatalogEntry(FindingTrait.LOST_JOBS, related=("persistence.appendonly",)),
    "server.slow": CatalogEntry(),
    "set.missing": CatalogEntry(),
    "set.scaled_down": CatalogEntry(),
    "volume.filling": CatalogEntry(FindingTrait.RISK),
    "workers.busy": CatalogEntry(
        FindingTrait.CRASH_SYMPTOM,
        FindingTrait.BLAMES_WORKERS,
        FindingTrait.ONLY_DELAYS,
        FindingTrait.NO_FETCH,
        status="long jobs",
        related=("jobs.overlong", "jobs.stalled"),
    ),
    "workers.clock": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.crashing": CatalogEntry(
        FindingTrait.FAILS_JOBS,
        status="crashing",
        recovery="workers have stopped crashing",
        related=("jobs.locked", "jobs.stalling", "schedulers.overdue"),
    ),
    "workers.idle": CatalogEntry(
        FindingTrait.CRASH_SYMPTOM, FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH
    ),
    "workers.none": CatalogEntry(
        FindingTrait.CRASH_SYMPTOM,
        FindingTrait.NO_FETCH,
        status="no workers",
        recovery="workers are back",
        related=("jobs.locked", "jobs.stalled", "schedulers.overdue"),
    ),
    "workers.prefix": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.refused": CatalogEntry(FindingTrait.NO_FETCH),
    "workers.release": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.replica": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.scheduler": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.timeout": CatalogEntry(),
    "writes.paused": CatalogEntry(
        FindingTrait.STOPS_WRITES, recovery="writes are no longer paused"
    ),
}
"""Findings produced by the rules in `health/doctor/`."""

_QUEUE_CHECK_FINDINGS = {
    "deduplication.stale": CatalogEntry(FindingTrait.NEEDS_ALL_KEYS, status="adds ignored"),
    "flows.orphaned": CatalogEntry(),
    "flows.stuck": CatalogEntry(status="stuck flows", recovery="no stuck parent job is detected"),
    "ids.behind": CatalogEntry(FindingTrait.LOST_JOBS),
    "jobs.conflict": CatalogEntry(),
    "jobs.displaced": CatalogEntry(),
    "jobs.failed_unlisted": CatalogEntry(FindingTrait.NEEDS_WHOLE_LISTS),
    "jobs.missing": CatalogEntry(FindingTrait.NEEDS_WHOLE_LISTS),
    "jobs.orphaned": CatalogEntry(FindingTrait.NEEDS_ALL_KEYS, FindingTrait.NEEDS_WHOLE_LISTS),
    "jobs.stranded": CatalogEntry(),
    "jobs.twice": CatalogEntry(FindingTrait.NEEDS_WHOLE_LISTS),
    "keys.leaked": CatalogEntry(FindingTrait.NEEDS_ALL_KEYS, FindingTrait.HOUSEKEEPING),
    "keys.type": CatalogEntry(related=("scripts.failing",)),
    "schedulers.dead": CatalogEntry(
        status="off schedule", recovery="the job schedulers have a next run again"
    ),
    "schedulers.duplicate": CatalogEntry(status="off schedule"),
    "schedulers.overdue": CatalogEntry(
        FindingTrait.FOLLOWS_BACKLOG, status="off schedule", recovery="no scheduled job is overdue"
    ),
}
"""Key inconsistencies that `queues check` also reports."""

_VERIFY_FINDINGS = {
    "bullmq.events": CatalogEntry(
        FindingTrait.SETTING,
    ),
    "bullmq.formats": CatalogEntry(
        FindingTrait.RISK,
        FindingTrait.SETTING,
    ),
    "bullmq.release": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING),
    "bullmq.retention": CatalogEntry(
        FindingTrait.SETTING,
    ),
    "clients": CatalogEntry(recovery="Redis has free connections again"),
    "cluster.claim": CatalogEntry(
        FindingTrait.RISK,
        FindingTrait.SETTING,
        FindingTrait.UNSAFE_SETTING,
    ),
    "cluster.drift": CatalogEntry(
        FindingTrait.SETTING,
    ),
    "cluster.image": CatalogEntry(
        FindingTrait.SETTING,
    ),
    "cluster.lost_node": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING),
    "cluster.monitor": CatalogEntry(
        FindingTrait.SETTING,
    ),
    "cluster.placement": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING),
    "cluster.service": CatalogEntry(),
    "configuration": CatalogEntry(
        FindingTrait.SETTING,
    ),
    "keys.expiry": CatalogEntry(),
    "memory.maxmemory": CatalogEntry(
        FindingTrait.RISK,
        FindingTrait.SETTING,
        FindingTrait.UNSAFE_SETTING,
    ),
    "memory.overcommit": CatalogEntry(
        FindingTrait.SETTING,
    ),
    "memory.policy": CatalogEntry(
        FindingTrait.RISK,
        FindingTrait.SETTING,
        FindingTrait.UNSAFE_SETTING,
    ),
    "memory.room": CatalogEntry(
        FindingTrait.RISK, FindingTrait.SETTING, FindingTrait.UNSAFE_SETTING
    ),
    "memory.used": CatalogEntry(
        FindingTrait.RISK,
        FindingTrait.NEEDS_ALL_QUEUES,
        recovery="memory use is below the alert threshold again",
        related=("workers.refused",),
    ),
    "metrics": CatalogEntry(
        FindingTrait.SETTING,
    ),
    "persistence.appendfsync": CatalogEntry(
        FindingTrait.RISK,
        FindingTrait.SETTING,
        FindingTrait.UNSAFE_SETTING,
    ),
    "persistence.appendonly": CatalogEntry(
        FindingTrait.RISK,
        FindingTrait.SETTING,
        FindingTrait.UNSAFE_SETTING,
    ),
    "persistence.disk": CatalogEntry(
        FindingTrait.RISK,
    ),
    "persistence.folder": CatalogEntry(
        related=("ping", "persistence.rewrite", "persistence.write")
    ),
    "persistence.fsync": CatalogEntry(FindingTrait.RISK, recovery="the disk is keeping up again"),
    "persistence.lasting": CatalogEntry(
        FindingTrait.RISK, FindingTrait.SETTING, FindingTrait.UNSAFE_SETTING
    ),
    "persistence.loaded": CatalogEntry(),
    "persistence.rewrite": CatalogEntry(
        FindingTrait.RISK,
    ),
    "persistence.snapshots": CatalogEntry(),
    "persistence.write": CatalogEntry(
        FindingTrait.STOPS_WRITES,
    ),
    "ping": CatalogEntry(
        FindingTrait.STOPS_WRITES,
    ),
    "quota": CatalogEntry(),
    "replicas": CatalogEntry(FindingTrait.STOPS_WRITES),
    "role": CatalogEntry(
        FindingTrait.STOPS_WRITES,
    ),
    "sentinel.master": CatalogEntry(),
    "sentinel.password": CatalogEntry(FindingTrait.SETTING),
    "sentinel.quorum": CatalogEntry(FindingTrait.RISK),
    "sentinel.replicas": CatalogEntry(FindingTrait.RISK),
    "slots.names": CatalogEntry(),
    "slots.reached": CatalogEntry(),
    "slots.served": CatalogEntry(),
}
"""`verify` checks that can fail. `doctor` reports them under the same IDs."""

_WATCH_FINDINGS = {
    "archiver.lost": CatalogEntry(recovery="the backup process is connected again"),
    "jobs.delayed_pileup": CatalogEntry(
        status="piling up", recovery="the number of delayed jobs is back to normal"
    ),
    "jobs.lost": CatalogEntry(),
    "jobs.name_failing": CatalogEntry(FindingTrait.FAILS_JOBS),
    "jobs.not_restored": CatalogEntry(),
    "jobs.repeated": CatalogEntry(),
    "jobs.restored": CatalogEntry(),
    "jobs.slow": CatalogEntry(status="slow"),
    "producer.stopped": CatalogEntry(status="no new jobs"),
    "protect.ready": CatalogEntry(),
    "replica.lost": CatalogEntry(recovery="all replicas are connected again"),
    "schedulers.gone": CatalogEntry(status="off schedule", recovery="the job schedulers are back"),
    "server.failover": CatalogEntry(),
    "server.flushed": CatalogEntry(),
    "server.restarted": CatalogEntry(),
    "server.unreachable": CatalogEntry(recovery="Redis is reachable again"),
    "watch.digest": CatalogEntry(),
    "watch.gap": CatalogEntry(),
    "watch.heartbeat": CatalogEntry(
        FindingTrait.ABOUT_WATCHER, recovery="heartbeat pings have stopped failing"
    ),
    "watch.failed": CatalogEntry(FindingTrait.ABOUT_WATCHER, recovery="alerts are running again"),
    "watch.state": CatalogEntry(
        FindingTrait.ABOUT_WATCHER, recovery="the alert state is being saved again"
    ),
    "watch.spec": CatalogEntry(
        FindingTrait.ABOUT_WATCHER, recovery="all alert rules are valid now"
    ),
}
"""The findings and events that only `watch` reports, since they need history."""

REPORTED_BY_DOCTOR: Mapping[str, CatalogEntry] = {
    **_DOCTOR_FINDINGS,
    **_QUEUE_CHECK_FINDINGS,
    **_VERIFY_FINDINGS,
}

CATALOG: Mapping[str, CatalogEntry] = {**REPORTED_BY_DOCTOR, **_WATCH_FINDINGS}
"""All findings by ID, except log findings, which are declared in `logs/table/`."""


def get_ids_with_trait(trait: FindingTrait) -> frozenset[str]:
    """Return the IDs of all findings with the given trait."""
    return frozenset(name for name, entry in CATALOG.items() if trait in entry.traits)


def get_entry(finding_id: str) -> CatalogEntry:
    """Return a finding's entry, or an entry without traits if the ID is not in the catalog."""
    return CATALOG.get(finding_id) or CatalogEntry()


def has_trait(finding_id: str, trait: FindingTrait) -> bool:
    """Return whether a finding has the given trait."""
    return trait in get_entry(finding_id).traits


def is_verified_setting(finding_id: str) -> bool:
    """Return whether a finding is about a setting whose fix `sturdis verify` explains."""
    return finding_id in _VERIFY_FINDINGS and has_trait(finding_id, FindingTrait.SETTING)
