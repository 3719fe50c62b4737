"""`sturdis up`: start a local Redis configured for BullMQ."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from sturdis.cli.shared import screen
from sturdis.cli.shared.help import SturdisCommand
from sturdis.cli.shared.live import spinner
from sturdis.cli.shared.options import AGE, json_option, key_option, spec_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copy_progress
from sturdis.errors import OK, PortError, UsageError
from sturdis.model.commands import DEFAULT_COMMANDS

if TYPE_CHECKING:
    from sturdis.deploy.up.request import UpRequest

PORT_RANGE = click.IntRange(0, 65535)


@click.command(cls=SturdisCommand, context_settings={"allow_interspersed_args": False})
@spec_option()
@click.option(
    "--data",
    metavar="DIR",
    help="Directory to store the data in (default: redis/ in your user data directory).",
)
@click.option(
    "--ephemeral",
    is_flag=True,
    help="Use a temporary data directory and free ports, for example in tests.",
)
@click.option(
    "--server",
    metavar="PATH",
    help="Path to the Redis or Valkey binary, or `embedded` (default: the binary last used, then "
    "a tested version on PATH, then the embedded one).",
)
@click.option(
    "--port",
    type=PORT_RANGE,
    metavar="PORT",
    help="Port for Redis; 0 picks a free port (default: 6379).",
)
@click.option(
    "--metrics-port",
    type=PORT_RANGE,
    metavar="PORT",
    help="Port for Prometheus metrics; 0 picks a free port (default: 9121).",
)
@click.option(
    "--bind",
    metavar="HOST",
    help="Also listen on this IP address. Requires --password-file.",
)
@click.option(
    "--password-file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Require clients to authenticate with the password in FILE.",
)
@click.option(
    "--archive",
    metavar="STORE",
    help="Back up continuously to this directory or bucket, and restore from it at startup if the "
    "data is missing.",
)
@click.option(
    "--keep",
    type=AGE,
    metavar="AGE",
    help="How long to keep backups (default: archive.keep if sturdis.yaml sets it, otherwise "
    "forever).",
)
@key_option
@click.option(
    "-d",
    "--detach",
    is_flag=True,
    help=f"Run in the background. Stop the server with `{DEFAULT_COMMANDS.sturdis('down')}`.",
)
@click.option(
    "--adopt",
    is_flag=True,
    help="Take over a server that was left running when Sturdis was killed.",
)
@click.option(
    "--promote",
    type=click.Choice(["server-1", "server-2", "server-3"]),
    metavar="SERVER",
    help="With Sentinel, start server-1, server-2 or server-3 as the master. The other servers' "
    "data is kept.",
)
@click.option(
    "--drills",
    is_flag=True,
    help=f"Allow fault injection with `{DEFAULT_COMMANDS.sturdis('drill')}`. Drills can destroy "
    "data.",
)
@click.option("--board", is_flag=True, help="Also run the bull-board web UI, from ./node_modules.")
@click.option(
    "--watch",
    is_flag=True,
    help="Also run `watch` and its dashboard. Alerts are sent to $STURDIS_NOTIFY.",
)
@click.option(
    "--watch-port",
    type=PORT_RANGE,
    metavar="PORT",
    help="Port for the --watch dashboard; 0 picks a free port (default: 9180).",
)
@json_option
@click.argument("command_line", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND…]")
@click.pass_obj
def command(
    output: Output,
    spec_file: Path | None,
    environment: str | None,
    data: str | None,
    ephemeral: bool,
    server: str | None,
    port: int | None,
    metrics_port: int | None,
    bind: str | None,
    password_file: Path | None,
    archive: str | None,
    detach: bool,
    adopt: bool,
    drills: bool,
    board: bool,
    command_line: tuple[str, ...],
    promote: str | None = None,
    keep: float | None = None,
    *,
    watch: bool = False,
    watch_port: int | None = None,
) -> int:
    """Start a local Redis configured for BullMQ.

    The server is restarted automatically if it exits or hangs. Press Ctrl-C to save the data and
    stop it.

    If you pass a COMMAND, REDIS_URL, REDIS_HOST and the other usual Redis variables point it to
    this server. The server stops when the command exits, and Sturdis returns the command's exit
    code.
    """
    from sturdis.deploy.up.request import UpRequest
    from sturdis.model.spec import load

    string_options = {"--data": data, "--server": server, "--bind": bind, "--archive": archive}
    _validate_options(string_options, ephemeral=ephemeral, adopt=adopt)
    _reject_key_without_archive(archive)
    dashboard_port = _resolve_dashboard_port(watch_port, watch=watch, ephemeral=ephemeral)
    if detach:
        _reject_input_when_detached(command_line, password_file, spec_file)
        _reject_board_when_detached(board)
        return _run_detached(output, dashboard_port)
    spec, retention = load.load_with_retention(spec_file, environment)
    request = UpRequest(
        spec=spec,
        data=data,
        ephemeral=ephemeral,
        server=server,
        port=port,
        bind=bind,
        adopt=adopt,
        metrics_port=metrics_port,
        command=command_line,
        drills=drills,
        archive=archive,
        password=_read_password(password_file),
        promote=promote,
        keep=retention if keep is None and archive and spec.archive.prove else keep,
    )
    return _run(output, request, board=board, dashboard_port=dashboard_port)


def _resolve_dashboard_port(watch_port: int | None, *, watch: bool, ephemeral: bool) -> int | None:
    """Return the port for the `watch` dashboard, or None if `watch` is disabled."""
    if watch_port is not None or not watch:
        return watch_port
    from sturdis.model.render.watch import PORT

    return 0 if ephemeral else PORT


def _read_password(file: Path | None) -> str | None:
    from sturdis.access.local import passwords

    return passwords.read_new_password(str(file)) if file else None


def _run(output: Output, request: "UpRequest", *, board: bool, dashboard_port: int | None) -> int:
    """Run the server, and bull-board and `watch` if requested."""
    from sturdis.cli.up import notices as up_notices
    from sturdis.deploy.up import deployment, run

    deployment.reject_single_server_options(request, board=board)
    if request.keep is not None:
        from sturdis.deploy.up.archiving import reject_unused_keep

        reject_unused_keep(request)
    _restore_if_empty(output, request)
    beside_command = bool(request.command)
    notify = up_notices.make_notice_printer(output, beside_command=beside_command)
    with ExitStack() as stack:
        if board:
            from sturdis.cli.up import board as up_board

            board_context = up_board.attach_board(
                output, request.password, notify, beside_command=beside_command
            )
            notify = stack.enter_context(board_context)
        if dashboard_port is not None:
            from sturdis.cli.up import watch as up_watch

            notify = stack.enter_context(
                up_watch.attach_watcher(output, request, dashboard_port, notify)
            )
        return run.up(request, notify)


def _iter_explicit_options() -> Iterator[str]:
    """Yield the options given on the command line, except -d and --json."""
    ctx = click.get_current_context()
    for option in ctx.command.params:
        value = ctx.params.get(str(option.name))
        is_explicit = ctx.get_parameter_source(str(option.name)) is ParameterSource.COMMANDLINE
        if is_explicit and value is not None and option.name not in ("detach", "command_line"):
            for item in value if option.multiple else (value,):
                yield option.opts[0]
                if item is not True:
                    yield f"{item:f}s" if option.type is AGE else str(item)


def _run_detached(output: Output, dashboard_port: int | None) -> int:
    """Start the server in the background and print its banner or startup error."""
    from sturdis.cli.up import notices as up_notices
    from sturdis.deploy.up import background

    port_error = _find_dashboard_port_error(dashboard_port)
    words = [*_iter_explicit_options(), *(["--json"] if output.json else [])]
    with spinner("Starting Redis"):
        result = background.start(words, lambda text: output.text(text, err=True))
    if isinstance(result, background.StartupFailure):
        output.text(result.printed, err=not output.json)
        return result.status
    if port_error:
        up_notices.warn_about_watch_failure(output, port_error)
        dashboard_port = None
    if output.json:
        output.print_json(up_notices.build_ready_event(result))
    else:
        stop = screen.format_suggestion("Stop the server:", DEFAULT_COMMANDS.sturdis("down"))
        dashboard = f"http://127.0.0.1:{dashboard_port}" if dashboard_port else ""
        output.text(up_notices.format_banner(result, stop, dashboard=dashboard))
    return OK


def _find_dashboard_port_error(port: int | None) -> PortError | None:
    """Return why the dashboard's port is unusable. A background process would only log that."""
    from sturdis.access.local import ports

    try:
        if port:
            ports.ensure_available(port, option="--watch-port")
    except PortError as error:
        return error
    return None


