"""Format plans and results for `sturdis queues retry`, `remove` and `promote`."""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING

from sturdis.cli.shared import screen
from sturdis.model.bullmq.text import escaped
from sturdis.text.units import counted, listed, printable, shortened

if TYPE_CHECKING:
    from pathlib import Path

    from sturdis.queues.change_rules import Plan
    from sturdis.queues.find import Unevaluated

STATES = (
    "waiting",
    "prioritized",
    "delayed",
    "failed",
    "completed",
    "active",
    "waiting-children",
    "paused",
)
"""States that can be searched."""

REMOVABLE = STATES[:5]

CHANGEABLE = {"retry": ("failed", "completed"), "promote": ("delayed",), "remove": REMOVABLE}
"""Valid `--state` values for each action."""

DONE = {"retry": "retried", "promote": "promoted", "remove": "removed"}

REASONS = 5
"""Maximum number of errors, or of example job ids, that a plan lists."""


def unevaluated_text(unevaluated: "Unevaluated") -> str:
    """Summarize the jobs that could not be checked against the filters, if any."""
    from sturdis.model.replies import text

    if not unevaluated.reasons:
        return ""
    first = islice(unevaluated.reasons.items(), REASONS)
    jobs = counted(len(unevaluated.reasons), "job")
    return screen.lines(
        screen.paragraph(f"Skipped {jobs} that could not be checked against the filters:"),
        screen.bullets(
            f"job {printable(text(job))}: {shortened(escaped(why))}" for job, why in first
        ),
    )


def _stayed_table(title: str, skip_reasons: Mapping[bytes, str]) -> str:
    """Format a table of skip reasons with example job IDs, if any jobs were skipped."""
    ids: dict[str, list[str]] = {}
    for job, why in skip_reasons.items():
        ids.setdefault(why, []).append(escaped(job.decode(errors="replace")))
    rows = ((f"{len(jobs):,}", why, listed(jobs, REASONS)) for why, jobs in ids.items())
    table = screen.table(("jobs", "reason", "job IDs"), rows, right={"jobs"}, indent=screen.INDENT)
    return table and screen.lines(screen.paragraph(title), table)


def plan_text(plan: "Plan", file: "Path | None") -> str:
    """Format a plan, including the jobs to change, the jobs to skip and the export path."""
    reasons = plan.selected.reasons
    top_reasons = reasons.most_common(REASONS)
    errors = [(f"{count:,}", printable(reason)) for reason, count in top_reasons]
    if others := reasons.total() - sum(count for _reason, count in top_reasons):
        errors.append((f"{others:,}", "(other errors)"))
    return screen.sections(
        screen.headline(_plan_headline(plan)),
        screen.table(("jobs", "error"), errors, right={"jobs"}),
        _stayed_table(f"{counted(len(plan.stayed), 'job')} will be skipped:", plan.stayed),
        unevaluated_text(plan.unevaluated),
        screen.lines(*map(screen.paragraph, _plan_notes(plan, file))),
    )


def _plan_headline(plan: "Plan") -> str:
    states = {state: len(positions) for state, positions in plan.selected.places.items()}
    if not plan.selected.count:
        cause = "" if plan.stayed else ": no matching jobs found"
        return f"Nothing to {plan.action} in {plan.queue}{cause}"
    if len(states) == 1:
        jobs = counted(plan.selected.count, f"{next(iter(states))} job")
    else:
        by_state = ", ".join(f"{number:,} {state}" for state, number in states.items())
        jobs = f"{counted(plan.selected.count, 'job')} ({by_state})"
    return f"{jobs} in {plan.queue} will be {DONE[plan.action]}"


def _plan_notes(plan: "Plan", file: "Path | None") -> Iterator[str]:
    from sturdis.queues import change_rules

    if not (plan.selected.count or plan.stayed):
        yield _searched_text(plan)
    elif "waiting" in plan.states and "prioritized" not in plan.states:
        # The table of queues counts them as waiting.
        yield "Prioritized jobs were not searched. To include them, add --state prioritized."
    if plan.resets_attempts and plan.selected.count:
        yield "The attempt counters will be reset."
    if plan.skipped:
        yield f"Skipped: {change_rules.described(plan.skipped)}."
    if file:
        yield f"The jobs will be saved to {file} first."


def _searched_text(plan: "Plan") -> str:
    searched = f"Only {', '.join(plan.states)} jobs were searched."
    if others := [state for state in CHANGEABLE[plan.action] if state not in plan.states]:
        options = " ".join(f"--state {state}" for state in others)
        description = "the other states" if others[1:] else f"{others[0]} jobs"
        return f"{searched} To search {description}, add {options}"
    return f"{searched} Jobs in other states cannot be {DONE[plan.action]}."


def result_text(plan: "Plan", changed: int, stayed: Mapping[bytes, str]) -> str:
    """Format the number of jobs changed and skipped."""
    others = {
        "did not exist or did not match": len(plan.skipped),
        "could not be checked against the filters": len(plan.unevaluated.reasons),
    }
    result = f"{DONE[plan.action].capitalize()} {counted(changed, 'job')} in {plan.queue}"
    return screen.lines(
        screen.headline(result, "green" if changed else "yellow"),
        *(
            screen.paragraph(f"Skipped {counted(number, 'job')} that {why}.")
            for why, number in others.items()
            if number
        ),
        _stayed_table(f"Skipped {counted(len(stayed), 'job')}:", stayed),
    )
