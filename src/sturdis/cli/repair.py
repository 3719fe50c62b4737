"""`sturdis repair`: repair a damaged append-only file, after showing a tested plan."""

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import rerun, screen
from sturdis.cli.shared.help import SturdisCommand
from sturdis.cli.shared.options import dry_run_option, json_option, yes_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copy_progress
from sturdis.errors import OK, UNDETERMINED, UsageError
from sturdis.model.bullmq.text import to_text
from sturdis.model.commands import DEFAULT_COMMANDS, options_to_args
from sturdis.text.units import format_list, human_bytes, pluralize

if TYPE_CHECKING:
    from sturdis.data.repair.plan import FilePlan, RepairPlan, RepairResult
    from sturdis.data.repair.undo import UndoResult
    from sturdis.data.shared.job_states import CorrectiveCommand


MAX_ITEMS_SHOWN = 3
"""Maximum number of items per section in text mode, so that the plan fits on a screen."""


def format_result(repaired: "RepairResult", *, dry_run: bool, server: str | None = None) -> str:
    """Format the repair result or dry-run plan. `server` is the --server value."""
    plan = repaired.plan
    if not plan.is_needed:
        head = f"Nothing to repair in {plan.folder}."
        if repaired.finished:
            head = f"Finished an interrupted repair of {plan.folder}."
        return screen.join_lines(
            screen.format_headline(head, "bold" if plan.signs else "green"),
            screen.wrap_paragraph(f"{plan.server} loads {_format_totals(plan)} from it."),
            *map(screen.wrap_paragraph, _iter_notes(plan)),
            _format_section(
                "The files are intact, but these problems remain", _summarize_messages(plan.signs)
            ),
        )
    if dry_run or not repaired.is_applied:
        return screen.join_sections(format_plan(plan), screen.DRY_RUN_MESSAGE if dry_run else "")
    skipped = ""
    if keys := plan.losses.unplaced_keys:
        skipped = screen.format_problem(
            "warning",
            "",
            f"skipped {pluralize(keys, 'readable key')} whose database is unknown",
            fix="to keep these keys, undo the repair and run it again with --assume-database",
        )
    return screen.join_sections(
        screen.join_lines(
            screen.format_headline(f"Repaired {plan.folder}.", "green"),
            screen.wrap_paragraph(
                f"The original files are in {plan.keep}. Delete this backup once everything works."
            ),
        ),
        skipped,
        screen.join_lines(
            _format_next_step(plan, server),
            screen.format_suggestion(
                "To undo the repair:", DEFAULT_COMMANDS.sturdis("repair", "--undo", plan.folder)
            ),
        ),
        _format_unknown_jobs(plan),
    )


def _format_unknown_jobs(plan: "RepairPlan") -> str:
    """List the jobs that stay in no state, with the command that requeues them."""
    from sturdis.data.shared.job_states import format_key_name

    if not plan.unknown_jobs:
        return ""
    names = [format_key_name(job.db, job.key) for job in plan.unknown_jobs]
    title = f"{pluralize(len(names), 'job')} will not run, because the state is unknown"
    return screen.join_lines(
        _format_section(title, _summarize_messages(names)),
        screen.format_suggestion(
            "Such a job may have been active, postponed or in a backoff, so it can run early if "
            "you requeue it. To review and requeue these jobs once the server is running:",
            _build_requeue_command(),
        ),
    )


def _build_requeue_command() -> str:
    return DEFAULT_COMMANDS.sturdis("queues repair", "URL", "--lost-jobs", "requeue")


