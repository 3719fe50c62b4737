"""Plan, confirm and report job restores for `queues restore` and `restore --queue`."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path

from msgspec import structs

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.restore import plan as planning
from sturdis.access.bullmq.restore.conflicts import Conflict
from sturdis.access.bullmq.restore.job_comparison import VerdictHook
from sturdis.access.bullmq.restore.plan import DATA_LOSS_REASONS, FailedChild, JobRestorePlan
from sturdis.access.bullmq.restore.run import JobRestoreResult
from sturdis.access.bullmq.restore.targets import JobRestoreOptions
from sturdis.access.bullmq.restore_file import ExportSummary, read_summary
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis.client import RedisConnection
from sturdis.cli.queues.changes import log_change
from sturdis.cli.restore.counts import WAS_ACTIVE, RestoreJobCounts
from sturdis.cli.shared import live, progress, rerun, screen
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.output import Output
from sturdis.data.restore.queues.outcomes import QueueRestoreOutcome
from sturdis.data.restore.queues.run import WriteContext
from sturdis.errors import CHECK_FAILED, OK, UNDETERMINED
from sturdis.health.doctor.rules.advice import queue_command
from sturdis.model.bullmq.failures import INTERRUPTED_MESSAGE
from sturdis.model.bullmq.queues import Queue, queue_to_dict
from sturdis.model.bullmq.text import escape_unprintable
from sturdis.model.command_line import CommandLine
from sturdis.model.commands import DEFAULT_COMMANDS, Commands, escape_positionals
from sturdis.model.pod_caller import format_state_path
from sturdis.queues import restore
from sturdis.text import units
from sturdis.text.pasteable import COMMAND_INDENT
from sturdis.text.units import pluralize

MAX_IDS_SHOWN = 8
"""Maximum number of job IDs or line numbers per message. JSON output is not truncated."""

MAX_QUEUES_SHOWN = 20

MAX_CHILDREN_SHOWN = 20


@dataclass(frozen=True)
class RestoreOrigin:
    """The source of the jobs being restored, with source-specific notes and hooks."""

    heading: Sequence[str] = ()
    """Sentences describing the source of the jobs."""
    values: Mapping[str, object] = field(default_factory=dict)
    """Extra fields for the JSON output."""
    notes: Sequence[str] = ()
    """Notes appended to the plan. Indented lines are rendered as commands."""
    writing: WriteContext = lambda _conn, _plan: nullcontext(lambda: None)
    """Entered after the user confirms, while the jobs are written."""
    closing: Sequence[str] = ()
    """Notes appended to the result."""
    if_stopped: Sequence[str] = ()
    """Notes to print if the restore fails or is interrupted within `writing`."""
    skipped: int = 0
    """Number of jobs omitted from the file because they still exist or have already run."""
    saved: ExportSummary | None = None
    """The parsed user-supplied export file, or None when restoring from a backup."""
    repeat: CommandLine | None = None
    """Base command for suggested reruns. None unless the user supplied the file."""
    outcomes: Sequence[QueueRestoreOutcome] | None = None
    """Per-queue job outcomes, or None unless restoring from a backup."""
    listed: int | None = None
    """The job count shown for this loss in the list of losses."""
    review: VerdictHook | None = None
    with_plan: Callable[[RedisConnection, JobRestorePlan, "RestoreOrigin"], "RestoreOrigin"] = (
        lambda _link, _plan, origin: origin
    )
    """Returns the origin with the notes and hooks that depend on the plan."""

    def count_jobs(self, plan: JobRestorePlan) -> RestoreJobCounts | None:
        """Count a plan's jobs like the list of losses, or return None for a user's file."""
        return None if self.outcomes is None else RestoreJobCounts.from_plan(plan, self.outcomes)


@dataclass(frozen=True)
class RestoreOutput:
    """The result of a restore or a dry run, ready to be printed."""

    status: int
    values: dict[str, object]
    text: str
    needs_second_pass: bool = False
    """Whether jobs may have been lost between the search and the end of this restore."""
    parent_queues: Collection[Queue] = ()


def perform_restore(
    output: Output,
    server: ConnectedServer,
    path: Path,
    origin: RestoreOrigin,
    options: JobRestoreOptions,
    *,
    dry_run: bool,
    yes: bool,
) -> RestoreOutput:
    """Restore jobs from a file after the user confirms the plan.

    The exit code is `CHECK_FAILED` if the file was saved to undo a command such as `queues remove`
    and could not be fully restored. It is `UNDETERMINED` if a restored parent can never run.
    """
    saved = origin.saved or read_summary(path)
    options = structs.replace(options, review=origin.review)
    with ExitStack() as stack:
        with connect(server) as conn, live.spinner("Comparing the jobs with the server"):
            plan = stack.enter_context(planning.plan_restore(conn, path, saved, options))
            origin = origin.with_plan(conn, plan, origin)
        return _carry_out(
            output, server, path, plan, origin=origin, options=options, dry_run=dry_run, yes=yes
        )


@contextmanager
def connect(server: ConnectedServer) -> Iterator[RedisConnection]:
    """Open a connection that reports a refused command as a `TargetError`."""
    denied_message = f"{server.name} does not allow reading its queues"
    with server.link() as conn, scripts.translate_redis_errors(conn, denied_message):
        yield conn


def _carry_out(
    output: Output,
    server: ConnectedServer,
    path: Path,
    plan: JobRestorePlan,
    *,
    origin: RestoreOrigin,
    options: JobRestoreOptions,
    dry_run: bool,
    yes: bool,
) -> RestoreOutput:
    """Show a plan, and restore its jobs once the user has confirmed it."""
    plan_output = screen.join_sections(
        format_plan(plan, origin, server.commands),
        screen.wrap_paragraph(f"Destination: {server.description}"),
    )
    values = {"target": server.name, "dry_run": dry_run, **origin.values}
    values |= plan_to_dict(plan, origin)
    if dry_run:
        return RestoreOutput(OK, values, screen.join_sections(plan_output, screen.DRY_RUN_MESSAGE))
    result = JobRestoreResult.from_plan(plan)
    mapping_path = None
    counts = origin.count_jobs(plan)
    # Even with nothing to restore, --yes records on the server which jobs were replaced by newer
    # ones with the same deduplication id.
    if plan.is_empty and not (plan.duplicates and yes):
        summary = plan_output
    else:
        output.text(plan_output + "\n", err=True)
        advice = f"to restore them without being asked, run:\n  {rerun.suggest_rerun('--yes')}"
        cli_output.confirm("Restore them?", yes=yes, refused="nothing was restored", do=advice)
        mapping_path = _write_id_mapping(output, server, plan.renamed)
        with connect(server) as conn:
            result = _restore(
                output, server.name, conn, path, plan=plan, origin=origin, options=options
            )
        if late_conflicts := set(result.renamed) - set(plan.renamed):
            mapping_path = _write_id_mapping(output, server, [*late_conflicts], mapping_path)
        closing_notes = () if plan.is_empty else origin.closing
        notes = (*_iter_result_notes(result, origin, mapping_path, server.commands), *closing_notes)
        if counts:
            extras_note = counts.describe_extras(
                result.schedulers, has_settings=bool(plan.settings)
            )
            notes = (extras_note, *_describe_interrupted_jobs(counts, server.commands), *notes)
        summary = screen.join_sections(
            _format_result_headline(result, counts), format_notes(filter(None, notes))
        )
    for warning in _iter_warnings(result):
        output.warning(warning)
    values |= _result_to_dict(result, origin, mapping_path)
    if counts and counts.unfinished:
        values["unfinished_jobs"] = max(0, result.back - counts.extra_count)
    is_incomplete = result.conflicts or result.duplicates or result.uncertain or result.not_undone
    status = (
        CHECK_FAILED if is_incomplete and not plan.saved.reasons <= {*DATA_LOSS_REASONS} else OK
    )
    status = status or (UNDETERMINED if result.stuck_parents else OK)
    return RestoreOutput(status, values, summary, parent_queues=plan.saved.parent_queues)


def _restore(
    output: Output,
    server: str,
    conn: RedisConnection,
    path: Path,
    *,
    plan: JobRestorePlan,
    origin: RestoreOrigin,
    options: JobRestoreOptions,
) -> JobRestoreResult:
    log_entry: dict[str, object] = {"jobs": 0, "queues": [*map(str, plan.saved.releases)]}
    if origin.saved:
        log_entry["export"] = str(path.absolute())
    label = "Restoring (after Ctrl-C, run it again to continue)"
    with (
        log_change(output, "restore", server, log_entry),
        progress.track_task(output, label) as show,
        origin.writing(conn, plan) as require_intact,
    ):

        def record_progress(restored: int) -> None:
            log_entry["jobs"] = restored
            show(label, restored, plan.jobs.total(), "jobs")

        with ExitStack() as if_stopped:
            if origin.if_stopped:
                if_stopped.callback(output.text, format_notes(origin.if_stopped), err=True)
            result = restore.restore(
                conn,
                path,
                plan.saved,
                record_progress,
                planned=plan,
                require_intact=(lambda: None) if plan.is_empty else require_intact,
                **structs.asdict(options),
            )
            if_stopped.pop_all()
        return result


def _write_id_mapping(
    output: Output, server: ConnectedServer, renamed: Sequence[Conflict], file: Path | None = None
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


def format_plan(
    plan: JobRestorePlan, origin: RestoreOrigin, commands: Commands = DEFAULT_COMMANDS
) -> str:
    """Format a restore plan, including the jobs it skips."""
    if counts := origin.count_jobs(plan):
        total = counts.headline_count
        table = counts.format_table(MAX_QUEUES_SHOWN)
    else:
        rows = (
            (str(queue), f"{sum(states.values()):,}", _format_state_counts(states))
            for queue, states in [*_count_by_queue(plan).items()][:MAX_QUEUES_SHOWN]
        )
        total = plan.jobs.total()
        table = screen.format_table(("queue", "jobs", "states"), rows, right={"jobs"})
    headline = f"{pluralize(total, 'job')} will be restored" if total else "No jobs to restore"
    return screen.join_sections(
        screen.join_lines(screen.format_headline(headline), format_notes(origin.heading)),
        table,
        format_notes((*iter_plan_notes(plan, origin, commands), *origin.notes)),
    )


def _format_state_counts(states: Mapping[str, int]) -> str:
    return ", ".join(f"{number:,} {state}" for state, number in states.items())


def format_notes(notes: Iterable[str]) -> str:
    """Format notes as paragraphs, rendering indented lines as commands."""
    return "\n".join(
        screen.format_command(line.strip())
        if line.startswith(COMMAND_INDENT)
        else screen.wrap_paragraph(line)
        for note in notes
        for line in note.split("\n")
    )


def iter_plan_notes(
    plan: JobRestorePlan, origin: RestoreOrigin | None = None, commands: Commands = DEFAULT_COMMANDS
) -> Iterator[str]:
    """Yield the notes printed below the plan's table."""
    if origin and (counts := origin.count_jobs(plan)):
        extras_note = counts.describe_extras(plan.schedulers, has_settings=bool(plan.settings))
        yield from filter(None, (extras_note, counts.explain_difference(origin.listed)))
    else:
        yield from _describe_extra_items(plan)
    for queue in plan.pauses:
        yield f"{queue} will be paused, as it was before. To resume it, run:"
        yield f"  {queue_command(commands, 'resume', queue)}"
    if plan.saved.fixes:
        fixes = pluralize(plan.saved.fixes, "fix", "fixes")
        yield f"{fixes} will be undone, unless that was done already or the jobs have run."
    yield from _describe_special_cases(plan, origin or RestoreOrigin())
    yield from _describe_blocked_parents(plan.failed_children, commands)


