"""Format plans and results for `sturdis queues retry`, `remove` and `promote`."""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING

from sturdis.cli.shared import screen
from sturdis.model.bullmq.text import escape_unprintable
from sturdis.text.units import format_list, make_printable, pluralize, truncate

if TYPE_CHECKING:
    from pathlib import Path

    from sturdis.queues.change_rules import JobChangePlan
    from sturdis.queues.find import UnevaluatedJobs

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

REMOVABLE_STATES = STATES[:5]

STATES_BY_ACTION = {
    "retry": ("failed", "completed"),
    "promote": ("delayed",),
    "remove": REMOVABLE_STATES,
}
"""Valid `--state` values for each action."""

ACTION_PAST_TENSE = {"retry": "retried", "promote": "promoted", "remove": "removed"}

MAX_REASONS_SHOWN = 5
"""Maximum number of errors or example job IDs listed in a plan."""


def format_unevaluated_jobs(unevaluated: "UnevaluatedJobs") -> str:
    """Summarize the jobs that could not be checked against the filters, if any."""
    from sturdis.model.replies import as_text

    if not unevaluated.reasons:
        return ""
    first = islice(unevaluated.reasons.items(), MAX_REASONS_SHOWN)
    jobs = pluralize(len(unevaluated.reasons), "job")
    return screen.join_lines(
        screen.wrap_paragraph(f"Skipped {jobs} that could not be checked against the filters:"),
        screen.format_bullets(
            f"job {make_printable(as_text(job))}: {truncate(escape_unprintable(why))}"
            for job, why in first
        ),
    )


def format_skipped_table(title: str, skip_reasons: Mapping[bytes, str]) -> str:
    """Format a table of skip reasons with example job IDs, if any jobs were skipped."""
    ids: dict[str, list[str]] = {}
    for job, why in skip_reasons.items():
        ids.setdefault(why, []).append(escape_unprintable(job.decode(errors="replace")))
    rows = (
        (f"{len(jobs):,}", why, format_list(jobs, MAX_REASONS_SHOWN)) for why, jobs in ids.items()
    )
    table = screen.format_table(
        ("jobs", "reason", "job IDs"), rows, right={"jobs"}, indent=screen.INDENT
    )
    return table and screen.join_lines(screen.wrap_paragraph(title), table)


def format_plan(plan: "JobChangePlan", file: "Path | None") -> str:
    """Format a plan, including the jobs to change, the jobs to skip and the export path."""
    reasons = plan.selected.reasons
    top_reasons = reasons.most_common(MAX_REASONS_SHOWN)
    errors = [(f"{count:,}", make_printable(reason)) for reason, count in top_reasons]
    if others := reasons.total() - sum(count for _reason, count in top_reasons):
        errors.append((f"{others:,}", "(other errors)"))
    return screen.join_sections(
        screen.format_headline(_format_plan_headline(plan)),
        screen.format_table(("jobs", "error"), errors, right={"jobs"}),
        format_skipped_table(f"{pluralize(len(plan.stayed), 'job')} will be skipped:", plan.stayed),
        format_unevaluated_jobs(plan.unevaluated),
        screen.join_lines(*map(screen.wrap_paragraph, _iter_plan_notes(plan, file))),
    )


def _format_plan_headline(plan: "JobChangePlan") -> str:
    states = {state: len(positions) for state, positions in plan.selected.places.items()}
    if not plan.selected.count:
        cause = "" if plan.stayed else ": no matching jobs found"
        return f"Nothing to {plan.action} in {plan.queue}{cause}"
    if len(states) == 1:
        jobs = pluralize(plan.selected.count, f"{next(iter(states))} job")
    else:
        by_state = ", ".join(f"{number:,} {state}" for state, number in states.items())
        jobs = f"{pluralize(plan.selected.count, 'job')} ({by_state})"
    return f"{jobs} in {plan.queue} will be {ACTION_PAST_TENSE[plan.action]}"


def _iter_plan_notes(plan: "JobChangePlan", file: "Path | None") -> Iterator[str]:
    from sturdis.queues import change_rules

    if not (plan.selected.count or plan.stayed):
        yield _describe_searched_states(plan)
    elif "waiting" in plan.states and "prioritized" not in plan.states:
        # The queue overview counts prioritized jobs as waiting.
        yield "Prioritized jobs were not searched. To include them, add --state prioritized."
    if early_count := len(plan.blocked_parents - plan.stayed.keys()):
        yield (
            f"Warning: {pluralize(early_count, 'job has', 'jobs have')} a failed or unfinished "
            "child. A retried parent runs at once, "
            "without that child's result, and may fail again."
        )
    elif plan.blocked_parents:
        yield (
            "Retry the failed children first, and run this command again once they have completed. "
            "If a child was removed, add its flow again. "
            "To run a parent without waiting, pass its job ID."
        )
    if plan.resets_attempts and plan.selected.count:
        yield "The attempt counters will be reset."
    if plan.skipped:
        yield f"Skipped: {change_rules.describe_skipped_jobs(plan.skipped)}."
    if file:
        yield f"The jobs will be saved to {file} first."


def _describe_searched_states(plan: "JobChangePlan") -> str:
    searched = f"Only {', '.join(plan.states)} jobs were searched."
    if others := [state for state in STATES_BY_ACTION[plan.action] if state not in plan.states]:
        options = " ".join(f"--state {state}" for state in others)
        description = "the other states" if others[1:] else f"{others[0]} jobs"
        return f"{searched} To search {description}, add {options}"
    return f"{searched} Jobs in other states cannot be {ACTION_PAST_TENSE[plan.action]}."


def format_result(plan: "JobChangePlan", changed: int, stayed: Mapping[bytes, str]) -> str:
    """Format the number of jobs changed and skipped."""
    others = {
        "did not exist or did not match": len(plan.skipped),
        "could not be checked against the filters": len(plan.unevaluated.reasons),
    }
    result = (
        f"{ACTION_PAST_TENSE[plan.action].capitalize()} {pluralize(changed, 'job')} in {plan.queue}"
    )
    return screen.join_lines(
        screen.format_headline(result, "green" if changed else "yellow"),
        *(
            screen.wrap_paragraph(f"Skipped {pluralize(number, 'job')} that {why}.")
            for why, number in others.items()
            if number
        ),
        format_skipped_table(f"Skipped {pluralize(len(stayed), 'job')}:", stayed),
    )
