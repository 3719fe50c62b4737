"""Damage a directory, and compare the jobs that `--fix` and `repair` recover.

A job counts as recovered if its hash exists once with the original data, and its ID is in exactly
one state. See docs/decisions/repair.md#corpus for the rationale.
"""

import dataclasses
import random
import shutil
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from sturdis.errors import SturdisError
from sturdis.model.aof.guard import AOF_DIRNAME
from tests.data.repair import damage, fixing, guarding, serving
from tests.data.repair.damage import PAGE_SIZE, DamagedFiles
from tests.data.repair.serving import LoadFailure, ServerContents
from tests.data.repair.source import Source
from tests.data.repair.units import units

UNDETECTABLE_VIOLATIONS = ("no more", "strays")
"""Violations that are unavoidable when the missing units include a SELECT."""

RepairFunction = Callable[[Path, str], object]
"""Repairs a data folder for the server at a path."""


@dataclass(frozen=True)
class Case:
    """A damage scenario identified by its seed, kind and number."""

    seed: int
    kind: str
    number: int

    def __str__(self) -> str:
        return f"{self.seed}:{self.kind}:{self.number}"

    @property
    def shape(self) -> str:
        """The shape of the directory to damage."""
        fitting = damage.shapes(self.kind)
        return fitting[self.number % len(fitting)]

    def damaged(self, source: Source) -> DamagedFiles:
        """Damage the folder."""
        return damage.damage(source, self.kind, random.Random(str(self)))  # noqa: S311  not secret


@dataclass(frozen=True)
class Outcome:
    """The result of one case, with jobs identified by UUID."""

    case: Case
    acknowledged: int
    by_fix: frozenset[str]
    by_repair: frozenset[str]
    following: frozenset[str]
    """Jobs that were written entirely after the damaged range."""
    harm: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """Jobs that are missing, changed or would run again: after a bare start, `--fix` and `repair`.
    """
    refused: str = ""
    """The code of the error that `repair` ended with."""
    broken: tuple[str, ...] = ()
    limits: tuple[str, ...] = ()
    """Violations caused by undetectable damage; see docs/decisions/repair.md#corpus."""

    @property
    def more_is_due(self) -> bool:
        """Whether `--fix` discarded intact jobs after the damaged range."""
        return not self.following <= self.by_fix


def evaluate_case(case: Case, source: Source, folder: Path, mend: RepairFunction) -> Outcome:
    """Run `--fix` and `repair` on damaged copies, leaving the results in `folder`."""
    damaged = case.damaged(source)
    data = {name: folder / name for name in ("bare", "fixed", "repaired")}
    for path in data.values():
        _write(damaged.files, path)
    truth = damaged.truth
    bare = _load_contents(source, data["bare"])
    fixed = _fix_and_load(source, damaged, data["fixed"])
    following = frozenset(_find_jobs_after_damage(source, damaged))
    error_code = ""
    held = None
    broken: list[str] = []
    try:
        mend(data["repaired"], source.server)
    except SturdisError as error:
        error_code = error.code
    else:
        objection = guarding.find_startup_problem(data["repaired"], source.server)
        held, broken = _check_after_restart(source, data["repaired"])
        broken += [f"the guard of up objects: {objection}"] if objection else []
    harms = {
        "bare": count_damaged_jobs(truth, bare),
        "fix": count_damaged_jobs(truth, fixed),
        "repair": count_damaged_jobs(truth, held),
    }
    outcome = Outcome(
        case=case,
        acknowledged=len(truth.jobs),
        by_fix=frozenset(find_intact_jobs(truth, fixed)),
        by_repair=frozenset(find_intact_jobs(truth, held)),
        following=following,
        harm=harms,
        refused=error_code,
    )
    rules = (*_find_shortfalls(outcome), *broken)
    # as after a bare start: a byte is wrong inside an id, or a SELECT among repeated units
    unseen = (*map(_describe_dangling_id, bare.ghosts), *_describe_stray_keys(bare)) if bare else ()
    if case.kind == "skipped":  # a low counter is no sign: applications name jobs by numbers
        unseen += (
            ("id", *UNDETECTABLE_VIOLATIONS) if _is_select_missing(source, damaged) else ("id",)
        )
    limits = tuple(rule for rule in rules if rule.startswith(unseen))
    left = tuple(rule for rule in rules if rule not in limits)
    return dataclasses.replace(outcome, broken=left, limits=limits)


def _is_select_missing(source: Source, damaged: DamagedFiles) -> bool:
    """Return whether the damage removed a SELECT command."""
    return any(
        b"SELECT" in source.files[mark.file][mark.start : mark.end] for mark in damaged.marks
    )


def find_intact_jobs(truth: ServerContents, held: ServerContents | None) -> Iterator[str]:
    """Yield the UUIDs of the acknowledged jobs that were loaded intact."""
    if held is None:
        return
    jobs_by_uuid = held.by_uuid
    for job in truth.jobs.values():
        now = jobs_by_uuid.get(job.uuid, ())
        if len(now) == 1 and now[0].payload == job.payload and len(now[0].states) == 1:
            yield job.uuid


PENDING = frozenset(("wait", "paused", "active", "delayed", "prioritized", "waiting-children"))


