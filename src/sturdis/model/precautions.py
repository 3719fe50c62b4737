"""Adds backup steps to advice that could lose jobs. See docs/decisions/program.md#advice.

A step that changes a plan or persistence, or restarts or recreates a server, is written with
`mark_data_loss_risk`, unless the data is known to survive it. Advice is composed of many such
parts, so `add_backup_steps` adds the export and the restore once, when the advice is complete.
"""

import re
from dataclasses import replace

from sturdis.model import address
from sturdis.model.commands import Commands
from sturdis.model.steps import DATA_LOSS_MARKER, Precaution, Steps, StepsLike, collect_steps
from sturdis.text.pasteable import COMMAND_INDENT
from sturdis.text.units import capitalize

EXPORT_FIRST_MESSAGE = (
    "Before any step that may empty the server, stop your producers and workers, and save the jobs "
    "to a new file. Do not continue if this fails:"
)
EXPORT_WARNING_MESSAGE = (
    "That may empty the server, so stop your producers and workers and save the jobs first. Do not "
    "continue if this fails:"
)
RESTORE_AFTER_MESSAGE = (
    "If the jobs are gone afterwards, restore them before you start your application:"
)

RESTORE_BEFORE_RESTART_HINT = (
    "restore them before you restart your application. Some applications, such as n8n, "
    "permanently discard work whose jobs are missing at startup"
)
RESTORE_FIRST_MESSAGE = f"if jobs are missing and you have a backup, {RESTORE_BEFORE_RESTART_HINT}"

RESTORE_BEFORE_RESTART = Precaution(RESTORE_BEFORE_RESTART_HINT, when="after")

RESTORE_FIRST = Precaution(RESTORE_FIRST_MESSAGE)

_CLIENT_RESTART_PATTERN = re.compile(
    r"\b(?:re)?start (?:the |its |that |your |a )?(?:application|producer|worker)", re.IGNORECASE
)


def mark_data_loss_risk(step: str) -> str:
    """Add a warning that a suggested step may wipe the server's data.

    The warning is appended to the step's first line so that it never ends up in a command.
    """
    first, line_break, rest = step.partition("\n")
    colon = ":" if first.endswith(":") else ""
    return f"{first.removesuffix(':')} {DATA_LOSS_MARKER}{colon}{line_break}{rest}"


def add_backup_steps(do: str, commands: Commands) -> str:
    """Insert an export step before the first step that could wipe the server.

    A restore step is added after the last risky step. Advice with no risky steps is returned
    unchanged.
    """
    lines = _strip_precautions(do.split("\n"))  # doctor adds to the advice of a check
    risky = [number for number, line in enumerate(lines) if DATA_LOSS_MARKER in line]
    if not risky:
        return do
    # All databases are at risk, so do not limit the export to one database.
    commands = replace(
        commands, address=commands.address and address.widen_url_to_databases(commands.address)
    )
    export = COMMAND_INDENT + commands.sturdis("queues export", "--output", commands.saved_jobs)
    restore = COMMAND_INDENT + commands.sturdis("queues restore", commands.saved_jobs)
    start = risky[0]
    end = risky[-1] + 1
    while end < len(lines) and lines[end].startswith(COMMAND_INDENT):
        end += 1  # the commands of the last risky step
    lines[start] = capitalize(lines[start])  # it may have been the first step
    steps = (
        *lines[:start],
        EXPORT_FIRST_MESSAGE,
        export,
        *lines[start:end],
        RESTORE_AFTER_MESSAGE,
        restore,
        *lines[end:],
    )
    return "\n".join(steps)


def append_backup_steps(step: str, commands: Commands) -> str:
    """Append export and restore instructions to a single risky step that has no command."""
    if DATA_LOSS_MARKER not in step:
        return step
    _save, export, _step, *restore = add_backup_steps(step, commands).split("\n")
    return "\n".join(
        (step.replace(f" {DATA_LOSS_MARKER}", f". {EXPORT_WARNING_MESSAGE}"), export, *restore)
    )


def prepend_restore_advice(do: str) -> str:
    """Prepend "restore first" to advice that restarts the application after a loss of jobs."""
    if RESTORE_BEFORE_RESTART_HINT in do or not _CLIENT_RESTART_PATTERN.search(
        do.replace(RESTORE_AFTER_MESSAGE, "")
    ):
        return do
    return f"{RESTORE_FIRST_MESSAGE}\n{capitalize(do)}"


def _strip_precautions(lines: list[str]) -> list[str]:
    for heading in (EXPORT_FIRST_MESSAGE, RESTORE_AFTER_MESSAGE):
        while heading in lines:
            start = lines.index(heading)
            lines = lines[:start] + lines[start + 2 :]
    return lines


def protect_steps(steps: StepsLike, commands: Commands) -> Steps:
    """Give each step that may empty the server an export before it and a restore after it."""
    steps = collect_steps(steps)
    if not any(step.may_lose_data for step in steps):
        return steps
    # All databases are at risk, so do not limit the export to one database.
    commands = replace(
        commands, address=commands.address and address.widen_url_to_databases(commands.address)
    )
    export = commands.sturdis("queues export", "--output", commands.saved_jobs)
    restore = commands.sturdis("queues restore", commands.saved_jobs)
    precautions = (
        Precaution(EXPORT_FIRST_MESSAGE.removesuffix(":"), (export,)),
        Precaution(RESTORE_AFTER_MESSAGE.removesuffix(":"), (restore,), when="after"),
    )
    return tuple(
        step.with_precautions(*precautions) if step.may_lose_data else step for step in steps
    )
