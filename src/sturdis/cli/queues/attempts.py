"""Format the outcomes of a queue's recent attempts for `sturdis queues show`."""

from sturdis.cli.shared import screen
from sturdis.health.doctor.attempts import AttemptOutcome, AttemptSummary
from sturdis.health.doctor.rules.queues.worker_time import OUTCOME_LABELS, describe_costliest_error
from sturdis.text.units import capitalize, format_duration, format_precise_duration


def format_attempts(summary: AttemptSummary | None) -> str:
    """Return the attempts and the worker time of each outcome as a table."""
    if summary is None or not summary.attempts:
        return ""
    rows = [
        (
            label,
            f"{len(attempts):,}",
            format_precise_duration(summary.sum_seconds(attempts)),
            f"{summary.compute_time_share(attempts):.0%}" if summary.has_events else "-",
        )
        for outcome, label in OUTCOME_LABELS.items()
        if (attempts := summary.select(outcome))
    ]
    if summary.has_events:
        title = f"Attempts in the last {format_duration(summary.window)}"
        starts = summary.starts_per_finished_job
        remarks = [
            f"{starts:.1f} starts per finished job." if starts else "No job finished in that time.",
            capitalize(describe_costliest_error(summary, summary.select(AttemptOutcome.RETRIED))),
        ]
    else:
        title = "Last attempts of a sample of the stored jobs"
        remarks = ["The queue has no events, so earlier attempts and removed jobs are unknown."]
    headers = ("outcome", "attempts", "worker time", "share of time")
    return screen.join_lines(
        screen.format_headline(title),
        screen.format_table(headers, rows, right=headers[1:], indent=screen.INDENT),
        *(screen.wrap_paragraph(remark, screen.INDENT) for remark in remarks if remark),
    )


def attempts_to_dict(summary: AttemptSummary | None) -> dict[str, object] | None:
    """Convert the summary to a JSON-serializable dict, or return None if it could not be read."""
    if summary is None:
        return None
    return {
        "source": "events" if summary.has_events else "sample",
        "window_seconds": round(summary.window, 3),
        "starts_per_finished_job": summary.starts_per_finished_job,
        "outcomes": {
            outcome.value: {
                "attempts": len(summary.select(outcome)),
                "worker_seconds": round(summary.sum_seconds(summary.select(outcome)), 3),
            }
            for outcome in AttemptOutcome
        },
    }
