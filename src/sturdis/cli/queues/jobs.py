"""`sturdis queues find`, `retry`, `remove` and `promote`."""

import functools
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any

import click

from sturdis.cli.queues.changes import (
    ChangeOptions,
    ask,
    change_options,
    queue_names,
    reporting_interrupt,
    undo,
)
from sturdis.cli.queues.coverage import gap_list, reading_status, search_progress
from sturdis.cli.queues.job_plans import (
    CHANGEABLE,
    DONE,
    REASONS,
    REMOVABLE,
    STATES,
    plan_text,
    result_text,
    unevaluated_text,
)
from sturdis.cli.queues.options import Place, place_options, queue_argument, release_option
from sturdis.cli.shared import progress, screen
from sturdis.cli.shared.durations import unix_time
from sturdis.cli.shared.options import AGE, Command, json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import CHECK_FAILED, OK, UNDETERMINED
from sturdis.model.bullmq.text import escaped
from sturdis.text.units import counted, shortened

if TYPE_CHECKING:
    from sturdis.queues.change_rules import Plan
    from sturdis.queues.changes import Action
    from sturdis.queues.find import Found, Search, Unevaluated

__all__ = ["DONE", "REASONS", "REMOVABLE", "STATES", "find", "promote", "remove", "retry"]

SHOWN = 100
"""The default `--limit` of `find`."""


@dataclass(frozen=True)
class SearchOptions:
    """The job filter options given on the command line."""

    states: Sequence[str]
    where: str | None
    reason: str
    name: str
    since: float | None
    data: Sequence[str] = ()
    contains: Sequence[str] = ()
    signature: str = ""
    failed_after: float | None = None
    failed_before: float | None = None

    @property
    def has_filters(self) -> bool:
        """Whether there is any filter besides `--state`."""
        return self.to_search(()).has_filters

    def to_search(self, default: Sequence[str], ids: Sequence[str] = ()) -> "Search":
        """Build the `Search`; `default` gives the states to search without `--state`.

        Raises:
            UsageError: The condition is not valid.
        """
        from sturdis.queues.data_filter import data_filter
        from sturdis.queues.find import Search
        from sturdis.queues.where import condition

        where = condition(self.where) if self.where else None
        return Search(
            states=self.states or default, where=where, reason=self.reason, name=self.name, since=self.since,
            data=[*map(data_filter, self.data)], contains=self.contains,
            ids=[*dict.fromkeys(map(os.fsencode, ids))], signature=self.signature,
            failed_after=self.failed_after, failed_before=self.failed_before,
        )  # fmt: skip


def _not_empty(_ctx: click.Context, param: click.Parameter, value: object) -> object:
    # An empty filter usually comes from an unset shell variable, and would match all jobs.
    if value == "" or (isinstance(value, tuple) and "" in value):
        raise click.BadParameter("the value must not be empty.", param=param)
    return value


def _given_once(ctx: click.Context, parameter: click.Parameter, values: Sequence[Any]) -> Any:
    """Reject a repeated filter, since keeping only the last value would match more jobs."""
    if len(values) > 1:
        hint = "Combine the conditions with &&" if parameter.name == "where_" else "Pass only one"
        raise click.BadParameter(
            f"the option was given {len(values)} times. {hint}.", ctx, parameter
        )
    return _not_empty(ctx, parameter, values[0] if values else None)


criterion = functools.partial(click.option, callback=_not_empty)
single_criterion = functools.partial(click.option, callback=_given_once, multiple=True)

ids_argument = click.argument("ids", nargs=-1, metavar="[ID…]", callback=_not_empty)


def _filters() -> "Sequence[Callable[[Any], Any]]":
    return (
        criterion(
            "--data",
            metavar="PATH=VALUE",
            multiple=True,
            help="Match jobs whose data has this value, such as customer.id=42. Can be repeated.",
        ),
        criterion(
            "--contains",
            metavar="TEXT",
            multiple=True,
            help="Match jobs whose data contains this text.",
        ),
        single_criterion(
            "--where",
            "where_",
            metavar="EXPRESSION",
            help='Match jobs with a CEL expression, such as data.customer == "42" && attempts > 2.',
        ),
        single_criterion(
            "--reason",
            metavar="TEXT",
            help="Match jobs whose last error message contains this text.",
        ),
        single_criterion(
            "--signature",
            metavar="ID",
            help="Match one group of failed jobs, by the signature that `queues show` or `doctor` "
            "prints.",
        ),
        single_criterion("--name", metavar="NAME", help="Match jobs with this name."),
        click.option(
            "--since",
            type=AGE,
            metavar="AGE",
            help="Match jobs that finished (or, if unfinished, were added) within this period, "
            "such as 30m or 7d.",
        ),
        single_criterion(
            "--failed-after",
            type=unix_time,
            metavar="TIME",
            help="Match jobs whose last attempt failed at or after this time, such as "
            "2026-03-01T14:30:00Z.",
        ),
        single_criterion(
            "--failed-before",
            type=unix_time,
            metavar="TIME",
            help="Match jobs whose last attempt failed at or before this time.",
        ),
        click.option("--failed-since", type=AGE, metavar="AGE", hidden=True),  # old name of --since
    )


