"""Server options and queue arguments shared by the `sturdis queues` subcommands."""

import functools
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sturdis.cli.shared.options import (
    ClusterOptions,
    Command,
    ConnectionOptions,
    cluster_options,
    connection_options,
    load_explicit_spec,
    make_command_builder,
    spec_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import announce_server

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sturdis.access.connect.connected_server import ConnectedServer
    from sturdis.access.redis.client import RedisConnection
    from sturdis.model.commands import Commands
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest


bullmq_version_option = click.option(
    "--bullmq-version",
    "release",
    type=click.IntRange(3, 6),
    metavar="N",
    help="Major BullMQ version, if it cannot be detected. If you use several, pass the oldest.",
)


@dataclass(frozen=True)
class ServerOptions:
    """Command-line options that select the server."""

    spec_file: Path | None
    environment: str | None
    where: ClusterOptions
    reach: ConnectionOptions

    @functools.cached_property
    def spec(self) -> "Spec | None":
        """The config selected by the options, if any. Cached because it may come from stdin."""
        return load_explicit_spec(self.spec_file, self.environment)

    def resolve_target(
        self, output: Output, target: str | None, *verb: str
    ) -> "TargetRequest | ClusterRequest":
        """Resolve the target server. Raises like `ConnectionOptions.build_request`."""
        commands = make_command_builder(self.spec_file, self.environment)
        return self.reach.build_request(output, target, self.where, *verb, typed=commands)

    def resolve_target_and_spec(
        self, output: Output, target: str | None, *verb: str
    ) -> "tuple[TargetRequest | ClusterRequest, Spec | None]":
        """Return the target server and the config, if one was specified.

        Raises:
            SturdisError: The options conflict, or the config file cannot be read.
        """
        return self.resolve_target(output, target, *verb), self.spec

    @contextmanager
    def connect(
        self, output: Output, target: str | None, *verb: str, reads_only: bool = False
    ) -> "Iterator[ConnectedServer]":
        """Connect to the server and yield it. Takes the same arguments as `open_connection`.

        Unless `reads_only` is set, the server must be a master, and its name is printed first.

        Raises:
            SturdisError: The options conflict, or the server is unreachable.
        """
        from sturdis.access.connect.server import open_server

        request, spec = self.resolve_target_and_spec(output, target, *verb)
        with open_server(request, spec, reads_only=reads_only) as server:
            if not reads_only:
                server.require_master(verb[0])
                announce_server(output, server)
            elif server.is_replica:
                output.warning(
                    f"{server.name} is a replica of {server.replica_of or 'another server'}. Its "
                    "data may be out of date, and workers connect to the master"
                )
            yield server

    @contextmanager
    def open_connection(
        self, output: Output, target: str | None, *verb: str, reads_only: bool = False
    ) -> "Iterator[tuple[RedisConnection, str, Commands]]":
        """Yield a connection, the server's name, and a builder for suggested commands.

        Args:
            output: Receives warnings.
            target: The address from the command line, if any.
            verb: The subcommand and its arguments, for messages and suggested commands.
            reads_only: Whether the operation is read-only.

        Raises:
            SturdisError: `connect` fails, or the user lacks permission to run a command.
        """
        from sturdis.access.bullmq import scripts

        with (
            self.connect(output, target, *verb, reads_only=reads_only) as server,
            server.link() as conn,
            scripts.translate_redis_errors(conn, f"cannot read the queues on {server.name}"),
        ):
            yield conn, server.name, server.commands


def add_server_options(command: Command) -> Command:
    """Add the `ServerOptions` options to a command, passed as its `server_options` argument."""
    spec = spec_option()
    return cluster_options(spec(connection_options(pass_server_options(command))))


def pass_server_options(command: Command) -> Command:
    """Bundle server options that a command declares itself into its `server_options` argument."""

    @functools.wraps(command)
    def wrapper(
        *arguments: Any,
        spec_file: Path | None,
        environment: str | None,
        where: ClusterOptions,
        reach: ConnectionOptions,
        **options: Any,
    ) -> Any:
        server_opts = ServerOptions(spec_file, environment, where, reach)
        return command(*arguments, server_options=server_opts, **options)

    return wrapper


queue_argument = click.argument("queue", metavar="QUEUE")
queues_argument = click.argument("queues", nargs=-1, metavar="[QUEUE…]")
