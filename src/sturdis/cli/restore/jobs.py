"""Plan, confirm and report job restores for `queues restore` and `restore --queue`."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import asdict

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.restore import plan as planning
from sturdis.access.bullmq.restore.conflicts import Conflict
from sturdis.access.bullmq.restore.plan import LOST, FailedChild, Plan
from sturdis.access.bullmq.restore.run import Restored
from sturdis.access.bullmq.restore.targets import Options
from sturdis.access.bullmq.restore_file import Saved, read
from sturdis.access.bullmq.rules import INTERRUPTED
from sturdis.access.connect.connected_server import Reached
from sturdis.access.redis.client import Link
from sturdis.cli.queues.changes import logged
from sturdis.cli.restore.counts import WAS_ACTIVE, Counts
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import progress, screen
from sturdis.cli.shared.output import Output
from sturdis.data.restore.queues.outcomes import Outcome
from sturdis.errors import CHECK_FAILED, OK
from sturdis.health.doctor.rules.advice import queue_task
from sturdis.model.bullmq.queues import Queue, queue_values
from sturdis.model.bullmq.text import escaped
from sturdis.model.commands import PLAIN, Commands, literally
from sturdis.queues import restore
from sturdis.text import units
from sturdis.text.invocation import sturdis
from sturdis.text.pasteable import COMMAND_INDENT
from sturdis.text.units import counted

SHOWN = 8
"""Maximum number of job IDs or line numbers per message. JSON output is not truncated."""

SHOWN_QUEUES = 20

SHOWN_CHILDREN = 20


@dataclass(frozen=True)
class Choices:
    """Command-line options for a job restore."""

    dry_run: bool = False
    yes: bool = False
    new_ids: bool = False
    release: int = 0
    source_db: int | None = None


@dataclass(frozen=True)
class Origin:
    """The source of the jobs being restored, with source-specific notes and hooks."""

    heading: Sequence[str] = ()
    """Sentences describing the source of the jobs."""
    values: Mapping[str, object] = field(default_factory=dict)
    """Extra fields for the JSON output."""
    notes: Sequence[str] = ()
    """Notes appended to the plan. Indented lines are rendered as commands."""
    prepare: Callable[[Link], None] = lambda _link: None
    """Called after the user confirms and before the first job is written."""
    closing: Sequence[str] = ()
    """Notes appended to the result."""
    again: bool = False
    """Whether to restore jobs even if they may have run since they were saved."""
    skipped: int = 0
    """Number of jobs omitted from the file because they still exist or have already run."""
    saved: Saved | None = None
    """The parsed user-supplied export file, or None when restoring from a backup."""
    repeat: str = ""
    """Base command for suggested reruns. Empty unless the user supplied the file."""
    conclude: Callable[[Link], None] = lambda _link: None
    """Called after the last job is written."""
    outcomes: Sequence[Outcome] | None = None
    """Per-queue job outcomes, or None unless restoring from a backup."""
    listed: int | None = None
    """The job count shown for this loss in the list of losses."""

    def count_jobs(self, plan: Plan) -> Counts | None:
        """Count a plan's jobs like the list of losses, or return None for a user's file."""
        return None if self.outcomes is None else Counts.from_plan(plan, self.outcomes)


@dataclass(frozen=True)
class Done:
    """The result of a restore or a dry run, ready to be printed."""

    status: int
    values: dict[str, object]
    text: str
    needs_second_pass: bool = False
    """Whether jobs may have been lost between the search and the end of this restore."""


def run(output: Output, server: Reached, path: Path, origin: Origin, choices: Choices) -> int:
    """Restore jobs from a file after the user confirms the plan, and return the exit code.

    The exit code is `CHECK_FAILED` if the file was saved to undo a command such as `queues remove`
    and could not be fully restored.
    """
    result = perform(output, server, path, origin=origin, choices=choices)
    output.print_result(result.values, result.text)
    return result.status


def perform(output: Output, server: Reached, path: Path, origin: Origin, choices: Choices) -> Done:
    """Like `run`, but leave printing the result to the caller."""
    saved = origin.saved or read(path)
    options = Options(origin.again, choices.release, choices.new_ids, choices.source_db)
    denied_message = f"{server.name} does not allow reading its queues"
    with (
        server.link() as conn,
        scripts.allowed(conn, denied_message),
        progress.spinner("Comparing the jobs with the server"),
    ):
        plan = planning.plan(conn, path, saved, options)
    plan_output = screen.sections(
        plan_text(plan, origin, server.commands),
        screen.paragraph(f"Destination: {server.description}"),
    )
    values = {"target": server.name, "dry_run": choices.dry_run, **origin.values}
    values |= plan_values(plan, origin)
    if choices.dry_run:
        return Done(OK, values, screen.sections(plan_output, screen.DRY_RUN))
    result, mapping_path, counts = Restored.from_plan(plan), None, origin.count_jobs(plan)
    # Even with nothing to restore, --yes records on the server which jobs were replaced by newer
    # ones with the same deduplication id.
    if plan.is_empty and not (plan.duplicates and choices.yes):
        summary = plan_output
    else:
        output.text(plan_output + "\n", err=True)
        advice = "run the same command again with --yes"
        cli_output.ask("Restore them?", yes=choices.yes, refused="nothing was restored", do=advice)
        mapping_path = _write_mapping(output, server, plan.renamed)
        with server.link() as conn, scripts.allowed(conn, denied_message):
            result = _restore(
                output, server.name, conn, path, plan=plan, origin=origin, options=options
            )
        if late_conflicts := set(result.renamed) - set(plan.renamed):
            mapping_path = _write_mapping(output, server, [*late_conflicts], mapping_path)
        closing_notes = () if plan.is_empty else origin.closing
        notes = (*_summary(result, origin, mapping_path, server.commands), *closing_notes)
        if counts:
            extras_note = counts.describe_extras(
                result.schedulers, has_settings=bool(plan.settings)
            )
            notes = (extras_note, *_were_active(counts, server.commands), *notes)
        summary = screen.sections(_result_headline(result, counts), notes_text(filter(None, notes)))
    for warning in _warnings(result):
        output.warning(warning)
    values |= _result_values(result, origin, mapping_path)
    if counts and counts.unfinished:
        values["unfinished_jobs"] = max(0, result.back - counts.extra_count)
    is_incomplete = result.conflicts or result.duplicates or result.uncertain or result.not_undone
    status = CHECK_FAILED if is_incomplete and not saved.reasons <= {*LOST} else OK
    return Done(status, values, summary)


def _restore(
    output: Output, server: str, conn: Link, path: Path, *,
    plan: Plan, origin: Origin, options: Options,
) -> Restored:  # fmt: skip
    log_entry: dict[str, object] = {"jobs": 0, "queues": [*map(str, plan.saved.releases)]}
    if origin.saved:
        log_entry["export"] = str(path.absolute())
    label = "Restoring (after Ctrl-C, run it again to continue)"
    with logged(output, "restore", server, log_entry), progress.task(output, label) as show:

        def record_progress(restored: int) -> None:
            log_entry["jobs"] = restored
            show(label, restored, plan.jobs.total(), "jobs")

        if not plan.is_empty:
            origin.prepare(conn)
        result = restore.restore(conn, path, plan.saved, record_progress, **asdict(options))
        origin.conclude(conn)
        return result


def _write_mapping(
    output: Output, server: Reached, renamed: Sequence[Conflict], file: Path | None = None
) -> Path | None:
    """Save the new job IDs before assigning them, so that they survive an interruption."""
    if not renamed:
        return None
    try:
        return restore.write_new_ids(server.name, renamed, file)
    except OSError as error:
        why = error.strerror or str(error)
        output.warning(
            f"cannot save the list of new job IDs: {why}. Each new ID has the form ID-TIMESTAMP."
        )
        return None


def plan_text(plan: Plan, origin: Origin, commands: Commands = PLAIN) -> str:
    """Format a restore plan, including the jobs it skips."""
    if counts := origin.count_jobs(plan):
        total, table = counts.headline_count, counts.format_table(SHOWN_QUEUES)
    else:
        rows = (
            (str(queue), f"{sum(states.values()):,}", _by_state(states))
            for queue, states in [*_by_queue(plan).items()][:SHOWN_QUEUES]
        )
        total = plan.jobs.total()
        table = screen.table(("queue", "jobs", "states"), rows, right={"jobs"})
    headline = f"{counted(total, 'job')} will be restored" if total else "No jobs to restore"
    return screen.sections(
        screen.lines(screen.headline(headline), notes_text(origin.heading)),
        table,
        notes_text((*plan_lines(plan, origin, commands), *origin.notes)),
    )


def _by_state(states: Mapping[str, int]) -> str:
    return ", ".join(f"{number:,} {state}" for state, number in states.items())


def notes_text(notes: Iterable[str]) -> str:
    """Format notes as paragraphs, rendering indented lines as commands."""
    return "\n".join(
        screen.command(line.strip()) if line.startswith(COMMAND_INDENT) else screen.paragraph(line)
        for note in notes
        for line in note.split("\n")
    )


def plan_lines(
    plan: Plan, origin: Origin | None = None, commands: Commands = PLAIN
) -> Iterator[str]:
    """Yield the notes printed below the plan's table."""
    if origin and (counts := origin.count_jobs(plan)):
        extras_note = counts.describe_extras(plan.schedulers, has_settings=bool(plan.settings))
        yield from filter(None, (extras_note, counts.explain_difference(origin.listed)))
    else:
        yield from _beside_jobs(plan)
    for queue in plan.pauses:
        yield (
            f"{queue} will be paused, as it was before. Use `{sturdis()} queues resume` to "
            "resume it."
        )
    if plan.saved.fixes:
        fixes = counted(plan.saved.fixes, "fix", "fixes")
        yield f"{fixes} will be undone, unless that was done already or the jobs have run."
    yield from _exceptions(plan, origin or Origin())
    yield from _waiting_parents(plan.failed_children, commands)