def search_options(states: Sequence[str]) -> Callable[[Command], Command]:
    """Return a decorator that adds the filter options, passed to the command as `what`."""

    def decorator(command: Command) -> Command:
        @functools.wraps(command)
        def wrapper(
            *arguments: Any,
            state: Sequence[str],
            where_: str | None,
            reason: str | None,
            name: str | None,
            since: float | None,
            data: Sequence[str] = (),
            contains: Sequence[str] = (),
            failed_since: float | None = None,
            signature: str | None = None,
            failed_after: float | None = None,
            failed_before: float | None = None,
            **options: Any,
        ) -> Any:
            since = failed_since if since is None else since
            if failed_after and failed_before and failed_after > failed_before:
                raise click.UsageError("--failed-after must not be later than --failed-before.")
            what = SearchOptions(
                states=state,
                where=where_,
                reason=reason or "",
                name=name or "",
                since=since,
                data=data,
                contains=contains,
                signature=signature or "",
                failed_after=failed_after,
                failed_before=failed_before,
            )
            return command(*arguments, what=what, **options)

        options = (
            click.option(
                "--state",
                type=click.Choice(states),
                multiple=True,
                help="Match only jobs in this state. Can be repeated.",
                hidden=len(states) == 1,
            ),
            *_filters(),
        )
        return functools.reduce(lambda inner, option: option(inner), reversed(options), wrapper)

    return decorator


@click.command("find", cls=TargetCommand)
@search_options(STATES)
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=SHOWN,
    metavar="N",
    help=f"Maximum number of jobs to show (default: {SHOWN}).",
)
@place_options
@json_option
@click.argument("queue", required=False, metavar="[QUEUE]")
@click.pass_obj
def find(
    output: Output,
    what: SearchOptions,
    limit: int,
    target: str | None,
    queue: str | None,
    place: Place,
) -> int:
    """Search for jobs by data, error, name or age.

    Searches all queues unless you specify one. If you pass several filters, a job must match all
    of them. Use `queues show QUEUE ID` to see the details of a job.
    """
    from sturdis.model.bullmq.queues import named
    from sturdis.queues import find as finding
    from sturdis.queues import undo_file

    search, unevaluated = what.to_search(STATES), finding.Unevaluated()
    if queue is None:
        return _find_everywhere(output, search, limit, target=target, place=place)
    with (
        place.open_connection(output, target, "queues find", queue, reads_only=True) as (
            link,
            _name,
            _commands,
        ),
        _searching(output) as counter,
    ):
        jobs = finding.find(
            link,
            queue=named(queue),
            search=search,
            searched=counter.update,
            unevaluated=unevaluated,
        )
        matches = finding.complete(link, named(queue), list(islice(jobs, limit)), unevaluated)
    if output.json:
        jobs_found = [undo_file.values(named(queue), match.state, match.job) for match in matches]
        values = queue_names(named(queue)) | {
            "queue": queue,
            "searched": counter.total,
            "jobs": jobs_found,
        }
        output.print_json(values | _unevaluated_values(unevaluated))
    else:
        rows = [*map(_row, matches)]
        output.text(
            _found_text(
                headers=_COLUMNS,
                rows=rows,
                limit=limit,
                total=counter.total,
                where=queue,
                unevaluated=unevaluated,
            )
        )
    return UNDETERMINED if unevaluated.unread else OK


