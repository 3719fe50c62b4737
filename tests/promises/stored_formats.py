"""Every format that Sturdis stores, and where its shape comes from; docs/releasing.md.

Types and versions are named as `MODULE:NAME` below `sturdis`.
"""

import pkgutil
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from tests.promises import shapes, written_shapes


class Format(NamedTuple):
    """A kind of file, backup object or Redis value with one version number."""

    modules: str
    """The modules that write it or check its version, separated by spaces."""
    types: str | Mapping[str, str] = {}
    """The type that it is decoded as. Several parts have a type each, by a name for the part."""
    version: str = ""
    """The constant with its newest version. Otherwise that is the default of the field `format`."""
    written: Callable[..., Iterable[str]] | None = None
    """For data that is built without a type: has the code write it, and yields its shape."""

    def types_by_path(self):
        """Return its types, by the path at which the shape of each begins."""
        if isinstance(self.types, str):
            return {"": resolve(self.types)}
        return {f".{part}": resolve(name) for part, name in self.types.items()}


FIRST = "formats:FIRST"

FORMATS = {
    # Backups in both modes
    "backup-marker": Format(
        "archive.segments archive.stores.key_periods archive.stream.writer.archiver",
        {"marker": "archive.layout:Marker", "keys": "archive.stores.key_periods:_Marker"},
        version="archive.stores.key_periods:ENCRYPTED",
    ),
    "backup-lease": Format("archive.lease", "archive.lease:ArchiverRecord"),
    "backup-proof": Format("archive.segments", "archive.layout:Proof", "archive.layout:VERSION"),
    # Backups in replication mode
    "backup-stream": Format(
        "archive.layout archive.stream.loss.shrinkage archive.stream.writer.merging"
        " archive.stream.writer.session archive.stream.writer.stamps"
        " archive.stream.writer.succession restore.snapshot",
        {"segment": "archive.layout:SegmentHead", "snapshot": "archive.layout:SnapshotRecord"},
        version="archive.layout:VERSION",
        written=written_shapes.stream_object_names,
    ),
    "backup-damage": Format("archive.stream.damage", "archive.stream.damage:Damage"),
    "backup-lost-jobs": Format(
        "archive.stream.loss.review",
        "archive.stream.loss.review:Review",
        version="archive.stream.loss.review:WITH_DELETIONS",
    ),
    "backup-accident-index": Format(
        "archive.stream.loss.accident_index", "archive.stream.loss.accident_index:Part"
    ),
    # Backups in export mode
    "backup-exports": Format(
        "archive.exports.inventory archive.exports.ledger.accidents archive.exports.records"
        " archive.exports.storage",
        "archive.exports.records:Record",
        written=written_shapes.export_object_names,
    ),
    "journal": Format(
        "archive.exports.journal.segments",
        {
            "header": "archive.exports.journal.segments:Header",
            "block": "archive.exports.journal.segments:Block",
        },
        version="archive.exports.journal.segments:VERSION",
        written=written_shapes.journal_object_names,
    ),
    # Jobs and queues
    "export-file": Format(
        "jobs.export_format queues.undo_file",
        {
            "header": "jobs.export_format:Header",
            "end": "jobs.export_format:End",
            "queue": "jobs.export_format:QueueLine",
            "scheduler": "jobs.export_format:SchedulerLine",
            "key": "jobs.export_format:KeyLine",
            "job": "jobs.export_format:JobLine",
            "kept": "jobs.export_format:KeptLine",
            "fix": "jobs.export_format:FixLine",
        },
        version="jobs.export_format:WHOLE_FORMAT",
        written=written_shapes.export_lines,
    ),
    "pause-note": Format("bullmq.queues jobs.pausing", "bullmq.queues:Pause", FIRST),
    "removal-record": Format("jobs.history", written=written_shapes.removal_record),
    "queues.log": Format("queues.log", written=written_shapes.queue_log),
    "new-ids": Format("queues.restore", written=written_shapes.new_ids),
    # watch
    "activity.json": Format("watch.observer", "watch.observer:Stored"),
    "state.json": Format("watch.state", "watch.state:State"),
    "silence.json": Format("watch.silence", "watch.silence:_Silence"),
    "history.db": Format(
        "watch.history", {"notice": "watch.notices:Notice"}, written=written_shapes.watch_history
    ),
    # Data directories and the user's state directory
    "server.json": Format("copy.folder local.data_folder servers", "servers:ServerRecord"),
    "sturdis.lock": Format("local.data_folder", "local.data_folder:Holder"),
    "sentinel.json": Format("up.sentinel.layout", "up.sentinel.layout:Parts"),
    "replication-stamp": Format("aof.stamp", written=written_shapes.replication_stamp),
    "repair-marker": Format("repair.folder repair.markers", "repair.markers:Marker"),
    "copy-note": Format("copy.server", "copy.server:_StoredNote"),
    "local-server": Format("local.running target", "target:RunningUp"),
    "known-backup": Format("local.archives", "local.archives:KnownArchive"),
    "server-binary": Format("local.programs", "local.programs:_Entry"),
    # Drills
    "drill-scenario": Format("spec.document", "drill.scenario:Scenario", FIRST),
    "drill-run": Format("drill.report drill.store", "drill.report:StoredRun"),
    "drill-survey": Format("drill.store", "drill.events:Survey"),
    "drill-events": Format("drill.events drill.load.log", "drill.events:Event", FIRST),
    "drill-undo": Format("drill.journal drill.undo", "drill.undo:Entry", FIRST),
    # Deployments and migrations
    "sturdis.yaml": Format("spec.document spec.environments", "spec:Spec", FIRST),
    "rendered.sha256": Format("gitops.run gitops.tree", written=written_shapes.tree_checksums),
    "helm-record": Format("gitops.chart kubernetes.helm", "kubernetes.helm:Installed", FIRST),
    "migration-marker": Format("migrate.plan migrate.server", "migrate.plan:Note"),
    "migration-service": Format("migrate.services", written=written_shapes.former_service),
}