def _beside_jobs(plan: Plan) -> Iterator[str]:
    if remaining := [*_by_queue(plan).values()][SHOWN_QUEUES:]:
        jobs = counted(sum(sum(states.values()) for states in remaining), "job")
        yield f"Not shown: {jobs} in {counted(len(remaining), 'more queue')}. Use --json to list all."
    if plan.schedulers:
        yield f"{counted(plan.schedulers, 'scheduler')} will be restored."
    if plan.settings:
        queues = counted(len(plan.settings), "queue")
        yield f"Missing settings or job ID counters will be restored for {queues}."


def _were_active(counts: Counts, commands: Commands) -> Iterator[str]:
    """Yield advice on reviewing interrupted jobs, since a blind retry could repeat work."""
    queues = [queue for queue, states in counts.by_queue.items() if states[WAS_ACTIVE]]
    if not queues:
        return
    jobs = counted(counts.states[WAS_ACTIVE], "job was active, and is", "jobs were active, and are")
    yield (
        f'{jobs} now in "failed". Check whether the work was done, then retry the rest with '
        "`queues retry`. To list these jobs, run:"
    )
    reason = INTERRUPTED.partition(";")[0]
    for queue in queues[:SHOWN]:
        yield f"  {queue_task(commands, 'find', queue, '--reason', reason)}"
    if remaining := [queue.short_name for queue in queues[SHOWN:]]:
        yield f"Do the same for {units.listed(remaining, SHOWN_QUEUES)}."