def _describe_extra_items(plan: JobRestorePlan) -> Iterator[str]:
    if remaining := [*_count_by_queue(plan).values()][MAX_QUEUES_SHOWN:]:
        jobs = pluralize(sum(sum(states.values()) for states in remaining), "job")
        yield (
            f"Not shown: {jobs} in {pluralize(len(remaining), 'more queue')}. "
            "Use --json to list all."
        )
    if plan.schedulers:
        yield f"{pluralize(plan.schedulers, 'scheduler')} will be restored."
    if plan.settings:
        queues = pluralize(len(plan.settings), "queue")
        yield f"Missing settings or job ID counters will be restored for {queues}."


def _describe_interrupted_jobs(counts: RestoreJobCounts, commands: Commands) -> Iterator[str]:
    """Yield advice on reviewing interrupted jobs, since a blind retry could repeat work."""
    queues = [queue for queue, states in counts.by_queue.items() if states[WAS_ACTIVE]]
    if not queues:
        return
    jobs = pluralize(
        counts.states[WAS_ACTIVE], "job was active, and is", "jobs were active, and are"
    )
    yield (
        f'{jobs} now in "failed". Check whether the work was done, then retry the rest with '
        "`queues retry`. To list these jobs, run:"
    )
    reason = INTERRUPTED_MESSAGE.partition(";")[0]
    for queue in queues[:MAX_IDS_SHOWN]:
        yield f"  {queue_command(commands, 'find', queue, '--reason', reason)}"
    if remaining := [queue.short_name for queue in queues[MAX_IDS_SHOWN:]]:
        yield f"Do the same for {units.format_list(remaining, MAX_QUEUES_SHOWN)}."


