"""The options and arguments that select jobs for `queues find`, `retry`, `remove` and `promote`."""

import functools
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from sturdis.cli.shared.durations import TIME, TIME_OR_AGE
from sturdis.cli.shared.options import Command

if TYPE_CHECKING:
    from sturdis.queues.find import JobSearch


@dataclass(frozen=True)
class SearchOptions:
    """The job filter options given on the command line."""

    states: Sequence[str]
    where: str | None
    reason: str
    name: str
    since: float | None
    """In Unix seconds."""
    data: Sequence[str] = ()
    contains: Sequence[str] = ()
    signature: str = ""
    failed_after: float | None = None
    failed_before: float | None = None
    result: str = ""

    @property
    def has_filters(self) -> bool:
        """Whether there is any filter besides `--state`."""
        return self.to_search(()).has_filters

    def to_search(self, default: Sequence[str], ids: Sequence[str] = ()) -> "JobSearch":
        """Build a `JobSearch`, using the `default` states if `--state` was not given.

        Raises:
            UsageError: The condition is not valid.
        """
        from sturdis.queues.data_filter import parse_data_filter
        from sturdis.queues.find import JobSearch
        from sturdis.queues.where import compile_condition

        where = compile_condition(self.where) if self.where else None
        return JobSearch(
            states=self.states or default,
            where=where,
            reason=self.reason,
            name=self.name,
            since=None if self.since is None else time.time() - self.since,
            data=[*map(parse_data_filter, self.data)],
            contains=self.contains,
            ids=[*dict.fromkeys(map(os.fsencode, ids))],
            signature=self.signature,
            failed_after=self.failed_after,
            failed_before=self.failed_before,
            result=self.result,
        )


def _validate_not_empty(_ctx: click.Context, param: click.Parameter, value: object) -> object:
    # An empty filter usually comes from an unset shell variable, and would match all jobs.
    if value == "" or (isinstance(value, tuple) and "" in value):
        raise click.BadParameter("the value must not be empty.", param=param)
    return value


def _validate_single_value(
    ctx: click.Context, parameter: click.Parameter, values: Sequence[Any]
) -> Any:
    """Reject a repeated filter, since keeping only the last value would match more jobs."""
    if len(values) > 1:
        hint = "Combine the conditions with &&" if parameter.name == "where_" else "Pass only one"
        raise click.BadParameter(
            f"the option was given {len(values)} times. {hint}.", ctx, parameter
        )
    return _validate_not_empty(ctx, parameter, values[0] if values else None)


filter_option = functools.partial(click.option, callback=_validate_not_empty)
single_filter_option = functools.partial(
    click.option, callback=_validate_single_value, multiple=True
)

ids_argument = click.argument("ids", nargs=-1, metavar="[ID…]", callback=_validate_not_empty)


def _build_filter_options() -> "Sequence[Callable[[Any], Any]]":
    return (
        filter_option(
            "--data",
            metavar="PATH=VALUE",
            multiple=True,
            help="Match jobs whose data has this value, such as customer.id=42. Can be repeated.",
        ),
        filter_option(
            "--contains",
            metavar="TEXT",
            multiple=True,
            help="Match jobs whose data contains this text.",
        ),
        single_filter_option(
            "--where",
            "where_",
            metavar="EXPRESSION",
            help='Match jobs with a CEL expression, such as data.customer == "42" && attempts > 2.',
        ),
        single_filter_option(
            "--reason",
            metavar="TEXT",
            help="Match jobs whose last error message contains this text.",
        ),
        single_filter_option(
            "--signature",
            metavar="ID",
            help="Match one group of failed jobs, by the signature that `queues show` or `doctor` "
            "prints.",
        ),
        single_filter_option(
            "--result", metavar="TEXT", help="Match jobs whose return value contains this text."
        ),
        single_filter_option("--name", metavar="NAME", help="Match jobs with this name."),
        click.option(
            "--since",
            type=TIME_OR_AGE,
            multiple=True,
            metavar="AGE",
            help="Match jobs that finished (or, if unfinished, were added) within this period, "
            "such as 30m or 7d, or since a time such as 2026-03-01T14:30:00Z.",
        ),
        single_filter_option(
            "--failed-after",
            type=TIME,
            metavar="TIME",
            help="Match jobs whose last attempt failed at or after this time, such as "
            "2026-03-01T14:30:00Z.",
        ),
        single_filter_option(
            "--failed-before",
            type=TIME,
            metavar="TIME",
            help="Match jobs whose last attempt failed at or before this time.",
        ),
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
            since: Sequence[float],
            data: Sequence[str] = (),
            contains: Sequence[str] = (),
            signature: str | None = None,
            failed_after: float | None = None,
            failed_before: float | None = None,
            result: str | None = None,
            **options: Any,
        ) -> Any:
            if failed_after and failed_before and failed_after > failed_before:
                raise click.UsageError("--failed-after must not be later than --failed-before.")
            what = SearchOptions(
                states=state,
                where=where_,
                reason=reason or "",
                name=name or "",
                since=max(since, default=None),  # a job must match every filter
                data=data,
                contains=contains,
                signature=signature or "",
                failed_after=failed_after,
                failed_before=failed_before,
                result=result or "",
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
            *_build_filter_options(),
        )
        return functools.reduce(lambda inner, option: option(inner), reversed(options), wrapper)

    return decorator
