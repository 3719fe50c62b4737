"""The `--history` option, which makes `queues find`, `show` and `retry` read the backup."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import click
from click.core import ParameterSource

from sturdis.cli.shared import backup_env, options, rerun
from sturdis.cli.shared.durations import TIME_OR_AGE
from sturdis.cli.shared.options import Command
from sturdis.errors import ArchiveError

until_option = click.option(
    "--until",
    type=TIME_OR_AGE,
    metavar="TIME",
    help="With --history, match jobs that ended up to this time, or at least this long ago.",
)


class _StoreOption(click.Option):
    def resolve_envvar_value(self, ctx: click.Context) -> Any:
        return backup_env.find_default_store(ctx) if ctx.params.get("history") is True else None


def history_option(
    handler: str, text: str, **more: Callable[[Command], Command]
) -> Callable[[Command], Command]:
    """Return a decorator that calls a function of `history` instead, if `--history` is given.

    Args:
        handler: The name of the function. It gets the command's arguments and `store`.
        text: The help for `--history`.
        more: The options that only apply with `--history`, by their parameter.
    """

    def decorate(command: Command) -> Command:
        @functools.wraps(command)
        def dispatch(
            *arguments: Any,
            history: bool,
            store: str | None,
            key_files: Sequence[str],
            **values: Any,
        ) -> Any:
            ctx = click.get_current_context()
            if not history:
                _reject_history_options(ctx, ("store", "key_files", *more))
                return command(*arguments, **{k: v for k, v in values.items() if k not in more})
            from sturdis.cli.queues import history as history_commands
            from sturdis.cli.shared import in_cluster

            server = values["server_options"]
            if server.where.is_cluster_selected(values["target"]):
                return in_cluster.run_in_pod(
                    ctx, server.where, server.spec_file, server.environment
                )
            location = store or _detect_local_store(values["target"])
            with options.using_backup_keys(key_files, ()):
                return getattr(history_commands, handler)(*arguments, store=location, **values)

        flag = click.option("--history", is_flag=True, help=text)
        store_option = click.option(
            "--archive",
            "store",
            cls=_StoreOption,
            metavar="STORE",
            help="With --history, the backup location (default: $STURDIS_BACKUP).",
        )
        decorated: Command = options.key_file_option(dispatch)
        for option in reversed(more.values()):
            decorated = option(decorated)
        return flag(store_option(decorated))

    return decorate


def _reject_history_options(ctx: click.Context, names: Sequence[str]) -> None:
    for option in ctx.command.params:
        is_given = ctx.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE
        if is_given and option.name in names:
            raise click.UsageError(f"{rerun.get_long_name(option)} requires --history.")


def _detect_local_store(target: str | None) -> str:
    from sturdis.access.local import archives

    try:
        return archives.detect_backup_location(target)
    except ArchiveError as error:
        error.do = "pass the backup location with --archive STORE, or set STURDIS_BACKUP"
        raise
