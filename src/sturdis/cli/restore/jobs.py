"""The plan, question and report of a restore of jobs: `queues restore` and `restore --queue`."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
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
from sturdis.access.reach.reached import Reached
from sturdis.access.redis.client import Link
from sturdis.cli.queues.changes import logged
from sturdis.cli.queues.export import job_progress
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import spinner
from sturdis.errors import CHECK_FAILED, OK
from sturdis.health.doctor.judge.advice import queue_task
from sturdis.model.bullmq.queues import Queue, queue_values
from sturdis.model.bullmq.text import escaped
from sturdis.model.commands import PLAIN, Commands, literally
from sturdis.queues import restore
from sturdis.text import units
from sturdis.text.invocation import sturdis
from sturdis.text.units import counted

SHOWN = 8
"""Maximum number of job ids or line numbers in one message; JSON has all."""

SHOWN_QUEUES = 20

SHOWN_CHILDREN = 20


@dataclass(frozen=True)
class Choices:
    """The options of the command."""

    dry_run: bool = False
    yes: bool = False
    new_ids: bool = False
    release: int = 0
    source_db: int | None = None


@dataclass(frozen=True)
class Origin:
    """Where the jobs of an export file came from, and what that adds to the plan and the result."""

    heading: Sequence[str] = ()
    """The first lines of the plan."""
    values: Mapping[str, object] = field(default_factory=dict)
    """Further fields for JSON."""
    notes: Sequence[str] = ()
    """The last lines of the plan."""
    prepare: Callable[[Link], None] = lambda _link: None
    """Called after the user has agreed, before the first job is written."""
    closing: Sequence[str] = ()
    """The last lines of the result."""
    again: bool = False
    """Whether to restore jobs even if they may have run since they were saved."""
    skipped: int = 0
    """Jobs that are not in the file, since the server has them or they ran."""
    saved: Saved | None = None
    """The parsed contents of a file that the user named; None for a restore from a backup."""
    repeat: str = ""
    """For a named file, the command line to repeat with further options; otherwise empty."""
    conclude: Callable[[Link], None] = lambda _link: None
    """Called after the last job is written."""


def run(output: Output, server: Reached, path: Path, origin: Origin, choices: Choices) -> int:
    """Show what restoring a file would change, ask, restore it, and return the exit status.

    The status is `CHECK_FAILED` if the file is the undo of a command such as `queues remove`, and
    something could not be put back.
    """
    saved = origin.saved or read(path)
    options = Options(origin.again, choices.release, choices.new_ids, choices.source_db)
    refusal = f"{server.name} does not allow reading its queues"
    with (
        server.link() as link,
        scripts.allowed(link, refusal),
        spinner("comparing the jobs with the server"),
    ):
        plan = planning.plan(link, path, saved, options)
    lines = [*origin.heading, *plan_lines(plan, origin, server.commands), *origin.notes]
    lines.append(f"into     {server.described}")
    values = {"target": server.name, "dry_run": choices.dry_run, **origin.values}
    values |= plan_values(plan, origin)
    if choices.dry_run:
        output.answer(values, "\n".join(lines))
        return OK
    result, mapping = Restored.of(plan), None
    # Even with nothing to restore, --yes records on the server which jobs were replaced by newer
    # ones with the same deduplication id.
    if plan.is_empty and not (plan.duplicates and choices.yes):
        summary = lines
    else:
        output.text("\n".join(lines), err=True)
        do = "run the same command again with --yes"
        cli_output.ask("Restore them?", yes=choices.yes, refused="nothing was restored", do=do)
        mapping = _write_mapping(output, server, plan.renamed)
        with server.link() as link, scripts.allowed(link, refusal):
            result = _restore(
                output, server.name, link, path, plan=plan, origin=origin, options=options
            )
        if taken_meanwhile := set(result.renamed) - set(plan.renamed):
            mapping = _write_mapping(output, server, [*taken_meanwhile], mapping)
        summary = [*_summary(result, origin, mapping, server.commands)]
        summary += () if plan.is_empty else origin.closing
    for warning in _warnings(result):
        output.warning(warning)
    output.answer(values | _result_values(result, origin, mapping), "\n".join(summary))
    is_incomplete = result.conflicts or result.duplicates or result.uncertain or result.not_undone
    return CHECK_FAILED if is_incomplete and not saved.reasons <= {*LOST} else OK


def _restore(
    output: Output, server: str, link: Link, path: Path, *,
    plan: Plan, origin: Origin, options: Options,
) -> Restored:  # fmt: skip
    log_entry: dict[str, object] = {"jobs": 0, "queues": [*map(str, plan.saved.releases)]}
    if origin.saved:
        log_entry["export"] = str(path.absolute())
    template = f"restored {{:,}} of {plan.jobs.total():,} jobs; after Ctrl-C, run the command again"
    with logged(output, "restore", server, log_entry), job_progress(output, template) as show:

        def record_progress(restored: int) -> None:
            log_entry["jobs"] = restored
            show(restored)

        if not plan.is_empty:
            origin.prepare(link)
        result = restore.restore(link, path, plan.saved, record_progress, **asdict(options))
        origin.conclude(link)
        return result


def _write_mapping(
    output: Output, server: Reached, renamed: Sequence[Conflict], file: Path | None = None
) -> Path | None:
    """Save the new ids before the jobs get them, so that an interruption loses none."""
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


def plan_lines(
    plan: Plan, origin: Origin | None = None, commands: Commands = PLAIN
) -> Iterator[str]:
    """Yield what a restore changes, and what it leaves out."""
    origin, by_queue = origin or Origin(), [*_by_queue(plan).items()]
    for queue, states in by_queue[:SHOWN_QUEUES]:
        by_state = ", ".join(f"{number:,} {state}" for state, number in states.items())
        yield f"restores {queue}: {by_state}"
    if more := by_queue[SHOWN_QUEUES:]:
        jobs = sum(sum(states.values()) for _queue, states in more)
        yield f"restores {counted(jobs, 'job')} of {len(more):,} more queues; --json lists all"
    if not plan.jobs:
        yield "restores no jobs"
    if plan.schedulers:
        yield f"         {counted(plan.schedulers, 'scheduler')}"
    if plan.settings:
        yield f"         missing settings or counters of {counted(len(plan.settings), 'queue')}"
    for queue in plan.pauses:
        yield f"         the pause of {queue}; `{sturdis()} queues resume` ends it"
    if plan.saved.fixes:
        yield f"undoes   {plan.saved.fixes:,} fixes, unless they are undone or their jobs have run"
    yield from _exceptions(plan, origin)
    yield from _waiting_parents(plan.failed_children, commands)


def _waiting_parents(children: Sequence[FailedChild], commands: Commands) -> Iterator[str]:
    """Yield the parents that failed children hold up, and the commands that end their wait."""
    if not children:
        return
    parents = [*dict.fromkeys(units.printable(child.parent) for child in children)]
    yield f"stuck    {counted(len(parents), 'parent')} ({units.listed(parents, SHOWN)})"
    yield "         in waiting-children, until you retry the children that return as failed:"
    ids: dict[Queue, list[str]] = {}
    for child in children[:SHOWN_CHILDREN]:
        ids.setdefault(child.queue, []).append(child.id)
    for queue, child_ids in ids.items():
        yield f"         {queue_task(commands, 'retry', queue, *literally(child_ids))}"
    others = "names the other children, and " if children[SHOWN_CHILDREN:] else ""
    check = commands.sturdis("queues check")
    yield f"         {check}\n           {others}shows how to release or fail the parents instead"


def _exceptions(plan: Plan, origin: Origin) -> Iterator[str]:
    """Yield the plan's lines about jobs that are renamed, skipped or without a parent."""
    if plan.renamed:
        yield f"renames  {_ids(plan.renamed)} whose ids other jobs have, to ID-TIMESTAMP"
    if damaged := plan.saved.damaged:
        cause = units.shortened(escaped(plan.saved.causes[damaged[0]]))
        yield f"skips    {numbered_lines(damaged)}, which cannot be read: {cause}"
    if present := plan.present + origin.skipped:
        yield f"skips    {counted(present, 'job')} that the server has, or that ran since"
    yield from _left_out(Restored.of(plan), origin, "skips   ")
    if parents := plan.parents_gone_on:
        named = units.listed([*map(units.printable, parents)], SHOWN)
        yield f"warning  {counted(len(parents), 'parent')} ({named}) already ran or vanished"
        yield "         their children return, but no parent waits for their results"


