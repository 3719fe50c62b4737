"""Implements `--context` for commands that read the backup, by running the command in a pod."""

import contextlib
import functools
import os
import sys
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from sturdis import errors
from sturdis.access import debug_log
from sturdis.cli.shared import options, rerun
from sturdis.cli.shared.durations import TimeParamType
from sturdis.cli.shared.options import ClusterOptions, Command
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import get_text_width, is_terminal
from sturdis.errors import ClusterError, UsageError
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.pod_caller import CALLER_ENV_VAR, PodCaller
from sturdis.text.invocation import COMMAND_ENV_VAR, sturdis

if TYPE_CHECKING:
    from sturdis.data.restore.in_cluster import TaskPod
    from sturdis.model.render.task_pod import BackupEndpoints

DEPLOYMENT_OPTIONS = ("--context", "--namespace", "--spec", "--env")
"""Options that select the deployment. They are not passed to the command in the pod."""

LOCAL_OPTIONS = (
    "--target", "--into", "--server", "--password-file", "--tls-ca", "--tls-cert", "--tls-key",
    "--tls-server-name", "--tls-insecure", "--master-name",
)  # fmt: skip
"""Options that specify a local file or a server and cannot be used with `--context`."""


def cluster_options(command: Command) -> Command:
    """Add `--context`, `-n`, `--spec` and `--env` to a command with a `store` argument."""

    @functools.wraps(command)
    def dispatch(
        *arguments: Any,
        where: ClusterOptions,
        spec_file: Path | None,
        environment: str | None,
        **kwargs: Any,
    ) -> Any:
        ctx = click.get_current_context()
        if where.is_cluster_selected(ctx.params.get("target")):
            return run_in_pod(ctx, where, spec_file, environment)
        if spec_file or environment:
            raise UsageError(
                "usage",
                "--spec and --env require --context",
                why="they select a deployment in a Kubernetes cluster",
                do="add --context CONTEXT, or remove these options",
            )
        return command(*arguments, **kwargs)

    decorated = options.cluster_options(options.spec_option()(dispatch))
    for option in decorated.__click_params__:  # type: ignore[attr-defined]
        if option.name == "context":
            option.is_eager = True
            option.callback = _make_store_optional
    return decorated


def _make_store_optional(ctx: click.Context, _option: click.Parameter, name: str | None) -> Any:
    if name is not None:
        ctx.default_map = {"store": "the deployment's backup"}
    return name


def run_in_pod(
    ctx: click.Context, where: ClusterOptions, spec_file: Path | None, environment: str | None
) -> int:
    """Run the current command in a temporary pod, and return its exit code."""
    from sturdis.access.kubernetes.api import connect
    from sturdis.cli.shared.live import spinner
    from sturdis.data.restore import in_cluster
    from sturdis.model.spec.load import load_spec
    from sturdis.model.target import ClusterRequest

    output = ctx.ensure_object(Output)
    user_args = build_pod_args(ctx)
    commands = options.make_command_builder(spec_file, environment)
    request = ClusterRequest(where.context, where.namespace, None, commands)
    with contextlib.ExitStack() as stack:
        cluster, spec = stack.enter_context(connect(request, load_spec(spec_file, environment)))
        with spinner("Starting a pod to run the command"):
            build_environ = functools.partial(build_pod_environ, cluster.commands)
            task_context = in_cluster.start_task_pod(
                cluster, spec, build_environ, with_server="server" in ctx.params
            )
            task = stack.enter_context(task_context)
        relay = _PodRelay(task)
        if ctx.info_name == "restore":
            stack.callback(_save_new_ids, output, task)  # also after Ctrl-C
        status = relay.run([*user_args, *iter_implied_args(ctx, task.archived)])
    if status == errors.USAGE and relay.saw_unknown_option:
        output.warning(
            f"{task.image} contains an older version of Sturdis",
            do="update tools.image in sturdis.yaml, then deploy it with "
            f"`{DEFAULT_COMMANDS.sturdis('apply')}`",
        )
    return status


def build_pod_environ(commands: Commands, endpoints: "BackupEndpoints") -> dict[str, str]:
    """Return the variables that make the pod's output fit this machine."""
    from sturdis.access.local.server_registry import state_folder
    from sturdis.model.render.task_pod import SERVER_BINARY_PATH

    state_prefix = ""
    with contextlib.suppress(OSError):  # `_save_new_ids` reports it
        state_prefix = f"{state_folder()}{os.sep}"
    implied = (endpoints.store, SERVER_BINARY_PATH)
    environ = {
        "TZ": to_posix_timezone(os.environ.get("TZ", "/etc/localtime")),
        "COLUMNS": str(get_text_width(sys.stdout)),
        COMMAND_ENV_VAR: sturdis(),
        CALLER_ENV_VAR: PodCaller(commands.archive_options(), implied, state_prefix).encode(),
    }
    if os.environ.get("NO_COLOR"):
        environ["NO_COLOR"] = "1"
    if debug_log.is_enabled():
        environ[debug_log.DEBUG_ENV_VAR] = "1"
    return environ