def _waiting_parents(children: Sequence[FailedChild], commands: Commands) -> Iterator[str]:
    """Yield notes on parents blocked by failed children, with commands to unblock them."""
    if not children:
        return
    parents = [*dict.fromkeys(units.printable(child.parent) for child in children)]
    yield (
        f"{counted(len(parents), 'parent')} ({units.listed(parents, SHOWN)}) will stay in "
        "waiting-children until you retry the children that are restored as failed:"
    )
    ids: dict[Queue, list[str]] = {}
    for child in children[:SHOWN_CHILDREN]:
        ids.setdefault(child.queue, []).append(child.id)
    for queue, child_ids in ids.items():
        yield f"  {queue_task(commands, 'retry', queue, *literally(child_ids))}"
    others = "list the other children, or to " if children[SHOWN_CHILDREN:] else ""
    yield f"To {others}see how to release or fail the parents instead, run:"
    yield f"  {commands.sturdis('queues check')}"


def _exceptions(plan: Plan, origin: Origin) -> Iterator[str]:
    """Yield the plan's notes about jobs that are renamed, skipped or without a parent."""
    if plan.renamed:
        yield (
            f"{_ids(plan.renamed)} will get a new ID of the form ID-TIMESTAMP, "
            "because another job now has the old one."
        )
    if damaged := plan.saved.damaged:
        cause = units.shortened(escaped(plan.saved.causes[damaged[0]]))
        yield f"Skipping {numbered_lines(damaged)}, which cannot be read: {cause}"
    if present := plan.present + origin.skipped:
        jobs = counted(present, "job that already exists or has", "jobs that already exist or have")
        yield f"Skipping {jobs} already run."
    yield from _left_out(Restored.from_plan(plan), origin, "Skipping")
    if parents := plan.parents_gone_on:
        parent_list = units.listed([*map(units.printable, parents)], SHOWN)
        yield (
            f"{counted(len(parents), 'parent')} ({parent_list}) already ran or disappeared. "
            "The children will be restored, but no parent is waiting for their results."
        )