def _reject_input_when_detached(command_line: tuple[str, ...], *files: Path | None) -> None:
    """Reject a command or standard input when combined with -d.

    Raises:
        UsageError: `usage`.
    """
    if command_line or "-" in map(str, files):
        raise UsageError(
            "usage",
            f"-d cannot be combined with {'a command' if command_line else 'standard input'}",
            why="a background process has no terminal",
            do="start the server first, then run your command:\n"
            f"  {DEFAULT_COMMANDS.sturdis('up', '-d')}"
            if command_line
            else "pass the path of a file instead of -",
        )


def _reject_key_without_archive(archive: str | None) -> None:
    """Reject --key-file without --archive, since the key only encrypts the backup.

    Raises:
        UsageError: `usage`.
    """
    if archive is None and click.get_current_context().params["key_files"]:
        why = "it encrypts the backup, and no backup is configured"
        raise UsageError(
            "usage", "--key-file would have no effect", why=why, do="add --archive STORE"
        )


def _reject_board_when_detached(board: bool) -> None:
    """Reject --board with -d, since the bull-board URL would not be shown.

    Raises:
        UsageError: `usage`.
    """
    if board:
        raise UsageError(
            "usage",
            "-d cannot be combined with --board",
            why="the bull-board URL is only shown in the foreground",
            do="start the server, then start bull-board separately:\n"
            f"  {DEFAULT_COMMANDS.sturdis('up', '-d')}\n"
            f"  {DEFAULT_COMMANDS.sturdis('queues board')}",
        )