NOT_STORED = {
    "output for people or other programs": """
        bullmq.connection cli.queues.job cli.shared.output cli.spec render.board render.dashboard
        spec.schema spec.show verify.checks.lost_node watch.delivery watch.message""",
    "requests to Kubernetes, Redis or a child process": """
        drill.load.process kubernetes.api kubernetes.credentials kubernetes.session queues.board
        restore.maintenance verify.redis_target""",
    "only in memory, or deleted before the command exits": """
        archive.exports.ledger.book archive.stores.contract archive.stores.store
        archive.stream.loss.census archive.stream.loss.expiries bullmq.events doctor.logs.consoles
        jobs.spill queues.data_filter restore.transfer spec.overrides""",
    "data in BullMQ's or Redis' own format": """
        bullmq.schedulers jobs.restore.conflicts local.aof_guard""",
    "the position of a kept copy, which is three numbers that its sample covers": "local.kept",
    "helpers that write for other modules": "formats local.files",
}
"""The modules that encode or write data, but have no stored format, by the reason."""

PARTIAL_TYPES = (
    "formats:_Versioned",  # only the version of any format
    "jobs.export_format:_Version",  # the first look at a line, which then gets its full type
)
"""Types that decode only a part of a format that is listed above."""


def resolve(name):
    """Return the object that a name stands for."""
    return pkgutil.resolve_name(f"sturdis.{name}")


def entries(build):
    """Yield the lines of `shapes.txt` for the installed Sturdis."""
    written = written_shapes.Written(build)
    for name, stored in FORMATS.items():
        yield from (f"{name} {fact}" for fact in _shape(stored, written))


def _shape(stored, written):
    types = stored.types_by_path()
    for path, annotation in types.items():
        yield from shapes.of_type(annotation, path)
    if stored.written:
        yield from stored.written(written)
    if stored.version:
        yield f"{shapes.VERSION} {resolve(stored.version)}"
    elif "" in types:
        yield f"{shapes.VERSION} {shapes.default_version(types[''])}"