def _find_everywhere(
    output: Output, search: "Search", limit: int, target: str | None, place: Place
) -> int:
    from sturdis.access.bullmq import discovery
    from sturdis.access.redis.masters import Masters
    from sturdis.queues import find as finding
    from sturdis.queues import undo_file

    unevaluated = finding.Unevaluated()
    with (
        place.open_connection(output, target, "queues find", reads_only=True) as (
            link,
            server,
            _commands,
        ),
        Masters(link) as masters,
    ):
        with search_progress(output, "looking for queues") as on_progress:
            snapshots, coverage = discovery.find(masters, progress=on_progress)
        names = [snapshot.queue for snapshot in snapshots]
        with _searching(output) as counter:
            matches = finding.find_everywhere(
                masters, names, search, limit, searched=counter.update, unevaluated=unevaluated
            )
    if output.json:
        jobs = [undo_file.values(queue, match.state, match.job) for queue, match in matches]
        values = {"target": server, "searched": counter.total, "jobs": jobs}
        output.print_json(
            values | _unevaluated_values(unevaluated) | {"coverage": coverage.to_dict()}
        )
    else:
        rows = [(queue.short_name, *_row(match)) for queue, match in matches]
        where = names[0].short_name if len(names) == 1 else counted(len(names), "queue")
        matches_text = _found_text(
            headers=("queue", *_COLUMNS),
            rows=rows,
            limit=limit,
            total=counter.total,
            where=where,
            unevaluated=unevaluated,
        )
        gaps_text = gap_list("Some queues may have been missed:", coverage.gaps)
        output.text(screen.sections(matches_text, gaps_text))
    return UNDETERMINED if unevaluated.unread else reading_status(coverage)


_COLUMNS = ("state", "id", "name", "error or data")


def _found_text(
    headers: Sequence[str],
    rows: Sequence[Sequence[str]],
    limit: int,
    total: int,
    where: str,
    unevaluated: "Unevaluated",
) -> str:
    matches = counted(len(rows), "match", "matches") if rows else "No matches"
    limit_hint = (
        "There may be more matches. Increase --limit to see them." if len(rows) == limit else ""
    )
    return screen.sections(
        screen.headline(f"{matches} in {where} ({counted(total, 'job')} searched)"),
        screen.table(headers, rows, right={"id"}),  # never wrapped, so that an ID can be copied
        screen.paragraph(limit_hint),
        unevaluated_text(unevaluated),
    )


def _unevaluated_values(unevaluated: "Unevaluated") -> dict[str, object]:
    first = dict(islice(unevaluated.reasons.items(), SHOWN))
    return {"unevaluated": len(unevaluated.reasons), "unevaluated_jobs": _reason_values(first)}


def _reason_values(reasons: Mapping[bytes, str]) -> list[dict[str, str]]:
    return [{"id": os.fsdecode(job), "why": why} for job, why in reasons.items()]


def _row(match: "Found") -> tuple[str, ...]:
    from sturdis.model.bullmq.signature import headline

    get = match.job.fields.get
    detail = get(b"failedReason") or get(b"data", b"")
    preview = shortened(escaped(headline(detail.decode(errors="replace"))), 45)
    name = shortened(escaped(get(b"name", b"").decode(errors="replace")), 12)
    job = escaped(match.job.id.decode(errors="replace"))  # not shortened, so that it can be copied
    return match.state, job, name, preview


@dataclass
class _Searched:
    """Tracks and displays the number of jobs searched."""

    show: progress.Show
    total: int = 0

    def update(self, total: int) -> None:
        self.total = total
        self.show("Searching", total, unit="jobs")


@contextmanager
def _searching(output: Output) -> Iterator[_Searched]:
    with progress.task(output, "Searching") as show:
        yield _Searched(show)


@click.command("retry", cls=TargetCommand)
@search_options(CHANGEABLE["retry"])
@click.option(
    "--reset-attempts",
    is_flag=True,
    help="Reset the attempt counters, so the jobs get all their attempts again.",
)
@place_options
@functools.partial(change_options, deletes=False)
@release_option
@json_option
@queue_argument
@ids_argument
@click.pass_obj
def retry(
    output: Output,
    what: SearchOptions,
    target: str | None,
    queue: str,
    place: Place,
    how: ChangeOptions,
    release: int | None,
    ids: Sequence[str] = (),
    *,
    reset_attempts: bool = False,
) -> int:
    """Retry failed jobs.

    Retries all failed jobs in the queue, unless you pass job IDs or filters. Shows what will be
    retried and asks for confirmation first.
    """
    search = what.to_search((), ids)
    return _change(
        output,
        action="retry",
        name=queue,
        search=search,
        target=target,
        place=place,
        options=how,
        version=release,
        resets=reset_attempts,
    )


