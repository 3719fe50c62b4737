"""`sturdis queues find`, `retry`, `remove` and `promote`."""

import functools
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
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
from sturdis.cli.queues.coverage import reading_status, search_progress
from sturdis.cli.queues.options import Place, place_options, queue_argument, release_option
from sturdis.cli.shared import completion
from sturdis.cli.shared.options import AGE, Command, json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.terminal import is_terminal
from sturdis.errors import CHECK_FAILED, OK, UNDETERMINED
from sturdis.former.screens import LiveLine
from sturdis.model.bullmq.text import escaped
from sturdis.text.units import listed, printable, shortened

if TYPE_CHECKING:
    from pathlib import Path

    from sturdis.queues.change_rules import Plan
    from sturdis.queues.changes import Action
    from sturdis.queues.find import Found, Search, Unevaluated

STATES = (
    "waiting",
    "prioritized",
    "delayed",
    "failed",
    "completed",
    "active",
    "waiting-children",
    "paused",
)
"""States that can be searched."""

REMOVABLE = STATES[:5]

CHANGEABLE = {"retry": ("failed", "completed"), "promote": ("delayed",), "remove": REMOVABLE}
"""The states that --state can name, for each task."""

SHOWN = 100
"""The default `--limit` of `find`."""

REASONS = 5
"""Maximum number of errors, or of example job ids, that a plan lists."""


@dataclass(frozen=True)
class SearchOptions:
    """The filter options, as they were typed."""

    states: Sequence[str]
    where: str | None
    reason: str
    name: str
    since: float | None
    data: Sequence[str] = ()
    contains: Sequence[str] = ()
    signature: str = ""

    @property
    def is_narrow(self) -> bool:
        """Whether there is any filter besides `--state`."""
        return self.search(()).is_narrow

    def search(self, default: Sequence[str], ids: Sequence[str] = ()) -> "Search":
        """Build the `Search`; `default` gives the states to search without `--state`.

        Raises:
            UsageError: The condition is not valid.
        """
        from sturdis.queues.data_filter import data_filter
        from sturdis.queues.find import Search
        from sturdis.queues.where import condition

        where = condition(self.where) if self.where else None
        return Search(
            self.states or default, where, self.reason, self.name, self.since,
            data=[*map(data_filter, self.data)], contains=self.contains,
            ids=[*dict.fromkeys(map(os.fsencode, ids))], signature=self.signature,
        )  # fmt: skip


def _not_empty(_ctx: click.Context, param: click.Parameter, value: object) -> object:
    # An empty filter usually comes from an unset shell variable, and would match all jobs.
    if value == "" or (isinstance(value, tuple) and "" in value):
        raise click.BadParameter("it is empty", param=param)
    return value


def _given_once(ctx: click.Context, parameter: click.Parameter, values: Sequence[Any]) -> Any:
    """Refuse a repeated filter: with only the last one, a task would select more jobs."""
    if len(values) > 1:
        hint = "join the conditions with &&" if parameter.name == "where_" else "choose one"
        raise click.BadParameter(f"it is given {len(values)} times; {hint}.", ctx, parameter)
    return _not_empty(ctx, parameter, values[0] if values else None)


criterion = functools.partial(click.option, callback=_not_empty)
single_criterion = functools.partial(click.option, callback=_given_once, multiple=True)

ids_argument = click.argument("ids", nargs=-1, metavar="[ID…]", callback=_not_empty)


def _filters(*, can_fail: bool) -> "Sequence[Callable[[Any], Any]]":
    """Return the filter options. Without `can_fail`, those for failed jobs are hidden."""
    return (
        criterion(
            "--data",
            metavar="PATH=VALUE",
            multiple=True,
            help="A value in the job's data: customer.id=42; can be repeated.",
        ),
        criterion(
            "--contains", metavar="TEXT", multiple=True, help="Text anywhere in the job's data."
        ),
        single_criterion(
            "--where",
            "where_",
            metavar="EXPRESSION",
            help='A condition in CEL: data.customer == "42" && attempts > 2.',
        ),
        single_criterion(
            "--reason",
            metavar="TEXT",
            help="Part of the error of a failed job.",
            hidden=not can_fail,
        ),
        single_criterion(
            "--signature",
            metavar="ID",
            help="One group of failed jobs, as `queues show` and `doctor` name it.",
            hidden=not can_fail,
        ),
        single_criterion("--name", metavar="NAME", help="The name of the job."),
        click.option(
            "--since",
            type=AGE,
            metavar="AGE",
            help="Only jobs that finished, or were added, within this time: 30m, 12h, 7d.",
        ),
        click.option("--failed-since", type=AGE, metavar="AGE", hidden=True),  # its former name
    )


