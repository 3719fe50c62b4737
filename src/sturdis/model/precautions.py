"""Adds a backup to advice that could lose jobs: docs/decisions/program.md#advice.

A step that changes a plan or persistence, or restarts or recreates a server, is written with
`may_empty`, unless the data is known to survive it. Advice is composed of many such parts, so
`saving_first` adds the export and the restore once, when the advice is complete.
"""

import re
from dataclasses import replace

from sturdis.model import address
from sturdis.model.commands import Commands
from sturdis.text.pasteable import COMMAND_INDENT
from sturdis.text.units import capitalized

MAY_EMPTY = "(this may empty the server)"

SAVE = (
    "Before any step that may empty the server, stop your producers and workers, and save the jobs "
    "to a new file. Do not continue if this fails:"
)
SO_SAVE = (
    "That may empty the server, so stop your producers and workers and save the jobs first. Do not "
    "continue if this fails:"
)
BRING_BACK = "If the jobs are gone afterwards, restore them before you start your application:"

BEFORE_A_RESTART = (
    "restore them before you restart your application. Some applications, such as n8n, "
    "permanently discard work whose jobs are missing at startup"
)
RESTORE_FIRST = f"if jobs are missing and you have a backup, {BEFORE_A_RESTART}"

_RESTARTS_CLIENTS = re.compile(
    r"\b(?:re)?start (?:the |its |that |your |a )?(?:application|producer|worker)", re.IGNORECASE
)


def may_empty(step: str) -> str:
    """Add a warning that a suggested step may wipe the server's data.

    The mark ends the step's first line, so that it never becomes part of a command below.
    """
    first, line_break, rest = step.partition("\n")
    colon = ":" if first.endswith(":") else ""
    return f"{first.removesuffix(':')} {MAY_EMPTY}{colon}{line_break}{rest}"


def saving_first(do: str, commands: Commands) -> str:
    """Return advice with an export before its first step that may empty the server.

    The restore follows the last such step. Other advice is returned as it is.
    """
    lines = _without_precautions(do.split("\n"))  # doctor adds to the advice of a check
    risky = [number for number, line in enumerate(lines) if MAY_EMPTY in line]
    if not risky:
        return do
    # All databases are at risk, so the export must not name one.
    commands = replace(commands, address=commands.address and address.covering(commands.address))
    export = COMMAND_INDENT + commands.sturdis("queues export", "--output", commands.saved_jobs)
    restore = COMMAND_INDENT + commands.sturdis("queues restore", commands.saved_jobs)
    start, end = risky[0], risky[-1] + 1
    while end < len(lines) and lines[end].startswith(COMMAND_INDENT):
        end += 1  # the commands of the last risky step
    lines[start] = capitalized(lines[start])  # it may have been the first step
    steps = (*lines[:start], SAVE, export, *lines[start:end], BRING_BACK, restore, *lines[end:])
    return "\n".join(steps)


def cure_first(step: str, commands: Commands) -> str:
    """Append export and restore instructions to a single risky step that has no command."""
    if MAY_EMPTY not in step:
        return step
    _save, export, _step, *restore = saving_first(step, commands).split("\n")
    return "\n".join((step.replace(f" {MAY_EMPTY}", f". {SO_SAVE}"), export, *restore))


def restoring_first(do: str) -> str:
    """Prepend "restore first" to advice that restarts the application after a loss of jobs."""
    if BEFORE_A_RESTART in do or not _RESTARTS_CLIENTS.search(do.replace(BRING_BACK, "")):
        return do
    return f"{RESTORE_FIRST}\n{capitalized(do)}"


def _without_precautions(lines: list[str]) -> list[str]:
    for heading in (SAVE, BRING_BACK):
        while heading in lines:
            start = lines.index(heading)
            lines = lines[:start] + lines[start + 2 :]
    return lines
