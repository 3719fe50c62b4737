"""`sturdis queues find`, `show` and `retry` with `--history`."""

import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain, islice
from typing import Any

import click
import msgspec
from click.core import ParameterSource

from sturdis.access.local import clock
from sturdis.cli.queues import history_screens as screens
from sturdis.cli.queues.changes import ChangeOptions, confirm_change, log_change, queue_name_fields
from sturdis.cli.queues.job_filters import SearchOptions
from sturdis.cli.queues.options import ServerOptions
from sturdis.cli.shared import backup_env, progress, screen
from sturdis.cli.shared.output import Output
from sturdis.data.archive.records import replays
from sturdis.data.archive.status.interface import Backup
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.history.jobs import Coverage, PastJob, Step
from sturdis.data.history.query import HistoryQuery, list_names
from sturdis.data.history.search import find_past_jobs
from sturdis.errors import CHECK_FAILED, OK, UNDETERMINED, UsageError
from sturdis.model.bullmq.queues import FINISHED_STATES, parse_queue_name
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.queues.find import JobSearch
from sturdis.text.units import make_printable

DEFAULT_PERIOD_MS = 7 * 86_400_000
"""How far back a search goes, unless it is for IDs."""


def _build_query(
    queue: str | None, search: JobSearch, since: float | None, until: float | None
) -> HistoryQuery:
    if not {*search.states} <= {*FINISHED_STATES}:
        raise click.UsageError("with --history, --state can only be completed or failed.")
    if since is not None and until is not None and since > until:
        raise click.UsageError("--since must not be later than --until.")
    end_ms = clock.now_ms() if until is None else round(1000 * until)
    since = search.failed_after if since is None else since
    default_end_ms = min(end_ms, round(1000 * (search.failed_before or end_ms)))
    default_ms = 0 if search.ids else default_end_ms - DEFAULT_PERIOD_MS
    return HistoryQuery(
        queue=None if queue is None else parse_queue_name(queue),
        search=msgspec.structs.replace(search, since=None),
        since_ms=max(0, default_ms if since is None else round(1000 * since)),
        until_ms=float("inf") if until is None else end_ms,
    )


def _search(
    output: Output, backup: Backup, query: HistoryQuery, coverage: Coverage
) -> Iterator[PastJob]:
    label = "Searching the backup"
    with progress.track_task(output, label) as show:
        yield from find_past_jobs(
            backup, query, coverage, lambda completed, total: show(label, completed, total, "bytes")
        )
    is_searched = coverage.is_readable and query.until_ms >= coverage.since_ms
    if query.queue and is_searched and not coverage.has_queue:
        raise UsageError(
            "usage",
            f"the backup at {backup.store} has no queue {query.queue} in that period",
            why=screens.describe_period(HistoryQuery(queue=None, search=query.search), coverage),
            do="check the queue's name. For a queue with a custom prefix, pass PREFIX:QUEUE",
        )


def _get_exit_code(coverage: Coverage) -> int:
    return OK if coverage.is_readable else UNDETERMINED


def find(
    output: Output,
    *,
    store: str,
    what: SearchOptions,
    limit: int,
    queue: str | None,
    until: float | None,
    **_server: Any,
) -> int:
    """Print the matching jobs as they are found."""
    query, coverage = _build_query(queue, what.to_search(()), what.since, until), Coverage()
    jobs: list[PastJob] = []
    for job in islice(_search(output, open_backup(store), query, coverage), limit):
        if not output.json:
            output.text(screens.format_row(job, with_queue=queue is None, with_header=not jobs))
        jobs.append(job)
    coverage.is_stopped = len(jobs) == limit
    values = {
        "jobs": [*map(screens.job_to_dict, jobs)],
        **screens.coverage_to_dict(query, coverage),
    }
    summary = screens.format_matches(len(jobs), query, coverage)
    output.print_result(values, "\n" * bool(jobs) + summary)
    return _get_exit_code(coverage)


def show(
    output: Output,
    *,
    store: str,
    queue: str,
    job: str | None,
    since: float | None,
    until: float | None,
    **_server: Any,
) -> int:
    """Print the life of each job that has had an ID."""
    if not job:
        raise click.UsageError("--history requires a job ID. To search, use `queues find`.")
    query = _build_query(queue, JobSearch((), ids=[os.fsencode(job)]), since, until)
    query, coverage = msgspec.structs.replace(query, is_thorough=True), Coverage()
    backup = open_backup(store)
    jobs = sorted(_search(output, backup, query, coverage), key=lambda job: job.steps[0].time_ms)
    if not jobs:
        raise UsageError(
            "usage",
            f"job {make_printable(job)} not found in the backup of {query.queue}",
            why="\n".join(screens.iter_coverage_notes(query, coverage)),
            do="check the ID, or search by the job's data with `queues find --history`",
        )
    for name in {past.queue for past in jobs}:
        records = replays.iter_records(backup.store, name, clock.now_ms())
        for replay in chain.from_iterable(record.replays for record in records):
            for past in jobs:
                if (
                    (past.queue, to_text(past.reference))
                    == (name, replay.job)
                    != (name, replay.copy)
                ):
                    past.steps.append(Step(replay.time_ms, "replayed", to_bytes(replay.copy)))
    values = {"jobs": [*map(screens.job_to_dict, jobs)]} | screens.coverage_to_dict(query, coverage)
    lives = map(screens.format_life, jobs)
    output.print_result(values, screen.join_sections(*lives, screens.format_notes(query, coverage)))
    return _get_exit_code(coverage)