def search_options(states: Sequence[str]) -> Callable[[Command], Command]:
    """Return a decorator that adds the filter options, passed to the command as `what`."""

    def add(command: Command) -> Command:
        @functools.wraps(command)
        def gathered(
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
            **options: Any,
        ) -> Any:
            since = failed_since if since is None else since
            what = SearchOptions(
                state, where_, reason or "", name or "", since, data, contains, signature or ""
            )
            return command(*arguments, what=what, **options)

        options = (
            click.option(
                "--state",
                type=click.Choice(states),
                multiple=True,
                help="Only jobs in this state; can be repeated.",
                hidden=len(states) == 1,
            ),
            *_filters(can_fail="failed" in states),
        )
        return functools.reduce(lambda inner, option: option(inner), reversed(options), gathered)

    return add


@click.command("find", cls=TargetCommand)
@search_options(STATES)
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=SHOWN,
    metavar="N",
    help=f"Stop after so many jobs (default: {SHOWN}).",
)
@place_options
@json_option
@click.argument("queue", required=False, metavar="[QUEUE]", shell_complete=completion.queue_names)
@click.pass_obj
def find(
    output: Output,
    what: SearchOptions,
    limit: int,
    target: str | None,
    queue: str | None,
    place: Place,
) -> int:
    """Search jobs by their data, error, name or age.

    Without a QUEUE it searches all queues.
    """
    from sturdis.model.bullmq.queues import named
    from sturdis.queues import find as finding
    from sturdis.queues import undo_file

    search, unevaluated = what.search(STATES), finding.Unevaluated()
    if queue is None:
        return _find_everywhere(output, search, limit, target, place)
    with (
        place.opened(output, target, "queues find", queue, reads_only=True) as (
            link,
            _name,
            _commands,
        ),
        _Progress() as progress,
    ):
        jobs = finding.find(link, named(queue), search, progress.searched, unevaluated)
        matches = finding.complete(link, named(queue), list(islice(jobs, limit)), unevaluated)
    if output.json:
        jobs_found = [undo_file.values(named(queue), match.state, match.job) for match in matches]
        values = queue_names(named(queue)) | {
            "queue": queue,
            "searched": progress.total,
            "jobs": jobs_found,
        }
        output.value(values | _unevaluated_values(unevaluated))
    else:
        _show_found(output, [*map(_line, matches)], limit, progress.total, queue, unevaluated)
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
        place.opened(output, target, "queues find", reads_only=True) as (link, server, _commands),
        Masters(link) as masters,
    ):
        with search_progress(output, "looking for queues") as on_progress:
            snapshots, coverage = discovery.find(masters, progress=on_progress)
        names = [snapshot.queue for snapshot in snapshots]
        with _Progress() as progress:
            matches = finding.find_everywhere(
                masters, names, search, limit, searched=progress.searched, unevaluated=unevaluated
            )
    if output.json:
        jobs = [undo_file.values(queue, match.state, match.job) for queue, match in matches]
        values = {"target": server, "searched": progress.total, "jobs": jobs}
        output.value(values | _unevaluated_values(unevaluated) | {"coverage": coverage.values()})
    else:
        width = max((len(queue.short) for queue, _match in matches), default=0)
        lines = [f"{queue.short:<{width}} {_line(match)}" for queue, match in matches]
        where = f"{len(names):,} queues" if len(names) != 1 else names[0].short
        _show_found(output, lines, limit, progress.total, where, unevaluated)
        if not coverage.is_complete:
            output.text(f"not all queues are covered: {coverage}")
    return UNDETERMINED if unevaluated.unread else reading_status(coverage)


