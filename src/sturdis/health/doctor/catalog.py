"""Catalog of the finding IDs that `doctor` and `watch` can report, and their traits.

Rules decide whether a finding applies and write its message. All other behavior that depends on the
ID, such as ranking and when the finding counts as resolved, derives from the traits declared here.
"""

from collections.abc import Mapping
from enum import Enum, auto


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


class CatalogEntry:
    """A finding's traits and the ID it had in older versions."""

    def __init__(self, *traits: FindingTrait, formerly: str = "") -> None:
        self.traits = frozenset(traits)
        self.former_ids = (formerly,) if formerly else ()


_DOCTOR_FINDINGS = {
    "aof.cut_short": CatalogEntry(),
    "aof.damaged": CatalogEntry(),
    "aof.skipped": CatalogEntry(),
    "aof.stale": CatalogEntry(),
    "aof.torn": CatalogEntry(),
    "aof.wrong_byte": CatalogEntry(),
    "archive": CatalogEntry(FindingTrait.RISK),
    "claim.pending": CatalogEntry(),
    "clients.churn": CatalogEntry(),
    "clients.clock": CatalogEntry(),
    "clients.contract": CatalogEntry(FindingTrait.SETTING),
    "clients.denied": CatalogEntry(),
    "clients.hung": CatalogEntry(FindingTrait.NO_FETCH),
    "clients.leak": CatalogEntry(),
    "clients.slow": CatalogEntry(FindingTrait.RISK),
    "disk.slow": CatalogEntry(FindingTrait.RISK),
    "disk.unsynced": CatalogEntry(FindingTrait.RISK),
    "errors.rising": CatalogEntry(),
    "groups.idle": CatalogEntry(),
    "jobs.aborted": CatalogEntry(FindingTrait.EXPLAINS_FAILURES, FindingTrait.FAILS_JOBS),
    "jobs.absent": CatalogEntry(),
    "jobs.expiring": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING),
    "jobs.failed": CatalogEntry(FindingTrait.FAILS_JOBS),
    "jobs.failing": CatalogEntry(FindingTrait.EXPLAINS_FAILURES, FindingTrait.FAILS_JOBS),
    "jobs.ignored": CatalogEntry(),
    "jobs.locked": CatalogEntry(FindingTrait.HOLDS_JOBS),
    "jobs.looping": CatalogEntry(FindingTrait.FAILS_JOBS),
    "jobs.moved": CatalogEntry(FindingTrait.FAILS_JOBS),
    "jobs.overlong": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.HOLDS_JOBS),
    "jobs.postponed": CatalogEntry(),
    "jobs.retrying": CatalogEntry(FindingTrait.FAILS_JOBS),
    "jobs.stalled": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.HOLDS_JOBS),
    "jobs.stalling": CatalogEntry(FindingTrait.EXPLAINS_FAILURES, FindingTrait.FAILS_JOBS),
    "jobs.starved": CatalogEntry(
        FindingTrait.BLAMES_WORKERS, FindingTrait.ONLY_DELAYS, FindingTrait.HOLDS_JOBS
    ),
    "keys.evicted": CatalogEntry(FindingTrait.LOST_JOBS),
    "keys.flushed": CatalogEntry(FindingTrait.LOST_JOBS),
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
    "pod.unready": CatalogEntry(),
    "pod.unscheduled": CatalogEntry(),
    "pod.volumes": CatalogEntry(),
    "pod.waiting": CatalogEntry(),
    "probe.liveness": CatalogEntry(),
    "probe.startup": CatalogEntry(),
    "queue.backlog": CatalogEntry(
        FindingTrait.BLAMES_WORKERS, FindingTrait.ONLY_DELAYS, FindingTrait.HOLDS_JOBS
    ),
    "queue.concurrency": CatalogEntry(
        FindingTrait.BLAMES_WORKERS, FindingTrait.ONLY_DELAYS, FindingTrait.NO_FETCH
    ),
    "queue.limited": CatalogEntry(FindingTrait.ONLY_DELAYS, FindingTrait.NO_FETCH),
    "queue.paused": CatalogEntry(FindingTrait.HOLDS_JOBS),
    "queues.abandoned": CatalogEntry(
        FindingTrait.RISK, FindingTrait.SETTING, FindingTrait.NEEDS_ALL_QUEUES
    ),
    "repeat.legacy": CatalogEntry(FindingTrait.SETTING),
    "restore.undone": CatalogEntry(FindingTrait.NEEDS_ALL_QUEUES),
    "scripts.failing": CatalogEntry(),
    "server.emptied": CatalogEntry(FindingTrait.LOST_JOBS),
    "set.missing": CatalogEntry(),
    "set.scaled_down": CatalogEntry(),
    "volume.filling": CatalogEntry(FindingTrait.RISK),
    "workers.busy": CatalogEntry(
        FindingTrait.BLAMES_WORKERS, FindingTrait.ONLY_DELAYS, FindingTrait.NO_FETCH
    ),
    "workers.clock": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.crashing": CatalogEntry(FindingTrait.FAILS_JOBS),
    "workers.idle": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.none": CatalogEntry(FindingTrait.NO_FETCH),
    "workers.prefix": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.refused": CatalogEntry(FindingTrait.NO_FETCH),
    "workers.release": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.replica": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.scheduler": CatalogEntry(FindingTrait.BLAMES_WORKERS, FindingTrait.NO_FETCH),
    "workers.timeout": CatalogEntry(),
    "writes.paused": CatalogEntry(FindingTrait.STOPS_WRITES),
}
"""Findings produced by the rules in `health/doctor/`."""

