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

CHECK_BACKUP_FIRST_MESSAGE = (
    "before any step that may empty the server, stop your producers and workers, and check that "
    "the backup is up to date. Do not continue if this fails"
)

EXPORT_ELSEWHERE_MESSAGE = (
    "before any step that may empty the server, stop your producers and workers, and save the jobs "
    "with `queues export`. This directory is read-only, so run it where the file will be kept"
)

RESTORE_AFTER_MESSAGE = (
    "if the jobs are gone afterwards, restore them before you start your application"
)

RESTORE_BEFORE_RESTART_HINT = (
    "restore them before you restart your application, which may discard work that has no job"
)
RESTORE_FIRST_MESSAGE = f"if jobs are missing and you have a backup, {RESTORE_BEFORE_RESTART_HINT}"

RESTART_PRECAUTION = Precaution(RESTORE_BEFORE_RESTART_HINT, when="after")

RESTORE_FIRST_PRECAUTION = Precaution(RESTORE_FIRST_MESSAGE)


def protect_steps(steps: StepsLike, commands: Commands) -> Steps:
    """Give each step that may empty the server an export before it and a restore after it."""
    steps = collect_steps(steps)
    if not any(step.may_lose_data for step in steps):
        return steps
    precautions = _build_precautions(commands)
    return tuple(
        step.with_precautions(*precautions) if step.may_lose_data else step for step in steps
    )


def _build_precautions(commands: Commands) -> tuple[Precaution, Precaution]:
    # All databases are at risk, so do not limit the export to one database.
    widened = replace(
        commands, address=commands.address and address.widen_url_to_databases(commands.address)
    )
    if commands.saved_jobs:
        message = EXPORT_FIRST_MESSAGE
        save = widened.sturdis("queues export", "--output", commands.saved_jobs)
        restore = widened.sturdis("queues restore", commands.saved_jobs, "--no-pause")
    # A read-only directory is usually in a container, whose temporary files do not last.
    elif commands.has_default_backup() and widened == commands:
        message = CHECK_BACKUP_FIRST_MESSAGE
        save = commands.sturdis("archive", "status", *commands.archive_options())
        restore = commands.sturdis("restore", "--loss", "all", *commands.archive_options())
    else:
        return Precaution(EXPORT_ELSEWHERE_MESSAGE), Precaution(RESTORE_AFTER_MESSAGE, when="after")
    return Precaution(message, (save,)), Precaution(RESTORE_AFTER_MESSAGE, (restore,), when="after")