def _show_found(
    output: Output,
    lines: Sequence[str],
    limit: int,
    total: int,
    where: str,
    unevaluated: "Unevaluated",
) -> None:
    for line in lines:
        output.text(line)
    more = ", and there may be more: --limit" if len(lines) == limit else ""
    output.text(f"{len(lines):,} jobs of {total:,} searched in {where}{more}")
    if unevaluated.reasons:
        output.text(_unevaluated_text(unevaluated))


def _unevaluated_text(unevaluated: "Unevaluated") -> str:
    """Return how many jobs could not be evaluated, and the first of them."""
    from sturdis.model.replies import text

    first = islice(unevaluated.reasons.items(), REASONS)
    lines = (f"  job {printable(text(job))}: {shortened(escaped(why))}" for job, why in first)
    head = f"{len(unevaluated.reasons):,} jobs could not be evaluated, and are left out:"
    return "\n".join((head, *lines))


def _unevaluated_values(unevaluated: "Unevaluated") -> dict[str, object]:
    first = dict(islice(unevaluated.reasons.items(), SHOWN))
    return {"unevaluated": len(unevaluated.reasons), "unevaluated_jobs": _reason_values(first)}


def _reason_values(reasons: Mapping[bytes, str]) -> list[dict[str, str]]:
    return [{"id": os.fsdecode(job), "why": why} for job, why in reasons.items()]


def _line(match: "Found") -> str:
    from sturdis.model.bullmq.signature import headline

    get = match.job.fields.get
    about = get(b"failedReason") or get(b"data", b"")
    shown = shortened(escaped(headline(about.decode(errors="replace"))), 45)
    name = shortened(escaped(get(b"name", b"").decode(errors="replace")), 12)
    job = escaped(match.job.id.decode(errors="replace"))  # not shortened, so that it can be copied
    return f"{match.state:<9} {job:<10} {name:<12} {shown}"


class _Progress(AbstractContextManager["_Progress"]):
    """Counts the searched jobs, and shows the count on a terminal."""

    def __init__(self) -> None:
        self.total = 0
        self._line = LiveLine()

    def searched(self, total: int) -> None:
        self.total = total
        self.show(f"searched {total:,} jobs; Ctrl-C ends it")

    def show(self, text: str) -> None:
        if is_terminal(sys.stderr):
            self._line.show(text)

    def __exit__(self, *_error: object) -> None:
        self._line.end()