def _restore_if_empty(output: Output, request: "UpRequest") -> None:
    """Restore from the backup if one is configured and the data directory is empty."""
    if request.archive is None:
        return
    from sturdis.data.archive.layout import format_time_ms
    from sturdis.data.restore.startup_restore import restore_group_if_empty, restore_if_empty
    from sturdis.deploy.up.deployment import resolve_data_dir

    restore = restore_group_if_empty if request.spec.topology == "sentinel" else restore_if_empty
    result = restore(resolve_data_dir(request), request.archive, show_copy_progress, request.server)
    if result and output.json:
        values = {"time_ms": result.time_ms, "keys": result.keys, "paused": result.paused}
        output.print_json({"event": "restored", **values})
    elif result:
        restore_time = format_time_ms(result.time_ms)
        output.info(
            "sturdis: the data was missing, "
            f"so it was restored from the backup as of {restore_time}"
        )
        if result.has_paused_queues:
            output.warning(
                "the restored queues are paused",
                why="the backup may be missing the last writes, so finished jobs could run again",
                do="check the queues, then resume them:\n"
                f"  {DEFAULT_COMMANDS.sturdis('queues resume', '--restored')}",
            )


def _validate_options(
    string_options: Mapping[str, str | None], *, ephemeral: bool, adopt: bool
) -> None:
    """Reject empty option values and incompatible options.

    Raises:
        UsageError: `usage`.
    """
    persistent_options = [
        name for name in ("--data", "--archive") if string_options[name] is not None
    ]
    if ephemeral and (adopt or persistent_options):
        raise UsageError(
            "usage",
            f"--ephemeral cannot be combined with {'--adopt' if adopt else persistent_options[0]}",
            why="--ephemeral creates a new data directory and deletes it on exit",
            do="remove one of the two options",
        )
    for option, value in string_options.items():
        if value == "":
            raise UsageError(
                "usage",
                f"{option} has an empty value",
                why="it may come from an environment variable that is not set",
                do=f"pass a value for {option}, or remove the option",
            )
