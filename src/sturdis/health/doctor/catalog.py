"""The catalog of findings: each id that `doctor` or `watch` can report, with its traits.

Rules decide whether a finding applies and write its message. All other behavior that depends on the
ID, such as ranking and when the finding counts as resolved, derives from the traits declared here.
"""

from collections.abc import Mapping
from enum import Enum, auto


class Trait(Enum):
    """A property of a finding that ranking, suppression or `watch` depends on."""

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
    """The finding says why jobs fail, so the generic `jobs.failed` is not added."""
    FAILS_JOBS = auto()
    """`watch` groups the finding under the symptom of failing jobs."""
    HOLDS_JOBS = auto()
    """`watch` groups the finding under the symptom of waiting jobs."""
    NO_FETCH = auto()
    """No jobs are being fetched. Like `HOLDS_JOBS`, but resolved only by a fetched job."""
    NEEDS_ALL_QUEUES = auto()
    """A server-wide finding that can only be ruled out by reading all queues."""
    NEEDS_ALL_KEYS = auto()
    """Only a scan of all keys can rule the finding out, not a sample."""
    NEEDS_WHOLE_LISTS = auto()
    """The finding can only be ruled out by reading the queue's lists in full."""


class Entry:
    """The traits of a finding, and the id that earlier releases reported it under."""

    def __init__(self, *traits: Trait, formerly: str = "") -> None:
        self.traits = frozenset(traits)
        self.former_ids = (formerly,) if formerly else ()