def _save_new_ids(output: Output, task: "TaskPod") -> None:
    from sturdis.access.local.server_registry import state_folder

    try:
        with _open_empty_stdin() as stdin:
            task.save_new_ids(state_folder(), stdin)
    except (ClusterError, OSError) as error:
        why = error.why if isinstance(error, ClusterError) else error.strerror
        output.warning(
            "cannot copy the list of new job IDs from the pod. New IDs have the form ID-TIMESTAMP",
            why=why or "",
        )


def build_pod_args(ctx: click.Context) -> list[str]:
    """Return the subcommand and user-supplied options to run in the pod.

    Raises:
        UsageError: An option is not supported in a pod, or `--to` is invalid
            (`usage.moment`).
    """
    json = ["--json"] if ctx.ensure_object(Output).json else []
    return [*rerun.get_subcommand_path(ctx), *_iter_explicit_options(ctx), *json]


def _iter_explicit_options(ctx: click.Context) -> Iterator[str]:
    for option in ctx.command.params:
        name = str(option.name)
        flag = rerun.get_long_name(option)
        is_explicit = ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if not (is_explicit and isinstance(option, click.Option) and name in ctx.params):
            continue
        if flag in DEPLOYMENT_OPTIONS:
            continue
        if flag in LOCAL_OPTIONS or isinstance(option.type, click.Path):
            raise UsageError(
                "usage",
                f"{flag} cannot be combined with --context",
                why="the command runs in a pod, using the deployment's own server and backup "
                "location",
                do=f"remove {flag}, or remove --context and pass the backup location as STORE",
            )
        value = ctx.params[name]
        if option.is_flag:
            yield flag if value else option.secondary_opts[0]
        else:
            values = value if isinstance(value, tuple) else (value,)
            yield from (f"{flag}={_format_option_value(option, flag, item)}" for item in values)


def _format_option_value(option: click.Option, flag: str, value: object) -> str:
    if isinstance(option.type, options.DurationParamType):
        return f"{value:f}s"
    if isinstance(option.type, TimeParamType) and isinstance(value, float):
        return datetime.fromtimestamp(value, UTC).isoformat()
    now_ms = time.time_ns() // 1_000_000
    return rerun.to_absolute_time(str(value), now_ms) if flag == "--to" else str(value)


def iter_implied_args(ctx: click.Context, archived: "BackupEndpoints") -> Iterator[str]:
    """Yield the server binary, target and backup location arguments implied by `--context`."""
    from sturdis.model.render import task_pod

    if "server" in ctx.params:
        yield f"--server={task_pod.SERVER_BINARY_PATH}"
    if "target" in ctx.params:
        yield f"--target={archived.target}"
    is_explicit = ctx.get_parameter_source("store") is ParameterSource.COMMANDLINE
    if ctx.params.get("history"):
        yield from () if is_explicit else (f"--archive={archived.store}",)
        names = (ctx.params["queue"], ctx.params.get("job"), *ctx.params.get("ids", ()))
        yield from ("--", *(name for name in names if name is not None))
        return
    is_queue_restore = any(ctx.params.get(name) for name in ("loss", "queue", "all_queues"))
    if ctx.params.get("replace") is False and not is_queue_restore:
        yield "--replace"
    yield from ("--", ctx.params["store"] if is_explicit else archived.store)


def to_posix_timezone(name: str) -> str:
    """Convert a time zone to a POSIX TZ string, which works without zoneinfo files.

    Fall back to the current local UTC offset.
    """
    with contextlib.suppress(OSError, ValueError):
        content = Path("/usr/share/zoneinfo", name.removeprefix(":")).read_bytes()
        if content.startswith(b"TZif") and (rule := content.rsplit(b"\n", 2)[-2]):
            return rule.decode("ascii")  # the file's footer, RFC 8536
    now = time.localtime()
    hours, minutes = divmod(abs(now.tm_gmtoff) // 60, 60)
    return f"<{now.tm_zone}>{'-' if now.tm_gmtoff > 0 else ''}{hours}:{minutes:02}"


class _PodRelay:
    """Connects the command in the pod to this process's input and output."""

    def __init__(self, task: "TaskPod") -> None:
        self._task = task
        self.saw_unknown_option = False

    def run(self, words: Sequence[str]) -> int:
        """Run Sturdis in the pod, interactively if this process has a terminal."""
        has_terminal = all(map(is_terminal, (sys.stdin, sys.stdout, sys.stderr)))
        with _raw_terminal() if has_terminal else _open_empty_stdin() as stdin:
            return self._task.run(words, stdin, self._print, terminal=has_terminal)

    def _print(self, channel: int, data: bytes) -> None:
        from sturdis.access.kubernetes.streams import STDERR

        self.saw_unknown_option |= b"No such option" in data
        click.echo(data, nl=False, err=channel == STDERR)


@contextlib.contextmanager
def _raw_terminal() -> Iterator[int]:
    """Yield stdin in raw mode, so that the pod handles echo, line editing and Ctrl-C."""
    import termios
    import tty

    descriptor = sys.stdin.fileno()
    saved_attrs = termios.tcgetattr(descriptor)
    try:
        tty.setraw(descriptor, termios.TCSADRAIN)
        yield descriptor
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, saved_attrs)


@contextlib.contextmanager
def _open_empty_stdin() -> Iterator[int]:
    """Yield a file descriptor that is at EOF, to use as standard input."""
    read_fd, write_fd = os.pipe()
    os.close(write_fd)
    try:
        yield read_fd
    finally:
        os.close(read_fd)