def _format_next_step(plan: "RepairPlan", server: str | None) -> str:
    """Format the step to take after a repair.

    `sturdis up` is suggested only if the current user owns the directory.
    """
    from sturdis.access.local import data_folder

    folder = Path(plan.folder)
    if plan.repairs_original:
        return screen.wrap_paragraph(
            f"Start your server as usual. {plan.original} was also repaired."
        )
    if plan.original:
        return screen.wrap_paragraph(
            "Start your server on Redis 7 or later with --appendonly yes, because "
            f"{plan.original} is still damaged."
        )
    if folder.stat().st_uid != os.geteuid():
        return "Start your server as usual."
    group = data_folder.find_sentinel_dir(folder)
    if group is None:
        start = DEFAULT_COMMANDS.sturdis(
            "up", "--data", plan.folder, *options_to_args({"--server": server})
        )
        return screen.format_suggestion("Start the server:", start)
    return screen.format_suggestion(
        "If another server has intact data, it becomes master and these files are set aside. "
        "Start the deployment, where FILE sets topology: sentinel:",
        data_folder.sentinel_start_command(group),
    )


def format_undo_result(undone: "UndoResult") -> str:
    """Return the plan or result of an undo as text."""
    if not undone.source:
        return screen.format_headline(
            f"Nothing to undo: {undone.folder} was never repaired, or the repair was already "
            f"undone."
        )
    if not undone.is_applied:
        return screen.join_lines(
            screen.format_headline(f"This restores the damaged files from {undone.source}."),
            screen.wrap_paragraph(
                f"Writes made since the repair will be removed from {undone.folder}, and kept only "
                f"in {undone.keep}."
            ),
        )
    return screen.join_lines(
        screen.format_headline(
            f"Restored {undone.folder} to its state before the repair.", "green"
        ),
        screen.wrap_paragraph(f"All writes made since the repair are backed up in {undone.keep}."),
    )


def _format_totals(plan: "RepairPlan") -> str:
    jobs = sum(sum(states.values()) for states in plan.after.values())
    return f"{pluralize(sum(plan.keys_after.values()), 'key')} and {pluralize(jobs, 'job')}"


def format_plan(plan: "RepairPlan") -> str:
    original_note = f"{plan.original} will get the same data in its own format."
    return screen.join_sections(
        screen.join_lines(
            screen.format_headline(f"Repair plan for {plan.folder}"),
            screen.wrap_paragraph(
                f"In a test, {plan.server} loaded {_format_totals(plan)} from the repaired files."
            ),
        ),
        _format_section("Lost or skipped", _describe_losses(plan)),
        _format_section("Damage", _describe_damage(plan)),
        _format_section("Changes", _describe_changes(plan)),
        _format_section("Check after the repair", _summarize_messages(plan.undecided)),
        _format_unknown_jobs(plan),
        _format_comparison(plan),
        screen.wrap_paragraph(
            screen.join_lines(
                "Incremental files have no checksum, so bit flips inside values cannot be "
                "detected.",
                original_note if plan.repairs_original else "",
                f"Before anything is changed, the whole directory is backed up to {plan.keep}.",
            )
        ),
    )


def _format_section(title: str, items: Iterable[str]) -> str:
    # Newlines are escaped, so that a key name cannot fake a line of output.
    body = screen.format_bullets(item.replace("\n", r"\n") for item in items)
    return body and screen.join_lines(screen.format_headline(title), body)


def _iter_notes(plan: "RepairPlan") -> Iterator[str]:
    if plan.unread:
        yield (
            "The base file was written by a newer server and is left unchanged, because Sturdis "
            f"cannot parse it ({plan.unread})."
        )
    if plan.newer:
        yield f"{plan.newer}."