_QUEUE_CHECK_FINDINGS = {
    "deduplication.stale": CatalogEntry(FindingTrait.NEEDS_ALL_KEYS),
    "flows.orphaned": CatalogEntry(),
    "flows.stuck": CatalogEntry(),
    "ids.behind": CatalogEntry(FindingTrait.LOST_JOBS),
    "jobs.conflict": CatalogEntry(),
    "jobs.displaced": CatalogEntry(),
    "jobs.failed_unlisted": CatalogEntry(FindingTrait.NEEDS_WHOLE_LISTS),
    "jobs.missing": CatalogEntry(FindingTrait.NEEDS_WHOLE_LISTS),
    "jobs.orphaned": CatalogEntry(FindingTrait.NEEDS_ALL_KEYS, FindingTrait.NEEDS_WHOLE_LISTS),
    "jobs.stranded": CatalogEntry(),
    "jobs.twice": CatalogEntry(FindingTrait.NEEDS_WHOLE_LISTS),
    "keys.leaked": CatalogEntry(FindingTrait.NEEDS_ALL_KEYS),
    "keys.type": CatalogEntry(),
    "schedulers.dead": CatalogEntry(),
    "schedulers.duplicate": CatalogEntry(),
    "schedulers.overdue": CatalogEntry(),
}
"""Key inconsistencies that `queues check` also reports."""

_VERIFY_FINDINGS = {
    "bullmq.events": CatalogEntry(FindingTrait.SETTING, formerly="events.large"),
    "bullmq.formats": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING, formerly="jobs.older"),
    "bullmq.release": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING),
    "bullmq.retention": CatalogEntry(FindingTrait.SETTING, formerly="jobs.kept"),
    "clients": CatalogEntry(formerly="clients.limit"),
    "cluster.claim": CatalogEntry(
        FindingTrait.RISK, FindingTrait.SETTING, formerly="claim.differs"
    ),
    "cluster.drift": CatalogEntry(FindingTrait.SETTING, formerly="drift"),
    "cluster.image": CatalogEntry(FindingTrait.SETTING, formerly="image.other"),
    "cluster.lost_node": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING),
    "cluster.monitor": CatalogEntry(FindingTrait.SETTING, formerly="monitor.broken"),
    "cluster.placement": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING),
    "cluster.service": CatalogEntry(formerly="service.broken"),
    "configuration": CatalogEntry(FindingTrait.SETTING, formerly="settings.changed"),
    "keys.expiry": CatalogEntry(formerly="keys.stray"),
    "memory.maxmemory": CatalogEntry(
        FindingTrait.RISK, FindingTrait.SETTING, formerly="maxmemory.unset"
    ),
    "memory.overcommit": CatalogEntry(FindingTrait.SETTING, formerly="memory.fork"),
    "memory.policy": CatalogEntry(
        FindingTrait.RISK, FindingTrait.SETTING, formerly="policy.changed"
    ),
    "memory.room": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING),
    "memory.used": CatalogEntry(
        FindingTrait.RISK, FindingTrait.NEEDS_ALL_QUEUES, formerly="memory.full"
    ),
    "metrics": CatalogEntry(FindingTrait.SETTING, formerly="exporter.silent"),
    "persistence.appendfsync": CatalogEntry(
        FindingTrait.RISK, FindingTrait.SETTING, formerly="aof.fsync"
    ),
    "persistence.appendonly": CatalogEntry(
        FindingTrait.RISK, FindingTrait.SETTING, formerly="aof.off"
    ),
    "persistence.disk": CatalogEntry(FindingTrait.RISK, formerly="disk.room"),
    "persistence.folder": CatalogEntry(),
    "persistence.fsync": CatalogEntry(FindingTrait.RISK, formerly="aof.slow_disk"),
    "persistence.lasting": CatalogEntry(FindingTrait.RISK, FindingTrait.SETTING),
    "persistence.loaded": CatalogEntry(),
    "persistence.rewrite": CatalogEntry(FindingTrait.RISK, formerly="aof.rewrite"),
    "persistence.snapshots": CatalogEntry(),
    "persistence.write": CatalogEntry(FindingTrait.STOPS_WRITES, formerly="aof.write"),
    "ping": CatalogEntry(FindingTrait.STOPS_WRITES, formerly="server.reply"),
    "quota": CatalogEntry(),
    "replicas": CatalogEntry(FindingTrait.STOPS_WRITES),
    "role": CatalogEntry(FindingTrait.STOPS_WRITES, formerly="server.role"),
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
    "archiver.lost": CatalogEntry(),
    "jobs.delayed_pileup": CatalogEntry(),
    "jobs.lost": CatalogEntry(),
    "jobs.name_failing": CatalogEntry(FindingTrait.FAILS_JOBS),
    "jobs.not_restored": CatalogEntry(),
    "jobs.restored": CatalogEntry(),
    "jobs.slow": CatalogEntry(),
    "producer.stopped": CatalogEntry(),
    "replica.lost": CatalogEntry(),
    "schedulers.gone": CatalogEntry(),
    "server.failover": CatalogEntry(),
    "server.flushed": CatalogEntry(),
    "server.restarted": CatalogEntry(),
    "server.unreachable": CatalogEntry(),
    "watch.digest": CatalogEntry(),
    "watch.heartbeat": CatalogEntry(),
    "watch.spec": CatalogEntry(),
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
