"""`sturdis repair`: repair a damaged append-only file, after showing a tested plan."""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.help import FoldingCommand
from sturdis.cli.shared.options import dry_run_option, json_option, yes_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copying
from sturdis.cli.shared.terminal import paint
from sturdis.errors import UsageError
from sturdis.model.commands import PLAIN, option_words
from sturdis.text import units

if TYPE_CHECKING:
    from sturdis.data.repair.plan import FilePlan, Plan, Repaired
    from sturdis.data.repair.undo import Undone
    from sturdis.data.shared.job_states import Resolution


SHOWN = 3
"""Maximum number of items per section, so that the plan fits a screen; JSON has all."""


def result_text(repaired: "Repaired", *, dry_run: bool, server: str | None = None) -> str:
    """Return the result as text, or the plan of a dry run; `server` is the value of --server."""
    plan = repaired.plan
    if not plan.is_needed:
        done = "finished an earlier repair that was interrupted after its last change"
        head = done if repaired.finished else f"nothing to repair in {plan.folder}"
        return "\n".join((f"{head}: {plan.server} loads it, {_jobs_in_all(plan)}", *_notes(plan)))
    if dry_run or not repaired.done:
        return plan_text(plan)
    left_out = []
    if keys := plan.losses.unplaced_keys:
        left_out.append(
            f"left out {units.counted(keys, 'readable key')}; to keep them, undo the repair, "
            "and repeat it with --assume-database"
        )
    return "\n".join((
        f"repaired {plan.folder}",
        *left_out,
        f"copy     {plan.keep}    (the backup; delete it when all is well)",
        f"next     {_next(plan, server)}",
        f"undo     {PLAIN.sturdis('repair', '--undo', plan.folder)}",
    ))  # fmt: skip


def _next(plan: "Plan", server: str | None) -> str:
    """Return the next step after a repair. `up` is suggested only if this user owns the folder."""
    from sturdis.access.local import data_folder

    folder = Path(plan.folder)
    if plan.repairs_original:
        return f"start its server again, as before: {plan.original} is repaired too"
    if plan.original:
        return (
            f"start its server with --appendonly yes, as Redis 7 or newer: {plan.original} is "
            "still damaged"
        )
    if folder.stat().st_uid != os.geteuid():
        return "start its server again, as before"
    group = data_folder.group_of(folder)
    if group is None:
        return PLAIN.sturdis("up", "--data", plan.folder, *option_words({"--server": server}))
    why = "a server with intact data becomes master instead; these files are then kept"
    return f"{data_folder.group_start(group)}\n         ({why})"


def undone_text(undone: "Undone") -> str:
    """Return the plan or result of an undo as text."""
    if not undone.source:
        return f"nothing to undo in {undone.folder}: there was no repair, or it was undone"
    if not undone.done:
        return (
            f"{undone.folder} would get back the files of {undone.source}, which are damaged;\n"
            f"writes since the repair would remain only in {undone.keep}"
        )
    return "\n".join((
        f"undone   {undone.folder} is as it was before its repair",
        f"copy     {undone.keep}    (backup, with all writes since the repair)",
    ))  # fmt: skip


def _jobs_in_all(plan: "Plan") -> str:
    jobs = sum(sum(states.values()) for states in plan.after.values())
    return f"{sum(plan.keys_after.values())} keys and {jobs} jobs"


def plan_text(plan: "Plan") -> str:
    """Return the plan as text."""
    return "\n".join(_lines(plan))


def _lines(plan: "Plan") -> Iterator[str]:
    yield f"sturdis repair of {plan.folder}, tested with {plan.server}:"
    if plan.manifest:
        yield _line("manifest", f"{plan.manifest}; it is rebuilt from the files")
    if not plan.base.is_whole:
        yield _line("base", plan.base.value)
    yield from _notes(plan)
    yield from _loss_lines(plan)
    changed = [file for file in plan.files if file.gaps or file.units or file.corrected]
    for file in changed[:SHOWN]:
        yield from _file_lines(file)
    if hidden := changed[SHOWN:]:
        yield _line("file", f"and {len(hidden)} more")
    yield from _meaning_lines(plan)
    yield from _job_lines(plan)
    if plan.repairs_original:
        yield _line("also", f"{plan.original} gets the same data, in its own format")
    yield _line("copy", f"all of {plan.folder} to {plan.keep}, before anything is changed")


def _notes(plan: "Plan") -> Iterator[str]:
    if plan.unread:
        yield _line("base", f"written by a newer server, and left as it is: {plan.unread}")
    if plan.newer:
        yield _line("beside", plan.newer)


