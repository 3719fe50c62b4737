"""Run a server and execute the supervisor's actions."""

import re
from collections.abc import Callable, Iterable
from pathlib import Path

from sturdis.access.local import aof_guard
from sturdis.deploy.up import supervisor
from sturdis.deploy.up.host import ServerRunner
from sturdis.deploy.up.supervisor import (
    Action,
    AnnounceReady,
    EndReason,
    Notice,
    RunState,
    SendNotice,
    StartServer,
)
from sturdis.errors import DataError, PortError, ServerError, SturdisError
from sturdis.model import servers
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.liveness import ServerTimeouts

PORT_IN_USE_MESSAGE = "Address already in use"
"""Server log message for a port conflict, from strerror(EADDRINUSE)."""


def run_server(
    host: ServerRunner,
    limits: ServerTimeouts,
    ready: Callable[[], Notice],
    notify: Callable[[Notice], None],
) -> int:
    """Run a server until it is stopped by a signal or the user's command exits.

    Args:
        host: Manages the server process and optional user command.
        limits: The server timeouts.
        ready: Called once when the server is ready. Returns the notice to report.
        notify: Called with each user-facing notice.

    Returns:
        The command's exit status (128 + n for signal n), or 0 without a command.

    Raises:
        ServerError: `server.not_ready`, `server.misconfigured` or `server.exited`.
        DataError: The data is unsafe to load, on the first start or a restart.
    """
    state, actions = supervisor.start_run(limits, command_wanted=bool(host.command.words))
    try:
        with host.handle_signals():
            _perform_actions(actions, host, ready, notify)
            while not state.is_finished:
                state, actions = supervisor.handle_event(state, host.wait_for_event())
                _perform_actions(actions, host, ready, notify)
    finally:
        host.close()
    return _exit_status(state, host, limits)


def _perform_actions(
    actions: Iterable[Action],
    host: ServerRunner,
    ready: Callable[[], Notice],
    notify: Callable[[Notice], None],
) -> None:
    for action in actions:
        match action:
            case StartServer(life=life):
                if repaired := host.start_server(life):
                    notify(repaired)
            case AnnounceReady():
                notify(ready())
            case SendNotice(notice=notice):
                notify(host.enrich_notice(notice))
            case _:
                host.perform_action(action)


def _exit_status(state: RunState, host: ServerRunner, limits: ServerTimeouts) -> int:
    # A command that has failed keeps its own exit code.
    has_succeeded = state.reason is EndReason.COMMAND_ENDED and state.status == 0
    unclean = (state.reason is EndReason.ASKED or has_succeeded) and state.server_status != 0
    if unclean or state.reason in (EndReason.NOT_READY, EndReason.SERVER_EXITED):
        raise _build_exit_error(
            state, limits, host.read_log_tail() or "the server's log is empty", host.data
        )
    return 128 - state.status if state.status < 0 else state.status


def _build_exit_error(
    state: RunState, limits: ServerTimeouts, log_tail: str, data: str
) -> SturdisError:
    if state.reason is EndReason.NOT_READY:
        return ServerError(
            "server.not_ready",
            f"the server did not reply to PING with PONG within {limits.start:.0f}s",
            why=log_tail,
            do="increase memory.limit in sturdis.yaml, which also extends this timeout, and "
            "start the server again",
        )
    if state.reason is EndReason.SERVER_EXITED and PORT_IN_USE_MESSAGE in log_tail:
        return PortError(
            "port.lost",
            "another process took the server's port during startup",
            why=log_tail,
            do="try again, or choose another port with --port",
        )
    if state.reason is EndReason.SERVER_EXITED and re.search(
        servers.LOAD_FAILURE_PATTERN, log_tail
    ):
        # The AOF guard does not read the base file; only the server verifies its checksum.
        return aof_guard.newer_base_error(Path(data)) or DataError(
            "data.corrupt",
            f"the server cannot load the append-only file in {data}",
            why=log_tail,
            do="see how much of the data can be recovered (you are asked before anything is "
            "changed):\n"
            f"  {DEFAULT_COMMANDS.sturdis('repair', data)}",
        )
    suffix = "" if state.reason is EndReason.SERVER_EXITED else " while shutting down"
    return ServerError(
        "server.exited",
        f"the server {supervisor.describe_exit_status(state.server_status)}{suffix}",
        why=log_tail,
        do="fix the problem shown in the log lines above, then start the server again",
    )