def _describe_losses(plan: "RepairPlan") -> Iterator[str]:
    """Yield descriptions of the lost data, by queue."""
    from sturdis.data.repair.snapshots import BaseState

    losses = plan.losses
    if plan.base in (BaseState.LOST, BaseState.DAMAGED):
        yield "All data that was only in the base file is lost."
    by_count = sorted(losses.jobs.items(), key=lambda item: -item[1])
    for queue, count in by_count[:MAX_ITEMS_SHOWN]:
        yield (
            f"{queue}: at least {pluralize(count, 'job is', 'jobs are')} lost in the damaged bytes."
        )
    if hidden := by_count[MAX_ITEMS_SHOWN:]:
        jobs = pluralize(sum(count for _queue, count in hidden), "job is", "jobs are")
        yield f"At least {jobs} lost in {pluralize(len(hidden), 'more queue')}."
    if keys := sum(losses.keys.values()):
        names = f", including {', '.join(losses.names[:MAX_ITEMS_SHOWN])}" if losses.names else ""
        yield f"{pluralize(keys, 'key is', 'keys are')} lost from the base file{names}."
    if losses.possible_fields:
        records = pluralize(losses.possible_fields, "record")
        yield f"Skipping {records} in the base file that may be part of a damaged hash."
    for part in losses.unplaced:
        prefixes = [f"{prefix} ({count:,})" for prefix, count in part.by_prefix.items()]
        highest = "or higher" if part.highest_database is None else f"to {part.highest_database}"
        yield (
            f"Skipping {pluralize(part.keys, 'readable key')} in the base file, "
            "because the database "
            f"number is damaged. They were in database {part.lowest_database} {highest}. "
            f"Queues and other key prefixes: {format_list(prefixes, MAX_ITEMS_SHOWN)}"
        )
    if losses.unplaced:
        yield (
            "To keep them, pass a number in that range with --assume-database N. Applications use "
            "database 0 unless their Redis URL or options select another."
        )
    if len(losses.unplaced) > 1:
        yield (
            "The database number applies to the first group of keys that it is in range for. "
            "Check the counts below."
        )


def _require_database(plan: "RepairPlan") -> None:
    """Abort if most keys would be skipped and `--assume-database` could keep them.

    Raises:
        UsageError: `usage.not_agreed`.
    """
    if plan.losses.unplaced_keys <= sum(plan.keys_after.values()):
        return
    lowest = str(plan.losses.unplaced[0].lowest_database)
    line = rerun.get_command_line().with_option("--assume-database", lowest)
    raise UsageError(
        "usage.not_agreed",
        "nothing was changed",
        why="most of the readable keys would be skipped, because their database is unknown",
        do=f"if they were in database {lowest}, keep them:\n"
        f"  {line.with_option('--yes').render()}\n"
        "To skip them, run the command in a terminal without --yes",
    )


def _describe_damage(plan: "RepairPlan") -> Iterator[str]:
    if plan.manifest:
        yield f"{plan.manifest}. The manifest will be rebuilt from the files."
    if not plan.base.is_whole:
        yield f"The base file is {plan.base.value}."
    yield from _iter_notes(plan)
    changed = [file for file in plan.files if file.gaps or file.units or file.corrected]
    yield from map(_describe_file_damage, changed[:MAX_ITEMS_SHOWN])
    if hidden := changed[MAX_ITEMS_SHOWN:]:
        yield f"{pluralize(len(hidden), 'more file is', 'more files are')} affected."
    yield from _summarize_messages(plan.signs)


def _describe_file_damage(file: "FilePlan") -> str:
    parts = [f"{file.name}: {human_bytes(file.kept)} will be kept as {file.becomes}."]
    parts += (
        f"Removing {pluralize(gap.size, 'byte')} at offset {gap.start} ({gap.kind.value})."
        for gap in file.gaps[:MAX_ITEMS_SHOWN]
    )
    if hidden := file.gaps[MAX_ITEMS_SHOWN:]:
        size = pluralize(sum(gap.size for gap in hidden), "byte")
        parts.append(f"Removing {size} in {pluralize(len(hidden), 'more place')}.")
    if file.corrected:
        parts.append(f"Correcting {pluralize(file.corrected, 'byte')} in the command framing.")
    if file.units:
        intact = pluralize(file.units, "command or transaction", "commands or transactions")
        parts.append(f"Keeping {intact} found after the damage.")
    return " ".join(parts)


def _describe_changes(plan: "RepairPlan") -> Iterator[str]:
    if plan.duplicates:
        duplicates = pluralize(
            plan.duplicates,
            "duplicate command or transaction",
            "duplicate commands or transactions",
        )
        yield f"Drop {duplicates}."
    if plan.explicit:
        commands = pluralize(plan.explicit, "command")
        yield f"Rewrite {commands} that popped a job by position to use the job's ID instead."
    for note in plan.notes[:MAX_ITEMS_SHOWN]:
        yield f"Skip {note.command} at offset {note.offset} of {note.file}: {note.why}."
    if hidden := len(plan.notes[MAX_ITEMS_SHOWN:]) + plan.unnoted:
        yield f"Skip {pluralize(hidden, 'more command')}."
    yield from _describe_appended_commands(plan)


