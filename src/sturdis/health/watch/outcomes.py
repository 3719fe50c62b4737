"""The ways in which an alert can end, and the notes that explain them."""

JOBS_DELETED_NOTE = "Jobs in this queue were deleted or lost, so the cause may not be fixed."
NOT_FETCHED_NOTE = "No worker was seen picking up a job, so the cause may not be fixed."
NOT_COMPLETED_NOTE = "No job has completed since, so the cause may not be fixed."
STILL_PAUSED_NOTE = "The queue is still paused."
QUEUE_GONE_NOTE = "The queue was not found, so the cause may not be fixed."
NO_VERSION_NOTE = "No upgrade was seen. Deleting a queue also deletes its recorded version."
LOSS_CLEARED_NOTE = "The backup no longer lists these jobs as missing."
EXPIRED_NOTE = "No recovery was seen. This has lasted so long that it is now treated as intended."
STILL_MISSING_NOTE = "Any jobs that were deleted are still missing, unless you have restored them."

# Values of the JSON `outcome` field. Other programs depend on them, so they must not change.
OUTCOME_RESOLVED = "Resolved"
OUTCOME_LOSS_CLEARED = "Restored or given up"
OUTCOME_JOBS_LOST = "Ended by a loss of jobs"
OUTCOME_EXPIRED = "No longer watched"
OUTCOME_UNCONFIRMED = "Ended, perhaps without a cure"
OUTCOME_POSSIBLE_LOSS = "Over, but jobs may be lost"
OUTCOME_FAILED_JOBS_REMAIN = "Over, but failed jobs are left"
OUTCOME_JOBS_REMOVED = "Over, but jobs were removed"
OUTCOME_IN_BACKOFF = "Over, but jobs are still in backoff"
OUTCOME_PARTLY_RESOLVED = "Over, but another problem is open"

OUTCOMES_BY_NOTE = {
    LOSS_CLEARED_NOTE: OUTCOME_LOSS_CLEARED,
    JOBS_DELETED_NOTE: OUTCOME_JOBS_LOST,
    EXPIRED_NOTE: OUTCOME_EXPIRED,
    STILL_MISSING_NOTE: OUTCOME_POSSIBLE_LOSS,
    **dict.fromkeys((NOT_FETCHED_NOTE, NOT_COMPLETED_NOTE, STILL_PAUSED_NOTE), OUTCOME_UNCONFIRMED),
    **dict.fromkeys((QUEUE_GONE_NOTE, NO_VERSION_NOTE), OUTCOME_UNCONFIRMED),
}
"""Maps a closing note to its outcome, for findings that end without a confirmed fix."""