def _loss_lines(plan: "Plan") -> Iterator[str]:
    """Yield what is lost, by queue."""
    from sturdis.data.repair.snapshots import BaseState

    losses = plan.losses
    if plan.base in (BaseState.LOST, BaseState.DAMAGED):
        yield _line("lost", "all data that was only in the base file")
    by_count = sorted(losses.jobs.items(), key=lambda item: -item[1])
    for queue, count in by_count[:SHOWN]:
        yield _line("lost", f"{queue}: at least {count} jobs, whose data was in the damaged bytes")
    if hidden := by_count[SHOWN:]:
        jobs = sum(count for _queue, count in hidden)
        yield _line("lost", f"and at least {jobs} jobs of {len(hidden)} more queues")
    if keys := sum(losses.keys.values()):
        names = f", such as {', '.join(losses.names[:SHOWN])}" if losses.names else ""
        yield _line("lost", f"{keys} of the keys in the base{names}")
    if losses.possible_fields:
        records = units.counted(losses.possible_fields, "record")
        yield _line(
            "left out", f"{records} of the base: possibly fields of a damaged hash, not keys"
        )
    for part in losses.unplaced:
        readable = units.counted(part.keys, "readable key")
        prefixes = [f"{prefix} ({count:,})" for prefix, count in part.by_prefix.items()]
        highest = "or higher" if part.highest is None else f"to {part.highest}"
        yield _line("left out", f"{readable} of the base: the damage hides the database number")
        yield _more(f"Queues and other key prefixes: {units.listed(prefixes, SHOWN)}")
        yield _more(f"They were in database {part.lowest} {highest}.")
    if losses.unplaced:
        yield _more("To keep them, pass the number from that range: --assume-database N")
        yield _more("Applications use database 0 unless their Redis URL or options select another.")
    if len(losses.unplaced) > 1:
        yield _more(
            "The number applies to the first part that it fits. Check the job counts below."
        )


def _require_database(plan: "Plan", command: Sequence[str]) -> None:
    """Refuse to leave out most of the data unasked, when one option could keep it.

    Raises:
        UsageError: `usage.not_agreed`.
    """
    if plan.losses.unplaced_keys <= sum(plan.keys_after.values()):
        return
    lowest = str(plan.losses.unplaced[0].lowest)
    raise UsageError(
        "usage.not_agreed",
        "nothing was changed",
        why="most of the readable keys would be left out, because their database is unknown",
        do=f"if they were in database {lowest}: "
        f"{PLAIN.sturdis(*command, '--assume-database', lowest, '--yes')}\n"
        "to leave them out, run the command in a terminal without --yes",
    )


def _file_lines(file: "FilePlan") -> Iterator[str]:
    yield _line("file", f"{file.name} → {file.becomes}: {units.human_bytes(file.kept)} stay")
    for gap in file.gaps[:SHOWN]:
        yield _more(f"cut {gap.size} bytes at byte {gap.start}: {gap.kind.value}")
    if hidden := file.gaps[SHOWN:]:
        yield _more(f"and {sum(gap.size for gap in hidden)} bytes at {len(hidden)} more places")
    if file.corrected:
        yield _more(f"{file.corrected} wrong bytes corrected in the commands' framing")
    if file.units:
        yield _more(f"{file.units} intact commands or transactions after the damage are kept")


def _meaning_lines(plan: "Plan") -> Iterator[str]:
    yield from _listed("sign", plan.signs)
    if plan.duplicates:
        yield _line("twice", f"{plan.duplicates} duplicated commands or transactions are dropped")
    if plan.explicit:
        yield _line("written", f"{plan.explicit} commands that popped a job by position")
        yield _more("are rewritten to name that job")
    for note in plan.notes[:SHOWN]:
        yield _line("left out", f"{note.file} byte {note.offset}: {note.command}")
        yield _more(note.why)
    if hidden := len(plan.notes[SHOWN:]) + plan.unnoted:
        yield _line("left out", f"and {hidden} more commands")
    yield from _listed("undecided", plan.undecided)
    yield from _append_lines(plan)


def _append_lines(plan: "Plan") -> Iterator[str]:
    """Yield the commands that the repair appends: one example of each kind, with a count."""
    kinds: dict[tuple[bytes, bytes], list[Resolution]] = {}
    for resolution in plan.resolutions:
        name, key = resolution.words[0], resolution.words[1]
        kinds.setdefault((name, key.rpartition(b":")[2]), []).append(resolution)
    for alike in list(kinds.values())[: 2 * SHOWN]:
        yield _line("append", str(alike[0]))
        more = f" (and {len(alike) - 1} more such commands)" if alike[1:] else ""
        yield _more(f"{alike[0].why}{more}")
    if hidden := sum(map(len, list(kinds.values())[2 * SHOWN :])):
        yield _line("append", f"and {hidden} more commands; --json shows all")


def _listed(label: str, messages: Sequence[str]) -> Iterator[str]:
    counted = Counter(messages)
    for message, times in islice(counted.items(), SHOWN):
        yield _line(label, message if times == 1 else f"{message} ({times} times)")
    if (hidden := len(counted) - SHOWN) > 0:
        yield _line(label, f"and {hidden} more")


