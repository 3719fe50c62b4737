"""Inspect suspect job IDs using read-only commands."""

from collections import Counter
from collections.abc import Iterator, Sequence

from sturdis.access.redis.client import execute_batches, execute_pipeline
from sturdis.model.bullmq import identity, invariants, layout
from sturdis.model.bullmq.invariants import JobFacts, JobFields
from sturdis.model.bullmq.keys import PART_TYPES, RESERVED_SUFFIXES
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.replies import Command, Reply, as_byte_strings, as_int, as_text
from sturdis.queues.check import evidence as check_evidence
from sturdis.queues.check.index import QueueFinding
from sturdis.queues.check.states import CheckedQueue, parse_zset_states
from sturdis.text.units import format_age, make_printable

JobFactsById = dict[bytes, JobFacts]

MAX_UNGROUPED_STATES = 2
"""Maximum number of state entries to list before collapsing duplicates into a count."""


def inspect_jobs(
    checked: CheckedQueue, ids: Sequence[bytes], now_ms: int
) -> Iterator[QueueFinding]:
    """Yield a finding for each of these job IDs that has a problem."""
    jobs = _read_stable_jobs(checked, [job for job in ids if job not in RESERVED_SUFFIXES])
    _read_hashes(checked, jobs)
    _read_parents(checked, jobs)
    _read_outcomes(checked, jobs)
    _find_displaced(checked, jobs)
    _find_rivals(checked, jobs)
    _mark_claimed_jobs(checked, jobs)
    check_evidence.flag_unsafe_leaks(checked, jobs)
    for job, facts in jobs.items():
        checked.is_covered &= facts.are_lists_known and facts.are_rivals_known
        if kind := invariants.diagnose_job(facts):
            checked.is_displaced |= kind in (ProblemKind.JOB_DISPLACED, ProblemKind.JOB_CONFLICT)
            stamp = facts.fields.fingerprint
            evidence = _format_evidence(kind, facts, now_ms)
            if kind is ProblemKind.JOB_DISPLACED:
                stamp += b" " + facts.displaced_timestamp
            elif kind is ProblemKind.JOB_MISSING:
                evidence += _key_prefix_hint(checked)
            other = facts.displaced_to or facts.rival
            yield QueueFinding(
                kind=kind,
                name=job,
                stamp=stamp,
                evidence=evidence,
                label="",
                related=other.base_bytes if other else b"",
            )


def build_fields_command(key: bytes) -> Command:
    """Build the HMGET command for `parse_job_fields`."""
    return ("HMGET", key, *JobFields._fields)


def parse_job_fields(reply: Reply) -> JobFields:
    """Parse the reply to `build_fields_command`. All fields are None if the hash does not exist."""
    return JobFields(*reply) if isinstance(reply, tuple) else JobFields()


def _read_stable_jobs(checked: CheckedQueue, ids: Sequence[bytes]) -> JobFactsById:
    """Return the jobs that did not change while their states were being read."""
    if not ids:
        return {}
    hashes = [build_fields_command(checked.queue.key(job)) for job in ids]
    scores = checked.build_score_commands(ids)
    first, score_replies, heads, second_score_replies, second = execute_batches(
        checked.conn, (hashes, scores, checked.build_list_commands(), scores, hashes)
    )
    states = parse_zset_states(ids, score_replies)
    second_states = parse_zset_states(ids, second_score_replies)
    list_states, is_known = checked.parse_list_states(ids, heads)
    return {
        job: JobFacts(
            parse_job_fields(before),
            (*list_states[job], *states[job]),
            is_foreign=not isinstance(before, tuple),
            are_lists_known=is_known,
            has_groups=checked.has_groups,
        )
        for job, before, after in zip(ids, first, second, strict=True)
        if before == after and states[job] == second_states[job]
    }