def retry(
    output: Output,
    *,
    store: str,
    what: SearchOptions,
    target: str | None,
    queue: str,
    ids: Sequence[str],
    until: float | None,
    again: bool,
    new_ids: bool,
    server_options: ServerOptions,
    change_options: ChangeOptions,
    release: int | None,
    **_unused: Any,
) -> int:
    """Show the plan for running the matching jobs again, confirm it, and execute it."""
    from sturdis.data.history import replay
    from sturdis.data.history.replay_rules import ReplayOptions

    query, coverage = _build_retry_query(queue, what, ids, until), Coverage()
    server_options = _select_own_server(output, store, target, server_options)
    backup = open_backup(store)
    matches = [*_search(output, backup, query, coverage)]
    jobs = [job for job in matches if query.matches(job)]  # some have changed since they matched
    unmatched = {*query.search.ids}.difference(*map(list_names, jobs))
    with server_options.open_connection(output, target, "queues retry", queue) as (conn, server, _):
        options = ReplayOptions(again, new_ids)
        plan = replay.plan_replay(conn, backup, query, jobs, options=options, release=release)
        notes = screens.format_notes(query, coverage, unmatched)
        text = screen.join_sections(screens.format_plan(plan, query), notes)
        done: list[replays.Replay] = []
        if change_options.dry_run:
            text = screen.join_sections(text, screen.DRY_RUN_MESSAGE * bool(plan.count))
        elif plan.count:
            output.text(text + "\n", err=True)
            confirm_change(change_options, "no jobs were added")
            planned_skips = len(plan.selection.skipped)
            entry: dict[str, object] = {"queue": plan.queue.base, "jobs": 0}
            label = "Adding jobs (Ctrl-C stops safely)"
            with (
                log_change(output, "retry", server, entry),
                progress.track_task(output, label) as bar,
            ):

                def record(replayed: replays.Replay) -> None:
                    done.append(replayed)
                    entry["jobs"] = len(done)
                    bar(label, len(done), plan.count, "jobs")

                replay.execute(conn, backup.store, plan, record)
            text = screens.format_result(plan, len(done), planned_skips)
        elif plan.unstored:
            replay.execute(conn, backup.store, plan, done.append)
    values = {
        "target": server,
        **queue_name_fields(plan.queue),
        "dry_run": change_options.dry_run,
        "changed_jobs": len(done),
        "replays": [{"job": replayed.job, "copy": replayed.copy} for replayed in done],
        "unmatched": sorted(map(to_text, unmatched)),
    }
    output.print_result(
        values | screens.plan_to_dict(plan) | screens.coverage_to_dict(query, coverage), text
    )
    count = plan.count if change_options.dry_run else len(done)
    return CHECK_FAILED if count < len(query.search.ids) else _get_exit_code(coverage)


def _build_retry_query(
    queue: str, what: SearchOptions, ids: Sequence[str], until: float | None
) -> HistoryQuery:
    default_states = ("completed",) if what.result else () if ids else ("failed",)
    search = what.to_search(default_states, ids)
    if not search.has_filters:
        raise UsageError(
            "usage",
            "specify which jobs to run again",
            why="without a filter, every job of the last 7 days in that state would run again",
            do="pass job IDs, or filter with --data, --contains, --reason, --result, --name or "
            "--since",
        )
    query = _build_query(queue, search, what.since, until)
    return msgspec.structs.replace(query, is_thorough=True)


def _select_own_server(
    output: Output, store: str, target: str | None, server_options: ServerOptions
) -> ServerOptions:
    """Require the backup's own server, unless the user has passed both."""
    source = click.get_current_context().get_parameter_source("store")
    if target is not None and source is ParameterSource.COMMANDLINE:
        return server_options
    reach = replace(server_options.reach, prefers_env=source is ParameterSource.ENVIRONMENT)
    backup_env.require_own_backup(reach.server(output, target, "queues retry"), store, "--target")
    return replace(server_options, reach=reach)