def _left_out(result: Restored, origin: Origin, verb: str) -> Iterator[str]:
    """Yield notes about skipped jobs, with the option that would restore them."""

    def format_hint(option: str, purpose: str) -> str:
        if origin.repeat:
            return f"{purpose}, run:\n  {origin.repeat} {option}"
        return f"{purpose}, add {option}."

    if result.conflicts:
        yield f"{verb} {_ids(result.conflicts)}, because another job now has the same ID."
    if result.duplicates:
        yield f"{verb} {_ids(result.duplicates)}, because the deduplication ID was used again."
    if result.in_flows:
        yield f"{verb} {counted(result.in_flows, 'more job')} in the same flows."
    if result.conflicts or result.duplicates:
        yield format_hint("--new-ids", "To restore them too")
    if result.before:
        jobs = counted(result.before, "job")
        yield f"{verb} {jobs} that may have run already (restored before, or never removed)."
    if result.uncertain:
        yield (
            f"{verb} {_ids(result.uncertain)} that the file lists as unchanged but the server no "
            "longer has. It is unknown whether a worker took them or the command failed halfway."
        )
    if origin.repeat and (result.before or result.uncertain):
        yield format_hint("--again", "To restore them even if they have run")


def _result_headline(result: Restored, counts: Counts | None) -> str:
    if counts:
        jobs = max(0, result.back - counts.extra_count)
        return screen.headline(f"Restored {counted(jobs, 'job')}", "green")
    schedulers = f" and {counted(result.schedulers, 'scheduler')}" if result.schedulers else ""
    return screen.headline(f"Restored {counted(result.back, 'job')}{schedulers}", "green")


def _summary(
    result: Restored, origin: Origin, mapping_path: Path | None, commands: Commands
) -> Iterator[str]:
    if result.undone:
        yield f"Undid {counted(result.undone, 'fix', 'fixes')}."
    if result.renamed:
        where = f" The new IDs are listed in {mapping_path}" if mapping_path else ""
        yield f"{_ids(result.renamed)} got a new ID of the form ID-TIMESTAMP.{where}"
    yield from _left_out(result, origin, "Skipped")
    yield from _waiting_parents(result.failed_children, commands)