@click.command("retry", cls=TargetCommand)
@search_options(CHANGEABLE["retry"])
@click.option("--reset-attempts", is_flag=True, help="Give the jobs all their attempts again.")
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
    """Retry failed jobs: all, or those named or matched."""
    search = what.search((), ids)
    return _change(
        output, "retry", queue, search, target, place, how, release, resets=reset_attempts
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
    """Run delayed jobs now: all, or those named or matched.

    The next job of a scheduler waits for its time.
    """
    return _change(output, "promote", queue, what.search((), ids), target, place, how, release)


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
    """Export and remove the jobs that are named or matched.

    Without ids and --state only failed jobs are searched. Children that their parent waits for, and
    the next job of a scheduler, stay.
    """
    return _change(output, "remove", queue, what.search((), ids), target, place, how)


def _change(
    output: Output, action: "Action", name: str, search: "Search", target: str | None,
    place: Place, how: ChangeOptions, release: int | None = None, *, resets: bool = False,
) -> int:  # fmt: skip
    """Show the plan of a task, ask, carry it out, and return the exit status."""
    from msgspec.structs import replace

    from sturdis.model.bullmq.queues import named
    from sturdis.queues import change_rules

    queue, search = named(name), replace(search, states=change_rules.states_for(action, search))
    with place.opened(output, target, f"queues {action}", name) as (link, server, commands):
        with _Progress() as progress:
            plan = change_rules.plan(
                link, queue, action, search,
                release=release, searched=progress.searched, resets_attempts=resets,
            )  # fmt: skip
        if how.dry_run or not plan.selected.count:
            _show_plan(output, server, plan)
            return CHECK_FAILED if plan.selected.count < len(search.ids) else OK
        change_rules.require_release(link, plan)
        is_exported = change_rules.is_exported(action, is_requested=how.export is not None)
        file = how.file(action) if is_exported else None
        output.text(_plan(plan, file), err=True)
        ask(how, "no job was changed")
        done = queue_names(queue) | {"jobs": 0, "export": file and str(file.absolute())}
        undoing, stayed = undo(commands, file) if action == "remove" else "", {**plan.stayed}
        with reporting_interrupt(output, action, done, undoing), _Progress() as progress:

            def show(total: int) -> None:
                done["jobs"] = total
                progress.show(f"{DONE[action]} {total:,} jobs; Ctrl-C ends it safely")

            total = change_rules.execute(
                link, plan, file, server=server, changed=show, warn=output.warning, stayed=stayed
            )
    if output.json:
        output.value({"target": server, **done, **_left_out(plan, stayed)})
    else:
        output.text(_result(plan, total, stayed) + (undoing if total else ""))
    return CHECK_FAILED if total < len(search.ids) else OK


DONE = {"retry": "retried", "promote": "promoted", "remove": "removed"}


def _left_out(plan: "Plan", stayed: Mapping[bytes, str]) -> dict[str, object]:
    reasons = {"skipped": _reason_values(plan.skipped), "stayed": _reason_values(stayed)}
    return _unevaluated_values(plan.unevaluated) | reasons


def _show_plan(output: Output, server: str, plan: "Plan") -> None:
    states = {state: len(places) for state, places in plan.selected.places.items()}
    values = {"target": server, **queue_names(plan.queue), "jobs": states}
    values |= {"searched_states": plan.states, **_left_out(plan, plan.stayed)}
    output.answer(values, _plan(plan, None))


def _stayed_lines(stayed: Mapping[bytes, str]) -> list[str]:
    """Return a line for each reason why jobs stay unchanged, with example ids."""
    ids: dict[str, list[str]] = {}
    for job, why in stayed.items():
        ids.setdefault(why, []).append(escaped(job.decode(errors="replace")))
    return [f"{len(jobs):>9,}  {why}: {listed(jobs, REASONS)}" for why, jobs in ids.items()]


def _plan(plan: "Plan", file: "Path | None") -> str:
    from sturdis.queues import change_rules

    selected = plan.selected
    states = ", ".join(f"{len(places):,} {state}" for state, places in selected.places.items())
    cause = "" if plan.stayed else ": no such jobs"
    nothing = f"nothing to {plan.action}{cause} in {plan.queue}"
    lines = [f"{plan.action} {states} jobs of {plan.queue}" if selected.count else nothing]
    if not (selected.count or plan.stayed):
        lines.append(_searched_text(plan))
    elif "waiting" in plan.states and "prioritized" not in plan.states:
        # The table of queues counts them as waiting.
        lines.append("Prioritized jobs were not searched; to include any, add --state prioritized")
    reasons = selected.reasons.most_common(REASONS)
    lines += [f"{times:>9,}  {printable(reason)}" for reason, times in reasons]
    if others := selected.reasons.total() - sum(times for _reason, times in reasons):
        lines.append(f"{others:>9,}  with other errors")
    if plan.resets_attempts and selected.count:
        lines.append("They get all their attempts again.")
    if plan.stayed:
        lines += [f"{len(plan.stayed):,} jobs stay:", *_stayed_lines(plan.stayed)]
    if plan.skipped:
        lines.append(f"skipped: {change_rules.described(plan.skipped)}")
    if plan.unevaluated.reasons:
        lines.append(_unevaluated_text(plan.unevaluated))
    if file:
        lines.append(f"The jobs are saved in {file} first.")
    return "\n".join(lines)


def _searched_text(plan: "Plan") -> str:
    searched = f"Only {', '.join(plan.states)} jobs were searched"
    if others := [state for state in CHANGEABLE[plan.action] if state not in plan.states]:
        options = " ".join(f"--state {state}" for state in others)
        return f"{searched}; to search {'any of ' * (len(others) > 1)}the others, add {options}"
    return f"{searched}; no others can be {DONE[plan.action]}."


def _result(plan: "Plan", changed: int, stayed: Mapping[bytes, str]) -> str:
    others = {
        "were skipped": len(plan.skipped),
        "could not be evaluated": len(plan.unevaluated.reasons),
        "stayed:": len(stayed),
    }
    more = "".join(f"; {number:,} {what}" for what, number in others.items() if number)
    head = f"{DONE[plan.action]} {changed:,} jobs of {plan.queue}{more}"
    return "\n".join((head, *_stayed_lines(stayed)))
