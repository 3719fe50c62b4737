"""Interprets the notices in the state and history that earlier versions stored."""

from sturdis.health.watch.outcomes import (
    OUTCOME_JOBS_LOST,
    OUTCOME_LOSS_CLEARED,
    OUTCOME_UNCONFIRMED,
)

LEGACY_OUTCOMES_BY_NOTE = {
    "It ended when jobs of the queue were deleted or lost, so it may not be cured.": (
        OUTCOME_JOBS_LOST
    ),
    "No job is waiting any more, but no worker was seen to fetch one.": OUTCOME_UNCONFIRMED,
    "Doctor no longer finds it, but no job was seen to complete since.": OUTCOME_UNCONFIRMED,
    "No job is waiting any more, but the queue is still paused.": OUTCOME_UNCONFIRMED,
    "The jobs are back, or somebody has accepted their loss.": OUTCOME_LOSS_CLEARED,
}
"""Outcomes for resolved notices that earlier versions stored with only a note."""
