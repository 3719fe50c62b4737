"""Describes a restart's differences, with the commands that correct them."""

import dataclasses
from collections.abc import Iterator, Sequence

from msgspec import Struct

from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.outdated.differences import Difference
from sturdis.data.archive.outdated.reports import RestartReport
from sturdis.data.archive.records.losses import build_target_address
from sturdis.model import address
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.text import units

MAX_QUEUES_SHOWN = 5

_FIXED_DESCRIPTIONS = {
    "replaced": "had been replaced by a newer job",
    "missing": "is missing, and an older job ran in its place",
    "removed": "had been removed, or had finished",
    "held": "lacks the job that keepLastIfActive held behind it",
    "settings": "had another global concurrency or rate limit",
}


class DifferenceSummary(Struct, frozen=True, kw_only=True):
    """A difference, as `archive status --json` shows it."""

    prefix: str
    queue: str
    db: int
    kind: str
    id: str
    new_id: str | None
    is_certain: bool
    is_in_flow: bool
    description: str
    command: str | None

    @property
    def queue_name(self) -> str:
        """The queue's name for a listing."""
        return Queue(self.prefix, self.queue, self.db or None).short_name


class RestartSummary(Struct, frozen=True, kw_only=True):
    """A report, as `archive status --json` shows it."""

    id: str
    time_ms: int
    is_certain: bool
    """Whether the differences fail the status."""
    description: str
    command: str
    accept_command: str
    undo_command: str | None
    differences: Sequence[DifferenceSummary]
    omitted: int
    is_rollback: bool
    repeated: int
    early_jobs: Sequence[str]
    corrected: int
    unknown: str
    list_command: str = ""
    """The command that lists the `repeated` jobs."""

    @property
    def is_open(self) -> bool:
        """Whether there is anything to correct or acknowledge."""
        return bool(self.differences or self.omitted)

    @property
    def _restart(self) -> str:
        return f"the restart at {format_time_ms(self.time_ms)}" if self.time_ms else "a restart"

    def describe_repeats(self) -> str:
        """Return how many jobs run again, or an empty string if none is known to."""
        jobs = units.pluralize(self.repeated, "job")
        clause = f"{self._restart} brought back at least {jobs} that had finished or been removed"
        return clause if self.repeated else ""

    def iter_notes(self) -> Iterator[str]:
        """Yield the facts that need no action."""
        restart = self._restart
        if self.corrected:
            count = units.pluralize(self.corrected, "difference")
            yield f"corrected {count} after {restart}. To undo that, run:\n  {self.undo_command}"
        if self.repeated:
            listing = f". To list them, run:\n  {self.list_command}" if self.list_command else ""
            yield self.describe_repeats() + listing
        elif self.is_rollback and not self.is_open:
            yield f"{restart} loaded older data, so finished or removed jobs may have run"
        if self.early_jobs:
            names = units.format_list(
                [*map(units.make_printable, self.early_jobs)], MAX_QUEUES_SHOWN
            )
            yield f"after {restart}, these jobs ran before the time they were delayed to: {names}"
        if self.unknown:
            yield f"it is unknown whether {restart} undid other changes: {self.unknown}"


def summarize(report: RestartReport, advice: BackupCommandBuilder) -> RestartSummary:
    """Describe a report."""
    queues = dict.fromkeys(difference.queue for difference in report.differences)
    target = build_target_address(advice.target, queues) if queues else advice.target
    into = (target, *advice.options)

    def build_restore_command(report_id: str) -> str:
        return DEFAULT_COMMANDS.sturdis(
            "restore", advice.store, "--into", *into, "--loss", report_id
        )

    command = build_restore_command(report.id)
    count = units.pluralize(len(report.differences) + report.omitted, "difference")
    if queues:
        count += f" in {units.format_list([q.short_name for q in queues], MAX_QUEUES_SHOWN)}"
    restart = "came back with older data" if report.is_rollback else "restarted"
    unknown = "the comparison has not finished" if report.is_pending else report.unknown
    if report.has_failed:
        unknown += f". To compare again, run:\n  {command}"
    return RestartSummary(
        id=report.id,
        time_ms=report.noticed_ms,
        is_certain=report.is_failing,
        description=f"the server {restart} at {format_time_ms(report.noticed_ms)}, and has {count}",
        command=command,
        accept_command=DEFAULT_COMMANDS.sturdis(
            "archive", "accept", advice.store, "--loss", report.id
        ),
        undo_command=build_restore_command(report.create_undo().id) if report.corrected else None,
        differences=[
            DifferenceSummary(
                prefix=item.queue.prefix,
                queue=item.queue.name,
                db=item.queue.db or 0,
                kind=item.kind,
                id=item.id,
                new_id=item.new_id or None,
                is_certain=item.is_certain,
                is_in_flow=item.is_in_flow,
                description="was corrected" if report.kind == "undo" else _describe(item),
                command=command if item.is_correctable else _build_flow_command(item, advice),
            )
            for item in sorted(report.differences, key=lambda item: item.is_harmless)
        ],
        omitted=report.omitted,
        is_rollback=report.is_rollback,
        repeated=report.repeated,
        early_jobs=report.early_jobs,
        corrected=report.corrected,
        unknown=unknown,
        list_command=advice.suggest_listing(report.id) if report.repeated_jobs else "",
    )


def _describe(difference: Difference) -> str:
    if difference.is_cancelled:
        return "seems to have been removed since the restart. Restore the loss, then correct this"
    before = "active" if difference.was_active else difference.state_before
    if difference.kind == "pause":
        return "is running, but was paused" if before else "is paused, but had been resumed"
    if difference.kind == "scheduler":
        if difference.version:
            return "repeats a run that had already started"
        return "had another schedule or job template" if before else "had been removed"
    if difference.kind in _FIXED_DESCRIPTIONS or difference.version is None:
        return _FIXED_DESCRIPTIONS[difference.kind]
    if before == difference.version.state:
        return "had another due time, priority, data or number of attempts"
    return f"is {difference.version.state}, but was {before}"


def _build_flow_command(difference: Difference, advice: BackupCommandBuilder) -> str | None:
    """Return the `queues` command for a job in a flow, since it also updates the job's parent."""
    state = difference.version.state if difference.version else ""
    if difference.kind != "changed" or difference.state_before != "waiting":
        return None
    if (
        state not in (*FINISHED_STATES, "delayed")
        or difference.has_conflict
        or difference.was_active
    ):
        return None
    queue = difference.queue
    target = build_target_address(advice.target, [queue])
    if queue.db and address.has_scheme(target):
        target = str(
            dataclasses.replace(address.parse(target).with_userinfo_as_username(), db=queue.db)
        )
    verb = "promote" if state == "delayed" else "retry"
    options = (*advice.options, *(("--state", state) if state == "completed" else ()))
    return Commands(address=target).sturdis(f"queues {verb}", queue.base, difference.id, *options)