_OF_DOCTOR = {
    "aof.cut_short": Entry(),
    "aof.damaged": Entry(),
    "aof.skipped": Entry(),
    "aof.stale": Entry(),
    "aof.torn": Entry(),
    "aof.wrong_byte": Entry(),
    "archive": Entry(Trait.RISK),
    "claim.pending": Entry(),
    "clients.churn": Entry(),
    "clients.clock": Entry(),
    "clients.contract": Entry(Trait.SETTING),
    "clients.denied": Entry(),
    "clients.hung": Entry(Trait.NO_FETCH),
    "clients.leak": Entry(),
    "clients.slow": Entry(Trait.RISK),
    "disk.slow": Entry(Trait.RISK),
    "disk.unsynced": Entry(Trait.RISK),
    "errors.rising": Entry(),
    "groups.idle": Entry(),
    "jobs.aborted": Entry(Trait.EXPLAINS_FAILURES, Trait.FAILS_JOBS),
    "jobs.absent": Entry(),
    "jobs.expiring": Entry(Trait.RISK, Trait.SETTING),
    "jobs.failed": Entry(Trait.FAILS_JOBS),
    "jobs.failing": Entry(Trait.EXPLAINS_FAILURES, Trait.FAILS_JOBS),
    "jobs.ignored": Entry(),
    "jobs.locked": Entry(Trait.HOLDS_JOBS),
    "jobs.looping": Entry(Trait.FAILS_JOBS),
    "jobs.moved": Entry(Trait.FAILS_JOBS),
    "jobs.overlong": Entry(Trait.BLAMES_WORKERS, Trait.HOLDS_JOBS),
    "jobs.postponed": Entry(),
    "jobs.retrying": Entry(Trait.FAILS_JOBS),
    "jobs.stalled": Entry(Trait.BLAMES_WORKERS, Trait.HOLDS_JOBS),
    "jobs.stalling": Entry(Trait.EXPLAINS_FAILURES, Trait.FAILS_JOBS),
    "jobs.starved": Entry(Trait.BLAMES_WORKERS, Trait.ONLY_DELAYS, Trait.HOLDS_JOBS),
    "keys.evicted": Entry(Trait.LOST_JOBS),
    "keys.flushed": Entry(Trait.LOST_JOBS),
    "load.costly": Entry(),
    "load.polling": Entry(),
    "member.damaged": Entry(),
    "member.empty": Entry(),
    "member.foreign": Entry(),
    "member.stopped": Entry(Trait.RISK),
    "member.undecided": Entry(),
    "member.unsaved": Entry(),
    "memory.buffers": Entry(Trait.RISK),
    "memory.fragmented": Entry(),
    "memory.killed": Entry(),
    "node.kubelet": Entry(),
    "node.returned": Entry(),
    "node.silent": Entry(),
    "node.unreachable": Entry(),
    "node.unwell": Entry(),
    "password.changed": Entry(),
    "pod.archiver": Entry(Trait.RISK),
    "pod.container": Entry(),
    "pod.crash": Entry(),
    "pod.image": Entry(),
    "pod.not_made": Entry(),
    "pod.restoring": Entry(),
    "pod.unready": Entry(),
    "pod.unscheduled": Entry(),
    "pod.volumes": Entry(),
    "pod.waiting": Entry(),
    "probe.liveness": Entry(),
    "probe.startup": Entry(),
    "queue.backlog": Entry(Trait.BLAMES_WORKERS, Trait.ONLY_DELAYS, Trait.HOLDS_JOBS),
    "queue.concurrency": Entry(Trait.BLAMES_WORKERS, Trait.ONLY_DELAYS, Trait.NO_FETCH),
    "queue.limited": Entry(Trait.ONLY_DELAYS, Trait.NO_FETCH),
    "queue.paused": Entry(Trait.HOLDS_JOBS),
    "queues.abandoned": Entry(Trait.RISK, Trait.SETTING, Trait.NEEDS_ALL_QUEUES),
    "repeat.legacy": Entry(Trait.SETTING),
    "restore.undone": Entry(Trait.NEEDS_ALL_QUEUES),
    "scripts.failing": Entry(),
    "server.emptied": Entry(Trait.LOST_JOBS),
    "set.missing": Entry(),
    "set.scaled_down": Entry(),
    "volume.filling": Entry(Trait.RISK),
    "workers.busy": Entry(Trait.BLAMES_WORKERS, Trait.ONLY_DELAYS, Trait.NO_FETCH),
    "workers.clock": Entry(Trait.BLAMES_WORKERS, Trait.NO_FETCH),
    "workers.crashing": Entry(Trait.FAILS_JOBS),
    "workers.idle": Entry(Trait.BLAMES_WORKERS, Trait.NO_FETCH),
    "workers.none": Entry(Trait.NO_FETCH),
    "workers.prefix": Entry(Trait.BLAMES_WORKERS, Trait.NO_FETCH),
    "workers.refused": Entry(Trait.NO_FETCH),
    "workers.release": Entry(Trait.BLAMES_WORKERS, Trait.NO_FETCH),
    "workers.replica": Entry(Trait.BLAMES_WORKERS, Trait.NO_FETCH),
    "workers.scheduler": Entry(Trait.BLAMES_WORKERS, Trait.NO_FETCH),
    "workers.timeout": Entry(),
    "writes.paused": Entry(Trait.STOPS_WRITES),
}
"""The findings of the rules in `health/doctor/`."""

_OF_QUEUE_CHECK = {
    "deduplication.stale": Entry(Trait.NEEDS_ALL_KEYS),
    "flows.orphaned": Entry(),
    "flows.stuck": Entry(),
    "ids.behind": Entry(Trait.LOST_JOBS),
    "jobs.conflict": Entry(),
    "jobs.displaced": Entry(),
    "jobs.failed_unlisted": Entry(Trait.NEEDS_WHOLE_LISTS),
    "jobs.missing": Entry(Trait.NEEDS_WHOLE_LISTS),
    "jobs.orphaned": Entry(Trait.NEEDS_ALL_KEYS, Trait.NEEDS_WHOLE_LISTS),
    "jobs.stranded": Entry(),
    "jobs.twice": Entry(Trait.NEEDS_WHOLE_LISTS),
    "keys.leaked": Entry(Trait.NEEDS_ALL_KEYS),
    "keys.type": Entry(),
    "schedulers.dead": Entry(),
    "schedulers.duplicate": Entry(),
    "schedulers.overdue": Entry(),
}
"""Key inconsistencies that `queues check` also reports."""