def _read_hashes(checked: CheckedQueue, jobs: JobFactsById) -> None:
    """Classify hashes as complete, partial or foreign, and find leftover log and flow keys."""
    conn = checked.conn
    key = checked.queue.key
    batches = []
    for job, facts in jobs.items():
        commands: list[Command] = [("EXISTS", key(job + b":lock"))]
        if facts.fields.timestamp:
            commands.append(("HEXISTS", key(job), "opts"))
        else:
            commands += [("TYPE", key(job + b":" + part.encode())) for part in PART_TYPES]
            commands.append(("HLEN", key(job)))
        batches.append(commands)
    small_hash_ids = []
    for job, (lock, *types, last) in zip([*jobs], execute_batches(conn, batches), strict=True):
        facts = jobs[job]._replace(is_locked=lock == 1)
        if facts.fields.timestamp:
            jobs[job] = facts._replace(is_job=last == 1, is_foreign=last != 1)
            continue
        expected = zip(PART_TYPES.items(), types, strict=True)
        parts = tuple(part for (part, kind), actual in expected if actual == kind.encode())
        is_large = as_int(last) > len(invariants.REMNANT_FIELDS)
        jobs[job] = facts._replace(parts=parts, is_foreign=facts.is_foreign or is_large)
        if as_int(last) and not is_large:
            small_hash_ids.append(job)
    for job, names in zip(
        small_hash_ids,
        execute_pipeline(conn, [("HKEYS", key(job)) for job in small_hash_ids]),
        strict=True,
    ):
        if b"timestamp" in as_byte_strings(names) or not names:  # the ID has been reused
            del jobs[job]
        else:
            jobs[job] = jobs[job]._replace(names=frozenset(as_byte_strings(names)))
    for job, facts in [*jobs.items()]:
        if (
            facts.fields.timestamp
            and facts.is_foreign
            and execute_pipeline(conn, [("EXISTS", key(job))]) == [0]
        ):
            del jobs[job]


def _read_parents(checked: CheckedQueue, jobs: JobFactsById) -> None:
    children = {job: parent for job, facts in jobs.items() if (parent := facts.fields.parentKey)}
    commands: list[Command] = []
    for job, parent in children.items():
        key = checked.queue.key(job)
        commands += [("EXISTS", parent), ("HMGET", key, "parent", "finishedOn", "timestamp")]
    # A rejected command is inconclusive.
    replies = iter(checked.conn.call_all(commands) if commands else ())
    for job, exists, fields in zip(children, replies, replies, strict=True):
        if exists == 0 and isinstance(fields, tuple) and fields[2] and not fields[1]:
            is_lost = not invariants.may_outlive_parent(fields[0] or b"")
            jobs[job] = jobs[job]._replace(has_lost_parent=is_lost)


def _read_outcomes(checked: CheckedQueue, jobs: JobFactsById) -> None:
    """Determine which finished orphans failed. A completed job can have a `failedReason` too."""
    finished_ids = [
        job for job, facts in jobs.items() if facts.fields.finishedOn and not facts.states
    ]
    batches = (
        [("HEXISTS", checked.queue.key(job), name) for name in ("failedReason", "returnvalue")]
        for job in finished_ids
    )
    for job, (reason, result) in zip(
        finished_ids, execute_batches(checked.conn, batches), strict=True
    ):
        jobs[job] = jobs[job]._replace(has_failed=reason == 1 and result != 1)


def _find_displaced(checked: CheckedQueue, jobs: JobFactsById) -> None:
    """Look for missing hashes where a `keyPrefix` would have put them."""
    missing = [job for job, facts in jobs.items() if facts.states and not facts.is_job]
    for other in invariants.iter_unprefixed_queues(checked.queue) if missing else ():
        commands = [("HMGET", other.key(job), "timestamp", "opts") for job in missing]
        for job, reply in zip(missing, checked.conn.call_all(commands), strict=True):
            match reply:
                case (bytes() as timestamp, bytes()) if not jobs[job].displaced_to:
                    jobs[job] = jobs[job]._replace(
                        displaced_to=other, displaced_timestamp=timestamp
                    )


def _find_rivals(checked: CheckedQueue, jobs: JobFactsById) -> None:
    """Find other queues that claim the same job hash, as happens with ioredis's `keyPrefix`.

    Their ids collide because every queue's counter starts at 1.
    """
    for name, rivals in checked.rivals.items():
        ids = [
            job
            for job, facts in jobs.items()
            if facts.states and name == (checked.queue if facts.is_job else facts.displaced_to)
        ]
        for rival in rivals if ids else ():
            exists = [("HEXISTS", rival.queue.key(job), "opts") for job in ids]
            before = execute_pipeline(checked.conn, exists)
            listed_ids, is_known = rival.find_ids_in_any_state(ids)
            for job, *has_own_hash in zip(
                ids, before, execute_pipeline(checked.conn, exists), strict=True
            ):
                if rival.queue != name and 1 in has_own_hash:
                    continue
                if job in listed_ids:
                    jobs[job] = jobs[job]._replace(rival=rival.queue)
                elif not is_known:
                    jobs[job] = jobs[job]._replace(are_rivals_known=False)


