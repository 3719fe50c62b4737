"""CLI entry point: lazily imports subcommands and reports errors."""

import contextlib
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
from sturdis.cli.shared import completion, debug, live, suggestions
from sturdis.cli.shared.help import (
    StyledHelpCommand,
    format_with_aliases,
    write_examples,
    write_heading,
    write_options,
    write_rows,
)
from sturdis.cli.shared.help_topics import get_help_text
from sturdis.cli.shared.output import Output
from sturdis.errors import MachineError, SturdisError
from sturdis.model import pod_caller
from sturdis.text import invocation
from sturdis.text.logs import Logger

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

logger = Logger(__name__)

COMMAND_GROUPS = {
    "Diagnose and monitor": {
        "verify": "Check whether a Redis server can lose jobs.",
        "doctor": "Find out why jobs are stuck, failing or missing.",
        "watch": "Send an alert when something breaks.",
        "queues": "List queues, and find, retry or remove jobs.",
        "probe": "Check that workers are processing jobs.",
    },
    "Back up and restore": {
        "protect": "Run the backup, alerts and dashboard as one service.",
        "archive": "Back up continuously to a directory or a bucket.",
        "restore": "Restore lost jobs or a whole server from a backup.",
        "copy": "Copy a running server's data to a directory.",
        "repair": "Repair a damaged append-only file.",
    },
    "Develop locally": {
        "up": "Start a local Redis server configured for BullMQ.",
        "status": "Show the local servers.",
        "down": "Stop the local server.",
        "connect": "Print the code that connects BullMQ to a server.",
        "cli": "Send a Redis command, or open a prompt.",
    },
    "Deploy and scale": {
        "spec": "Show the settings in sturdis.yaml.",
        "render": "Generate files for GitOps, Helm or Docker Compose.",
        "apply": "Deploy Redis to Kubernetes.",
        "grow": "Expand the volume of a Kubernetes deployment.",
        "advise": "Estimate spare capacity, and suggest how to scale.",
        "migrate": "Move all data to another server without losing jobs.",
    },
    "Other commands": {
        "drill": "Inject faults into a test server, and count the lost jobs.",
        "completion": "Print the Tab completion script for your shell.",
    },
}
"""Command names and summaries, grouped by task."""

ALIASES = {"backup": "archive"}

EXAMPLES = (
    ("Check your Redis server", "verify redis://localhost:6379"),
    ("Find out why jobs are stuck", "doctor redis://localhost:6379"),
    ("Show the options of a command", "help queues retry"),
)

_MODULE_OVERRIDES = {
    "archive": "archive.main",
    "cli": "redis_cli.main",
    "completion": "completion_script",
    "doctor": "doctor.main",
    "protect": "protect.main",
    "queues": "queues.main",
    "restore": "restore.main",
    "up": "up.main",
}
"""Subcommands whose module in `cli/` differs from the command name."""

SUBCOMMANDS = {
    subcommand: (f"sturdis.cli.{_MODULE_OVERRIDES.get(subcommand, subcommand)}", summary)
    for subcommands in COMMAND_GROUPS.values()
    for subcommand, summary in subcommands.items()
}
"""Maps each subcommand to its summary and the module that defines its `command`."""

POSIX_ONLY_COMMANDS = (
    "archive",
    "copy",
    "down",
    "drill",
    "migrate",
    "protect",
    "repair",
    "restore",
    "status",
    "up",
)
"""Subcommands that run servers or manage their files, and so do not work on Windows."""


