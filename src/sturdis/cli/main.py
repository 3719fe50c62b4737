"""The command line's entry point: imports each verb on demand, and prints all errors."""

import errno
import gc
import importlib
import os
import signal
import sys
from typing import TYPE_CHECKING, NoReturn

import click

from sturdis import errors
from sturdis.access import debug_log, installation, system
from sturdis.cli.shared import debug, live
from sturdis.cli.shared.help import help_text, unknown_command
from sturdis.cli.shared.output import Output, lost
from sturdis.cli.shared.usage import ADDRESS
from sturdis.errors import MachineError, OutputError, SturdisError, UsageError
from sturdis.text import invocation
from sturdis.text.logs import Logger
from sturdis.text.redaction import without_passwords

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

logger = Logger(__name__)

FIRST_STEPS = "Start here"

GROUPS = {
    FIRST_STEPS: {
        "verify": "Check whether a Redis can lose jobs.",
        "doctor": "Find out why jobs are stuck, failed or gone, and what to do.",
        "watch": "Send a message when something breaks.",
        "queues": "List queues; find, retry, clean and export jobs.",
        "archive": "Back up continuously, to a folder or a bucket.",
        "restore": "Bring back lost jobs, or a whole server, from that backup.",
        "up": "Start a local Redis configured for BullMQ.",
    },
    "Applications": {
        "connect": "Print BullMQ connection code, ready to paste.",
        "probe": "Liveness check: fail if no worker takes waiting jobs.",
        "cli": "Send a Redis command, or open a prompt.",
    },
    "Local server": {
        "status": "Show the local servers.",
        "down": "Stop the local server.",
    },
    "Deployment": {
        "spec": "Show the settings of sturdis.yaml.",
        "render": "Write the files for GitOps, Helm or Compose.",
        "apply": "Deploy to Kubernetes, and wait until ready.",
        "grow": "Expand the volume of a Kubernetes deployment.",
        "advise": "Estimate headroom, and suggest how to scale.",
    },
    "Data": {
        "copy": "Back up a running server once, to a folder.",
        "repair": "Repair a damaged append-only file.",
        "migrate": "Move all data to another server, losing no job.",
    },
    "Destroys data": {
        "drill": "Inject faults into a test server, and count lost jobs.",
    },
}
"""The verbs by task, with their summaries. `sturdis --help` describes only the first group."""

_MODULES = {
    "archive": "archive.main",
    "cli": "redis_cli.main",
    "doctor": "doctor.main",
    "queues": "queues.main",
    "restore": "restore.main",
    "up": "up.main",
}
"""The verbs that have a folder in `cli/`. Each other verb is one file."""

VERBS = {
    verb: (f"sturdis.cli.{_MODULES.get(verb, verb)}", summary)
    for verbs in GROUPS.values()
    for verb, summary in verbs.items()
}
"""Each verb's module, which defines `command`, and its summary."""

POSIX_ONLY = ("archive", "copy", "down", "drill", "migrate", "repair", "restore", "status", "up")
"""The verbs that run servers or keep their files, and so do not work on Windows."""


class LazyGroup(click.Group):
    """A group that imports a verb's module only when that verb is called."""

    def list_commands(self, _ctx: click.Context) -> list[str]:
        """Return the verbs in the order of `GROUPS`."""
        return list(VERBS)

    def get_command(self, _ctx: click.Context, name: str) -> click.Command | None:
        """Import the verb `name`."""
        if name not in VERBS:
            return None
        if name in POSIX_ONLY:
            system.require_posix(f"`{name}`")
        command = importlib.import_module(VERBS[name][0]).command
        if not isinstance(command, click.Command):
            raise TypeError(f"{VERBS[name][0]}.command is no command")
        return command

    def shell_complete(self, ctx: click.Context, incomplete: str) -> "list[CompletionItem]":
        """Complete verbs and options, without importing any verb."""
        from click.shell_completion import CompletionItem

        verbs = (CompletionItem(name, help=text) for name, (_module, text) in VERBS.items())
        options = click.Command.shell_complete(self, ctx, incomplete)
        return [*(verb for verb in verbs if verb.value.startswith(incomplete)), *options]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Accept `help [COMMAND]` and `version`."""
        ctx.info_name = invocation.sturdis()  # for usage lines; completion keeps `prog_name`
        # These two words are not commands, so nothing else parses their options.
        words = [word for word in args if word != debug.OPTION]
        if words[:1] in (["help"], ["version"]) and words != args and not ctx.resilient_parsing:
            debug.start()
            args = words
        if args[:1] == ["help"] and not ctx.resilient_parsing:
            click.echo(help_text(ctx, [word for word in args[1:] if not word.startswith("-")]))
            ctx.exit()
        return super().parse_args(ctx, ["--version"] if args[:1] == ["version"] else args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the verb; for a typo or another tool's word, name the right one but do not run it.

        Raises:
            UsageError: `usage`.
            MachineError: `machine.unsupported`.
        """
        is_unknown = args[0] not in VERBS and not ctx.resilient_parsing
        try:
            if is_unknown and (error := unknown_command(args[0], list(VERBS))):
                raise error
            return super().resolve_command(ctx, args)
        except SturdisError:
            ctx.ensure_object(Output).json |= "--json" in args
            raise

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the top-level help. It must fit a 24-line terminal, including the prompt."""
        formatter.write(f"Usage: {ctx.command_path} COMMAND [ARGS]... | help [COMMAND] | version\n")
        formatter.write(f"{self.help}\n\n")
        formatter.write(f"Example:\n  {ctx.command_path} doctor {ADDRESS}\n\n")
        self.format_commands(ctx, formatter)

    def format_commands(self, _ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Describe the verbs that a team needs first and name the others, importing none."""
        formatter.write(f"{FIRST_STEPS}:\n")
        for verb, summary in GROUPS[FIRST_STEPS].items():
            formatter.write(f"  {verb:<9}{summary}\n")
        formatter.write("\nOther commands:\n")
        for task, verbs in GROUPS.items():
            if task != FIRST_STEPS:
                formatter.write(f"  {task:<15}{', '.join(verbs)}\n")


