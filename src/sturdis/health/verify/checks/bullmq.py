"""Checks for BullMQ compatibility and queue memory usage."""

from collections.abc import Sequence

from sturdis.health.verify.checks.advice import (
    RETENTION_OPTIONS,
    choose_retention_limit,
    make_retention_step,
    suggest_acl_check,
    suggest_cleaning,
    suggest_info,
)
from sturdis.health.verify.checks.check import (
    Check,
    CheckResult,
    fail_result,
    get_info_int,
    is_dragonfly,
    not_applicable,
    pass_result,
    percent,
    require_all_queues,
    require_fact,
    require_maxmemory,
    require_queues,
    unavailable_result,
    unknown_result,
    warn_result,
)
from sturdis.health.verify.checks.settings import (
    add_restart_warning,
    save_dragonfly_first,
)
from sturdis.model.bullmq import bullmq_versions
from sturdis.model.bullmq.queues import FINISHED_STATES, QueueSnapshot
from sturdis.model.facts import RefusedAttempt, ServerFacts, Unavailable
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.model.steps import collect_steps, keep_together, make_step
from sturdis.text.units import format_list, human_bytes, join_with_semicolons, pluralize

UNDECLARED_KEYS_FEATURE = "undeclared keys in scripts"
"""Name of the required feature that Dragonfly disables by default."""

MAX_FINISHED_JOBS = 10_000
"""Warning threshold for completed or failed jobs per queue. See
docs/decisions/checks.md#thresholds."""

EVENTS_OVERSHOOT_FACTOR = 2
"""Factor by which an events stream may exceed its limit, since MAXLEN ~ is approximate."""

MAX_STREAM_NODE_ENTRIES = 100
"""The default stream-node-max-entries. MAXLEN ~ only removes whole nodes."""

MAX_EVENT_STREAM_BYTES = 10 * 2**20
"""Warning threshold for event stream size (BullMQ's default 10,000 events at 1 KiB each).

See docs/decisions/checks.md#thresholds.
"""

MAX_QUEUES_SHOWN = 5
"""Maximum number of queues to list in a message. The rest are shown as a count."""

MAX_STRAY_KEYS_PERCENT = 10
"""Warning threshold for non-queue keys without a TTL, as a percentage of maxmemory.

See docs/decisions/checks.md#thresholds.
"""


def _check_test_job(_spec: Spec, facts: ServerFacts) -> CheckResult:
    job = facts.job
    if isinstance(job, Unavailable):
        return unavailable_result(job, suggest_acl_check(facts))
    show_errors = suggest_info(facts, "errorstats")
    if isinstance(job, RefusedAttempt):
        return fail_result(job.reason, show_errors)
    summary = f"the test job {job.queue}:{job.job_id}"
    if job.state == "completed" and job.sent == job.returned:
        return pass_result(f"{summary} completed after {job.milliseconds:.0f}ms, and was removed")
    summary += f" is in the state {job.state}. Sent {job.sent!r}, returned {job.returned!r}"
    return fail_result(summary, show_errors)


def _check_features(_spec: Spec, facts: ServerFacts) -> CheckResult:
    features = require_fact(facts.features, suggest_acl_check(facts))
    if not features.missing:
        return pass_result(f"all {features.tried} features work")
    version_command = facts.commands.redis("info", "server")
    if is_dragonfly(facts) and UNDECLARED_KEYS_FEATURE in features.missing:
        return fail_result(
            f"{UNDECLARED_KEYS_FEATURE}: {features.missing[UNDECLARED_KEYS_FEATURE]}",
            save_dragonfly_first(
                facts,
                (
                    "restart Dragonfly with --cluster_mode=emulated --lock_on_hashtags, and "
                    "give each queue a hash tag"
                ),
                "or restart it with --default_lua_flags=allow-undeclared-keys --proactor_threads=1",
            ),
        )
    first, *others = (f"{feature}: {reply}" for feature, reply in features.missing.items())
    upgrade = add_restart_warning(
        facts, "switch to a version of Redis or Valkey that Sturdis is tested with"
    )
    return fail_result(
        first,
        keep_together(make_step("check the server's version", version_command), upgrade),
        listing=others,
    )