def _describe_blocked_parents(children: Sequence[FailedChild], commands: Commands) -> Iterator[str]:
    """Yield notes on parents blocked by failed children, with commands to unblock them."""
    if not children:
        return
    parents = [*dict.fromkeys(units.make_printable(child.parent) for child in children)]
    yield (
        f"{pluralize(len(parents), 'parent')} "
        f"({units.format_list(parents, MAX_IDS_SHOWN)}) will stay in "
        "waiting-children until you retry the children that are restored as failed:"
    )
    ids: dict[Queue, list[str]] = {}
    for child in children[:MAX_CHILDREN_SHOWN]:
        ids.setdefault(child.queue, []).append(child.id)
    for queue, child_ids in ids.items():
        yield f"  {queue_command(commands, 'retry', queue, *escape_positionals(child_ids))}"
    others = "list the other children, or to " if children[MAX_CHILDREN_SHOWN:] else ""
    yield f"To {others}see how to release or fail the parents instead, run:"
    yield f"  {commands.sturdis('queues check')}"


def _describe_special_cases(plan: JobRestorePlan, origin: RestoreOrigin) -> Iterator[str]:
    """Yield the plan's notes about renamed, skipped and orphaned jobs."""
    if plan.renamed:
        yield (
            f"{_format_job_ids(plan.renamed)} will get a new ID of the form ID-TIMESTAMP, "
            "because another job now has the old one."
        )
    if damaged := plan.saved.damaged:
        cause = units.truncate(escape_unprintable(plan.saved.causes[damaged[0]]))
        yield f"Skipping {format_line_numbers(damaged)}, which cannot be read: {cause}"
    if present := plan.present + origin.skipped:
        jobs = pluralize(
            present, "job that already exists or has", "jobs that already exist or have"
        )
        yield f"Skipping {jobs} already run."
    yield from _describe_skipped_jobs(JobRestoreResult.from_plan(plan), origin, "Skipping")
    if parents := plan.parents_gone_on:
        parent_list = units.format_list([*map(units.make_printable, parents)], MAX_IDS_SHOWN)
        yield (
            f"{pluralize(len(parents), 'parent')} ({parent_list}) already ran, disappeared or "
            "got stuck. The children will be restored, but no parent is waiting for their results."
        )