class LazyGroup(StyledHelpCommand, click.Group):
    """A command group that imports each subcommand only when it is invoked."""

    def list_commands(self, _ctx: click.Context) -> list[str]:
        """Return the subcommand names in the order of `COMMAND_GROUPS`."""
        return list(SUBCOMMANDS)

    def get_command(self, _ctx: click.Context, name: str) -> click.Command | None:
        """Import and return the named subcommand, or None if it does not exist."""
        name = ALIASES.get(name, name)
        if name not in SUBCOMMANDS:
            return None
        if name in POSIX_ONLY_COMMANDS:
            system.require_posix(f"`{name}`")
        command = importlib.import_module(SUBCOMMANDS[name][0]).command
        if not isinstance(command, click.Command):
            raise TypeError(f"{SUBCOMMANDS[name][0]}.command is no command")
        return command

    def shell_complete(self, ctx: click.Context, incomplete: str) -> "list[CompletionItem]":
        """Complete subcommand names and options without importing any subcommand."""
        from click.shell_completion import CompletionItem

        names = {name: name for name in SUBCOMMANDS} | ALIASES
        subcommands = (
            CompletionItem(name, help=SUBCOMMANDS[canonical_name][1])
            for name, canonical_name in names.items()
        )
        options = click.Command.shell_complete(self, ctx, incomplete)
        return [
            *(subcommand for subcommand in subcommands if subcommand.value.startswith(incomplete)),
            *options,
        ]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Accept `help [COMMAND]` and `version`."""
        ctx.info_name = invocation.sturdis()  # for usage lines; completion keeps `prog_name`
        # `help` and `version` are not real commands, so nothing else parses their options.
        filtered_args = [arg for arg in args if arg != debug.DEBUG_FLAG]
        if (
            filtered_args[:1] in (["help"], ["version"])
            and filtered_args != args
            and not ctx.resilient_parsing
        ):
            debug.start()
            args = filtered_args
        if args[:1] == ["help"] and not ctx.resilient_parsing:
            Output().text(get_help_text(ctx, [arg for arg in args[1:] if not arg.startswith("-")]))
            ctx.exit()
        return super().parse_args(ctx, ["--version"] if args[:1] == ["version"] else args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve a subcommand, or raise an error that suggests the closest match.

        Raises:
            UsageError: `usage`.
            MachineError: `machine.unsupported`.
        """
        name = ALIASES.get(args[0], args[0])
        is_unknown = (
            name not in SUBCOMMANDS and not ctx.resilient_parsing and not name.startswith("-")
        )
        try:
            if is_unknown:
                error = suggestions.mistyped_command_error(name, [*SUBCOMMANDS, *ALIASES])
                raise error or suggestions.unknown_command_error(
                    ctx.command_path, name, SUBCOMMANDS
                )
            return super().resolve_command(ctx, [name, *args[1:]])
        except SturdisError:
            ctx.ensure_object(Output).json |= "--json" in args
            raise

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the top-level help, without importing any command."""
        self.format_usage(ctx, formatter)
        formatter.write(f"\n{self.help}\n")
        self.format_commands(ctx, formatter)
        write_options(formatter, ctx, "Options", self.get_params(ctx))
        write_examples(formatter, ctx.command_path, EXAMPLES)
        write_heading(formatter, "Learn more")
        formatter.write("  Manual: docs/README.md in the Sturdis repository\n")

    def format_commands(self, _ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List every command with its summary."""
        width = max(len(format_with_aliases(subcommand, ALIASES)) for subcommand in SUBCOMMANDS)
        for task, subcommands in COMMAND_GROUPS.items():
            rows = [
                (format_with_aliases(subcommand, ALIASES).ljust(width), text)
                for subcommand, text in subcommands.items()
            ]
            write_rows(formatter, task, rows)


def _show_version(ctx: click.Context, _option: click.Parameter, is_asked: bool) -> None:
    if is_asked and not ctx.resilient_parsing:
        from sturdis.cli.shared.version import get_version

        Output().text(f"sturdis {get_version()}")
        ctx.exit()