@click.command("promote", cls=TargetCommand)
@search_options(CHANGEABLE["promote"])
@place_options
@functools.partial(change_options, deletes=False)
@release_option
@json_option
@queue_argument
@ids_argument
@click.pass_obj
def promote(
    output: Output,
    what: SearchOptions,
    target: str | None,
    queue: str,
    place: Place,
    how: ChangeOptions,
    release: int | None,
    ids: Sequence[str] = (),
) -> int:
    """Run delayed jobs now.

    Promotes all delayed jobs in the queue, unless you pass job IDs or filters. A scheduler's next
    job is skipped, and still runs at its scheduled time.
    """
    return _change(
        output,
        action="promote",
        name=queue,
        search=what.to_search((), ids),
        target=target,
        place=place,
        options=how,
        version=release,
    )


@click.command("remove", cls=TargetCommand)
@search_options(CHANGEABLE["remove"])
@place_options
@change_options
@json_option
@queue_argument
@ids_argument
@click.pass_obj
def remove(
    output: Output,
    what: SearchOptions,
    target: str | None,
    queue: str,
    place: Place,
    how: ChangeOptions,
    ids: Sequence[str] = (),
) -> int:
    """Remove jobs by ID or filter.

    The jobs are saved to a file first, so you can undo the removal with `queues restore`. Filters
    apply only to failed jobs, unless you pass --state or job IDs. Child jobs whose parent is
    waiting for them are skipped, and so is a scheduler's next job.
    """
    return _change(
        output,
        action="remove",
        name=queue,
        search=what.to_search((), ids),
        target=target,
        place=place,
        options=how,
    )


def _change(
    output: Output, action: "Action", name: str, search: "Search", target: str | None,
    place: Place, options: ChangeOptions, version: int | None = None, *, resets: bool = False,
) -> int:  # fmt: skip
    """Show the plan for an action, confirm and execute it, and return the exit code."""
    from msgspec.structs import replace

    from sturdis.model.bullmq.queues import named
    from sturdis.queues import change_rules

    queue, search = named(name), replace(search, states=change_rules.states_for(action, search))
    with place.open_connection(output, target, f"queues {action}", name) as (
        link,
        server,
        commands,
    ):
        with _searching(output) as counter:
            plan = change_rules.plan(
                link, queue, action, search,
                release=version, searched=counter.update, resets_attempts=resets,
            )  # fmt: skip
        if options.dry_run or not plan.selected.count:
            _show_plan(output, server, plan)
            return CHECK_FAILED if plan.selected.count < len(search.ids) else OK
        change_rules.require_release(link, plan)
        is_exported = change_rules.is_exported(action, is_requested=options.export is not None)
        file = options.get_export_path(action) if is_exported else None
        output.text(plan_text(plan, file) + "\n", err=True)
        ask(options, "no jobs were changed")
        summary = queue_names(queue) | {"jobs": 0, "export": file and str(file.absolute())}
        undo_hint, skip_reasons = (
            undo(commands, file) if action == "remove" else "",
            {**plan.stayed},
        )
        label = f"{_DOING[action]} jobs (Ctrl-C stops safely)"
        with (
            reporting_interrupt(output, action, summary, undo_hint),
            progress.task(output, label) as bar,
        ):

            def show(total: int) -> None:
                summary["jobs"] = total
                bar(label, total, plan.selected.count, "jobs")

            total = change_rules.execute(
                link,
                plan,
                file,
                server=server,
                changed=show,
                warn=output.warning,
                stayed=skip_reasons,
            )
    if output.json:
        output.print_json({"target": server, **summary, **_left_out(plan, skip_reasons)})
    else:
        output.text(
            screen.sections(result_text(plan, total, skip_reasons), undo_hint if total else "")
        )
    return CHECK_FAILED if total < len(search.ids) else OK


_DOING = {"retry": "Retrying", "promote": "Promoting", "remove": "Removing"}


def _left_out(plan: "Plan", skip_reasons: Mapping[bytes, str]) -> dict[str, object]:
    reasons = {"skipped": _reason_values(plan.skipped), "stayed": _reason_values(skip_reasons)}
    return _unevaluated_values(plan.unevaluated) | reasons


def _show_plan(output: Output, server: str, plan: "Plan") -> None:
    states = {state: len(positions) for state, positions in plan.selected.places.items()}
    values = {"target": server, **queue_names(plan.queue), "jobs": states}
    values |= {"searched_states": plan.states, **_left_out(plan, plan.stayed)}
    output.print_result(
        values,
        screen.sections(plan_text(plan, None), screen.DRY_RUN if plan.selected.count else ""),
    )