def _key_prefix_hint(checked: CheckedQueue) -> str:
    """Return a hint if `keyPrefix` could explain a missing hash, or an empty string."""
    for name, rivals in checked.rivals.items():
        if name != checked.queue and any(rival.queue == name for rival in rivals):
            return (
                f" (if a client uses ioredis's keyPrefix, the hash was stored under {name}, which "
                "may have removed it)"
            )
    return ""


def _mark_claimed_jobs(checked: CheckedQueue, jobs: JobFactsById) -> None:
    """Mark apparent orphans that another queue lists, or that belong to a nested queue name."""
    if not (unlisted := [job for job, facts in jobs.items() if not facts.states]):
        return
    claimed = set(unlisted if checked.is_displaced else ())
    for host, prefix in checked.hosts:
        listed_ids, is_known = host.find_ids_in_any_state([prefix + job for job in unlisted])
        ids = [job for job in unlisted if prefix + job in listed_ids or not is_known]
        host_hashes = execute_pipeline(
            checked.conn, [("HEXISTS", host.queue.key(job), "opts") for job in ids]
        )
        claimed.update(
            job for job, exists in zip(ids, host_hashes, strict=True) if prefix or exists != 1
        )
    nested = [
        job for job in unlisted if b":" in job and not job.startswith(layout.SCHEDULED_JOB_PREFIX)
    ]
    stems = (checked.queue.key(job.rpartition(b":")[0]) for job in nested)
    counters = execute_pipeline(
        checked.conn, [("EXISTS", stem + b":id", stem + b":meta") for stem in stems]
    )
    claimed.update(job for job, exists in zip(nested, counters, strict=True) if exists != 0)
    for job in claimed:
        jobs[job] = jobs[job]._replace(is_claimed=True)


def _summarize_states(states: Sequence[str]) -> list[str]:
    """Return a job's states, collapsing repeats into counts if the list is long."""
    if len(states) <= MAX_UNGROUPED_STATES:
        return list(states)
    return [f"{state} {n} times" if n > 1 else state for state, n in Counter(states).items()]


def _format_evidence(kind: ProblemKind, job: JobFacts, now_ms: int) -> str:
    def format_ago(at_ms: bytes | None) -> str:
        return f"{format_age(as_int(at_ms), now_ms)} ago"

    fields = job.fields
    if kind is ProblemKind.PARENT_GONE:
        return f"its parent {make_printable(as_text(fields.parentKey))} does not exist"
    if job.states:
        description = f"it is in {' and '.join(_summarize_states(job.states))}"
        if job.rival:
            description += f", and {job.rival} lists it too"
        elif job.displaced_to:
            description += f", and its hash is stored under {job.displaced_to}"
        elif not job.is_job:
            description += ", but has no job hash"
        return description
    if kind is ProblemKind.UNKNOWN_KEYS:
        return ""
    if fields.finishedOn and job.is_job:
        return f"it {'failed' if job.has_failed else 'finished'} {format_ago(fields.finishedOn)}"
    if job.is_job:
        started = (
            f", and last started {format_ago(fields.processedOn)}" if fields.processedOn else ""
        )
        return f"it was added {format_ago(fields.timestamp)}{started}"
    names = sorted(map(as_text, job.names)) or job.parts
    return f"it contains only {', '.join(names)}"


def inspect_high_ids(checked: CheckedQueue, ids: Sequence[bytes]) -> Iterator[QueueFinding]:
    """Yield findings for jobs with auto-generated IDs that are ahead of the ID counter."""
    key = checked.queue.key
    (counter,) = execute_pipeline(checked.conn, [("GET", key("id"))])
    ids_above_counter = [job for job in ids if int(job) > as_int(counter)]
    replies = execute_pipeline(
        checked.conn, [("HGET", key(job), "opts") for job in ids_above_counter]
    )
    for job, options in zip(ids_above_counter, replies, strict=True):
        if isinstance(options, bytes) and identity.is_generated(job, options):
            yield QueueFinding(
                ProblemKind.COUNTER_BEHIND, job, evidence=f"the ID counter is at {as_int(counter)}"
            )
