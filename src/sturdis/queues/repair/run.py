"""`queues repair`: applies a plan in small steps, each saved in the export before it is made."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path

from msgspec import Struct, field

from sturdis.bullmq.invariants import LEAKS
from sturdis.bullmq.layout import JOB_PARTS
from sturdis.bullmq.problems import Kind
from sturdis.bullmq.queues import SPARE_IDS, Queue
from sturdis.jobs import reader, releases, scripts
from sturdis.jobs.export_format import FIX, ORPHANED, SCORED, to_text
from sturdis.jobs.lists import ListCursor, ListWatch
from sturdis.local import clock
from sturdis.queues.check.index import Finding
from sturdis.queues.check.run import Checked
from sturdis.queues.export_jobs import LISTS
from sturdis.queues.repair import abandoned as repair_abandoned
from sturdis.queues.repair import cases as repair_cases
from sturdis.queues.repair.cases import Case
from sturdis.queues.repair.plan import Plan, Step
from sturdis.queues.undo_file import Export
from sturdis.redis import queues
from sturdis.redis.client import Link, ask
from sturdis.replies import count

SAVED_AT_ONCE = 100
"""Cases that share one write to the disk."""

AT_ONCE = 12
"""Cases, or children, that one run of the script takes: other clients wait about 2 ms."""

COMPARISONS = 100_000
"""Most list entries that one run searches, unless a single case needs more."""

SLACK = 200
"""Jobs that workers may take between our look at a list and the script."""

UNLISTED = (Kind.JOB_LOST, Kind.FAILED_ORPHAN, Kind.FINISHED_ORPHAN, Kind.UNPROVEN)
"""Kinds with whole jobs in no state."""

REPEATED = ("collect", "fail", "release", "unlist")
"""Actions that may have several cases of one name, such as a parent with many children."""


class Outcome(Struct):
    """What a step has done so far."""

    step: Step
    fixed: int = 0
    export: Path | None = None
    """The whole export of a deleted queue."""
    parents: set[bytes] = field(default_factory=set)
    """The keys of the parents of jobs that it was to fail or delete."""

    @property
    def skipped(self) -> int:
        """Cases that had changed, or that the fix does not apply to."""
        return max(0, self.step.problem.count - self.fixed)


def repair(
    checked: Checked,
    plan: Plan,
    export: Export,
    *,
    release: int | None = None,
    done: Callable[[int], None] = lambda _fixed: None,
) -> list[Outcome]:
    """Carry out a plan.

    Args:
        checked: The complete check that the plan was made of.
        plan: What to fix.
        export: Where each change is saved first.
        release: The major release of BullMQ, if the user names it.
        done: Called after each step with the number of cases fixed so far.

    Raises:
        OutputError: The export cannot be written; nothing unsaved was changed.
        TargetError: `target.not_allowed`: the server refused a fix.
        UsageError: `usage`: a queue is of a newer BullMQ.
    """
    outcomes: list[Outcome] = []
    now_ms, ledger = clock.now_ms(), _Ledger(export)
    for step in plan.steps:
        queue = step.problem.queue
        link = checked.masters.link_of(queue)
        outcomes.append(outcome := Outcome(step))
        if step.action == "delete":
            outcome.export = repair_abandoned.export_path(export.path, len(outcomes))
            outcome.fixed = repair_abandoned.delete(checked, queue, outcome.export)
            done(sum(one.fixed for one in outcomes))
            continue
        with queues.selected(link, queue.db):
            is_queue = bool(queues.look(link, [queue]))
            known = releases.release_of(link, queue, release) if is_queue else release or 0
            fixer = _Fixer(link, checked, step, export, known, now_ms, ledger)
            for fixed in fixer.run(outcome.parents):
                outcome.fixed += fixed
                done(sum(one.fixed for one in outcomes))
    ledger.close()
    return outcomes


def cases_per_script(link: Link, queue: Queue) -> int:
    """Return how many cases may each search the wait list in one run of a script."""
    lengths = ask(link, [("LLEN", queue.key(part)) for part in LISTS.values()])
    return max(1, min(AT_ONCE, COMPARISONS // max(1, sum(map(count, lengths)))))


class _Ledger:
    """Tells the export which saved fixes were not made, so that an undo skips them.

    That goes by name, and would hide a fix of the same name that was made; so where names repeat,
    it waits for the end. After an error nothing is told, and the undo looks at what is there.
    """

    def __init__(self, export: Export) -> None:
        self._export = export
        self._made: dict[tuple[Queue, str], set[bytes]] = defaultdict(set)
        self._unmade: dict[tuple[Queue, str], set[bytes]] = defaultdict(set)

    def add(self, queue: Queue, action: str, made: set[bytes], unmade: set[bytes]) -> None:
        if action in REPEATED:
            self._made[queue, action] |= made
            self._unmade[queue, action] |= unmade
        else:
            self._export.keep(queue, f"{FIX} {action}", unmade)

    def close(self) -> None:
        for (queue, action), unmade in self._unmade.items():
            self._export.keep(queue, f"{FIX} {action}", unmade - self._made[queue, action])


class _Fixer(Struct, frozen=True):
    link: Link
    checked: Checked
    step: Step
    export: Export
    release: int
    now_ms: int
    ledger: _Ledger

    @property
    def queue(self) -> Queue:
        return self.step.problem.queue

    def run(self, parents: set[bytes]) -> Iterator[int]:
        """Fix all cases, yield how many each batch has fixed, and collect `Outcome.parents`."""
        problem, action = self.step
        findings = self.checked.findings(problem)
        if action == "raise":
            highest = max(int(one.name) for one in findings)
            case = Case(b"%d" % highest, b"", [highest + SPARE_IDS])
            yield problem.count if self._apply([case]) else 0
            return
        if problem.kind in (Kind.JOB_MISSING, Kind.JOB_CONFLICT):
            for part in LISTS.values():
                yield from self._unlist_from(part)
        size = cases_per_script(self.link, self.queue) if action == "single" else SAVED_AT_ONCE
        lists = ListWatch(self.link, [self.queue.key(part) for part in LISTS.values()], self)
        while found := [*islice(findings, size)]:
            if problem.kind in UNLISTED:
                listed = lists.seen()
                found = [one for one in found if one.name not in listed]
            if action == "fail" or (action == "drop" and problem.kind is Kind.JOB_LOST):
                asked = [("HGET", self.queue.key(one.name), "parentKey") for one in found]
                parents.update(key for key in ask(self.link, asked) if isinstance(key, bytes))
            if found and action == "drop":
                yield self._drop(found)
            else:
                yield len(self._save_and_apply(self._cases(found)))

    def _cases(self, found: Sequence[Finding]) -> Sequence[Case]:
        link, queue, action = self.link, self.queue, self.step.action
        cases: Iterable[Case]
        match action:
            case "unlist":
                cases = self._in_sorted_sets(repair_cases.leftovers(link, queue, found))
            case "single":
                cases = repair_cases.listed_twice(link, queue, found)
            case "collect" | "release" | "fail":
                cases = repair_cases.parents(link, queue, found, fails=action == "fail")
            case "forget":
                cases = repair_cases.deduplication_keys(found)
            case "unschedule":
                cases = repair_cases.dead_schedulers(link, queue, found)
            case "restart":
                cases = repair_cases.restarts(link, queue, found, self.now_ms)
            case "move":
                cases = repair_cases.displaced(link, queue, found)
            case _:
                cases = (Case(one.name, one.stamp) for one in found)
        return [*cases]

    def _in_sorted_sets(self, cases: Sequence[Case]) -> Iterator[Case]:
        repair_cases.add_entries(self.link, self.queue, cases, SCORED)
        for case in cases:
            for entry in case.entries:
                yield Case(case.name, case.stamp, [*case.details, entry[0]], case.keys, [entry])

    def __contains__(self, job: object) -> bool:
        """Return whether an id is one of the step's cases."""
        return isinstance(job, bytes) and bool(self.checked.finding(self.step.problem, job))

    def _unlist_from(self, part: str) -> Iterator[int]:
        """Walk a list once from its tail, so that no fix has to search it."""
        cursor = ListCursor(self.link, self.queue.key(part))
        while not cursor.is_at_end:
            offsets = cursor.read(self, AT_ONCE)
            found = [
                one for job in offsets if (one := self.checked.finding(self.step.problem, job))
            ]
            cases = repair_cases.leftovers(self.link, self.queue, found)
            for case in cases:
                window = max(0, min(offsets.values()) - SLACK), max(offsets.values()) + SLACK
                case.details, case.entries = [*case.details, part, *window], [(part, "")]
            fixed = self._save_and_apply(cases)
            cursor.advance(fixed)
            yield len(fixed)

    def _drop(self, found: Sequence[Finding]) -> int:
        """Delete jobs and leftovers. What has got an expiry since the check is no leak any more."""
        link, queue = self.link, self.queue
        expiring = repair_cases.expiring(link, queue, found)
        lasting = [one for one in found if one.name not in expiring]
        partial = [one for one in lasting if one.stamp.startswith(b"|")]  # it has no timestamp
        cases = repair_cases.leftovers(link, queue, partial)
        if self.step.problem.kind not in (*LEAKS, Kind.UNPROVEN):
            cases += repair_cases.whole_jobs(link, queue, [f for f in found if f.name in expiring])
        whole = [one for one in lasting if not one.stamp.startswith(b"|")]
        return len(self._save_and_apply(cases)) + (self._drop_jobs(whole) if whole else 0)

    def _drop_jobs(self, found: Sequence[Finding]) -> int:
        """Save whole jobs as any export has them, and delete them."""
        stamps, cases = {one.name: one.stamp for one in found}, []
        for read in reader.read(self.link, self.queue, dict.fromkeys(stamps, b"")):
            self.export.save(self.queue, ORPHANED, read, self.release)
            for job in read:
                details = repair_cases.deletion(len(job.fields), JOB_PARTS.keys() & job.more.keys())
                cases.append(Case(job.id, stamps[job.id], details))
        self.export.sync()
        fixed = self._apply(cases)
        self.export.keep(self.queue, ORPHANED, {case.name for case in cases} - fixed)
        return len(fixed)

    def _save_and_apply(self, cases: Sequence[Case]) -> set[bytes]:
        if not cases:
            return set()
        action = self.step.action
        self.export.save_fixes(self.queue, [self._line(case) for case in cases], self.release)
        self.export.sync()
        fixed = self._apply(cases)
        self.ledger.add(self.queue, action, fixed, {case.name for case in cases} - fixed)
        return fixed

    def _line(self, case: Case) -> dict[str, object]:
        return {
            "action": self.step.action,
            "id": to_text(case.name),
            "stamp": to_text(case.stamp),
            "at": self.now_ms,
            "details": [*map(to_text, case.undo_details)],
            "entries": case.entries,
            "keys": case.keys,
        }

    def _apply(self, cases: Sequence[Case]) -> set[bytes]:
        """Run the script, and return the names of the cases that it has fixed."""
        fixed: set[bytes] = set()
        for some in _batches(cases):
            arguments = chain(*((c.name, c.stamp, len(c.details), *c.details) for c in some))
            task = (self.step.action, self.now_ms, *arguments)
            applied = scripts.run_cases(self.link, "repair", self.queue, self.release, *task)
            fixed.update(case.name for case, done in zip(some, applied, strict=True) if done)
        return fixed


def _batches(cases: Sequence[Case]) -> Iterator[list[Case]]:
    batch: list[Case] = []
    weight = 0
    for case in cases:
        batch.append(case)
        weight += max(1, len(case.undo_details))
        if weight >= AT_ONCE:
            yield batch
            batch, weight = [], 0
    if batch:
        yield batch
