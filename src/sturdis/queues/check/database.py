"""Check the queues in one database on one master.

A suspect is a job id or key that looked wrong in the first pass, perhaps only because its job was
moving. It is reported only if two later inspections find the same problem.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.access.redis.client import Link, NoRoomError, ask, steps
from sturdis.model.bullmq import invariants, layout
from sturdis.model.bullmq.queues import Queue, QueueSnapshot, holding, unfinished
from sturdis.model.replies import count
from sturdis.queues.check import jobs as check_jobs
from sturdis.queues.check import links as check_links
from sturdis.queues.check.index import Finding, Index, Topic
from sturdis.queues.check.keys import Census
from sturdis.queues.check.states import CheckedQueue

LAST_ROUND = 1

ALWAYS_READ = 10
"""This many of the busiest queues are read even if the budget is spent."""

KEYS_A_STEP = 500
"""Keys per SCAN page. The commands for one page delay other clients by about 1 ms."""

SUSPECT_COST = 4
"""Inspecting a suspect twice takes about as long as scanning this many keys."""

Progress = Callable[[str], None]


class Budget(Struct, frozen=True):
    """Limits on a check's time and keys.

    The first page of keys and of each state is always read.
    """

    seconds: float = math.inf
    keys: float = math.inf
    settle_seconds: float = 1.0
    """Pause between the two inspections of a suspect: some clients need two calls per change."""
    first_pages: bool = False
    """Whether to read only the first page of each state, regardless of the time left."""

    def share(self, parts: int) -> "Budget":
        """Return an equal share of the budget for one of `parts` databases."""
        return replace(self, seconds=self.seconds / parts, keys=self.keys / parts)


class DatabaseCheck:
    """Finds and confirms the problems of the queues in the selected database.

    Args:
        link: The connection to the master.
        db: The database; None: that of the connection.
        index: Receives suspects and findings.
        snapshots: All its queues.
        possible: Names that have an `id` or `meta` key but were not recognized as queues.
        names: The queues to check; none: all.
        measure: Whether to measure the memory of keys.
    """

    def __init__(
        self,
        link: Link,
        db: int | None,
        index: Index,
        snapshots: Sequence[QueueSnapshot],
        possible: Collection[Queue],
        *,
        names: Sequence[Queue],
        measure: bool,
    ) -> None:
        self.link, self.db, self.index = link, db, index
        self.measure, self.is_whole = measure, not names
        busiest = sorted(snapshots, key=lambda snapshot: -unfinished(snapshot.counts))
        self.queues = {snapshot.queue: CheckedQueue(link, index, snapshot) for snapshot in busiest}
        bases = {name.base for name in names}
        self.chosen = {
            queue: checked
            for queue, checked in self.queues.items()
            if not names or queue.base in bases
        }
        self.census = Census(link, db, self.queues, self.chosen, possible, measure=measure)
        self.total = self.scanned = 0
        self._owners = layout.Owners(self.queues)
        by_hash_location: dict[Queue, list[CheckedQueue]] = defaultdict(list)
        for queue, checked in self.queues.items():
            for name in (queue, *invariants.unprefixed(queue)):
                checked.rivals[name] = by_hash_location[name]
                by_hash_location[name].append(checked)
        for queue, checked in self.queues.items():
            checked.rivals = {
                name: [other for other in sharers if other is not checked]
                for name, sharers in checked.rivals.items()
                if len(sharers) > 1
            }
            checked.hosts += [(other, b"") for other in checked.rivals.get(queue, ())]
            for outer in filter(None, map(self.queues.get, holding(queue.base_bytes, db))):
                checked.hosts.append((outer, queue.key(b"").removeprefix(outer.queue.key(b""))))

    def run(self, budget: Budget, tell: Progress) -> None:
        """Walk the states, scan the keys, and inspect each suspect twice.

        Raises:
            RefusedError: The user may not read a queue.
        """
        deadline = time.monotonic() + budget.seconds / 4
        pages_until = 0 if budget.first_pages else deadline
        self._walk(deadline, pages_until, tell)
        self._suspect_shared(pages_until)
        self._scan(budget, tell)
        for round_ in range(LAST_ROUND + 1):
            if round_:
                clock.sleep(budget.settle_seconds)
            if not self._inspect(round_, budget, tell):
                break

    def with_keys(self) -> Iterator[Queue]:
        """Yield the checked queues that have any key."""
        shared = {queue for queue, _kind in self.census.shares}
        for queue, checked in self.chosen.items():
            if checked.snapshot.counts or queue in shared or self.index.topics(queue, None):
                yield queue

    def _walk(self, deadline: float, pages_until: float, progress: Progress) -> None:
        entries = 0

        def step(more: int) -> None:
            nonlocal entries
            entries += more
            progress(f"reading job IDs: {entries:,}")

        exists = ask(self.link, [("EXISTS", queue.key("repeat")) for queue in self.chosen])
        pairs = zip(self.chosen.items(), exists, strict=True)
        for number, ((queue, checked), has_schedulers) in enumerate(pairs):
            if number >= ALWAYS_READ and time.monotonic() > deadline:
                checked.is_skipped = bool(has_schedulers) or any(checked.snapshot.counts.values())
                checked.is_covered = not checked.is_skipped
                continue
            # The next job of a scheduler may lie deep in a list, and must not seem to be missing.
            checked.samples_long_lists = not (pages_until or has_schedulers)
            checked.walk(pages_until, step)
            if has_schedulers == 1 or next(self.index.scheduled(queue, 0), None):
                self.index.suspect(queue, Topic.SCHEDULERS, [(b"", 0)])
            if checked.snapshot.counts.get("paused") and not checked.snapshot.is_paused:
                self.index.suspect(queue, Topic.OWN_KEY, [(b"paused", 0)])

    def _suspect_shared(self, deadline: float) -> None:
        """Flag IDs whose hashes may belong to another queue that uses `keyPrefix`."""
        walked = {*self.chosen}
        for queue, checked in self.chosen.items():
            for other in checked.rivals.get(queue, ()):
                if other.queue not in walked:
                    walked.add(other.queue)
                    other.walk(deadline, lambda _entries: None)
                for ids in self.index.suspects(other.queue, Topic.JOB, None):
                    checked.is_shared = True
                    self.index.suspect(queue, Topic.JOB, [(job, 0) for job in ids])

    def _scan(self, budget: Budget, progress: Progress) -> None:
        self.total = count(ask(self.link, [("DBSIZE",)])[0])
        began, is_spent = time.monotonic(), False
        for keys in steps(self.link, at_once=int(min(KEYS_A_STEP, max(1, budget.keys)))):
            if is_spent:
                self.total = max(self.total, self.scanned + 1)
                return
            self.census.add(keys, measure_outside=self.measure and self.is_whole)
            self.scanned += len(keys)
            progress(f"checking keys: {self.scanned:,} of {max(self.total, self.scanned):,}")
            inspection_cost = SUSPECT_COST * self.census.suspects / max(1, self.scanned)
            seconds = (time.monotonic() - began) * (1 + inspection_cost)
            is_spent = self.scanned >= budget.keys or seconds > budget.seconds / 2
        self.total = self.scanned

    def _inspect(self, round_: int, budget: Budget, progress: Progress) -> int:
        """Inspect all suspects (round 0) or the previous round's findings; count the findings."""
        previous_round = round_ - 1 if round_ else None
        deadline = 0 if budget.first_pages else time.monotonic() + budget.seconds / 8
        is_sample, finding_count, inspected = budget.seconds < math.inf, 0, 0
        end = time.monotonic() + budget.seconds / 2
        for number, (queue, checked) in enumerate(self.chosen.items()):
            for topic in self.index.topics(queue, previous_round):
                if not round_ and number >= ALWAYS_READ and time.monotonic() > end:
                    checked.is_covered, checked.is_skipped = False, True
                    break
                if topic is Topic.JOB:
                    hosts = (host for host, _prefix in checked.hosts)
                    neighbours = (checked, *hosts, *chain(*checked.rivals.values()))
                    for neighbour in {
                        neighbour.queue: neighbour for neighbour in neighbours
                    }.values():
                        neighbour.refresh(deadline)
                elif checked.is_displaced:
                    checked.is_skipped = True
                    break  # half of its keys are elsewhere, so no reference can be followed
                for names in self.index.suspects(queue, topic, previous_round):
                    try:
                        findings = [*self._findings(checked, topic, names, is_sample=is_sample)]
                    except NoRoomError:
                        findings, checked.is_covered = [], False
                    finding_count += self.index.record(round_, queue, topic, findings)
                    inspected += len(names)
                    progress(
                        f"{'confirming' if round_ else 'inspecting'} possible problems: "
                        f"{inspected:,}"
                    )
        return finding_count

    def _findings(
        self, checked: CheckedQueue, topic: Topic, names: Sequence[bytes], *, is_sample: bool
    ) -> Iterable[Finding]:
        now_ms = clock.now_ms()
        match topic:
            case Topic.JOB:
                return check_jobs.inspect(checked, names, now_ms)
            case Topic.HIGH_ID:
                return check_jobs.inspect_high_ids(checked, names)
            case Topic.PARENT:
                return check_links.inspect_parents(
                    checked, names, self._owners, is_sample=is_sample
                )
            case Topic.DEDUPLICATION:
                return check_links.inspect_deduplication(checked, names)
            case Topic.OWN_KEY:
                return check_links.inspect_own_keys(checked, names)
            case Topic.SCHEDULERS:
                return check_links.inspect_schedulers(checked, now_ms, is_sample=is_sample)