def _describe_appended_commands(plan: "RepairPlan") -> Iterator[str]:
    """Yield the commands that the repair appends: one example of each kind, with a count."""
    kinds: dict[tuple[bytes, bytes], list[CorrectiveCommand]] = {}
    for resolution in plan.resolutions:
        name = resolution.words[0]
        key = resolution.words[1]
        kinds.setdefault((name, key.rpartition(b":")[2]), []).append(resolution)
    for first, *others in list(kinds.values())[: 2 * MAX_ITEMS_SHOWN]:
        suffix = f" and {pluralize(len(others), 'similar command')}" if others else ""
        yield f"Append {first}{suffix} ({first.why})."
    if hidden := sum(map(len, list(kinds.values())[2 * MAX_ITEMS_SHOWN :])):
        yield f"Append {pluralize(hidden, 'more command')}. Use --json to see them all."


def _summarize_messages(messages: Sequence[str]) -> Iterator[str]:
    counts = Counter(messages)
    for message, count in islice(counts.items(), MAX_ITEMS_SHOWN):
        yield message if count == 1 else f"{message} ({count} times)"
    if (hidden := len(counts) - MAX_ITEMS_SHOWN) > 0:
        yield f"and {hidden} more"


def _format_comparison(plan: "RepairPlan") -> str:
    """Format a table comparing key and job counts after a repair and after truncation."""
    rows = [("all keys", sum(plan.keys_before.values()), sum(plan.keys_after.values()))]
    queues = sorted({*plan.before, *plan.after})
    if len(queues) > MAX_ITEMS_SHOWN:
        old = sum(sum(counts.values()) for counts in plan.before.values())
        new = sum(sum(counts.values()) for counts in plan.after.values())
        rows.append((f"jobs in {len(queues)} queues", old, new))
    else:
        for queue in queues:
            before, after = plan.before.get(queue, {}), plan.after.get(queue, {})
            rows.append((f"jobs in {queue}", sum(before.values()), sum(after.values())))
            rows += (
                (screen.INDENT + state, before.get(state, 0), after.get(state, 0))
                for state in sorted({*before, *after})
            )
    headers = ("data", "if truncated", "if repaired")
    cells = ((name, f"{old:,}", f"{new:,}") for name, old, new in rows)
    return screen.format_table(headers, cells, right=headers[1:])


def result_to_dict(repaired: "RepairResult") -> dict[str, object]:
    """Return the plan and the result of a repair as a JSON object."""
    from msgspec import to_builtins

    plan = repaired.plan
    return {
        "folder": plan.folder,
        "needed": plan.is_needed,
        "done": repaired.is_applied,
        "finished": repaired.finished,
        "server": plan.server,
        "copy": plan.keep,
        "manifest": plan.manifest,
        "base": plan.base.name.lower().replace("_", "-"),
        "base_unread": plan.unread,
        "original": plan.original,
        "repairs_original": plan.repairs_original,
        "files": [_file_plan_to_dict(file) for file in plan.files],
        "appended": [
            {"db": resolution.db, "command": str(resolution), "why": resolution.why}
            for resolution in plan.resolutions
        ],
        "written_as_done": plan.explicit,
        "duplicates": plan.duplicates,
        "left_out": to_builtins(plan.notes),
        "left_out_beyond": plan.unnoted,
        "undecided": list(plan.undecided),
        "unknown_state": [
            {"db": job.db, "queue": to_text(job.base), "id": to_text(job.id)}
            for job in plan.unknown_jobs
        ],
        "requeue_command": _build_requeue_command() if plan.unknown_jobs else "",
        "signs": list(plan.signs),
        "refused": list(plan.refused),
        "jobs": {"plain_cut": plan.before, "repaired": plan.after},
        "keys": {"plain_cut": plan.keys_before, "repaired": plan.keys_after},
        "lost": {
            "jobs": plan.losses.jobs,
            "keys_of_base": plan.losses.keys,
            "names": list(plan.losses.names),
            "possible_hash_fields": plan.losses.possible_fields,
            "keys_without_database": plan.losses.unplaced_keys,
            "parts_without_database": to_builtins(plan.losses.unplaced),
        },
    }