@click.group(
    cls=LazyGroup,
    params=[debug.debug_option()],
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.option(
    "-V",
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="Show the version.",
)
def group() -> None:
    """Check, monitor, back up and run the Redis behind your BullMQ queues."""


def run(arguments: list[str]) -> int:
    """Run the CLI with the given arguments, print any error, and return the exit code."""
    try:
        status = _run(arguments)
        logger.debug("exit code %d", status)
        return status
    finally:
        live.clear()
        debug_log.disable()


def _run(arguments: list[str]) -> int:
    output = Output()
    try:
        system.hold_interrupts(held=False)  # see sturdis.__main__
        if os.environ.get(completion.COMPLETE_ENV_VAR):
            return _complete(output)
        if debug_log.is_requested():
            debug.start()
        status = group.main(arguments, prog_name="sturdis", standalone_mode=False, obj=output)
    except SturdisError as error:
        debug.log_error(error)
        output.error(error)
        return error.exit_status
    except click.exceptions.NoArgsIsHelpError as error:
        output.info(error.ctx.get_help() if error.ctx else error.format_message())
        return errors.USAGE
    except click.UsageError as error:
        output.json |= "--json" in arguments  # click may have failed before it reached the option
        output.error(suggestions.usage_error(error, arguments))
        return errors.USAGE
    except (KeyboardInterrupt, click.Abort):
        output.info("Interrupted.")
        return errors.INTERRUPTED
    except Exception as error:  # noqa: BLE001  the boundary
        return _report_unexpected(output, error)
    return int(status or errors.OK)


def _complete(output: Output) -> int:
    """Handle shell completion, suppressing errors that would garble the user's prompt."""
    with contextlib.suppress(SturdisError, click.ClickException):
        group.main([], prog_name="sturdis", standalone_mode=False, obj=output)
    return errors.OK


def _is_interrupt(error: BaseException) -> bool:
    """Return whether an error was caused by Ctrl-C.

    Python 3.11 wraps exceptions raised in `__set_name__`, so the causes are checked too.
    """
    return isinstance(error, KeyboardInterrupt) or (
        error.__cause__ is not None and _is_interrupt(error.__cause__)
    )


def _report_unexpected(output: Output, error: Exception) -> int:
    """Report an unexpected exception as either resource exhaustion or a bug."""
    if _is_interrupt(error):
        output.info("Interrupted.")
        return errors.INTERRUPTED
    import traceback

    if why := _describe_exhaustion(error):
        output.error(_out_of_resources_error(why))
        return MachineError.exit_status
    output.info("".join(traceback.format_exception(error)).rstrip())
    output.info("error: this is a bug in sturdis. Please report it, and include the lines above.")
    return errors.BUG


def _describe_exhaustion(error: Exception) -> str:
    """Describe the system resource that ran out, or return an empty string if none did."""
    if isinstance(error, MemoryError):
        return "no memory is left"
    if isinstance(error, RuntimeError) and str(error) == "can't start new thread":
        return "cannot start a new thread"
    if not isinstance(error, OSError):
        return ""
    resource_errnos = (errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
    return error.strerror or "" if error.errno in resource_errnos else ""


def _out_of_resources_error(why: str) -> MachineError:
    return MachineError(
        "machine.exhausted",
        "the system is out of resources",
        why=why,
        do="stop other programs, or raise the limit. To show this shell's limits, run:\n"
        "  ulimit -a",
    )


def main() -> NoReturn:
    """Run the CLI with `sys.argv` and exit."""
    for number in system.STOP_SIGNALS:  # unwind as Ctrl-C does, so that everything is cleaned up
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    sys.unraisablehook = system.reraise_lost_interrupt
    system.prepare_streams()
    invocation.set_invocation(
        installation.get_launch_command(), os.environ.get(invocation.POD_NAMESPACE_ENV_VAR, "")
    )
    pod_caller.set_caller(os.environ.get(pod_caller.CALLER_ENV_VAR))
    status = run(sys.argv[1:])
    gc.freeze()  # skips the garbage collection at exit, which takes up to 100 ms
    sys.exit(status)
