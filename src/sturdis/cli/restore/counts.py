"""Counts the jobs of a restore from a backup in the same way as the list of losses.

That list counts unfinished jobs. A plan counts by the state in which jobs are written, where a job
that was active is a failed one.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from sturdis.access.bullmq.restore.plan import Plan
from sturdis.cli.shared import screen
from sturdis.data.restore.queues.outcomes import Outcome
from sturdis.model.bullmq.queues import FINISHED, Queue, unfinished
from sturdis.text.units import counted

WAS_ACTIVE = "was active"

_ORDER = ("waiting", "prioritized", "paused", "delayed", "waiting-children", "active", WAS_ACTIVE)


@dataclass(frozen=True)
class Counts:
    """The jobs of a plan."""

    by_queue: Mapping[Queue, Counter[str]]
    """By state, without the jobs of `held_back`."""
    held_back: int
    """Jobs that `keepLastIfActive` held back, which no loss counts."""

    @classmethod
    def of(cls, plan: Plan, outcomes: Sequence[Outcome]) -> "Counts":
        """Count a plan, given the fates of its jobs."""
        by_queue: dict[Queue, Counter[str]] = {}
        for (queue, state), number in (+plan.jobs).most_common():
            by_queue.setdefault(queue, Counter())[state] = number
        held_back = 0
        for queue, states in by_queue.items():
            if outcome := _outcome_of(queue, outcomes):
                active = min(outcome.jobs["interrupted"], states["failed"])
                held = min(outcome.held_back, states["waiting"])
                states -= Counter(failed=active, waiting=held)
                states += Counter({WAS_ACTIVE: active})
                held_back += held
        return cls(by_queue, held_back)

    @property
    def states(self) -> Counter[str]:
        """The jobs of all queues."""
        return sum(self.by_queue.values(), Counter[str]())

    @property
    def unfinished(self) -> int:
        """The number of jobs that had not finished."""
        return unfinished(self.states)

    @property
    def main(self) -> int:
        """The number in the headline: the unfinished jobs, or the finished ones if none is."""
        return self.unfinished or self.states.total()

    @property
    def others(self) -> int:
        """The number of jobs under "Also restored"."""
        return self.states.total() - self.main + self.held_back

    def table(self, most: int) -> str:
        """Return the jobs of the headline for the first `most` queues."""
        hidden = FINISHED if self.unfinished else ()
        rows = {
            queue.short: shown
            for queue, states in self.by_queue.items()
            if (shown := {state: jobs for state, jobs in states.items() if state not in hidden})
        }
        return states_table(rows, most)

    def also(self, schedulers: int, *, has_settings: bool) -> str:
        """Return the sentence on what is restored besides the jobs of the headline."""
        parts = [*self._other_jobs()]
        if schedulers:
            parts.append(counted(schedulers, "scheduler"))
        if has_settings:
            parts.append("the queue settings")
        listed = " and ".join(filter(None, (", ".join(parts[:-1]), *parts[-1:])))
        return f"Also restored: {listed}." if parts else ""

    def _other_jobs(self) -> Iterator[str]:
        for state in FINISHED if self.unfinished else ():
            if number := self.states[state]:
                yield counted(number, f"{state} job")
        if self.held_back:
            yield f"{counted(self.held_back, 'job')} held back by keepLastIfActive"

    def difference(self, listed: int | None) -> str:
        """Return the sentence that explains why a loss was `listed` with another number."""
        # A loss that raises no alert may count failed jobs too.
        if listed is None or listed in (self.main, self.states.total()):
            return ""
        start = f"The loss is listed with {counted(listed, 'job')}"
        if listed > self.main:
            rest = counted(listed - self.main, "is", "are")
            return f"{start}, of which {rest} skipped or already on the server."
        return (
            f"{start}, which does not include {self.main - listed:,} more, such as the next "
            "job of a scheduler, or jobs whose data survived while their list was deleted."
        )


def _outcome_of(queue: Queue, outcomes: Sequence[Outcome]) -> Outcome | None:
    # A plan omits the database if the address selects it.
    named = [outcome for outcome in outcomes if outcome.queue.base == queue.base]
    exact = [outcome for outcome in named if (outcome.queue.db or 0) == (queue.db or 0)]
    return next(iter(exact or named), None)


def states_table(by_queue: Mapping[str, Mapping[str, int]], most: int) -> str:
    """Return a row for each of the first `most` queues, with a column for each state in use."""
    rows, more = [*by_queue.items()][:most], [*by_queue.values()][most:]
    used = {state for _name, counts in rows for state, jobs in counts.items() if jobs}
    states = [*(state for state in _ORDER if state in used), *sorted(used.difference(_ORDER))]
    states = states or ["waiting"]
    cells = ([name, *(f"{counts.get(state, 0):,}" for state in states)] for name, counts in rows)
    jobs = counted(sum(sum(counts.values()) for counts in more), "job")
    hidden = f"Not shown: {jobs} in {counted(len(more), 'more queue')}. Use --json to list all."
    return screen.lines(
        screen.table(("queue", *states), cells, right=states),
        screen.paragraph(hidden) if more else "",
    )
