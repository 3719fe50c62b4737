"""`sturdis queues find`, `retry`, `remove` and `promote`."""

import functools
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.changes import (
    ChangeOptions,
    add_change_options,
    choose_export_path,
    confirm_change,
    format_undo_hint,
    queue_name_fields,
    report_on_interrupt,
)
from sturdis.cli.queues.coverage import exit_code_for_read, format_gaps, search_progress
from sturdis.cli.queues.history_options import history_option, until_option
from sturdis.cli.queues.job_filters import SearchOptions, ids_argument, search_options
from sturdis.cli.queues.job_plans import (
    STATES,
    STATES_BY_ACTION,
    format_plan,
    format_result,
    format_unevaluated_jobs,
)
from sturdis.cli.queues.options import (
    ServerOptions,
    add_server_options,
    bullmq_version_option,
    queue_argument,
)
from sturdis.cli.shared import progress, screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import CHECK_FAILED, OK, UNDETERMINED
from sturdis.model.bullmq.text import escape_unprintable
from sturdis.text.units import pluralize, truncate

if TYPE_CHECKING:
    from sturdis.model.bullmq.queues import Queue
    from sturdis.queues.change_rules import JobChangePlan
    from sturdis.queues.changes import Action
    from sturdis.queues.find import JobMatch, JobSearch, UnevaluatedJobs


DEFAULT_LIMIT = 100
"""The default `--limit` for `find`."""


@click.command("find", cls=TargetCommand)
@search_options(STATES)
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=DEFAULT_LIMIT,
    metavar="N",
    help=f"Maximum number of jobs to show (default: {DEFAULT_LIMIT}).",
)
@add_server_options
@json_option
@click.argument("queue", required=False, metavar="[QUEUE]")
@click.pass_obj
@history_option(
    "find",
    "Search the backup instead of Redis, including removed jobs (default: the last 7 days).",
    until=until_option,
)
def find(
    output: Output,
    what: SearchOptions,
    limit: int,
    target: str | None,
    queue: str | None,
    server_options: ServerOptions,
) -> int:
    """Search for jobs by data, error, name or age.

    Searches all queues unless you specify one. If you pass several filters, a job must match all
    of them. Use `queues show QUEUE ID` to see the details of a job.
    """
    from sturdis.access.bullmq import discovery
    from sturdis.queues import find as finding

    search = what.to_search(STATES)
    unevaluated = finding.UnevaluatedJobs()
    if queue is None:
        return _find_in_all_queues(
            output, search, limit, target=target, server_options=server_options
        )
    with (
        server_options.open_connection(output, target, "queues find", queue, reads_only=True) as (
            conn,
            _name,
            _commands,
        ),
        _track_search_progress(output) as counter,
    ):
        name = discovery.resolve_name(conn, queue)
        jobs = finding.find_jobs(
            conn,
            queue=name,
            search=search,
            searched=counter.update,
            unevaluated=unevaluated,
        )
        matches = finding.load_full_jobs(conn, name, list(islice(jobs, limit)), unevaluated)
    if output.json:
        jobs_found = [_serialize_match(name, match) for match in matches]
        values = queue_name_fields(name) | {
            "queue": queue,
            "searched": counter.total,
            "jobs": jobs_found,
        }
        output.print_json(values | _unevaluated_to_dict(unevaluated))
    else:
        rows = [*map(_format_row, matches)]
        output.text(
            _format_matches(
                headers=_COLUMNS,
                rows=rows,
                limit=limit,
                total=counter.total,
                where=queue,
                unevaluated=unevaluated,
            )
        )
    return UNDETERMINED if unevaluated.unread else OK


def _find_in_all_queues(
    output: Output,
    search: "JobSearch",
    limit: int,
    target: str | None,
    server_options: ServerOptions,
) -> int:
    from sturdis.access.bullmq import discovery
    from sturdis.access.redis.masters import Masters
    from sturdis.queues import find as finding

    unevaluated = finding.UnevaluatedJobs()
    with (
        server_options.open_connection(output, target, "queues find", reads_only=True) as (
            conn,
            server,
            _commands,
        ),
        Masters(conn) as masters,
    ):
        with search_progress(output, "looking for queues") as on_progress:
            snapshots, coverage = discovery.find_queues(masters, progress=on_progress)
        names = [snapshot.queue for snapshot in snapshots]
        with _track_search_progress(output) as counter:
            matches = finding.find_jobs_in_queues(
                masters, names, search, limit, searched=counter.update, unevaluated=unevaluated
            )
    if output.json:
        jobs = [_serialize_match(queue, match) for queue, match in matches]
        values = {"target": server, "searched": counter.total, "jobs": jobs}
        output.print_json(
            values | _unevaluated_to_dict(unevaluated) | {"coverage": coverage.to_dict()}
        )
    else:
        rows = [(queue.short_name, *_format_row(match)) for queue, match in matches]
        where = names[0].short_name if len(names) == 1 else pluralize(len(names), "queue")
        matches_text = _format_matches(
            headers=("queue", *_COLUMNS),
            rows=rows,
            limit=limit,
            total=counter.total,
            where=where,
            unevaluated=unevaluated,
        )
        gaps_text = format_gaps("Some queues may have been missed:", coverage.gaps)
        output.text(screen.join_sections(matches_text, gaps_text))
    return UNDETERMINED if unevaluated.unread else exit_code_for_read(coverage)


