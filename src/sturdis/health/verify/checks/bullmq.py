"""Checks on BullMQ: whether the server supports it, and what its queues keep in memory."""

from collections.abc import Sequence

from sturdis.health.verify.checks.check import (
    Check,
    Judgement,
    failed,
    is_dragonfly,
    known,
    memory_limit,
    not_applicable,
    number,
    passed,
    percent,
    require_all_queues,
    require_queues,
    unknown,
    unseen,
    warned,
)
from sturdis.health.verify.checks.settings import SAVE_FIRST, restarting
from sturdis.model.bullmq import releases
from sturdis.model.bullmq.queues import FINISHED, QueueSnapshot
from sturdis.model.facts import Refused, ServerFacts, Unseen
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.text.units import human_bytes, joined, listed

UNDECLARED = "undeclared keys in scripts"
"""The feature that Dragonfly lacks by default."""

FINISHED_KEPT = 10_000
"""Completed or failed jobs per queue before a warning: docs/decisions/checks.md#thresholds."""

EVENTS_SLACK = 2
"""Factor by which an events stream may exceed its limit, since MAXLEN ~ is approximate."""

EVENTS_BYTES = 10 * 2**20
"""Size of an events stream above which to warn: BullMQ's default of 10,000 events, at 1 KiB.

See docs/decisions/checks.md#thresholds.
"""

QUEUES_SHOWN = 5
"""Maximum number of queues that a message names; the rest are counted."""

STRAY_SHARE = 10
"""Percentage of maxmemory that keys with no queue and no TTL may use before a warning.

See docs/decisions/checks.md#thresholds.
"""


def _job(_spec: Spec, facts: ServerFacts) -> Judgement:
    job = facts.job
    if isinstance(job, Unseen):
        return unseen(job, facts.commands.redis("acl", "whoami"))
    show_errors = facts.commands.redis("info", "errorstats")
    if isinstance(job, Refused):
        return failed(job.reason, show_errors)
    evidence = f"{job.queue}:{job.job_id}: {job.state}"
    if job.state == "completed" and job.sent == job.returned:
        return passed(f"{evidence} after {job.milliseconds:.0f}ms, then cleaned up")
    return failed(f"{evidence}; sent {job.sent!r}, returned {job.returned!r}", show_errors)


def _features(_spec: Spec, facts: ServerFacts) -> Judgement:
    features = known(facts.features, facts.commands.redis("acl", "whoami"))
    if not features.missing:
        return passed(f"all {features.tried} features work")
    show_release = facts.commands.redis("info", "server")
    if is_dragonfly(facts) and UNDECLARED in features.missing:
        return failed(
            f"{UNDECLARED}: {features.missing[UNDECLARED]}",
            "start Dragonfly with --cluster_mode=emulated --lock_on_hashtags, and give each queue "
            "a hash tag; or with --default_lua_flags=allow-undeclared-keys --proactor_threads=1. "
            + SAVE_FIRST.format(save=facts.commands.redis("save")),
        )
    missing = "; ".join(f"{feature}: {reply}" for feature, reply in features.missing.items())
    upgrade = restarting(facts, "run one from the test matrix")
    return failed(missing, f"{show_release}    shows the release; {upgrade}")


def _retention(_spec: Spec, facts: ServerFacts) -> Judgement:
    queues = known(facts.queues, facts.commands.redis("acl", "whoami"))
    large = [
        (queue.queue, state, queue.counts[state])
        for queue in queues
        for state in FINISHED
        if queue.counts.get(state, 0) > FINISHED_KEPT
    ]
    if not large:
        return _no_queue_affected(facts, queues, f"keeps more than {FINISHED_KEPT} finished jobs")
    option = {"completed": "removeOnComplete", "failed": "removeOnFail"}
    name, state, _count = large[0]
    failed_too = ("--keep-failed", "1h") if state == "failed" else ()
    clean = facts.commands.sturdis("queues clean", name.base, *failed_too)
    return warned(
        joined((f"{queue}: {count} {kind}" for queue, kind, count in large), QUEUES_SHOWN),
        f"set {option[state]}: {{count: 1000}} in the job options\n"
        f"{clean}    saves those older than an hour (--keep) in a file and deletes them",
    )


def _events(_spec: Spec, facts: ServerFacts) -> Judgement:
    queues = known(facts.queues, facts.commands.redis("acl", "whoami"))
    large = [
        queue
        for queue in queues
        if queue.events > EVENTS_SLACK * queue.events_limit or queue.events_bytes > EVENTS_BYTES
    ]
    if not large:
        return _no_queue_affected(facts, queues, "has a large events stream")
    first = large[0].queue
    trim = facts.commands.redis("xtrim", first.key("events"), "maxlen", "1000", db=first.db)
    return warned(
        joined(
            (
                f"{snapshot.queue}: {snapshot.events} events, {human_bytes(snapshot.events_bytes)}"
                for snapshot in large
            ),
            QUEUES_SHOWN,
        ),
        f"{trim}    shortens the first; set streams: {{events: {{maxLen: 1000}}}} in the queue "
        "options; return less data from jobs",
    )


def _formats(_spec: Spec, facts: ServerFacts) -> Judgement:
    queues = known(facts.queues, facts.commands.redis("acl", "whoami"))
    older = [queue for queue in queues if queue.older]
    if not older:
        return _no_queue_affected(facts, queues, "has keys of an older BullMQ")
    return warned(
        joined((f"{queue.queue}: {', '.join(queue.older)}" for queue in older), QUEUES_SHOWN),
        "before BullMQ 6, resume and drain these queues with the BullMQ that wrote them",
    )


