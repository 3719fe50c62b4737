"""Formats the profiles of queues for `doctor` and `queues show`."""

from collections.abc import Iterator, Mapping, Sequence

from sturdis.cli.shared import screen
from sturdis.health.doctor.profile import (
    COMPLETED,
    FAILED,
    RETRIED,
    QueueProfile,
    compute_percentile,
)
from sturdis.health.doctor.rules.queues.backlog import format_rate
from sturdis.text.units import format_duration, format_precise_duration

LATEST_OUTCOMES = 30

_SYMBOLS = {COMPLETED: ".", FAILED: "F", RETRIED: "r"}


def format_profiles(profiles: Mapping[str, QueueProfile]) -> str:
    """Format a table of the queues that have done something, by their names."""
    headers = ("queue", "last", "completed", "failed", "retried", "wait p95", "run p95", "oldest")
    rows = [
        (
            name,
            format_duration(profile.window),
            *(_format_count(profile.count(kind)) for kind in _SYMBOLS),
            *(_format_percentile(times, 95) for times in (profile.waits, profile.runs)),
            "-" if profile.oldest_wait is None else format_duration(profile.oldest_wait),
        )
        for name, profile in profiles.items()
        if profile.recent or profile.runs
    ]
    return screen.format_table(headers, rows, right=headers[1:]) if rows else ""


def format_profile(profile: QueueProfile) -> str:
    """Format one queue's rates, times and latest outcomes."""
    if not (lines := [*_iter_profile_lines(profile)]):
        return ""
    title = f"The last {format_duration(profile.window)}" if profile.window else "Rates"
    paragraphs = (screen.wrap_paragraph(line, screen.INDENT) for line in lines)
    return screen.join_lines(screen.format_headline(title), *paragraphs)


def _iter_profile_lines(profile: QueueProfile) -> Iterator[str]:
    if profile.recent:
        counts = ", ".join(f"{_format_count(profile.count(kind))} {kind}" for kind in _SYMBOLS)
        yield f"Attempts: {counts} ({format_rate(len(profile.recent) / (profile.window or 1))})."
    for label, times in _list_times(profile).items():
        if times:
            typical, slow = (_format_percentile(times, percent) for percent in (50, 95))
            yield f"{label.capitalize()} time: {typical} at the median, {slow} at p95."
    if latest := _format_latest(profile):
        yield f"Latest outcomes: {latest} (F failed, r retried, the newest last)"


def _format_count(count: int | None) -> str:
    return "?" if count is None else f"{count:,}"


def _list_times(profile: QueueProfile) -> dict[str, Sequence[float]]:
    return {"wait": profile.waits, "run": profile.runs, "backoff": profile.pauses}


def _format_percentile(times: Sequence[float], percent: int) -> str:
    seconds = compute_percentile(times, percent)
    return "-" if seconds is None else format_precise_duration(seconds)


def _format_latest(profile: QueueProfile) -> str:
    latest = (profile.outcomes or ())[:LATEST_OUTCOMES]
    return "".join(_SYMBOLS[attempt.outcome] for attempt in reversed(latest))


def profile_to_dict(profile: QueueProfile) -> dict[str, object]:
    """Convert a profile to a JSON-serializable dict, with null for what is unknown."""
    flow = profile.flow
    return {
        "window_seconds": round(profile.window, 3),
        **{kind.value: profile.count(kind) for kind in _SYMBOLS},
        "arriving_per_second": flow and round(flow.arriving, 3),
        "starting_per_second": flow and round(flow.starting, 3),
        "oldest_wait_seconds": profile.oldest_wait and round(profile.oldest_wait, 3),
        **{
            f"{label}_p{percent}_seconds": (s := compute_percentile(times, percent)) and round(s, 3)
            for label, times in _list_times(profile).items()
            for percent in (50, 95)
        },
        "latest": None if profile.outcomes is None else _format_latest(profile),
    }
