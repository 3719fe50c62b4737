"""`archive status --loss ID`: one loss, with the jobs behind each of its counts."""

from collections.abc import Iterator, Mapping, Sequence

from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.data.archive.outdated import reports
from sturdis.data.archive.records import accounts
from sturdis.data.archive.records.losses import short_id
from sturdis.data.archive.status.interface import Backup
from sturdis.errors import OK, UsageError
from sturdis.model.bullmq.queues import Queue, queue_to_dict
from sturdis.text import units

_HEADINGS = {
    "restored": "Restored",
    "interrupted": "Restored into failed, because a worker had them",
    "unsure": "Restored, although they may have run",
    "skipped": "Skipped, because the application added them again",
    "repeated": "Brought back by the snapshot, although they had ended",
}

_JobsByOutcome = Mapping[str, Sequence[tuple[Queue, str]]]


def print_account(output: Output, backup: Backup, loss_id: str) -> int:
    """Print what has become of each job of a loss or a restart.

    Raises:
        UsageError: `usage` if the backup has no such ID.
    """
    status = backup.status()
    closed = next((loss for loss in status.closed_losses if short_id(loss.point) == loss_id), None)
    open_loss = next((loss for loss in status.losses if loss.has_id(loss_id)), None)
    jobs: dict[str, list[tuple[Queue, str]]] = {outcome: [] for outcome in _HEADINGS}
    for listed in accounts.list_jobs(backup.store, loss_id):
        jobs[listed.outcome] += ((listed.queue, job) for job in listed.ids)
    restart_id = closed.restart_id if closed else loss_id
    restarts = [summary for summary in status.outdated if summary.id == restart_id]
    for report in reports.list_reports(backup.store) if restarts else ():
        jobs["repeated"] += report.repeated_jobs if report.id == restart_id else ()

    if open_loss:
        summary = open_loss.description
    elif closed:
        summary = closed.describe()
    elif restarts:
        summary = restarts[0].describe_repeats() or restarts[0].description
    elif any(jobs.values()):
        summary = "the backup no longer lists this loss, but still has its restored jobs"
    else:
        raise UsageError(
            "usage",
            f"no recent loss has the ID {units.make_printable(loss_id)}",
            why="the backup only keeps an account of its latest losses",
            do=f"list the losses:\n  {status.advice.build_archive_command('status')}",
        )
    values = {
        outcome: [queue_to_dict(queue) | {"id": job} for queue, job in listed]
        for outcome, listed in jobs.items()
    }
    missing = status.advice.build_archive_command("missing")
    text = screen.join_sections(
        screen.format_headline(units.capitalize(summary)),
        *_format_jobs(jobs),
        screen.format_suggestion("To list the missing jobs, run:", missing) if open_loss else "",
    )
    output.print_result(
        {"loss": loss_id, "open": bool(open_loss), "description": summary, **values}, text
    )
    return OK


def _format_jobs(jobs: _JobsByOutcome) -> Iterator[str]:
    for outcome, listed in jobs.items():
        rows = [(queue.short_name, units.make_printable(job)) for queue, job in listed]
        if rows:
            heading = screen.format_headline(f"{_HEADINGS[outcome]}: {len(rows):,}")
            yield screen.join_lines(heading, screen.format_table(("queue", "id"), rows))
