"""Splits an export of lost jobs so that unfinished jobs can be restored first."""

from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.access.bullmq import export_format, restore_file
from sturdis.access.bullmq.export_file import TMPDIR_ADVICE, translate_write_errors
from sturdis.access.bullmq.export_format import ORPHANED, JobLine, QueueLine, QueueRecord
from sturdis.access.bullmq.restore.conflicts import get_job_key
from sturdis.access.bullmq.restore_file import ExportSummary, get_line_queue
from sturdis.data.ledger.rollbacks import identify_job
from sturdis.data.restore.auto import jobs
from sturdis.data.restore.queues.pauses import DEFAULT_PAUSE_VERSION
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue


class SplitExport(Struct):
    """The two parts of a split export file, with their job counts."""

    urgent: Path
    """File containing settings, schedulers, unfinished jobs and flows."""
    history: Path
    """File containing the remaining completed and failed jobs."""
    jobs: int = 0
    """The total number of jobs in both files."""
    withheld: int = 0
    """The number of unfinished jobs left out because they may have already run."""
    withheld_ids: list[tuple[str, str]] = []
    """The queue's base and the ID of each job that was left out."""
    newest_ms: int = 0
    """When the newest lost job was added."""
    urgent_summary: ExportSummary = field(default_factory=ExportSummary)
    history_summary: ExportSummary = field(default_factory=ExportSummary)
    """Describes only the queues. The urgent file has already reserved the IDs of the jobs."""


def split_export(source: Path, doubts: jobs.RerunRisk, *, with_unfinished: bool) -> SplitExport:
    """Split `source` into an urgent file and a history file in the same directory.

    Raises:
        OutputError: `output.file`.
    """
    result = SplitExport(source.with_suffix(".urgent"), source.with_suffix(".history"))

    def read_lines() -> Iterator[QueueRecord]:
        return (line for _offset, line in restore_file.iter_queue_lines(source))

    withheld = jobs.select_withheld(read_lines, doubts) if with_unfinished else set()
    last_ids: dict[Queue, int] = {}
    with (
        translate_write_errors(result.urgent, "nothing was restored", TMPDIR_ADVICE),
        source.open("rb") as lines,
        result.urgent.open("wb") as urgent,
        result.history.open("wb") as history,
    ):

        def write(file: BinaryIO, line: QueueRecord, content: bytes = b"") -> None:
            file.write(content or export_format.encode(line))
            summary = result.urgent_summary if file is urgent else result.history_summary
            restore_file.add_to_summary(summary, line, 0)  # only undo files need offsets

        for content in lines:
            line = export_format.decode(content, source.name)
            if isinstance(line, JobLine):
                number, timestamp = identify_job(line)
                queue = get_line_queue(line)
                last_ids[queue] = max(last_ids.get(queue, 0), number)
                result.newest_ms = max(result.newest_ms, timestamp)
                # A deduplication key must be in its job's file, to follow it to a new ID.
                if export_format.is_history(line) and not (with_unfinished and line.deduplication):
                    history.write(content)
                    result.jobs += 1
                elif withheld and get_job_key(line) in withheld:
                    result.withheld += _counts_as_lost(line)
                    result.withheld_ids.append((queue.base, line.id))
                elif with_unfinished:
                    write(urgent, line, content)
                    result.jobs += 1
            elif isinstance(line, QueueLine):
                # Keep new jobs from reusing the IDs of jobs that are yet to be restored.
                last_id = max(line.last_id, last_ids.get(get_line_queue(line), 0))
                write(urgent, replace(line, last_id=last_id))
                write(history, _strip_settings(line))
            elif with_unfinished and isinstance(line, QueueRecord):
                write(urgent, line, content)
    return result


def _counts_as_lost(job: JobLine) -> bool:
    """Return whether a job counts as lost, excluding finished and scheduler-created jobs.

    This matches the list of losses, which counts the scheduler instead of its jobs.
    """
    return job.state not in (*FINISHED_STATES, ORPHANED) and not identity.find_scheduled_run(
        job.id, job.fields
    )


def _strip_settings(line: QueueLine) -> QueueLine:
    """Strip the queue's settings, keeping only the version that a paused queue requires."""
    return replace(line, settings={}, is_paused=False, major=line.major or DEFAULT_PAUSE_VERSION)