def _file_plan_to_dict(file: "FilePlan") -> dict[str, object]:
    return {
        "name": file.name,
        "becomes": file.becomes,
        "kept": file.kept,
        "units_behind": file.units,
        "added": file.added,
        "corrected": file.corrected,
        "gaps": [
            {"start": gap.start, "end": gap.end, "kind": gap.kind.name.lower(), "fault": gap.fault}
            for gap in file.gaps
        ],
    }


@click.command(cls=SturdisCommand)
@dry_run_option
@yes_option
@click.option("--undo", is_flag=True, help="Undo the last repair by restoring the original files.")
@click.option(
    "--server",
    metavar="PATH",
    help="Server binary used to test the repaired data (default: the last one used, or any that "
    "can read the data).",
)
@click.option(
    "--keep",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Where to back up the directory before changing it (default: DIR.before-repair-TIME).",
)
@click.option(
    "--assume-database",
    type=click.IntRange(min=0),
    metavar="N",
    help="Database number to use for recovered keys whose database is unknown because of the "
    "damage (default: skip these keys).",
)
@json_option
@click.argument("data", type=click.Path(path_type=Path), metavar="DIR")
@click.pass_obj
def command(
    output: Output,
    data: Path,
    *,
    dry_run: bool,
    yes: bool,
    undo: bool,
    server: str | None,
    keep: Path | None,
    assume_database: int | None,
) -> int:
    """Repair a damaged append-only file.

    DIR is the data directory that contains appendonlydir/. Stop its server first. Sturdis tests the
    repair on a temporary Redis server and shows which jobs and keys would be kept or lost. After
    you confirm, it backs up the directory and replaces the files atomically. If the data is intact,
    nothing is changed.

    Exit code: 3 if the files were repaired, but some jobs will not run until you requeue them.
    """
    if undo:
        _undo_repair(output, data, dry_run=dry_run, yes=yes, keep=keep)
        return OK
    from sturdis.data.repair import run

    def confirm(plan: "RepairPlan") -> bool:
        output.text(format_plan(plan), err=True)
        if yes:
            _require_database(plan)
        advice = _format_yes_hint()
        cli_output.confirm("Apply this repair?", yes=yes, refused="nothing was changed", do=advice)
        return True

    result = run.repair(
        data,
        agree=confirm,
        dry_run=dry_run,
        server=server,
        keep=keep,
        on_progress=show_copy_progress,
        assume_database=assume_database,
    )
    if output.json:
        output.print_json(result_to_dict(result) | {"dry_run": dry_run})
    else:
        output.text(format_result(result, dry_run=dry_run, server=server))
    return UNDETERMINED if result.is_applied and result.plan.unknown_jobs else OK


def _format_yes_hint() -> str:
    return f"to continue without a prompt, add --yes:\n  {rerun.suggest_rerun('--yes')}"


def _undo_repair(
    output: Output, data: Path, *, dry_run: bool, yes: bool, keep: Path | None
) -> None:
    """Restore the backup made by the last repair."""
    from sturdis.data.repair import undo

    def confirm(plan: "UndoResult") -> bool:
        if dry_run:
            return False
        output.text(format_undo_result(plan), err=True)
        advice = _format_yes_hint()
        cli_output.confirm("Undo the repair?", yes=yes, refused="nothing was changed", do=advice)
        return True

    result = undo.undo(data, confirm=confirm, keep=keep, on_progress=show_copy_progress)
    values = {
        "folder": result.folder,
        "done": result.is_applied,
        "from": result.source,
        "copy": result.keep,
        "dry_run": dry_run,
    }
    note = screen.DRY_RUN_MESSAGE if dry_run and result.source else ""
    output.print_result(values, screen.join_sections(format_undo_result(result), note))