_COLUMNS = ("state", "id", "name", "error or data")


def _format_matches(
    headers: Sequence[str],
    rows: Sequence[Sequence[str]],
    limit: int,
    total: int,
    where: str,
    unevaluated: "UnevaluatedJobs",
) -> str:
    matches = pluralize(len(rows), "match", "matches") if rows else "No matches"
    limit_hint = (
        "There may be more matches. Increase --limit to see them." if len(rows) == limit else ""
    )
    return screen.join_sections(
        screen.format_headline(f"{matches} in {where} ({pluralize(total, 'job')} searched)"),
        screen.format_table(
            headers, rows, right={"id"}
        ),  # never wrapped, so that an ID can be copied
        screen.wrap_paragraph(limit_hint),
        format_unevaluated_jobs(unevaluated),
    )


def _unevaluated_to_dict(unevaluated: "UnevaluatedJobs") -> dict[str, object]:
    first = dict(islice(unevaluated.reasons.items(), DEFAULT_LIMIT))
    return {"unevaluated": len(unevaluated.reasons), "unevaluated_jobs": _serialize_reasons(first)}


def _serialize_reasons(reasons: Mapping[bytes, str]) -> list[dict[str, str]]:
    return [{"id": os.fsdecode(job), "why": why} for job, why in reasons.items()]


def _serialize_match(queue: "Queue", match: "JobMatch") -> dict[str, object]:
    from sturdis.cli.queues.job import redact_errors
    from sturdis.queues.undo_file import serialize_job

    return serialize_job(queue, match.state, redact_errors(match.job))


def _format_row(match: "JobMatch") -> tuple[str, ...]:
    from sturdis.model.bullmq.signature import extract_headline
    from sturdis.queues.reason_filter import PREVIEW_LENGTH

    get = match.job.fields.get
    detail = get(b"failedReason") or get(b"data", b"")
    preview = truncate(
        escape_unprintable(extract_headline(detail.decode(errors="replace"))), PREVIEW_LENGTH
    )
    name = truncate(escape_unprintable(get(b"name", b"").decode(errors="replace")), 12)
    job = escape_unprintable(
        match.job.id.decode(errors="replace")
    )  # not shortened, so that it can be copied
    return match.state, job, name, preview


@dataclass
class _SearchCounter:
    """Tracks and displays the number of jobs searched."""

    show: progress.ProgressCallback
    total: int = 0

    def update(self, total: int) -> None:
        self.total = total
        self.show("Searching", total, unit="jobs")


@contextmanager
def _track_search_progress(output: Output) -> Iterator[_SearchCounter]:
    with progress.track_task(output, "Searching") as show:
        yield _SearchCounter(show)


@click.command("retry", cls=TargetCommand)
@search_options(STATES_BY_ACTION["retry"])
@click.option(
    "--reset-attempts",
    is_flag=True,
    help="Reset the attempt counters, so the jobs get all their attempts again.",
)
@add_server_options
@functools.partial(add_change_options, deletes=False)
@bullmq_version_option
@json_option
@queue_argument
@ids_argument
@click.pass_obj
@history_option(
    "retry",
    "Select finished jobs from the backup, and add those that were removed again.",
    until=until_option,
    again=click.option(
        "--again", is_flag=True, help="With --history, include jobs that were already run again."
    ),
    new_ids=click.option(
        "--new-ids",
        is_flag=True,
        help="With --history, add a job even if its custom ID or deduplication ID is in use.",
    ),
)
def retry(
    output: Output,
    what: SearchOptions,
    target: str | None,
    queue: str,
    server_options: ServerOptions,
    change_options: ChangeOptions,
    release: int | None,
    ids: Sequence[str] = (),
    *,
    reset_attempts: bool = False,
) -> int:
    """Retry failed jobs.

    Retries all failed jobs in the queue, unless you pass job IDs or filters. Shows what will be
    retried and asks for confirmation first.
    """
    search = what.to_search(("completed",) if what.result else (), ids)
    return _run_job_action(
        output,
        action="retry",
        name=queue,
        search=search,
        target=target,
        server_options=server_options,
        options=change_options,
        version=release,
        resets=reset_attempts,
    )


@click.command("promote", cls=TargetCommand)
@search_options(STATES_BY_ACTION["promote"])
@add_server_options
@functools.partial(add_change_options, deletes=False)
@bullmq_version_option
@json_option
@queue_argument
@ids_argument
@click.pass_obj
def promote(
    output: Output,
    what: SearchOptions,
    target: str | None,
    queue: str,
    server_options: ServerOptions,
    change_options: ChangeOptions,
    release: int | None,
    ids: Sequence[str] = (),
) -> int:
    """Run delayed jobs now.

    Promotes all delayed jobs in the queue, unless you pass job IDs or filters. A scheduler's next
    job is skipped, and still runs at its scheduled time.
    """
    return _run_job_action(
        output,
        action="promote",
        name=queue,
        search=what.to_search((), ids),
        target=target,
        server_options=server_options,
        options=change_options,
        version=release,
    )