def _job_lines(plan: "Plan") -> Iterator[str]:
    before, after = sum(plan.keys_before.values()), sum(plan.keys_after.values())
    yield _line("keys", f"{before} if truncated, {after} repaired")
    queues = sorted({*plan.before, *plan.after})
    if len(queues) > SHOWN:
        old = sum(sum(counts.values()) for counts in plan.before.values())
        new = sum(sum(counts.values()) for counts in plan.after.values())
        yield _line("jobs", f"{old} if truncated, {new} repaired, in {len(queues)} queues")
        return
    for queue in queues:
        states, repaired = plan.before.get(queue, {}), plan.after.get(queue, {})
        yield _line("jobs", f"{queue}: {sum(states.values())} if truncated, "
                    f"{sum(repaired.values())} repaired")  # fmt: skip
        for state in sorted({*states, *repaired}):
            yield _more(f"{state:<18}{states.get(state, 0):>8}{repaired.get(state, 0):>8}")
    yield _line("unseen", "bit flips inside values: incremental files have no checksum")


def _line(label: str, text: str) -> str:
    return f"  {paint(f'{label:<11}', 'yellow')}{_on_one_line(text)}"


def _more(text: str) -> str:
    return f"{'':13}{_on_one_line(text)}"


def _on_one_line(text: str) -> str:
    """Escape newlines, so that a key name cannot fake a line of output."""
    return text.replace("\n", r"\n")


def result_values(repaired: "Repaired") -> dict[str, object]:
    """Return the plan and the result of a repair as a JSON object."""
    plan = repaired.plan
    return {
        "folder": plan.folder,
        "needed": plan.is_needed,
        "done": repaired.done,
        "finished": repaired.finished,
        "server": plan.server,
        "copy": plan.keep,
        "manifest": plan.manifest,
        "base": plan.base.name.lower().replace("_", "-"),
        "base_unread": plan.unread,
        "original": plan.original,
        "repairs_original": plan.repairs_original,
        "files": [_file_values(file) for file in plan.files],
        "appended": [
            {"db": resolution.db, "command": str(resolution), "why": resolution.why}
            for resolution in plan.resolutions
        ],
        "written_as_done": plan.explicit,
        "duplicates": plan.duplicates,
        "left_out": [
            {"file": note.file, "offset": note.offset, "command": note.command, "why": note.why}
            for note in plan.notes
        ],
        "left_out_beyond": plan.unnoted,
        "undecided": list(plan.undecided),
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
            "parts_without_database": [
                {
                    "keys": part.keys,
                    "by_prefix": part.by_prefix,
                    "lowest_database": part.lowest,
                    "highest_database": part.highest,
                }
                for part in plan.losses.unplaced
            ],
        },
    }


def _file_values(file: "FilePlan") -> dict[str, object]:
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


@click.command(cls=FoldingCommand)
@dry_run_option
@yes_option
@click.option("--undo", is_flag=True, help="Restore the files from before the last repair.")
@click.option(
    "--server",
    metavar="PATH",
    help="Server binary that tests the result (default: the one last used, else one that "
    "reads the data).",
)
@click.option(
    "--keep",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Where to back up the folder first (default: DIR.before-repair-TIME).",
)
@click.option(
    "--assume-database",
    type=click.IntRange(min=0),
    metavar="N",
    help="Put keys into this database if the damaged files no longer show where they were "
    "(default: leave them out).",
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
) -> None:
    """Repair a damaged append-only file.

    DIR contains appendonlydir/, and no server may be running on it. The plan shows which data and
    jobs are lost and kept, as loaded by a real server. After you confirm, the folder is backed up
    and the files are replaced atomically. An intact folder is not changed.
    """
    if undo:
        _undo(output, data, dry_run=dry_run, yes=yes, keep=keep)
        return
    from sturdis.data.repair import run

    typed = ("repair", str(data), *option_words({"--server": server, "--keep": str(keep or "")}))
    assumed = () if assume_database is None else ("--assume-database", str(assume_database))

    def agree(plan: "Plan") -> bool:
        output.text(plan_text(plan), err=True)
        if yes:
            _require_database(plan, typed)
        do = PLAIN.sturdis(*typed, *assumed, "--yes")
        cli_output.ask("Repair it?", yes=yes, refused="nothing was changed", do=do)
        return True

    repaired = run.repair(
        data,
        agree=agree,
        dry_run=dry_run,
        server=server,
        keep=keep,
        tell=show_copying,
        assume_database=assume_database,
    )
    if output.json:
        output.value(result_values(repaired))
    else:
        output.text(result_text(repaired, dry_run=dry_run, server=server))


def _undo(output: Output, data: Path, *, dry_run: bool, yes: bool, keep: Path | None) -> None:
    """Restore the backup of the last repair."""
    from sturdis.data.repair import undo

    def agree(plan: "Undone") -> bool:
        if dry_run:
            return False
        output.text(undone_text(plan), err=True)
        typed = option_words({"--keep": str(keep or "")})
        do = PLAIN.sturdis("repair", "--undo", str(data), *typed, "--yes")
        cli_output.ask("Undo the repair?", yes=yes, refused="nothing was changed", do=do)
        return True

    undone = undo.undo(data, agree=agree, keep=keep, tell=show_copying)
    values = {
        "folder": undone.folder,
        "done": undone.done,
        "from": undone.source,
        "copy": undone.keep,
    }
    output.answer(values, undone_text(undone))
