"""`sturdis cli`: a minimal redis-cli, since the embedded server does not include one."""

import functools
import os
import sys
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

import click

from sturdis import errors
from sturdis.cli.queues.options import ServerOptions, add_server_options
from sturdis.cli.redis_cli.arg_parsing import RedisCliCommand, resolve_target_address
from sturdis.cli.shared.options import ClusterOptions, json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import announce_server
from sturdis.cli.shared.terminal import is_terminal
from sturdis.errors import TargetError, UsageError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sturdis.access.connect.connected_server import ConnectedServer
    from sturdis.access.redis.client import RedisConnection
    from sturdis.model.address import Address
    from sturdis.model.replies import Reply
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest

UNSUPPORTED_COMMANDS = {
    "hello", "monitor", "psubscribe", "psync", "replconf", "ssubscribe", "subscribe", "sync",
}  # fmt: skip
"""Commands that stream replies or change the protocol."""

TEXT_REPLY_COMMANDS = {"client", "cluster", "info", "latency", "lolwut", "memory"}
"""Commands that reply with multi-line text rather than values."""

PER_NODE_COMMANDS = {"dbsize", "flushall", "flushdb", "keys", "randomkey", "scan"}
"""Commands that appear to cover all keys but only apply to one Redis Cluster node."""


@click.command(
    cls=RedisCliCommand,
    context_settings={"allow_interspersed_args": False, "help_option_names": ["--help"]},
)
@click.option(
    "-h",
    "host",
    metavar="HOST",
    help="Server hostname, as in redis-cli. Without a value, -h shows this help.",
)
@click.option(
    "-p",
    "port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Server port, as in redis-cli.",
)
@click.option("-u", "url", metavar="ADDRESS", help="Server URL, as in redis-cli.")
@click.option(
    "--db",
    type=click.IntRange(0),
    metavar="N",
    help="Database number. You can also use -n N, as in redis-cli (default: from the URL, or 0).",
)
@add_server_options
@json_option
@click.argument("words", nargs=-1, type=click.UNPROCESSED, metavar="[COMMAND…]")
@click.pass_obj
def command(
    output: Output,
    target: str | None,
    host: str | None,
    port: int | None,
    url: str | None,
    db: int | None,
    words: tuple[str, ...],
    server_options: ServerOptions,
) -> int:
    """Run a Redis command, or open an interactive prompt.

    Works like redis-cli. Put all options before COMMAND. Replies are formatted on a terminal, and
    printed raw when piped. Streaming commands such as MONITOR and SUBSCRIBE are not supported.
    Commands that may contain a password are not saved in the prompt's history.

    Exit code: 1 if the server replies with an error.
    """
    if not words and not (is_terminal(sys.stdin) and is_terminal(sys.stdout)):
        raise click.MissingParameter(param_hint="COMMAND…", param_type="argument")
    _reject_streaming_command(words)
    spec = server_options.spec
    where = server_options.where
    if where.context is None and db is None and (where.namespace or "").isdecimal():
        db = int(where.namespace or 0)  # redis-cli's -n option
        server_options = replace(server_options, where=ClusterOptions(None, None))
    request = server_options.resolve_target(
        output, resolve_target_address(target, url, host, port), "cli"
    )
    return (
        _send_command(output, request, spec, db=db, args=words)
        if words
        else _run_prompt(output, request, spec, db)
    )


def _send_command(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    db: int | None,
    args: "Sequence[str]",
) -> int:
    """Send a command, print its reply and return the exit code."""
    from sturdis.access.connect.command import connect_for_command

    try:
        with (
            connect_for_command(args[0], request, spec) as server,
            server.link(server.address.with_db(db), reply_seconds=None) as conn,
        ):
            if is_terminal(sys.stderr) and not _is_read_only(conn, args):
                announce_server(output, server)
            _warn_if_node_local(output, server, args)
            reply = conn.call(*map(os.fsencode, args))
    except TargetError as error:
        if args[0].lower() == "shutdown" and error.code == "target.lost":
            return errors.OK  # it shut down before it could reply
        raise
    return _print_reply(output, args, reply)