@click.command("remove", cls=TargetCommand)
@search_options(STATES_BY_ACTION["remove"])
@add_server_options
@add_change_options
@json_option
@queue_argument
@ids_argument
@click.pass_obj
def remove(
    output: Output,
    what: SearchOptions,
    target: str | None,
    queue: str,
    server_options: ServerOptions,
    change_options: ChangeOptions,
    ids: Sequence[str] = (),
) -> int:
    """Remove jobs by ID or filter.

    The jobs are saved to a file first, so you can undo the removal with `queues restore`. Filters
    apply only to failed jobs, unless you pass --state or job IDs. Child jobs whose parent is
    waiting for them are skipped, and so is a scheduler's next job.
    """
    return _run_job_action(
        output,
        action="remove",
        name=queue,
        search=what.to_search((), ids),
        target=target,
        server_options=server_options,
        options=change_options,
    )


def _run_job_action(
    output: Output,
    action: "Action",
    name: str,
    search: "JobSearch",
    target: str | None,
    server_options: ServerOptions,
    options: ChangeOptions,
    version: int | None = None,
    *,
    resets: bool = False,
) -> int:
    """Show the plan for an action, confirm and execute it, and return the exit code."""
    from msgspec.structs import replace

    from sturdis.model.bullmq.queues import parse_queue_name
    from sturdis.queues import change_rules

    queue = parse_queue_name(name)
    search = replace(search, states=change_rules.get_search_states(action, search))
    with server_options.open_connection(output, target, f"queues {action}", name) as (
        conn,
        server,
        commands,
    ):
        with _track_search_progress(output) as counter:
            plan = change_rules.plan_change(
                conn,
                queue,
                action,
                search,
                release=version,
                searched=counter.update,
                resets_attempts=resets,
            )
        if options.dry_run or not plan.selected.count:
            note = screen.DRY_RUN_MESSAGE if plan.selected.count else ""
            text = screen.join_sections(format_plan(plan, None), note)
            outcome = _ActionOutcome(server, plan, len(search.ids), plan.stayed, options.dry_run)
            return outcome.report(output, text)
        change_rules.require_known_version(conn, plan)
        is_exported = change_rules.should_export(action, is_requested=options.export is not None)
        file = choose_export_path(output, options, action) if is_exported else None
        output.text(format_plan(plan, file) + "\n", err=True)
        confirm_change(options, "no jobs were changed")
        summary: dict[str, object] = {"jobs": 0}
        undo_hint = format_undo_hint(commands, file) if action == "remove" else ""
        skip_reasons = {**plan.stayed}
        label = f"{_PROGRESS_LABELS[action]} jobs (Ctrl-C stops safely)"
        with (
            report_on_interrupt(output, action, summary, undo_hint),
            progress.track_task(output, label) as bar,
        ):

            def show(total: int) -> None:
                summary["jobs"] = total
                bar(label, total, plan.selected.count, "jobs")

            total = change_rules.execute(
                conn,
                plan,
                file,
                server=server,
                changed=show,
                warn=output.warning,
                stayed=skip_reasons,
            )
    text = screen.join_sections(
        format_result(plan, total, skip_reasons), undo_hint if total else ""
    )
    outcome = _ActionOutcome(server, plan, len(search.ids), skip_reasons, changed=total, file=file)
    return outcome.report(output, text)


_PROGRESS_LABELS = {"retry": "Retrying", "promote": "Promoting", "remove": "Removing"}


def _skipped_jobs_to_dict(
    plan: "JobChangePlan", skip_reasons: Mapping[bytes, str]
) -> dict[str, object]:
    reasons = {
        "skipped": _serialize_reasons(plan.skipped),
        "stayed": _serialize_reasons(skip_reasons),
    }
    return _unevaluated_to_dict(plan.unevaluated) | reasons


@dataclass(frozen=True)
class _ActionOutcome:
    """The result of `retry`, `promote` or `remove`, also for a dry run or if no job matches."""

    target: str
    plan: "JobChangePlan"
    id_count: int
    """How many jobs the user selected by ID."""
    stayed: Mapping[bytes, str]
    dry_run: bool = False
    changed: int | None = None
    """None if the plan was not executed."""
    file: Path | None = None

    def report(self, output: Output, text: str) -> int:
        """Print the result, and return the exit code."""
        plan = self.plan
        selected = {state: len(positions) for state, positions in plan.selected.places.items()}
        values = {
            "target": self.target,
            **queue_name_fields(plan.queue),
            "dry_run": self.dry_run,
            "selected": selected,
            "changed_jobs": self.changed or 0,
            "export": self.file and str(self.file.absolute()),
            "searched_states": plan.states,
            **_skipped_jobs_to_dict(plan, self.stayed),
        }
        output.print_result(values, text)
        count = plan.selected.count if self.changed is None else self.changed
        return CHECK_FAILED if count < self.id_count else OK
