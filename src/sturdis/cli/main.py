"""The command line: verbs loaded when they are called, and the one error boundary."""

import errno
import gc
import importlib
import signal
import sys
from typing import TYPE_CHECKING, NoReturn

import click

from sturdis import __version__, errors
from sturdis.cli.output import Output, lost
from sturdis.errors import MachineError, OutputError, SturdisError, UsageError
from sturdis.redaction import without_passwords

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

VERBS = {
    "up": ("sturdis.cli.up", "Run the deployment on this machine, on a real server."),
    "status": ("sturdis.cli.status", "Show what `sturdis up` runs on this machine."),
    "down": ("sturdis.cli.down", "End what `sturdis up` runs on this machine."),
    "verify": ("sturdis.cli.verify", "Check the running server against what BullMQ needs."),
    "render": ("sturdis.cli.render", "Write the GitOps tree of the spec."),
    "apply": ("sturdis.cli.apply", "Deploy the spec to a cluster, and wait until it serves."),
    "grow": (
        "sturdis.cli.grow",
        "Grow the volume of a running deployment to the size in its spec.",
    ),
    "doctor": ("sturdis.cli.doctor", "Say what is wrong, why, and what to type next."),
    "advise": (
        "sturdis.cli.advise",
        "Say how many times today's load fits on a server, and where to go then.",
    ),
    "queues": ("sturdis.cli.queues", "Show all queues, and work on their jobs."),
    "drill": (
        "sturdis.cli.drill",
        "Inject faults under load, and account for every job.",
    ),
    "connect": ("sturdis.cli.connect", "Print the connection that BullMQ needs, ready to paste."),
    "probe": ("sturdis.cli.probe", "Fail if jobs wait and no worker takes them."),
    "cli": ("sturdis.cli.redis_cli", "Send one Redis command to the running server."),
    "copy": ("sturdis.cli.copy", "Back up the running server to a new folder."),
    "archive": ("sturdis.cli.archive", "Keep every moment of a server in a folder or bucket."),
    "restore": ("sturdis.cli.restore", "Bring a moment back from an archive."),
    "migrate": ("sturdis.cli.migrate", "Move all jobs to another server, without losing one."),
    "repair": ("sturdis.cli.repair", "Repair a damaged append-only file."),
    "spec": ("sturdis.cli.spec", "Show the keys of a sturdis.yaml."),
}
"""Verb to the module that holds its `command`, and what it does in one line."""


class LazyGroup(click.Group):
    """A group that imports a verb's module only when that verb is called."""

    def list_commands(self, _ctx: click.Context) -> list[str]:
        """Name the verbs in the order of their table."""
        return list(VERBS)

    def get_command(self, _ctx: click.Context, name: str) -> click.Command | None:
        """Import the verb `name`."""
        if name not in VERBS:
            return None
        command = importlib.import_module(VERBS[name][0]).command
        if not isinstance(command, click.Command):
            raise TypeError(f"{VERBS[name][0]}.command is no command")
        return command

    def shell_complete(self, ctx: click.Context, incomplete: str) -> "list[CompletionItem]":
        """Return the verbs that begin as typed without importing any."""
        from click.shell_completion import CompletionItem

        verbs = (CompletionItem(name, help=text) for name, (_module, text) in VERBS.items())
        options = click.Command.shell_complete(self, ctx, incomplete)
        return [*(verb for verb in verbs if verb.value.startswith(incomplete)), *options]

    def format_commands(self, _ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the verbs without importing any."""
        with formatter.section("Verbs"):
            formatter.write_dl([(name, text) for name, (_module, text) in VERBS.items()])


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, "--version", prog_name="sturdis", message="%(prog)s %(version)s")
def group() -> None:
    """One sturdy Redis for BullMQ: run it, prove it, and know what a fault can cost."""


def run(arguments: list[str]) -> int:
    """Run one command line and give its exit status; every error is printed here."""
    output = Output()
    try:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})  # see sturdis.__main__
        status = group.main(arguments, prog_name="sturdis", standalone_mode=False, obj=output)
    except SturdisError as error:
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
        return _unforeseen(output, error)
    return int(status or errors.OK)


def _is_of_an_interrupt(error: BaseException) -> bool:
    """Return whether Ctrl-C is behind an error: Python 3.11 wraps what `__set_name__` raises."""
    return isinstance(error, KeyboardInterrupt) or (
        error.__cause__ is not None and _is_of_an_interrupt(error.__cause__)
    )


def _unforeseen(output: Output, error: Exception) -> int:
    """Print a defect of ours, or what the system refused, such as a full disk behind --help."""
    if _is_of_an_interrupt(error):
        output.aside("interrupted")
        return errors.INTERRUPTED
    import traceback

    codes = (frame.f_code for frame, _line in traceback.walk_tb(error.__traceback__))
    if isinstance(error, OSError) and click.echo.__code__ in codes:
        output.error(lost(sys.stdout, error))
        return OutputError.exit_status
    if why := _refused_by_the_system(error):
        output.error(_exhausted(why))
        return MachineError.exit_status
    output.aside("".join(traceback.format_exception(error)).rstrip())
    output.aside("error: this is a bug in sturdis; please report the lines above")
    return errors.BUG


def _refused_by_the_system(error: Exception) -> str:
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
    path = error.ctx.command_path if error.ctx else "sturdis"
    lines = without_passwords(error.format_message(), typed=arguments).splitlines()
    why = "" if error.ctx is None else error.ctx.command.get_usage(error.ctx)
    return UsageError("usage", lines[0], why=why.removeprefix("Usage: "), do=f"{path} --help")


def main() -> NoReturn:
    """Run the command line of this process."""
    for number in (
        signal.SIGTERM,
        signal.SIGHUP,
    ):  # unwind as Ctrl-C does, so that everything is cleaned up
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    status = run(sys.argv[1:])
    gc.freeze()  # or every object is searched for garbage before the end, for up to 100 ms
    sys.exit(status)