def _describe_skipped_jobs(
    result: JobRestoreResult, origin: RestoreOrigin, verb: str
) -> Iterator[str]:
    """Yield notes about skipped jobs, with the option that would restore them."""

    def format_hint(option: str, purpose: str) -> str:
        if origin.repeat:
            return f"{purpose}, run:\n  {origin.repeat.with_option(option).render()}"
        return f"{purpose}, add {option}."

    if result.conflicts:
        yield (
            f"{verb} {_format_job_ids(result.conflicts)}, because another job now has the same ID."
        )
    if result.duplicates:
        yield (
            f"{verb} {_format_job_ids(result.duplicates)}, "
            "because the deduplication ID was used again."
        )
    if result.in_flows:
        yield f"{verb} {pluralize(result.in_flows, 'more job')} in the same flows."
    if result.conflicts or result.duplicates:
        yield format_hint("--new-ids", "To restore them too")
    if result.before:
        jobs = pluralize(result.before, "job")
        yield f"{verb} {jobs} that may have run already (restored before, or never removed)."
    if result.uncertain:
        yield (
            f"{verb} {_format_job_ids(result.uncertain)} that the file lists as "
            "unchanged but the server no "
            "longer has. It is unknown whether a worker took them or the command failed halfway."
        )
    if origin.repeat and (result.before or result.uncertain):
        yield format_hint("--again", "To restore them even if they have run")


def _format_result_headline(result: JobRestoreResult, counts: RestoreJobCounts | None) -> str:
    if counts:
        jobs = max(0, result.back - counts.extra_count)
        return screen.format_headline(f"Restored {pluralize(jobs, 'job')}", "green")
    schedulers = f" and {pluralize(result.schedulers, 'scheduler')}" if result.schedulers else ""
    return screen.format_headline(f"Restored {pluralize(result.back, 'job')}{schedulers}", "green")


def _iter_result_notes(
    result: JobRestoreResult, origin: RestoreOrigin, mapping_path: Path | None, commands: Commands
) -> Iterator[str]:
    if result.undone:
        yield f"Undid {pluralize(result.undone, 'fix', 'fixes')}."
    if result.renamed:
        where = (
            f" The new IDs are listed in {format_state_path(mapping_path)}" if mapping_path else ""
        )
        yield f"{_format_job_ids(result.renamed)} got a new ID of the form ID-TIMESTAMP.{where}"
    if origin.repeat:  # with --again, it would repeat the jobs that were just restored
        origin = replace(origin, repeat=origin.repeat.without("--again"))
    yield from _describe_skipped_jobs(result, origin, "Skipped")
    yield from _describe_blocked_parents(result.failed_children, commands)


