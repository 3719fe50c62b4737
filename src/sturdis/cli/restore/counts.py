"""Count restored jobs consistently with the list of losses.

The list of losses counts unfinished jobs. A restore plan counts jobs by the state they are written
in, so previously active jobs appear as failed.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from sturdis.access.bullmq.restore.plan import JobRestorePlan
from sturdis.cli.shared import screen
from sturdis.data.restore.queues.outcomes import QueueRestoreOutcome
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue, count_unfinished
from sturdis.text.units import pluralize

WAS_ACTIVE = "was active"

_STATE_ORDER = (
    "waiting",
    "prioritized",
    "paused",
    "delayed",
    "waiting-children",
    "active",
    WAS_ACTIVE,
)


@dataclass(frozen=True)
class RestoreJobCounts:
    """Job counts for a restore plan."""

    by_queue: Mapping[Queue, Counter[str]]
    """Job counts per queue and state, excluding `held_back` jobs."""
    held_back: int
    """Number of jobs held back by `keepLastIfActive`, which are not counted as lost."""

    @classmethod
    def from_plan(
        cls, plan: JobRestorePlan, outcomes: Sequence[QueueRestoreOutcome]
    ) -> "RestoreJobCounts":
        """Count the jobs in a plan, using `outcomes` to identify active and held-back jobs."""
        by_queue: dict[Queue, Counter[str]] = {}
        for (queue, state), number in (+plan.jobs).most_common():
            by_queue.setdefault(queue, Counter())[state] = number
        held_back = 0
        by_name = {(outcome.queue.base, outcome.queue.db or 0): outcome for outcome in outcomes}
        # A plan omits the database if the address selects it.
        by_base = {outcome.queue.base: outcome for outcome in reversed(outcomes)}
        for queue, states in by_queue.items():
            if outcome := by_name.get((queue.base, queue.db or 0), by_base.get(queue.base)):
                active = min(outcome.jobs["interrupted"], states["failed"])
                held = min(outcome.held_back, states["waiting"])
                states -= Counter(failed=active, waiting=held)
                states += Counter({WAS_ACTIVE: active})
                held_back += held
        return cls(by_queue, held_back)

    @property
    def states(self) -> Counter[str]:
        """Job counts by state, summed over all queues."""
        return sum(self.by_queue.values(), Counter[str]())

    @property
    def unfinished(self) -> int:
        """The number of unfinished jobs."""
        return count_unfinished(self.states)

    @property
    def headline_count(self) -> int:
        """The number of unfinished jobs, or of finished jobs if there are no unfinished ones."""
        return self.unfinished or self.states.total()

    @property
    def extra_count(self) -> int:
        """The number of jobs listed under "Also restored"."""
        return self.states.total() - self.headline_count + self.held_back

    def format_table(self, limit: int) -> str:
        """Format the jobs counted in the headline as a table of up to `limit` queues."""
        hidden = FINISHED_STATES if self.unfinished else ()
        rows = {
            queue.short_name: visible_counts
            for queue, states in self.by_queue.items()
            if (
                visible_counts := {
                    state: jobs for state, jobs in states.items() if state not in hidden
                }
            )
        }
        return format_states_table(rows, limit)

    def describe_extras(self, schedulers: int, *, has_settings: bool) -> str:
        """Describe the items restored in addition to the jobs counted in the headline."""
        parts = [*self._describe_extra_jobs()]
        if schedulers:
            parts.append(pluralize(schedulers, "scheduler"))
        if has_settings:
            parts.append("the queue settings")
        item_list = " and ".join(filter(None, (", ".join(parts[:-1]), *parts[-1:])))
        return f"Also restored: {item_list}." if parts else ""

    def _describe_extra_jobs(self) -> Iterator[str]:
        for state in FINISHED_STATES if self.unfinished else ():
            if number := self.states[state]:
                yield pluralize(number, f"{state} job")
        if self.held_back:
            yield f"{pluralize(self.held_back, 'job')} held back by keepLastIfActive"

    def explain_difference(self, listed: int | None) -> str:
        """Explain why the restored job count differs from the `listed` size of the loss."""
        # A loss that raises no alert may count failed jobs too.
        if listed is None or listed in (self.headline_count, self.states.total()):
            return ""
        start = f"The loss is listed with {pluralize(listed, 'job')}"
        if listed > self.headline_count:
            rest = pluralize(listed - self.headline_count, "is", "are")
            return f"{start}, of which {rest} skipped or already on the server."
        return (
            f"{start}, which does not include {self.headline_count - listed:,} more, "
            "such as the next "
            "job of a scheduler, or jobs whose data survived while their list was deleted."
        )


def format_states_table(by_queue: Mapping[str, Mapping[str, int]], limit: int) -> str:
    """Format job counts as a table of up to `limit` queues, with one column per state."""
    rows = [*by_queue.items()][:limit]
    hidden_queues = [*by_queue.values()][limit:]
    used_states = {state for _name, counts in rows for state, jobs in counts.items() if jobs}
    states = [
        *(state for state in _STATE_ORDER if state in used_states),
        *sorted(used_states.difference(_STATE_ORDER)),
    ]
    states = states or ["waiting"]
    cells = ([name, *(f"{counts.get(state, 0):,}" for state in states)] for name, counts in rows)
    jobs = pluralize(sum(sum(counts.values()) for counts in hidden_queues), "job")
    hidden = (
        f"Not shown: {jobs} in {pluralize(len(hidden_queues), 'more queue')}. "
        "Use --json to list all."
    )
    return screen.join_lines(
        screen.format_table(("queue", *states), cells, right=states),
        screen.wrap_paragraph(hidden) if hidden_queues else "",
    )