def _left_out(result: Restored, origin: Origin, label: str) -> Iterator[str]:
    """Yield lines about skipped jobs, with the option that would restore them."""

    def advice(option: str, effect: str) -> str:
        if origin.repeat:
            return f"{origin.repeat} {option}    {effect}"
        return f"         {option} {effect}"

    if result.conflicts:
        yield f"{label} {_ids(result.conflicts)} whose ids are in use by other jobs"
    if result.duplicates:
        yield f"{label} {_ids(result.duplicates)} whose deduplication ids were used again"
    if result.in_flows:
        yield f"         and {result.in_flows:,} more of their flows"
    if result.conflicts or result.duplicates:
        yield advice("--new-ids", "restores them too")
    if result.before:
        jobs = counted(result.before, "job")
        yield f"{label} {jobs} that may have run: restored before, or never removed"
    if result.uncertain:
        yield f"{label} {_ids(result.uncertain)} that the file calls unchanged, but are gone"
        yield "         whether a worker took them, or the task failed halfway, is unknown"
    if origin.repeat and (result.before or result.uncertain):
        yield advice("--again", "restores them even if they have run")


def _summary(
    result: Restored, origin: Origin, mapping: Path | None, commands: Commands
) -> Iterator[str]:
    schedulers = f" and {counted(result.schedulers, 'scheduler')}" if result.schedulers else ""
    yield f"restored {counted(result.back, 'job')}{schedulers}"
    if result.undone:
        yield f"undid    {result.undone:,} fixes"
    if result.renamed:
        where = f"; the new ids are in {mapping}" if mapping else ""
        yield f"renamed  {_ids(result.renamed)} to ID-TIMESTAMP{where}"
    yield from _left_out(result, origin, "left out")
    yield from _waiting_parents(result.failed_children, commands)