def _iter_warnings(result: JobRestoreResult) -> Iterator[str]:
    for queue in result.not_paused:
        yield f"{queue} used to be paused. It was not paused again, because it is now in use."
    if result.stuck_parents:
        yield (
            f"the children of {pluralize(result.stuck_parents, 'parent')} are not on the server. "
            "Restore their queues too. If they were skipped as restored before, add --again."
        )
    if missing_parents := len(result.parents_gone_on):
        parents = pluralize(missing_parents, "parent")
        yield (
            f"no parent is waiting for some restored children: {parents} already ran, "
            "disappeared or got stuck."
        )
    yield from (
        units.truncate(escape_unprintable(line), 200) for line in result.not_undone[:MAX_IDS_SHOWN]
    )
    if remaining := result.not_undone[MAX_IDS_SHOWN:]:
        fixes = pluralize(len(remaining), "more fix", "more fixes")
        yield f"{fixes} could not be undone. Use --json to list all."


def format_line_numbers(numbers: Sequence[int]) -> str:
    """Format line numbers, e.g. `lines 3, 7`."""
    return (
        f"line{'s' if len(numbers) != 1 else ''} "
        f"{units.format_list([*map(str, numbers)], MAX_IDS_SHOWN)}"
    )


def _count_by_queue(plan: JobRestorePlan) -> dict[Queue, dict[str, int]]:
    counts: dict[Queue, dict[str, int]] = {}
    for (queue, state), number in (+plan.jobs).most_common():
        counts.setdefault(queue, {})[state] = number
    return counts


def _format_job_ids(jobs: Sequence[Conflict]) -> str:
    ids = [f"{job.queue.short_name} {units.make_printable(job.id)}" for job in jobs]
    return f"{pluralize(len(ids), 'job')} ({units.format_list(ids, MAX_IDS_SHOWN)})"


def _serialize_jobs(jobs: Sequence[Conflict], origin: RestoreOrigin) -> list[dict[str, object]]:
    # A user-supplied file may not record its database, in which case `db` is null.
    return [
        queue_to_dict(job.queue)
        | ({"db": job.queue.db} if origin.saved else {})
        | {"id": job.id, "new_id": job.new_id}
        for job in jobs
    ]


def _serialize_children(children: Sequence[FailedChild]) -> list[dict[str, object]]:
    return [
        queue_to_dict(child.queue) | {"id": child.id, "parent": child.parent} for child in children
    ]


def plan_to_dict(plan: JobRestorePlan, origin: RestoreOrigin | None = None) -> dict[str, object]:
    """Convert a plan to JSON, with all the fields that the result of a restore has."""
    origin = origin or RestoreOrigin()
    by_queue = _count_by_queue(plan)
    saved = plan.saved
    counts = origin.count_jobs(plan)
    return {
        **_result_to_dict(JobRestoreResult.from_plan(plan), origin, None),
        "jobs": plan.jobs.total(),
        **({"unfinished_jobs": counts.unfinished} if counts else {}),
        "counts": sum(map(Counter, by_queue.values()), Counter[str]()),
        "queues": [queue_to_dict(queue) | {"counts": states} for queue, states in by_queue.items()],
        "schedulers": plan.schedulers,
        "present": plan.present,
        "before": plan.before,
        "conflicts": _serialize_jobs(plan.conflicts, origin),
        "renamed": _serialize_jobs(plan.renamed, origin),
        "duplicates": _serialize_jobs(plan.duplicates, origin),
        "uncertain": _serialize_jobs(plan.uncertain, origin),
        "parents_gone_on": len(plan.parents_gone_on),
        "failed_children": _serialize_children(plan.failed_children),
        "damaged_lines": saved.damaged,
        "is_cut_off": saved.is_cut,
    }


def _result_to_dict(
    result: JobRestoreResult, origin: RestoreOrigin, mapping_path: Path | None
) -> dict[str, object]:
    return {
        "jobs": result.back,
        "schedulers": result.schedulers,
        "left_out": result.in_use + result.before + len(result.uncertain),
        "before": result.before,
        "conflicts": _serialize_jobs(result.conflicts, origin),
        "renamed": _serialize_jobs(result.renamed, origin),
        "new_ids_file": mapping_path and format_state_path(mapping_path),
        "duplicates": _serialize_jobs(result.duplicates, origin),
        "stuck_parents": result.stuck_parents,
        "parents_gone_on": len(result.parents_gone_on),
        "failed_children": _serialize_children(result.failed_children),
        "undone": result.undone,
        "not_undone": result.not_undone,
    }