def _check_retention(_spec: Spec, facts: ServerFacts) -> CheckResult:
    queues = require_fact(facts.queues, suggest_acl_check(facts))
    large_queues = [
        (queue.queue, state, queue.counts[state])
        for queue in queues
        for state in FINISHED_STATES
        if queue.counts.get(state, 0) > MAX_FINISHED_JOBS
    ]
    if not large_queues:
        return _report_no_affected_queues(
            facts, queues, f"keeps more than {MAX_FINISHED_JOBS:,} finished jobs"
        )
    name, state, job_count = large_queues[0]
    option = f"{RETENTION_OPTIONS[state]}: {{count: {choose_retention_limit(job_count)}}}"
    extra_args = ("--keep-failed", "1h") if state == "failed" else ()
    clean = facts.commands.sturdis("queues clean", name.base, *extra_args)
    return warn_result(
        join_with_semicolons(
            (f"queue {queue} keeps {count:,} {kind} jobs" for queue, kind, count in large_queues),
            MAX_QUEUES_SHOWN,
        ),
        collect_steps(
            suggest_cleaning(clean),
            make_retention_step(f"set `{option}` in the job options", state),
        ),
    )


def _compute_max_events(limit: int) -> int:
    return max(EVENTS_OVERSHOOT_FACTOR * limit, limit + MAX_STREAM_NODE_ENTRIES)


def _check_event_streams(_spec: Spec, facts: ServerFacts) -> CheckResult:
    queues = require_fact(facts.queues, suggest_acl_check(facts))
    large_queues = [
        queue
        for queue in queues
        if queue.events > _compute_max_events(queue.events_limit)
        or queue.events_bytes > MAX_EVENT_STREAM_BYTES
    ]
    if not large_queues:
        return _report_no_affected_queues(facts, queues, "has a large event stream")
    first = large_queues[0].queue
    limit = choose_retention_limit(large_queues[0].events)
    trim = facts.commands.redis("xtrim", first.key("events"), "maxlen", str(limit), db=first.db)
    return warn_result(
        join_with_semicolons(
            (
                (
                    f"queue {snapshot.queue} has {pluralize(snapshot.events, 'event')}, "
                    f"{human_bytes(snapshot.events_bytes)}"
                )
                for snapshot in large_queues
            ),
            MAX_QUEUES_SHOWN,
        ),
        collect_steps(
            make_step(
                "trim the event stream" + (" of the first queue" if large_queues[1:] else ""), trim
            ),
            (
                f"set `streams: {{events: {{maxLen: {limit}}}}}` in the queue options, and return "
                "less data from your jobs"
            ),
        ),
    )


def _check_legacy_formats(_spec: Spec, facts: ServerFacts) -> CheckResult:
    queues = require_fact(facts.queues, suggest_acl_check(facts))
    legacy_queues = [queue for queue in queues if queue.older]
    if not legacy_queues:
        return _report_no_affected_queues(facts, queues, "has keys from an older BullMQ version")
    return warn_result(
        join_with_semicolons(
            (f"queue {queue.queue}: {', '.join(queue.older)}" for queue in legacy_queues),
            MAX_QUEUES_SHOWN,
        ),
        (
            "before you upgrade to BullMQ 6, resume these queues and let their jobs finish on the "
            "version that created them"
        ),
    )


def _check_bullmq_versions(_spec: Spec, facts: ServerFacts) -> CheckResult:
    queues = require_fact(facts.queues, suggest_acl_check(facts))
    info = facts.info_or_empty
    # Sentinels need a replica, and subscribe to a channel on the master.
    may_have_sentinels = (
        info.get("connected_slaves", "0") != "0" and info.get("pubsub_channels") != "0"
    )
    by_version: dict[str, list[str]] = {}
    for queue in queues:
        if bullmq_versions.find_worker_hang_bugs(queue.release, by_sentinels=may_have_sentinels):
            by_version.setdefault(queue.release, []).append(str(queue.queue))
    if not by_version:
        return _report_no_known_bugs(facts, queues)
    upgrades = (
        f"from {version} to {bullmq_versions.find_worker_hang_bugs(version)[0].better} or newer"
        for version in sorted(by_version)
    )
    usages = []
    evidence: list[str] = []
    for version, names in sorted(by_version.items()):
        bugs = bullmq_versions.find_worker_hang_bugs(version, by_sentinels=may_have_sentinels)
        evidence += (f"{bug.what} [{bug.reference}]" for bug in bugs)
        usages.append(f"BullMQ {version} is used by {format_list(names, MAX_QUEUES_SHOWN)}")
    return warn_result(
        join_with_semicolons(usages, MAX_QUEUES_SHOWN),
        collect_steps(
            f"upgrade BullMQ {', and '.join(upgrades)}",
            "until then, restart the workers whenever the server restarts",
        ),
        evidence=dict.fromkeys(evidence),
    )


