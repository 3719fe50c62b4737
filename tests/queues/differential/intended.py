"""The only differences that are accepted between our keys and the reference's, with the reasons.

Workers must run both copies alike in spite of them. The exceptions are marked `affects_runs`: the
reference gets our value of that key before the workers start.
"""

import time
from typing import NamedTuple

from tests.queues.differential.keys import PREFIX, Keys

RESTORING = ("undo", "restore", "repair", "undo repair")

REMOVE_OPTIONS = {"removeChildren": False}
"""By default, job.remove() also deletes a job's children. We only delete the jobs in the plan."""

RULES = []
AFFECTING_RUNS = set()


class Context(NamedTuple):
    command: str
    is_bull: bool
    version: tuple[int, ...]
    original: Keys
    ours: Keys
    reference: Keys


def after(*commands, affects_runs=False):
    """Register a rule for some commands, or for all."""

    def register(rule):
        RULES.append((commands, rule))
        if affects_runs:
            AFFECTING_RUNS.add(rule)
        return rule

    return register


def find_rule(context, diff):
    rules = (rule for commands, rule in RULES if not commands or context.command in commands)
    return next((rule for rule in rules if rule(context, diff)), None)


@after()
def is_our_record(_context, diff):
    """Sturdis records removals, pauses and repairs. The libraries do not read these."""
    return diff.part.startswith("sturdis:") or diff.field in ("sturdis:paused", "repairedOn")


@after(*RESTORING)
def is_event_history(_context, diff):
    """Events are not exported, and a change and its undo both stay in the history."""
    return diff.part == "events"


@after("retry", "reset")
def is_retry_time(context, diff):
    """We use the server's clock. Bull 3.11 neither writes nor reads the field."""
    return diff.field == "retriedOn" and diff.ours and (diff.reference or context.version < (3, 12))


@after("reset", affects_runs=True)
def is_reset_that_library_lacks(context, diff):
    """Older versions have no option to reset the attempts."""
    return (
        context.version < (5, 59) and diff.field in ("atm", "ats", "attemptsMade") and not diff.ours
    )


@after()
def is_leak_of_old_bull(context, diff):
    """Bull 3.11 adds each retried ID to this list, and never reads or trims it."""
    return context.is_bull and diff.part == "wait:added"


@after("pause", "restore")
def is_pause_field_for_newer_bull(context, diff):
    """Bull's version is unknown to us, so we also set the field that only some versions write."""
    return context.is_bull and diff[1:] == ("paused", "1", None) and diff.part == "meta"


@after("clean")
def is_order_of_cleaned_states(_context, diff):
    """We clean the largest state first, and emit no event if nothing was deleted."""
    if diff.part != "events":
        return False
    events = [event for event in diff.reference if event != {"event": "cleaned", "count": "0"}]
    return diff.ours in (events, [*events[:-2], *events[:-3:-1]])


@after("repair", "undo repair")
def is_new_priority_counter(_context, diff):
    """A requeued job gets the next number within its priority, and counters never go back."""
    if diff.part not in ("pc", "prioritized") or not diff.ours:
        return False
    if diff.part == "pc":
        return int(diff.ours) > int(diff.reference or 0)
    return diff.reference and diff.ours // 2**32 == diff.reference // 2**32


@after("repair")
def is_start_of_wait_for_children(_context, diff):
    """Only the lost entry had this time, and nothing depends on it."""
    return diff.part == "waiting-children" and diff.ours and diff.reference


@after("repair", affects_runs=True)
def is_order_within_millisecond(_context, diff):
    """Only the lost entry had the order of jobs that are due in the same millisecond."""
    return diff.part == "delayed" and (diff.ours or 0) // 4096 == (diff.reference or 0) // 4096


@after("undo", "restore", "undo repair", affects_runs=True)
def is_priority_of_unlisted_job(context, diff):
    """The entry of a job that is in no list only makes Bull misplace other jobs."""
    is_waiting = diff.field in context.ours.list_ids(diff.queue, "waiting")
    return diff.part == "priority" and not diff.ours and not is_waiting


@after("retry", "reset", "promote", *RESTORING, affects_runs=True)
def is_pause_ignored_by_bull(context, diff):
    """Bull 3 retries and promotes into `wait` while paused, and resuming overwrites that list."""
    ours, reference, queue = context.ours, context.reference, diff.queue
    return (
        context.version < (4,)
        and diff.part in ("wait", "paused")
        and f"{queue}:meta-paused" in ours
        and {*ours.get(f"{queue}:wait", ())} < {*reference.get(f"{queue}:wait", ())}
        and sorted(ours.list_ids(queue, "waiting")) == sorted(reference.list_ids(queue, "waiting"))
    )


