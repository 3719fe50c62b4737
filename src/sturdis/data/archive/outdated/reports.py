"""Stores the comparison for each restart. See docs/archive-format.md#restores.

A report is read at every check, so the jobs' contents are in a separate object. All functions can
raise `archive.store`.
"""

from collections.abc import Container, Mapping
from functools import partial
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.outdated.differences import Difference, QueueItem
from sturdis.data.archive.records import restores
from sturdis.data.archive.records.losses import short_id
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError
from sturdis.model import formats
from sturdis.model.bullmq.queues import Queue

ReportKind = Literal["outdated", "undo"]


class RestartReport(Struct, frozen=True, kw_only=True):
    """The open differences after one restart, or the changes that undo their correction."""

    format: int = formats.FIRST_VERSION
    kind: ReportKind = "outdated"
    point: str
    """The last chain or export before the restart. For an undo, the ID of the corrected report."""
    restart_ms: int
    """The earliest time at which the new server can have accepted a write."""
    noticed_ms: int
    run_ids: tuple[str, ...] = ()
    is_pending: bool = False
    has_failed: bool = False
    is_rollback: bool = False
    """Whether the server is known to have come back with older data."""
    differences: tuple[Difference, ...] = ()
    omitted: int = 0
    """How many more differences there were than a report can hold."""
    repeated: int = 0
    """How many finished or removed jobs are known to run again, and are no difference."""
    repeated_jobs: tuple[tuple[Queue, str], ...] = ()
    """The queue and ID of each. 0.7.0 only counted them."""
    early_jobs: tuple[str, ...] = ()
    """The queue and ID of jobs that have run, although the backup has them as not yet due."""
    corrected: int = 0
    unknown: str = ""
    """What could not be compared, and why."""

    @property
    def id(self) -> str:
        """The ID that `--loss` accepts."""
        return short_id(f"{self.kind} {self.point}")

    @property
    def is_failing(self) -> bool:
        """Whether the report fails the status."""
        has_effect = self.omitted > 0 or any(not item.is_harmless for item in self.differences)
        return self.is_rollback and has_effect

    def find_unsafe_resumes(self, corrected: Container[Difference] = ()) -> set[Difference]:
        """Return the resumes that could run a finished or removed job, even after `corrected`."""
        queues_with_repeats = {
            item.queue
            for item in self.differences
            if item.kind in ("finished", "removed") and not (item.is_harmless or item in corrected)
        }
        return {
            item
            for item in self.differences
            if item.kind == "pause"
            and not item.state_before
            and (self.omitted or item.queue in queues_with_repeats)
        }

    def create_undo(self) -> "RestartReport":
        """Return an empty report for the changes that undo this one's corrections."""
        return RestartReport(
            kind="undo",
            point=self.id,
            run_ids=self.run_ids,
            restart_ms=self.restart_ms,
            noticed_ms=self.noticed_ms,
        )


class _Contents(Struct, frozen=True):
    items: Mapping[str, QueueItem]
    format: int = formats.FIRST_VERSION


def list_reports(store: Store, kind: ReportKind = "outdated") -> list[RestartReport]:
    """Return the reports of one kind, oldest first. An unreadable one says so in `unknown`."""
    reports = []
    for name, size in listings.list_prefix(store, f"{layout.RESTORES_PREFIX}{kind}-"):
        read = partial(restores.read_record, store, name, RestartReport)
        report = listings.read_once(store, (name, size), read, _is_closed)
        unknown = f"{name} is damaged, or needs another encryption key"
        reports.append(
            report or RestartReport(point=name, restart_ms=0, noticed_ms=0, unknown=unknown)
        )
    return sorted(reports, key=lambda report: report.noticed_ms)


def _is_closed(report: RestartReport | None) -> bool:
    if report is None or report.kind == "undo":
        return False
    return not (report.is_pending or report.differences or report.omitted)


def save(store: Store, report: RestartReport, items: Mapping[str, QueueItem] | None = None) -> None:
    """Store a report, and optionally the backup's side of each difference, by its key."""
    if items:
        store.upload(_build_name("contents", report), restores.encode_record(_Contents(items)))
    store.upload(_build_name(report.kind, report), restores.encode_record(report))


def load_items(store: Store, report: RestartReport) -> Mapping[str, QueueItem]:
    """Return the items that were saved with a report, or raise `archive.damaged`."""
    if not report.differences:
        return {}
    name = _build_name("contents", report)
    contents = restores.read_record(store, name, _Contents)
    if contents is None or any(item.key not in contents.items for item in report.differences):
        raise ArchiveError(
            "archive.damaged",
            "cannot read the jobs from before the restart, so nothing was changed",
            why=f"{name} is missing or damaged, or needs another encryption key",
            do="pass the key, or correct the jobs that `archive status` lists in your application",
        )
    return contents.items


def acknowledge(store: Store, report: RestartReport) -> None:
    """Close all of a report's differences."""
    save(store, replace(report, differences=(), omitted=0))


def remove(store: Store, report: RestartReport) -> None:
    """Delete a report and its items."""
    store.remove(_build_name("contents", report))
    store.remove(_build_name(report.kind, report))


def _build_name(prefix: str, report: RestartReport) -> str:
    return f"{layout.RESTORES_PREFIX}{prefix}-{report.id}{layout.RECORD_SUFFIX}"
