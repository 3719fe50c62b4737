"""Shared `archive` arguments and options that select the backup location and server."""

import functools
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from sturdis.cli.shared import backup_env
from sturdis.cli.shared.in_cluster import cluster_options
from sturdis.cli.shared.options import (
    Command,
    ConnectionOptions,
    connection_options,
    key_option,
    store_argument,
)
from sturdis.cli.shared.output import Output

if TYPE_CHECKING:
    from sturdis.model.target import TargetRequest

HEARTBEAT_ENV_VAR = "STURDIS_ARCHIVE_HEARTBEAT"
"""Separate from the `watch` heartbeat, since a shared URL would hide a dead process."""


@dataclass(frozen=True)
class BackupSourceArgs:
    """The backup location and its source server, as given on the command line."""

    store: str
    target: str | None
    reach: ConnectionOptions
    is_of_up: bool = False
    """Whether STORE was omitted and defaulted to the local server's backup."""
    is_from_env: bool = False
    """Whether STORE was omitted and defaulted to STURDIS_BACKUP."""

    @classmethod
    def from_context(
        cls, store: str, target: str | None, reach: ConnectionOptions
    ) -> "BackupSourceArgs":
        """Create the arguments for the current command, noting where STORE came from."""
        ctx = click.get_current_context()
        is_of_up = ctx.get_parameter_source("store") is ParameterSource.DEFAULT
        return cls(store, target, reach, is_of_up, backup_env.is_store_from_env(ctx))

    def server(self, output: Output, verb: str) -> "TargetRequest":
        """Resolve the target server for an `archive` subcommand."""
        reach = replace(self.reach, prefers_env=self.is_from_env or verb == "run")
        return reach.server(output, self.target, "archive", verb, self.store)

    def resolve_optional_server(self, output: Output, verb: str) -> "TargetRequest | None":
        """Resolve the target server, or return None if only a backup location was given."""
        has_default = self.is_of_up or (self.is_from_env and backup_env.has_default_server())
        return self.server(output, verb) if self.target is not None or has_default else None


def store_options(command: Command) -> Command:
    """Add the `store` argument and its options to a command that needs no server."""
    return cluster_options(key_option(store_argument(command)))


def source_options(
    *, needs_store: bool = False, in_cluster: bool = True
) -> Callable[[Command], Command]:
    """Add backup location and server options to a `TargetCommand`, passed as `source`.

    Args:
        needs_store: Whether the backup location is required, unless STURDIS_BACKUP is set.
        in_cluster: Whether the command accepts `--context`.
    """

    def decorate(command: Command) -> Command:
        @functools.wraps(command)
        def wrapper(
            *arguments: Any,
            store: str,
            target: str | None,
            reach: ConnectionOptions,
            **options: Any,
        ) -> Any:
            source = BackupSourceArgs.from_context(store, target, reach)
            return command(*arguments, source=source, **options)

        argument = (
            click.argument("store", cls=backup_env.StoreArgument, metavar="STORE")
            if needs_store
            else store_argument
        )
        decorated = key_option(connection_options(argument(wrapper)))
        return cluster_options(decorated) if in_cluster else decorated

    return decorate
