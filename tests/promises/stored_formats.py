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


FIRST = "model.formats:FIRST_VERSION"

FORMATS = {
    # Backups in both modes
    "backup-marker": Format(
        "data.archive.records.segments data.archive.stores.key_periods"
        " data.archive.stream.writer.archiver",
        {
            "marker": "data.archive.layout:ArchiveMarker",
            "keys": "data.archive.stores.key_periods:_Marker",
        },
        version="data.archive.stores.key_periods:ENCRYPTED_FORMAT",
    ),
    "backup-lease": Format(
        "data.archive.process.lease", "data.archive.process.lease:ArchiverRecord"
    ),
    "backup-deployment": Format(
        "data.archive.ownership.records", "data.archive.ownership.records:DeploymentRecord"
    ),
    "backup-token": Format(
        "data.archive.ownership.records", "data.archive.ownership.records:RollCallToken"
    ),
    "backup-outdated": Format(
        "data.archive.outdated.reports data.restore.outdated.comparing",
        {
            "report": "data.archive.outdated.reports:RestartReport",
            "contents": "data.archive.outdated.reports:_Contents",
        },
        FIRST,
    ),
    "backup-proof": Format(
        "data.archive.records.segments",
        "data.archive.layout:RestoreTestResult",
        "data.archive.layout:VERSION",
    ),
    "backup-restores": Format(
        "data.archive.records.restores model.auto_restore",
        {
            "auto": "model.auto_restore:AutoRestore",
            "blocked": "data.archive.records.restores:_StuckItemsRecord",
            "timeline": "data.archive.records.restores:Timeline",
        },
        FIRST,
    ),
    "backup-account": Format(
        "data.archive.records.accounts", "data.archive.records.accounts:_StoredAccount", FIRST
    ),
    "backup-replays": Format(
        "data.archive.records.replays", "data.archive.records.replays:ReplayRecord", FIRST
    ),
    "backup-receipt": Format(
        "data.archive.records.receipts", "data.archive.records.receipts:RestoreReceipt", FIRST
    ),
    # Backups in replication mode
    "backup-stream": Format(
        "data.archive.layout data.archive.stream.loss.loss_detection "
        "data.archive.stream.writer.merging"
        " data.archive.stream.writer.handshake"
        " data.archive.stream.writer.session data.archive.stream.writer.stamps"
        " data.archive.stream.writer.succession data.restore.snapshot",
        {
            "segment": "data.archive.layout:StreamSegmentHeader",
            "snapshot": "data.archive.stream.chain_start:ChainStartRecord",
        },
        version="data.archive.layout:VERSION",
        written=written_shapes.stream_object_names,
    ),
    "backup-damage": Format(
        "data.archive.stream.damage", "data.archive.stream.damage:DamageRecord"
    ),
    "backup-lost-jobs": Format(
        "data.archive.stream.loss.review data.archive.stream.loss.review_state",
        "data.archive.stream.loss.review_state:LossReview",
        version="data.archive.stream.loss.review:DELETIONS_FORMAT_VERSION",
    ),
    "backup-accident-index": Format(
        "data.archive.stream.loss.deletion_index",
        "data.archive.stream.loss.deletion_index:IndexPart",
    ),
    # Backups in export mode
    "backup-exports": Format(
        "data.archive.exports.inventory data.archive.exports.review.recording"
        " data.archive.exports.records data.archive.exports.storage",
        "data.archive.exports.records:ExportRecord",
        written=written_shapes.export_object_names,
    ),
    "backup-export-deltas": Format(
        "data.archive.exports.deltas data.archive.exports.last_export",
        {
            "marker": "data.archive.exports.records:ExportsMarker",
            "record": "data.archive.exports.records:ExportRecord",
        },
        version="data.archive.exports.records:DELTA_FORMAT",
        written=written_shapes.export_delta,
    ),
    "journal": Format(
        "data.archive.exports.journal.segments data.archive.exports.journal.history",
        {
            "header": "data.archive.exports.journal.segments:SegmentHeader",
            "block": "data.archive.exports.journal.segments:JournalBlock",
        },
        version="data.archive.exports.journal.segments:VERSION",
        written=written_shapes.journal_object_names,
    ),
    # Jobs and queues
    "export-file": Format(
        "access.bullmq.export_format queues.undo_file",
        {
            "header": "access.bullmq.export_format:ExportHeader",
            "end": "access.bullmq.export_format:ExportFooter",
            "queue": "access.bullmq.export_format:QueueLine",
            "scheduler": "access.bullmq.export_format:SchedulerLine",
            "key": "access.bullmq.export_format:KeyLine",
            "job": "access.bullmq.export_format:JobLine",
            "kept": "access.bullmq.export_format:UnchangedJobsLine",
            "fix": "access.bullmq.export_format:FixLine",
        },
        version="access.bullmq.export_format:FULL_EXPORT_FORMAT",
        written=written_shapes.export_lines,
    ),
    "pause-note": Format(
        "model.bullmq.queues access.bullmq.pausing", "model.bullmq.queues:PauseRecord", FIRST
    ),
    "removal-record": Format("access.bullmq.history", written=written_shapes.removal_record),
    "queues.log": Format("queues.log", written=written_shapes.queue_log),
    "new-ids": Format("queues.restore", written=written_shapes.new_ids),
    # watch
    "activity.json": Format(
        "health.watch.observe.observer", "health.watch.observe.observer:ActivityFile"
    ),
    "state.json": Format("health.watch.state", "health.watch.state:WatchState"),
    "silence.json": Format("health.watch.notify.silence", "health.watch.notify.silence:_Silence"),
    "watch-state": Format(
        "health.watch.remote.snapshot health.watch.remote.storage",
        "health.watch.remote.snapshot:StateSnapshot",
    ),
    "watch-lease": Format("health.watch.remote.lease", "health.watch.remote.lease:WatcherLease"),
    "watch-standby": Format("health.watch.remote.lease", "health.watch.remote.lease:StandbyToken"),
    "history.db": Format(
        "health.watch.history",
        {"notice": "health.watch.notices:Notice"},
        written=written_shapes.watch_history,
    ),
    # Data directories and the user's state directory
    "server.json": Format(
        "data.shared.copy_folder access.local.data_folder model.servers",
        "model.servers:ServerRecord",
    ),
    "sturdis.lock": Format("access.local.data_folder", "access.local.data_folder:LockHolder"),
    "sentinel.json": Format("deploy.up.sentinel.layout", "deploy.up.sentinel.layout:GroupLayout"),
    "replication-stamp": Format("model.aof.stamp", written=written_shapes.replication_stamp),
    "repair-marker": Format(
        "data.repair.folder data.repair.markers", "data.repair.markers:RepairMarker"
    ),
    "local-server": Format(
        "access.local.server_registry model.target", "model.target:RunningLocalServer"
    ),
    "stop-report": Format(
        "access.local.server_registry", "access.local.server_registry:_StopFailure", FIRST
    ),
    "known-backup": Format("access.local.archives", "access.local.archives:KnownArchive"),
    "server-binary": Format("access.local.binary_records", "access.local.binary_records:_Entry"),
    # Drills
    "drill-scenario": Format("model.spec.document", "drill.scenario:Scenario", FIRST),
    "drill-run": Format("drill.report drill.store", "drill.report:StoredRun"),
    "drill-survey": Format("drill.store", "drill.events:JobScan"),
    "drill-events": Format("drill.events drill.load.log", "drill.events:Event", FIRST),
    "drill-undo": Format("drill.journal drill.undo", "drill.undo:UndoJournalEntry", FIRST),
    # Deployments and migrations
    "sturdis.yaml": Format("model.spec.document model.spec.environments", "model.spec:Spec", FIRST),
    "rendered.sha256": Format(
        "deploy.gitops.run deploy.gitops.tree", written=written_shapes.tree_checksums
    ),
    "helm-record": Format(
        "deploy.gitops.chart access.kubernetes.helm",
        "access.kubernetes.helm:ReleaseOverrides",
        FIRST,
    ),
    "migration-marker": Format(
        "data.migrate.plan data.migrate.server", "data.migrate.plan:MigrationMarker"
    ),
    "migration-service": Format("data.migrate.services", written=written_shapes.former_service),
}