def _report_no_known_bugs(facts: ServerFacts, queues: Sequence[QueueSnapshot]) -> CheckResult:
    """Return the result when no known bug applies. Passing requires every queue's version."""
    if any(bullmq_versions.find_worker_hang_bugs(queue.release) for queue in queues):
        get_info_int(facts, "connected_slaves")  # raises if Sentinel use cannot be determined
    result = _report_no_affected_queues(
        facts, queues, "was last opened by a BullMQ version with such a bug"
    )
    if unversioned := [str(queue.queue) for queue in queues if not queue.release]:
        summary = (
            "no version of BullMQ for Node is recorded for "
            f"{format_list(unversioned, MAX_QUEUES_SHOWN)}"
        )
        return not_applicable(
            summary,
            "compare your workers' BullMQ version with the list in docs/decisions/checks.md",
        )
    return result


def _report_no_affected_queues(
    facts: ServerFacts, queues: Sequence[QueueSnapshot], what: str
) -> CheckResult:
    require_all_queues(facts)
    return pass_result(f"no queue {what} ({len(queues)} checked)" if queues else "no queues found")


def _check_stray_keys(_spec: Spec, facts: ServerFacts) -> CheckResult:
    require_queues(facts)
    sample = require_fact(facts.sample, suggest_acl_check(facts))
    limit = require_maxmemory(facts)
    summary = (
        f"{sample.stray:,} of {pluralize(sample.looked_at, 'sampled key')} ({sample.total:,} in "
        "total) are outside any queue and never expire, and such keys use about "
        f"{human_bytes(sample.stray_bytes)}"
    )
    if percent(sample.stray_bytes, limit) <= MAX_STRAY_KEYS_PERCENT:
        if facts.coverage.failures:  # a database is missing from the sample
            require_all_queues(facts)
        if sample.looked_at >= sample.total:
            return pass_result(summary)
        # A sample can miss a few large keys, so compare it with used_memory_dataset.
        dataset_bytes = sample.dataset_bytes or get_info_int(facts, "used_memory_dataset")
        unexplained_bytes = dataset_bytes - sample.other_bytes
        if percent(unexplained_bytes, limit) <= MAX_STRAY_KEYS_PERCENT:
            return pass_result(summary)
        return unknown_result(
            (
                f"{summary}. However, the sample does not account for "
                f"{human_bytes(unexplained_bytes)} of the data"
            ),
            make_step("scan all keys to find the largest", "redis-cli --memkeys"),
        )
    return warn_result(
        f"{summary} of {human_bytes(limit)}",
        "set a TTL on cached keys (SET … EX), or move them to another server",
        evidence=(f"examples: {', '.join(sample.examples)}",),
    )


BULLMQ_CHECKS = (
    Check(
        "bullmq.features",
        "the server supports every feature that BullMQ needs",
        "A missing feature only causes errors once a job needs it.",
        _check_features,
        problem="the server does not support all features that BullMQ needs",
    ),
    Check(
        "bullmq.job",
        "a BullMQ test job can be added, processed and removed",
        "The test job uses what real jobs need: Lua scripts, blocking reads, streams and locks.",
        _check_test_job,
        problem="a BullMQ test job did not complete",
    ),
    Check(
        "bullmq.retention",
        "queues keep a limited number of finished jobs",
        "By default, BullMQ keeps every finished job, which eventually fills the memory.",
        _check_retention,
        problem="too many finished jobs are kept",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
    ),
    Check(
        "bullmq.events",
        "event streams are small",
        "Events contain the return values of jobs, and remain after the jobs are removed.",
        _check_event_streams,
        problem="a queue's events use a lot of memory",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
    ),
    Check(
        "bullmq.formats",
        "no queue has jobs in a format that BullMQ 6 cannot read",
        "BullMQ 6 does not process or count these jobs.",
        _check_legacy_formats,
        problem="BullMQ 6 cannot see some jobs from an older version",
        fail=Severity.SERIOUS,
        warn=Severity.SERIOUS,
    ),
    Check(
        "bullmq.release",
        "the BullMQ versions in use have no known bug that stops workers",
        (
            "Affected workers keep running and log no errors, but do not pick up jobs until you "
            "restart them."
        ),
        _check_bullmq_versions,
        problem="this BullMQ version has a known bug that can stop workers",
        fail=Severity.SERIOUS,
        warn=Severity.SERIOUS,
    ),
    Check(
        "keys.expiry",
        "keys outside of queues have a TTL",
        (
            "With noeviction, cached keys that never expire fill the memory until the server "
            "rejects jobs."
        ),
        _check_stray_keys,
        problem="keys without a TTL are filling the memory",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
    ),
)
"""The BullMQ checks, in display order."""
