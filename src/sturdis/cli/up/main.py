"""`sturdis up`: start a local Redis configured for BullMQ."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from sturdis.cli.shared.help import FoldingCommand
from sturdis.cli.shared.options import AGE, json_option, key_option, spec_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copying, spinner
from sturdis.errors import OK, UsageError
from sturdis.text.invocation import sturdis
from sturdis.text.logs import Logger

if TYPE_CHECKING:
    from sturdis.deploy.up.deployment import UpRequest

logger = Logger(__name__)

PORT = click.IntRange(0, 65535)


@click.command(cls=FoldingCommand, context_settings={"allow_interspersed_args": False})
@spec_option()
@click.option(
    "--data",
    metavar="DIR",
    help="Data folder (default: redis/ in your user data directory).",
)
@click.option(
    "--ephemeral",
    is_flag=True,
    help="Use a temporary folder and free ports.",
)
@click.option(
    "--server",
    metavar="PATH",
    help="Server binary, or `embedded` (default: the one last used, else a tested one on "
    "PATH, else embedded).",
)
@click.option("--port", type=PORT, metavar="PORT", help="Redis port; 0 picks one (default: 6379).")
@click.option(
    "--metrics-port",
    type=PORT,
    metavar="PORT",
    help="Metrics port; 0 picks one (default: 9121).",
)
@click.option(
    "--bind",
    metavar="HOST",
    help="Also listen on this IP address; needs a password.",
)
@click.option(
    "--password-file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Require the password in FILE.",
)
@click.option(
    "--archive",
    metavar="STORE",
    help="Back up continuously to a folder or a bucket; restore if the data is gone.",
)
@click.option(
    "--keep",
    type=AGE,
    metavar="AGE",
    help="Retention of the archive (default: archive.keep if the spec sets it, else everything).",
)
@key_option
@click.option(
    "-d", "--detach", is_flag=True, help=f"Run in the background, until `{sturdis()} down`."
)
@click.option("--adopt", is_flag=True, help="Take over the server that a killed `up` left running.")
@click.option(
    "--promote",
    type=click.Choice(["server-1", "server-2", "server-3"]),
    metavar="SERVER",
    help="With Sentinel: make server-1, -2 or -3 the master; the others' data is kept.",
)
@click.option("--drills", is_flag=True, help="Allow fault injection; data may be lost.")
@click.option("--board", is_flag=True, help="Also serve bull-board, from ./node_modules.")
@click.option("--watch", is_flag=True, help="Also run `watch`, with $STURDIS_NOTIFY and its page.")
@click.option(
    "--watch-port",
    type=PORT,
    metavar="PORT",
    help="Its page's port; 0 picks one (default: 9180).",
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

    The server is restarted if it exits or hangs. Ctrl-C stops it, after it has saved its data. With
    a COMMAND, the server runs as long as that does: REDIS_URL and STURDIS_TARGET are set, and `up`
    returns its exit status.
    """
    from sturdis.deploy.up.deployment import UpRequest
    from sturdis.model.spec import load

    texts = {"--data": data, "--server": server, "--bind": bind, "--archive": archive}
    _refuse_contradictions(texts, ephemeral=ephemeral, adopt=adopt)
    _refuse_key_without_archive(archive)
    page = _page_port(watch_port, watch=watch, ephemeral=ephemeral)
    if detach:
        _refuse_input(command_line, password_file, spec_file)
        _refuse_board(board)
        return _detached(output, page)
    spec, retention = load.load_with_retention(spec_file, environment)
    request = UpRequest(
        spec=spec, data=data, ephemeral=ephemeral, server=server, port=port, bind=bind, adopt=adopt,
        metrics_port=metrics_port, command=command_line, drills=drills, archive=archive,
        password=_password(password_file), promote=promote,
        keep=retention if keep is None and archive and spec.archive.prove else keep,
    )  # fmt: skip
    return _run(output, request, board=board, page=page)


def _page_port(watch_port: int | None, *, watch: bool, ephemeral: bool) -> int | None:
    """Return the port of the status page of `watch`; None if `watch` is not run."""
    if watch_port is not None or not watch:
        return watch_port
    from sturdis.model.render.watch import PORT

    return 0 if ephemeral else PORT


def _password(file: Path | None) -> str | None:
    from sturdis.access.local import passwords

    return passwords.read_new_password(str(file)) if file else None


def _run(output: Output, request: "UpRequest", *, board: bool, page: int | None) -> int:
    """Run the server, and bull-board and `watch` if requested."""
    from sturdis.cli.shared import unused_url
    from sturdis.cli.up import notices as up_notices
    from sturdis.deploy.up import deployment, run

    deployment.refuse_for_several(request, board=board)
    if request.command:
        unused_url.warn_of_inherited(output)
    if request.keep is not None:
        from sturdis.deploy.up.archiving import refuse_idle_keep

        refuse_idle_keep(request)
    _restore_if_empty(output, request)
    beside_command = bool(request.command)
    notify = up_notices.printing(output, beside_command=beside_command)
    with ExitStack() as stack:
        if board:
            from sturdis.cli.up import board as up_board

            serving = up_board.beside(
                output, request.password, notify, beside_command=beside_command
            )
            notify = stack.enter_context(serving)
        if page is not None:
            from sturdis.cli.up import watch as up_watch

            notify = stack.enter_context(up_watch.beside(output, request, page, notify))
        return run.up(request, notify)