@after("remove", "clean", affects_runs=True)
def is_deduplication_key_of_other_job(context, diff):
    """Older versions delete a job's deduplication key even if a newer job owns it."""
    key = diff.key.removesuffix(" expires")
    owner = f"{diff.queue}:{context.ours.get(key)}"
    is_owner_removed = owner in context.original and owner not in context.ours
    return (
        context.version < (5, 59)
        and diff.part.startswith("de:")
        and diff.reference is None
        and not is_owner_removed
    )


@after(*RESTORING)
def is_equivalent_marker(context, diff):
    """We wake the workers at once if there are jobs. They then look up the next due time."""
    ours, queue = context.ours, diff.queue
    if diff.part == "marker":
        has_jobs = any(
            ours.list_ids(queue, state) for state in ("waiting", "prioritized", "delayed")
        )
        return "0" in ours.get(diff.key, ()) or "paused" in ours[f"{queue}:meta"] or not has_jobs
    if context.is_bull or context.version >= (5,) or diff.part not in ("wait", "paused"):
        return False
    ids, expected = ([job for job in entries or () if job[:2] != "0:"] for entries in diff[2:])
    return ids == expected and (
        diff.ours or diff.part == "paused" or f"{queue}:prioritized" not in ours
    )


@after("restore")
def is_unused_priority_counter(context, diff):
    """The counter only has to reach the numbers of the jobs that are still prioritized."""
    scores = context.ours.get(f"{diff.queue}:prioritized", {}).values()
    return diff.part == "pc" and all(score % 2**32 <= int(diff.ours or 0) for score in scores)


@after("restore", affects_runs=True)
def is_rate_limit_window(_context, diff):
    """The count of jobs in the current window is not exported, so a new window starts."""
    return diff.part.startswith("limiter") and diff.field is None and diff.ours is None


def allow_removal_of_finished_job(reference, job):
    """job.remove() takes the last job of a scheduler with `limit` for its next job, and refuses."""
    reference.call("HDEL", PREFIX + job, "rjk")


def is_error_after_retry(version, message):
    """These versions retry a child, and then throw if its parent has ignored any failure."""
    return (5, 58, 2) <= version < (5, 79, 2) and message.startswith("WRONGTYPE")


@after("retry", "reset")
def is_event_lost_by_error(context, diff):
    """That error also prevents the child's `waiting` event."""
    if diff.part != "events" or not is_error_after_retry(context.version, "WRONGTYPE"):
        return False

    def is_emitted(event):
        parent = context.ours.get(f"{diff.queue}:{event.get('jobId')}", {}).get("parentKey", "")
        has_ignored = f"{parent.removeprefix(PREFIX)}:failed" in context.ours
        return not (has_ignored and event.get("prev") == "failed")

    return [*filter(is_emitted, diff.ours)] == [*filter(is_emitted, diff.reference)]


def is_overdue(keys, job):
    """A requeue makes an overdue job waiting, as the next worker would. These are not orphaned."""
    state, score = keys.find_state(job)
    return state == "delayed" and score // 4096 < 1000 * time.time()


# The rest are limitations, because a file or a job's hash lacks the information.


@after("undo", "restore", "undo repair", affects_runs=True)
def is_rate_limited_mark(context, diff):
    """Files do not say that Bull's limiter has delayed a job, so it may be delayed once more."""
    is_mark = diff.part.startswith("limiter:") and diff.part.endswith((":index", ":limited"))
    return context.is_bull and is_mark and diff.ours is None


@after("undo", "restore", affects_runs=True)
def is_priority_lost_by_bull(context, diff):
    """Bull's retry drops a waiting job from `priority`. Files do not record that."""
    priority = context.ours.get(f"{diff.queue}:{diff.field}", {}).get("priority", 0)
    is_waiting = diff.field in context.ours.list_ids(diff.queue, "waiting")
    return (
        diff.part == "priority" and is_waiting and not diff.reference and diff.ours == int(priority)
    )


@after("undo", "restore", affects_runs=True)
def is_released_child_awaited_again(context, diff):
    """The child was retried after it had released its parent. See docs/backup-reference.md."""
    child = (diff.field or "").removeprefix(PREFIX)
    return (
        diff.part.endswith(":dependencies")
        and diff.ours
        and context.ours.read_json(child, "parent").get("rdof")
        and "stacktrace" in context.ours[child]
    )


def is_due_time_unknown(keys, job):
    """Bull stores the end of a backoff or rate limit only in `delayed`. A requeue estimates it."""
    state, score = keys.find_state(job)
    fields = keys[job]
    # A job that was promoted during its backoff has the same hash as one that is still delayed.
    has_backoff = "processedOn" in fields and keys.read_json(job, "opts").get("backoff")
    if has_backoff and "finishedOn" not in fields and int(fields.get("attemptsMade", 0)):
        return True
    return state == "delayed" and score // 4096 != int(fields["timestamp"]) + int(fields["delay"])