def _is_read_only(conn: "RedisConnection", args: "Sequence[str]") -> bool:
    """Return whether the server flags a command as read-only."""
    if args[0].lower() in ("info", "ping"):
        return True
    match conn.call("COMMAND", "INFO", os.fsencode(args[0])):
        case ((_name, _arity, tuple() as flags, *_more),):
            return b"readonly" in flags
    return False


def _warn_if_node_local(output: Output, server: "ConnectedServer", args: "Sequence[str]") -> None:
    if server.kind == "cluster" and args[0].lower() in PER_NODE_COMMANDS:
        others = [str(master) for master in server.masters if str(master) != server.name]
        skipped = ", ".join((*others, *server.unreached))
        output.warning(
            f"{args[0].upper()} applies only to node {server.name} of this Redis Cluster"
            + (f". Not included: {skipped}" if skipped else "")
        )


def _run_prompt(
    output: Output, request: "TargetRequest | ClusterRequest", spec: "Spec | None", db: int | None
) -> int:
    """Run an interactive prompt that sends each line to the server."""
    from sturdis.access.connect.command import SENTINEL_COMMANDS, connect_for_command
    from sturdis.cli.redis_cli import prompt

    with ExitStack() as stack:
        server = stack.enter_context(connect_for_command("sentinel", request, spec))

        @functools.cache
        def connect_to_master() -> "RedisConnection":
            master_server = stack.enter_context(connect_for_command("", request, spec))
            announce_server(output, master_server)
            address = master_server.address.with_db(db).with_db(session.selected_db)
            return stack.enter_context(master_server.link(address, reply_seconds=None))

        def connect(address: "Address", *, reply_seconds: float | None) -> "RedisConnection":
            # A sentinel has no databases, so the selected one applies only to its master.
            is_sentinel = server.kind == "sentinel itself"
            return server.link(
                server.address if is_sentinel else address, reply_seconds=reply_seconds
            )

        def send(conn: "RedisConnection", args: "Sequence[str]") -> "Reply":
            _reject_streaming_command(args)
            _warn_if_node_local(output, server, args)
            if server.kind == "sentinel itself" and args[0].lower() not in SENTINEL_COMMANDS:
                conn = connect_to_master()
            try:
                reply = conn.call(*map(os.fsencode, args))
            except (TargetError, KeyboardInterrupt):
                connect_to_master.cache_clear()  # look the master up again, in case of a failover
                raise
            _print_reply(output, args, reply)
            return reply

        address = server.address.with_db(db)
        session: prompt.Prompt = prompt.Prompt(output, address, server.name, send, connect=connect)
        session.run()
    return errors.OK


def _print_reply(output: Output, args: "Sequence[str]", reply: "Reply") -> int:
    """Print a reply and return the corresponding exit code."""
    from sturdis.model import replies

    if output.json:
        output.print_json(replies.to_jsonable(reply))
    elif is_terminal(sys.stdout):
        output.text(
            replies.format_for_terminal(reply, prose=args[0].lower() in TEXT_REPLY_COMMANDS)
        )
    else:
        output.text(replies.format_raw(reply))
    return errors.CHECK_FAILED if isinstance(reply, replies.ErrorReply) else errors.OK


def _reject_streaming_command(args: "Sequence[str]") -> None:
    """Reject commands that do not return exactly one reply.

    Raises:
        UsageError: `usage`.
    """
    if args and not _has_single_reply(args):
        raise UsageError(
            "usage",
            f"{' '.join(args[:3])} is not supported",
            why="`sturdis cli` only supports commands that return exactly one reply",
            do="use redis-cli for this command",
        )


def _has_single_reply(args: "Sequence[str]") -> bool:
    """Return whether a command returns exactly one reply.

    `CLIENT REPLY` is also recognized when it is passed as a single argument.
    """
    name, *rest = " ".join(args).lower().split() or [""]
    silenced = (name, *rest[:1]) == ("client", "reply") and rest[1:2] != ["on"]
    return name not in UNSUPPORTED_COMMANDS and not silenced