def _warnings(result: Restored) -> Iterator[str]:
    for queue in result.not_paused:
        yield f"{queue} was paused before; it is in use again, and has not been paused"
    if result.stuck_parents:
        yield (
            f"children of {counted(result.stuck_parents, 'parent')} are not on the server: restore"
            " their queues too, or if they were left out as restored before, add --again"
        )
    if went_on := len(result.parents_gone_on):
        yield f"restored children find no waiting parent: {went_on:,} already ran, or are gone"
    yield from (units.shortened(escaped(line)) for line in result.not_undone[:SHOWN])
    if more := result.not_undone[SHOWN:]:
        yield f"{len(more):,} more fixes could not be undone; --json lists all"


def numbered_lines(numbers: Sequence[int]) -> str:
    """Format line numbers: `lines 3, 7`."""
    return f"line{'s' * (len(numbers) != 1)} {units.listed([*map(str, numbers)], SHOWN)}"


def _by_queue(plan: Plan) -> dict[Queue, dict[str, int]]:
    counts: dict[Queue, dict[str, int]] = {}
    for (queue, state), number in (+plan.jobs).most_common():
        counts.setdefault(queue, {})[state] = number
    return counts


def _ids(jobs: Sequence[Conflict]) -> str:
    ids = [f"{job.queue.short} {units.printable(job.id)}" for job in jobs]
    return f"{counted(len(ids), 'job')} ({units.listed(ids, SHOWN)})"


def _job_values(jobs: Sequence[Conflict], origin: Origin) -> list[dict[str, object]]:
    # A file that the user has named may not record its database, so there `db` can be null.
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
    """Return a plan for JSON."""
    origin, by_queue, saved = origin or Origin(), _by_queue(plan), plan.saved
    return {
        "jobs": plan.jobs.total(),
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


def _result_values(result: Restored, origin: Origin, mapping: Path | None) -> dict[str, object]:
    return {
        "jobs": result.back,
        "schedulers": result.schedulers,
        "left_out": result.in_use + result.before + len(result.uncertain),
        "before": result.before,
        "conflicts": _job_values(result.conflicts, origin),
        "renamed": _job_values(result.renamed, origin),
        "new_ids_file": mapping and str(mapping),
        "duplicates": _job_values(result.duplicates, origin),
        "stuck_parents": result.stuck_parents,
        "parents_gone_on": len(result.parents_gone_on),
        "failed_children": _child_values(result.failed_children),
        "undone": result.undone,
        "not_undone": result.not_undone,
    }