_OF_VERIFY = {
    "bullmq.events": Entry(Trait.SETTING, formerly="events.large"),
    "bullmq.formats": Entry(Trait.RISK, Trait.SETTING, formerly="jobs.older"),
    "bullmq.release": Entry(Trait.RISK, Trait.SETTING),
    "bullmq.retention": Entry(Trait.SETTING, formerly="jobs.kept"),
    "clients": Entry(formerly="clients.limit"),
    "cluster.claim": Entry(Trait.RISK, Trait.SETTING, formerly="claim.differs"),
    "cluster.drift": Entry(Trait.SETTING, formerly="drift"),
    "cluster.image": Entry(Trait.SETTING, formerly="image.other"),
    "cluster.lost_node": Entry(Trait.RISK, Trait.SETTING),
    "cluster.monitor": Entry(Trait.SETTING, formerly="monitor.broken"),
    "cluster.placement": Entry(Trait.RISK, Trait.SETTING),
    "cluster.service": Entry(formerly="service.broken"),
    "configuration": Entry(Trait.SETTING, formerly="settings.changed"),
    "keys.expiry": Entry(formerly="keys.stray"),
    "memory.maxmemory": Entry(Trait.RISK, Trait.SETTING, formerly="maxmemory.unset"),
    "memory.overcommit": Entry(Trait.SETTING, formerly="memory.fork"),
    "memory.policy": Entry(Trait.RISK, Trait.SETTING, formerly="policy.changed"),
    "memory.room": Entry(Trait.RISK, Trait.SETTING),
    "memory.used": Entry(Trait.RISK, Trait.NEEDS_ALL_QUEUES, formerly="memory.full"),
    "metrics": Entry(Trait.SETTING, formerly="exporter.silent"),
    "persistence.appendfsync": Entry(Trait.RISK, Trait.SETTING, formerly="aof.fsync"),
    "persistence.appendonly": Entry(Trait.RISK, Trait.SETTING, formerly="aof.off"),
    "persistence.disk": Entry(Trait.RISK, formerly="disk.room"),
    "persistence.folder": Entry(),
    "persistence.fsync": Entry(Trait.RISK, formerly="aof.slow_disk"),
    "persistence.lasting": Entry(Trait.RISK, Trait.SETTING),
    "persistence.loaded": Entry(),
    "persistence.rewrite": Entry(Trait.RISK, formerly="aof.rewrite"),
    "persistence.snapshots": Entry(),
    "persistence.write": Entry(Trait.STOPS_WRITES, formerly="aof.write"),
    "ping": Entry(Trait.STOPS_WRITES, formerly="server.reply"),
    "quota": Entry(),
    "replicas": Entry(Trait.STOPS_WRITES),
    "role": Entry(Trait.STOPS_WRITES, formerly="server.role"),
    "sentinel.master": Entry(),
    "sentinel.password": Entry(Trait.SETTING),
    "sentinel.quorum": Entry(Trait.RISK),
    "sentinel.replicas": Entry(Trait.RISK),
    "slots.names": Entry(),
    "slots.reached": Entry(),
    "slots.served": Entry(),
}
"""The checks of `verify` that can fail. Doctor reports them under the same ids."""

_OF_WATCH = {
    "archiver.lost": Entry(),
    "jobs.delayed_pileup": Entry(),
    "jobs.lost": Entry(),
    "jobs.name_failing": Entry(Trait.FAILS_JOBS),
    "jobs.not_restored": Entry(),
    "jobs.restored": Entry(),
    "jobs.slow": Entry(),
    "producer.stopped": Entry(),
    "replica.lost": Entry(),
    "schedulers.gone": Entry(),
    "server.failover": Entry(),
    "server.flushed": Entry(),
    "server.restarted": Entry(),
    "server.unreachable": Entry(),
    "watch.digest": Entry(),
    "watch.heartbeat": Entry(),
    "watch.spec": Entry(),
}
"""The findings and events that only `watch` reports, since they need history."""

REPORTED_BY_DOCTOR: Mapping[str, Entry] = {**_OF_DOCTOR, **_OF_QUEUE_CHECK, **_OF_VERIFY}

CATALOG: Mapping[str, Entry] = {**REPORTED_BY_DOCTOR, **_OF_WATCH}
"""All findings by ID, except log findings, which are declared in `logs/table/`."""


def ids_with(trait: Trait) -> frozenset[str]:
    """Return the ids of the findings that have a trait."""
    return frozenset(name for name, entry in CATALOG.items() if trait in entry.traits)