def _warnings(result: Restored) -> Iterator[str]:
    for queue in result.not_paused:
        yield f"{queue} used to be paused. It was not paused again, because it is now in use."
    if result.stuck_parents:
        yield (
            f"the children of {counted(result.stuck_parents, 'parent')} are not on the server. "
            "Restore their queues too. If they were skipped as restored before, add --again."
        )
    if missing_parents := len(result.parents_gone_on):
        parents = counted(missing_parents, "parent")
        yield (
            f"no parent is waiting for some restored children: {parents} already ran or "
            "disappeared."
        )
    yield from (units.shortened(escaped(line), 200) for line in result.not_undone[:SHOWN])
    if remaining := result.not_undone[SHOWN:]:
        fixes = counted(len(remaining), "more fix", "more fixes")
        yield f"{fixes} could not be undone. Use --json to list all."


def numbered_lines(numbers: Sequence[int]) -> str:
    """Format line numbers: `lines 3, 7`."""
    return f"line{'s' * (len(numbers) != 1)} {units.listed([*map(str, numbers)], SHOWN)}"


def _by_queue(plan: Plan) -> dict[Queue, dict[str, int]]:
    counts: dict[Queue, dict[str, int]] = {}
    for (queue, state), number in (+plan.jobs).most_common():
        counts.setdefault(queue, {})[state] = number
    return counts


def _ids(jobs: Sequence[Conflict]) -> str:
    ids = [f"{job.queue.short_name} {units.printable(job.id)}" for job in jobs]
    return f"{counted(len(ids), 'job')} ({units.listed(ids, SHOWN)})"


def _job_values(jobs: Sequence[Conflict], origin: Origin) -> list[dict[str, object]]:
    # A user-supplied file may not record its database, in which case `db` is null.
    return [
        queue_values(job.queue)
        | ({"db": job.queue.db} if origin.saved else {})
        | {"id": job.id, "new_id": job.new_id}
        for job in jobs
    ]


def _child_values(children: Sequence[FailedChild]) -> list[dict[str, object]]:
    return [
        queue_values(child.queue) | {"id": child.id, "parent": child.parent} for child in children
    ]


def plan_values(plan: Plan, origin: Origin | None = None) -> dict[str, object]:
    """Convert a plan to a JSON-serializable dict."""
    origin, by_queue, saved = origin or Origin(), _by_queue(plan), plan.saved
    counts = origin.count_jobs(plan)
    return {
        "jobs": plan.jobs.total(),
        **({"unfinished_jobs": counts.unfinished} if counts else {}),
        "counts": sum(map(Counter, by_queue.values()), Counter[str]()),
        "queues": [queue_values(queue) | {"counts": states} for queue, states in by_queue.items()],
        "schedulers": plan.schedulers,
        "present": plan.present,
        "before": plan.before,
        "conflicts": _job_values(plan.conflicts, origin),
        "renamed": _job_values(plan.renamed, origin),
        "duplicates": _job_values(plan.duplicates, origin),
        "uncertain": _job_values(plan.uncertain, origin),
        "parents_gone_on": len(plan.parents_gone_on),
        "failed_children": _child_values(plan.failed_children),
        "damaged_lines": saved.damaged,
        "is_cut_off": saved.is_cut,
    }


def _result_values(
    result: Restored, origin: Origin, mapping_path: Path | None
) -> dict[str, object]:
    return {
        "jobs": result.back,
        "schedulers": result.schedulers,
        "left_out": result.in_use + result.before + len(result.uncertain),
        "before": result.before,
        "conflicts": _job_values(result.conflicts, origin),
        "renamed": _job_values(result.renamed, origin),
        "new_ids_file": mapping_path and str(mapping_path),
        "duplicates": _job_values(result.duplicates, origin),
        "stuck_parents": result.stuck_parents,
        "parents_gone_on": len(result.parents_gone_on),
        "failed_children": _child_values(result.failed_children),
        "undone": result.undone,
        "not_undone": result.not_undone,
    }