def _releases(_spec: Spec, facts: ServerFacts) -> Judgement:
    queues = known(facts.queues, facts.commands.redis("acl", "whoami"))
    info = facts.seen_info
    # Sentinels need a replica, and subscribe to a channel on the master.
    may_be_watched = info.get("connected_slaves", "0") != "0" and info.get("pubsub_channels") != "0"
    by_release: dict[str, list[str]] = {}
    for queue in queues:
        if releases.defects(queue.release, by_sentinels=may_be_watched):
            by_release.setdefault(queue.release, []).append(str(queue.queue))
    if not by_release:
        return _no_defect(facts, queues)
    steps = (
        f"{release} to {releases.defects(release)[0].better}" for release in sorted(by_release)
    )
    evidence = []
    for release, names in sorted(by_release.items()):
        defects = releases.defects(release, by_sentinels=may_be_watched)
        described = "; ".join(f"{defect.what} [{defect.reference}]" for defect in defects)
        evidence.append(f"BullMQ {release} ({listed(names, QUEUES_SHOWN)}): {described}")
    return warned(
        joined(evidence, QUEUES_SHOWN),
        f"upgrade BullMQ {', '.join(steps)} or newer. Until then, restart the workers after each "
        "restart of the server",
    )


def _no_defect(facts: ServerFacts, queues: Sequence[QueueSnapshot]) -> Judgement:
    """Judge queues with no known BullMQ defect. A pass needs every queue's BullMQ version."""
    if any(releases.defects(queue.release) for queue in queues):
        number(facts, "connected_slaves")  # raises if it is not known whether Sentinels matter
    judgement = _no_queue_affected(facts, queues, "was last opened by a BullMQ with such a defect")
    if unversioned := [str(queue.queue) for queue in queues if not queue.release]:
        evidence = (
            f"no release of BullMQ for Node is recorded for {listed(unversioned, QUEUES_SHOWN)}"
        )
        return not_applicable(
            evidence, "compare the workers' release with docs/decisions/checks.md"
        )
    return judgement


def _no_queue_affected(facts: ServerFacts, queues: Sequence[QueueSnapshot], what: str) -> Judgement:
    require_all_queues(facts)
    return passed(f"no queue {what} ({len(queues)} checked)" if queues else "no queues found")


def _stray(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_queues(facts)
    sample = known(facts.sample, facts.commands.redis("acl", "whoami"))
    limit = memory_limit(facts)
    evidence = (
        f"{sample.stray} of {sample.looked_at} sampled keys, of {sample.total}, belong to no queue "
        f"and never expire: about {human_bytes(sample.stray_bytes)}"
    )
    if percent(sample.stray_bytes, limit) <= STRAY_SHARE:
        if facts.coverage.failures:  # a database is missing from the sample
            require_all_queues(facts)
        if sample.looked_at >= sample.total:
            return passed(evidence)
        # A sample can miss a few large keys, so compare it with used_memory_dataset.
        unexplained_bytes = number(facts, "used_memory_dataset") - sample.other_bytes
        if percent(unexplained_bytes, limit) <= STRAY_SHARE:
            return passed(evidence)
        return unknown(
            f"{evidence}; but the sample does not account for {human_bytes(unexplained_bytes)} of "
            "the data",
            "redis-cli --memkeys    reads all keys, and names the largest",
        )
    return warned(
        f"{evidence} of {human_bytes(limit)}; for example {', '.join(sample.examples)}",
        "set an expiry on cached keys (SET … EX), or keep them on another server",
    )


BULLMQ = (
    Check(
        "bullmq.features",
        "the server supports every feature that BullMQ needs",
        "A missing feature goes unnoticed until a job needs it.",
        _features,
        problem="the server lacks features that BullMQ needs",
    ),
    Check(
        "bullmq.job",
        "a BullMQ job is added, processed, completed and cleaned up",
        "One job tests it all together: Lua scripts, blocking reads, streams and locks.",
        _job,
        problem="a BullMQ job does not complete",
    ),
    Check(
        "bullmq.retention",
        "queues keep a bounded number of finished jobs",
        "BullMQ keeps every finished job unless configured otherwise, until memory is full.",
        _retention,
        problem="queues keep many finished jobs",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
    ),
    Check(
        "bullmq.events",
        "events streams stay small",
        "An event holds the return value of its job, and outlives the job.",
        _events,
        problem="a queue's events use a lot of memory",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
    ),
    Check(
        "bullmq.formats",
        "no queue holds jobs that only an older BullMQ finds",
        "BullMQ 6 neither processes nor counts them.",
        _formats,
        problem="BullMQ 6 does not find some jobs of an older BullMQ",
        fail=Severity.SERIOUS,
        warn=Severity.SERIOUS,
    ),
    Check(
        "bullmq.release",
        "no BullMQ in use has a known defect that stops its workers",
        "Such workers run on and take no jobs, without any error, until they are restarted.",
        _releases,
        problem="a known defect of this BullMQ can stop its workers",
        fail=Severity.SERIOUS,
        warn=Severity.SERIOUS,
    ),
    Check(
        "keys.expiry",
        "keys that belong to no queue expire",
        "With noeviction, a cache that never expires fills the memory until jobs are rejected.",
        _stray,
        problem="keys without an expiry fill the memory",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
    ),
)
"""The BullMQ checks, in display order."""