def _show_version(ctx: click.Context, _option: click.Parameter, is_asked: bool) -> None:
    if is_asked and not ctx.resilient_parsing:
        from sturdis.cli.shared.version import version

        click.echo(f"sturdis {version()}")
        ctx.exit()


@click.group(
    cls=LazyGroup, params=[debug.option()], context_settings={"help_option_names": ["-h", "--help"]}
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="Show the version and exit.",
)
def group() -> None:
    """Check, run and back up the Redis under your BullMQ queues."""


def run(arguments: list[str]) -> int:
    """Run one command line and give its exit status; every error is printed here."""
    try:
        status = _run(arguments)
        logger.debug("exit code %d", status)
        return status
    finally:
        live.clear()
        debug_log.switch_off()


def _run(arguments: list[str]) -> int:
    output = Output()
    try:
        system.hold_interrupts(held=False)  # see sturdis.__main__
        # Tab completion runs the program too, and must stay silent.
        if debug_log.is_requested() and "_STURDIS_COMPLETE" not in os.environ:
            debug.start()
        status = group.main(arguments, prog_name="sturdis", standalone_mode=False, obj=output)
    except SturdisError as error:
        debug.log_error(error)
        output.error(error)
        return error.exit_status
    except click.exceptions.NoArgsIsHelpError as error:
        output.aside(error.ctx.get_help() if error.ctx else error.format_message())
        return errors.USAGE
    except click.UsageError as error:
        output.json |= "--json" in arguments  # click may have failed before it reached the option
        output.error(_usage(error, arguments))
        return errors.USAGE
    except (KeyboardInterrupt, click.Abort):
        output.aside("interrupted")
        return errors.INTERRUPTED
    except Exception as error:  # noqa: BLE001  the boundary
        return _report_unexpected(output, error)
    return int(status or errors.OK)


def _is_interrupt(error: BaseException) -> bool:
    """Return whether Ctrl-C caused an error: Python 3.11 wraps what `__set_name__` raises."""
    return isinstance(error, KeyboardInterrupt) or (
        error.__cause__ is not None and _is_interrupt(error.__cause__)
    )


def _report_unexpected(output: Output, error: Exception) -> int:
    """Report a bug, or a failure of the system such as a full disk while --help is printed."""
    if _is_interrupt(error):
        output.aside("interrupted")
        return errors.INTERRUPTED
    import traceback

    codes = (frame.f_code for frame, _line in traceback.walk_tb(error.__traceback__))
    if isinstance(error, OSError) and click.echo.__code__ in codes:
        output.error(lost(sys.stdout, error))
        return OutputError.exit_status
    if why := _exhausted_resource(error):
        output.error(_exhausted(why))
        return MachineError.exit_status
    output.aside("".join(traceback.format_exception(error)).rstrip())
    output.aside("error: this is a bug in sturdis; please report the lines above")
    return errors.BUG


def _exhausted_resource(error: Exception) -> str:
    """Return which resource of the system ran out; empty: none did."""
    if isinstance(error, MemoryError):
        return "no memory was left"
    if isinstance(error, RuntimeError) and str(error) == "can't start new thread":
        return "no thread could be started"
    if not isinstance(error, OSError):
        return ""
    exhausted = (errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
    return error.strerror or "" if error.errno in exhausted else ""


def _exhausted(why: str) -> MachineError:
    return MachineError(
        "machine.exhausted",
        "the system is out of resources",
        why=why,
        do="ulimit -a    shows the limits of this shell; stop other programs, or raise a limit",
    )


def _usage(error: click.UsageError, arguments: list[str]) -> UsageError:
    path = error.ctx.command_path if error.ctx else invocation.sturdis()
    lines = without_passwords(error.format_message(), typed=arguments).splitlines()
    why = "" if error.ctx is None else error.ctx.command.get_usage(error.ctx)
    return UsageError("usage", lines[0], why=why.removeprefix("Usage: "), do=f"{path} --help")


def main() -> NoReturn:
    """Run the command line of this process."""
    for number in system.STOP_SIGNALS:  # unwind as Ctrl-C does, so that everything is cleaned up
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    sys.unraisablehook = system.repeat_lost_interrupt
    system.prepare_streams()
    invocation.started_as(installation.command(), os.environ.get(invocation.POD_NAMESPACE, ""))
    status = run(sys.argv[1:])
    gc.freeze()  # skips the garbage collection at exit, which takes up to 100 ms
    sys.exit(status)