def count_damaged_jobs(truth: ServerContents, held: ServerContents | None) -> int:
    """Count the jobs that are missing or changed, and those that would run once more."""
    harmed = {job.uuid for job in truth.jobs.values()} - {*find_intact_jobs(truth, held)}
    pending = {job.uuid for job in truth.jobs.values() if PENDING.intersection(job.states)}
    for job in held.jobs.values() if held else ():
        if PENDING.intersection(job.states) and job.uuid not in pending:
            harmed.add(job.uuid)
    return len(harmed)


def _find_shortfalls(outcome: Outcome) -> Iterator[str]:
    fixed = len(outcome.by_fix)
    repaired = len(outcome.by_repair)
    if repaired < fixed:
        yield f"fewer: {repaired} jobs, and --fix keeps {fixed}"
    elif outcome.more_is_due and repaired == fixed:
        yield f"no more: {repaired} jobs as --fix, and {len(outcome.following)} follow the damage"
    by_repair = outcome.harm["repair"]
    for other in ("bare", "fix"):
        if by_repair > outcome.harm[other]:
            yield f"more harm: to {by_repair} jobs, and {other} does it to {outcome.harm[other]}"


def _write(files: Mapping[str, bytes], data: Path) -> None:
    shutil.rmtree(data, ignore_errors=True)
    (data / AOF_DIRNAME).mkdir(parents=True)
    for name, content in files.items():
        (data / AOF_DIRNAME / name).write_bytes(content)


def _fix_and_load(source: Source, damaged: DamagedFiles, data: Path) -> ServerContents | None:
    for name in sorted({mark.file for mark in damaged.marks if mark.file in damaged.files}):
        fixing.fix(source.server, data / AOF_DIRNAME / name)
    return _load_contents(source, data)


def _load_contents(source: Source, data: Path) -> ServerContents | None:
    """Return the contents loaded from a directory, or None if the server fails to start."""
    with serving.serve_directory(source.server, data) as instance:
        return None if isinstance(instance, LoadFailure) else instance.held(source.view)


def _check_after_restart(source: Source, data: Path) -> tuple[ServerContents | None, list[str]]:
    """Load repaired data, add jobs and restart. Return the initial contents and violations."""
    with serving.serve_directory(source.server, data) as instance:
        if isinstance(instance, LoadFailure):
            return None, [f"does not load: {instance}"]
        held = instance.held(source.view)
        added = instance.add(source.view)
    broken = [*_find_state_violations(held), *_find_reused_ids(held, added)]
    with serving.serve_directory(source.server, data) as instance:
        reloaded = None if isinstance(instance, LoadFailure) else instance.held(source.view)
    if reloaded is None or {**held.jobs, **reloaded.jobs} != reloaded.jobs:
        broken.append("does not load a second time with all that it held")
    elif any((queue, job_id) not in reloaded.jobs for queue, job_id in added.items()):
        broken.append("a job that was added after is gone")
    return held, broken


def _find_state_violations(held: ServerContents) -> Iterator[str]:
    for (queue, job_id), job in held.jobs.items():
        if len(job.states) > 1:
            yield f"two states: {queue}:{job_id} is in {' and '.join(job.states)}"
    for uuid, jobs in held.by_uuid.items():
        if uuid and len(jobs) > 1:
            yield f"two states: {uuid} is the job of {len(jobs)} ids"
    yield from map(_describe_dangling_id, held.ghosts)
    yield from _describe_stray_keys(held)


def _describe_stray_keys(held: ServerContents) -> Iterator[str]:
    if held.strays:
        yield f"strays: {held.strays} keys are in another database"


def _describe_dangling_id(place: tuple[str, str, str]) -> str:
    queue, job_id, state = place
    return f"ghost: {queue}:{job_id} is in {state} and has no hash"


def _find_reused_ids(held: ServerContents, added: Mapping[str, str]) -> Iterator[str]:
    for queue, job_id in added.items():
        if not job_id.isdecimal() or int(job_id) <= held.highest(queue):
            yield f"id: {queue} gave {job_id} again, {held.highest(queue)} is there"


def _find_jobs_after_damage(source: Source, damaged: DamagedFiles) -> Iterator[str]:
    """Yield the jobs that were written entirely after the last damaged range."""
    last: dict[str, int] = {}
    slack = PAGE_SIZE if len(damaged.marks) > 1 else 0  # two may have moved each other
    for mark in damaged.marks:
        last[mark.file] = max(last.get(mark.file, 0), mark.end + slack)
    files = source.increments
    if damaged.truth is not source.held or not {*files} <= damaged.files.keys():
        return  # a copy of another moment
    hurt = [number for number, name in enumerate(files) if name in last]
    for number, name in enumerate(files[hurt[-1] if hurt else 0 :], hurt[-1] if hurt else 0):
        yield from _find_jobs_added_after(
            source, source.files[name], last.get(name, 0), files[:number]
        )


def _find_jobs_added_after(
    source: Source, data: bytes, at: int, before: list[str]
) -> Iterator[str]:
    earlier = [source.files[name] for name in before]
    starts = [unit.start for unit in units(data) if unit.start >= at]
    if not starts:
        return
    for job in source.held.jobs.values():
        first = data.find(job.uuid.encode())
        is_new = not any(job.uuid.encode() in content for content in earlier)
        if first > starts[0] and is_new:
            yield job.uuid