def _typed_options() -> Iterator[str]:
    """Yield the options of this command line, except -d and --json."""
    ctx = click.get_current_context()
    for option in ctx.command.params:
        value = ctx.params.get(str(option.name))
        is_typed = ctx.get_parameter_source(str(option.name)) is ParameterSource.COMMANDLINE
        if is_typed and value is not None and option.name not in ("detach", "command_line"):
            for item in value if option.multiple else (value,):
                yield option.opts[0]
                if item is not True:
                    yield f"{item:f}s" if option.type is AGE else str(item)


def _detached(output: Output, page: int | None) -> int:
    """Start `up` in the background, and print its banner or the reason why it failed."""
    from sturdis.cli.up import notices as up_notices
    from sturdis.deploy.up import background

    with spinner("starting"):
        started = background.start([*_typed_options(), *(["--json"] if output.json else [])])
    logger.debug("the background process logs to %s", background.log_file())
    if isinstance(started, background.NotStarted):
        output.text(started.printed, err=not output.json)
        return started.status
    if output.json:
        output.value(up_notices.ready_values(started))
    else:
        output.text(up_notices.banner(started, f"{sturdis()} down       stops it"))
        if page:
            output.text(f"watch    http://127.0.0.1:{page}")
    return OK


def _refuse_input(command_line: tuple[str, ...], *files: Path | None) -> None:
    """Refuse a command or standard input together with -d.

    Raises:
        UsageError: `usage`.
    """
    if command_line or "-" in map(str, files):
        raise UsageError(
            "usage",
            f"-d and {'a command' if command_line else 'a file from standard input'} exclude each "
            "other",
            why="a background process has no terminal",
            do=f"{sturdis()} up -d, then run the command" if command_line else "name a file",
        )


def _refuse_key_without_archive(archive: str | None) -> None:
    """Refuse --key-file without --archive: it does not encrypt the data folder.

    Raises:
        UsageError: `usage`.
    """
    if archive is None and click.get_current_context().params["key_files"]:
        why = "it encrypts the archive, and there is none"
        raise UsageError(
            "usage", "--key-file would have no effect", why=why, do="add --archive STORE"
        )


def _refuse_board(board: bool) -> None:
    """Refuse --board together with -d: nobody would see its URL.

    Raises:
        UsageError: `usage`.
    """
    if board:
        raise UsageError(
            "usage",
            "-d and --board exclude each other",
            why="the board's URL is shown only in the foreground",
            do=f"{sturdis()} up -d, then {sturdis()} queues board",
        )


def _restore_if_empty(output: Output, request: "UpRequest") -> None:
    """Restore the data from the archive, if there is one and the folder is empty."""
    if request.archive is None:
        return
    from sturdis.data.archive.layout import shown_time
    from sturdis.data.restore.heal import heal, heal_group
    from sturdis.deploy.up.deployment import folder_of

    restore = heal_group if request.spec.topology == "sentinel" else heal
    healed = restore(folder_of(request), request.archive, show_copying, request.server)
    if healed and output.json:
        output.value({"event": "restored", "time_ms": healed.time_ms, "keys": healed.keys})
    elif healed:
        moment = shown_time(healed.time_ms)
        output.aside(f"sturdis: the data was gone; it is back from the archive as of {moment}")
        if healed.paused and healed.jobs:
            output.aside(
                "sturdis: its queues are paused: the archive lacks the last writes, so finished "
                "jobs could run again. "
                f"`{sturdis()} queues resume QUEUE` resumes one"
            )


def _refuse_contradictions(
    texts: Mapping[str, str | None], *, ephemeral: bool, adopt: bool
) -> None:
    """Refuse options without a value, and those that do not go together.

    Raises:
        UsageError: `usage`.
    """
    lasting = [name for name in ("--data", "--archive") if texts[name] is not None]
    if ephemeral and (adopt or lasting):
        raise UsageError(
            "usage",
            f"--ephemeral and {'--adopt' if adopt else lasting[0]} exclude each other",
            why="an ephemeral folder is new, and removed at the end",
            do=f"{sturdis()} up --data DIR, or {sturdis()} up --ephemeral",
        )
    for option, value in texts.items():
        if value == "":
            raise UsageError(
                "usage",
                f"{option} has an empty value",
                why="perhaps it came from a variable that is not set",
                do=f"give {option} a value, or leave it out",
            )