NOT_STORED = {
    "output for people or other programs": """
        cli.queues.job cli.shared.output cli.spec health.verify.checks.lost_node
        health.watch.notify.delivery health.watch.notify.message model.bullmq.connection
        model.render.board model.render.dashboard model.spec.schema model.spec.show
        model.spec.inline_yaml deploy.apply.comparison.selectors text.redaction
        deploy.gitops.helm.skeleton""",
    "requests to Kubernetes, Redis or a child process": """
        access.kubernetes.api access.kubernetes.credentials access.kubernetes.session
        access.bullmq.restore.destination data.history.replay_rules protect.backup model.pod_caller
        cli.protect.backup_child
        data.restore.maintenance drill.load.process health.verify.write_tests queues.board""",
    "only in memory, or deleted before the command exits": """
        access.bullmq.spill data.archive.exports.review.period data.ledger.lines
        data.archive.stores.contract data.history.query
        data.archive.stores.caching_store data.archive.stores.store
        data.archive.stream.loss.job_inventory data.archive.stream.writer.resync_gate
        data.archive.stream.loss.expiries data.restore.transfer health.doctor.logs.consoles
        model.bullmq.events model.spec.overrides queues.data_filter
        deploy.apply.comparison.dependents""",
    "data in BullMQ's or Redis' own format": """
        access.bullmq.restore.conflicts access.local.aof_guard model.bullmq.schedulers""",
    "the position of a kept copy, three numbers that its sample covers": (
        "access.local.presync_backups"
    ),
    "a random ID, which is only compared": "data.archive.status.observing",
    "helpers that write for other modules": "model.formats access.local.files",
}
"""The modules that encode or write data, but have no stored format, by the reason."""

PARTIAL_TYPES = (
    "model.formats:_Versioned",  # only the version of any format
    "access.bullmq.export_format:_Version",  # the first look at a line, before its type is known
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
        yield from shapes.describe_type(annotation, path)
    if stored.written:
        yield from stored.written(written)
    if stored.version:
        yield f"{shapes.VERSION} {resolve(stored.version)}"
    elif "" in types:
        yield f"{shapes.VERSION} {shapes.default_version(types[''])}"
