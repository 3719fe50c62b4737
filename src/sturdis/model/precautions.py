"""Adds a backup to advice that could lose jobs: docs/decisions/program.md#advice.

A step that changes a plan or persistence, or restarts or recreates a server, is written with
`may_empty`, unless the data is known to survive it. Advice is composed of many such parts, so
`saving_first` adds the export and the restore once, when the advice is complete.
"""

import re
from dataclasses import replace

from sturdis.model import address
from sturdis.model.commands import Commands

MAY_EMPTY = "(this may empty the server)"

SAVE = (
    "before a step that may empty the server, stop producers and workers, and save the jobs in a "
    "new file; do not go on if that fails:"
)
SO_SAVE = (
    "That may empty the server, so first stop producers and workers, and save the jobs; do not go "
    "on if that fails:"
)
BRING_BACK = "if they are gone afterwards, restore them before you start the application again:"

BEFORE_A_RESTART = (
    "restore them before you restart the application: one that starts without its jobs may give "
    "them up for good, as n8n does"
)
RESTORE_FIRST = f"if jobs are gone and you have a backup, {BEFORE_A_RESTART}"

_RESTARTS_CLIENTS = re.compile(
    r"\b(?:re)?start (?:the |its |that )?(?:application|producers|workers)"
)


def may_empty(step: str) -> str:
    """Mark a step of advice as one after which the server may be empty."""
    return f"{step} {MAY_EMPTY}"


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
    export = commands.sturdis("queues export", "--output", commands.saved_jobs)
    restore = commands.sturdis("queues restore", commands.saved_jobs)
    start, end = risky[0], risky[-1] + 1
    steps = (*lines[:start], SAVE, export, *lines[start:end], BRING_BACK, restore, *lines[end:])
    return "\n".join(steps)


def cure_first(step: str, commands: Commands) -> str:
    """Return `saving_first` for one step that has no command to paste, with that step on top."""
    if MAY_EMPTY not in step:
        return step
    _save, export, _step, *restore = saving_first(step, commands).split("\n")
    return "\n".join((step.replace(f" {MAY_EMPTY}", f". {SO_SAVE}"), export, *restore))


def restoring_first(do: str) -> str:
    """Prepend "restore first" to advice that restarts the application after a loss of jobs."""
    if BEFORE_A_RESTART in do or not _RESTARTS_CLIENTS.search(do.replace(BRING_BACK, "")):
        return do
    return f"{RESTORE_FIRST}\n{do}"


def _without_precautions(lines: list[str]) -> list[str]:
    for heading in (SAVE, BRING_BACK):
        while heading in lines:
            start = lines.index(heading)
            lines = lines[:start] + lines[start + 2 :]
    return lines
