"""Adds backup steps to advice that could lose jobs. See docs/decisions/program.md#advice.

A step that changes a plan or persistence, or restarts or recreates a server, has `may_lose_data`
unless the data is known to survive it. `protect_steps` adds the export and the restore once the
advice is complete.
"""

from dataclasses import replace

from sturdis.model import address
from sturdis.model.commands import Commands
from sturdis.model.steps import Precaution, Steps, StepsLike, collect_steps

EXPORT_FIRST_MESSAGE = (
    "before any step that may empty the server, stop your producers and workers, and save the jobs "
    "to a new file. Do not continue if this fails"
)

RESTORE_AFTER_MESSAGE = (
    "if the jobs are gone afterwards, restore them before you start your application"
)

RESTORE_BEFORE_RESTART_HINT = (
    "restore them before you restart your application. Some applications, such as n8n, "
    "permanently discard work whose jobs are missing at startup"
)
RESTORE_FIRST_MESSAGE = f"if jobs are missing and you have a backup, {RESTORE_BEFORE_RESTART_HINT}"

RESTART_PRECAUTION = Precaution(RESTORE_BEFORE_RESTART_HINT, when="after")

RESTORE_FIRST_PRECAUTION = Precaution(RESTORE_FIRST_MESSAGE)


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
        Precaution(EXPORT_FIRST_MESSAGE, (export,)),
        Precaution(RESTORE_AFTER_MESSAGE, (restore,), when="after"),
    )
    return tuple(
        step.with_precautions(*precautions) if step.may_lose_data else step for step in steps
    )
