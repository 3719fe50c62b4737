"""Shared `archive` arguments and options that select the backup location and server."""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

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


@dataclass(frozen=True)
class BackupSourceArgs:
    """The backup location and its source server, as given on the command line."""

    store: str
    target: str | None
    reach: ConnectionOptions
    is_of_up: bool = False
    """Whether STORE was omitted and defaulted to the local server's backup."""

    def server(self, output: Output, verb: str) -> "TargetRequest":
        """Resolve the target server for an `archive` subcommand."""
        return self.reach.server(output, self.target, "archive", verb, self.store)

    def resolve_optional_server(self, output: Output, verb: str) -> "TargetRequest | None":
        """Resolve the target server, or return None if only a backup location was given."""
        return self.server(output, verb) if self.target is not None or self.is_of_up else None


def store_options(command: Command) -> Command:
    """Add the `store` argument and its options to a command that needs no server."""
    return cluster_options(key_option(store_argument(command)))


def source_options(
    *, needs_store: bool = False, in_cluster: bool = True
) -> Callable[[Command], Command]:
    """Add backup location and server options to a `TargetCommand`, passed as `source`.

    Args:
        needs_store: Whether the backup location is required.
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
            origin = click.get_current_context().get_parameter_source("store")
            source = BackupSourceArgs(store, target, reach, origin is ParameterSource.DEFAULT)
            return command(*arguments, source=source, **options)

        argument = click.argument("store", metavar="STORE") if needs_store else store_argument
        decorated = key_option(connection_options(argument(wrapper)))
        return cluster_options(decorated) if in_cluster else decorated

    return decorate
