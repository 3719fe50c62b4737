"""Analyzes server memory usage and identifies data that is safe to delete."""

from collections.abc import Iterator, Sequence

from sturdis.health.doctor.clients import detect_common_client
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ClientConnection, ServerActivity
from sturdis.health.doctor.rules.advice import join_sentences, queue_command
from sturdis.health.doctor.rules.clients import buffers
from sturdis.health.doctor.rules.clients.other_clients import MIN_UNREAD_BYTES
from sturdis.health.doctor.rules.queues import abandoned, job_sizes
from sturdis.health.verify.checks.advice import (
    MAX_SUGGESTED_RETENTION,
    RETENTION_OPTIONS,
    choose_retention_limit,
    make_retention_step,
    suggest_cleaning,
)
from sturdis.health.verify.checks.bullmq import MAX_FINISHED_JOBS
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import MemoryShare, Queue
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.replies import get_effective_memory_usage, get_error_count
from sturdis.model.report import Severity
from sturdis.model.steps import Step, StepsLike, collect_steps, make_step
from sturdis.text.units import human_bytes

MAX_CONSUMERS_SHOWN = 6
"""Maximum number of memory consumers listed in a finding."""

MIN_FRAGMENTATION_RATIO = 1.5
"""Minimum ratio of RSS to used memory to report. For comparison, activedefrag starts at 1.1."""

MIN_FRAGMENTED_BYTES = 256 << 20
"""Minimum excess of RSS over used memory, since small servers always look fragmented."""

MIN_BUFFER_PERCENT = 10
"""Minimum client buffer size to report, as a percentage of maxmemory."""

MIN_BUFFER_BYTES = 32 << 20

MIN_CLEANUP_BYTES = 1 << 20
"""Minimum size in bytes of jobs or events for which a cleanup is suggested."""

MIN_RETENTION_ADVICE_BYTES = 32 << 20
"""Minimum size of a queue's finished jobs or events for proactively suggesting a retention limit.
"""

DELETABLE_KINDS = ("completed", "events")
"""Parts of a queue that `doctor --free-memory` deletes."""


MEMORY_FULL_PERCENT = 95
"""Percentage of maxmemory at which writes are rejected or about to be."""


def is_full(activity: ServerActivity) -> bool:
    """Return whether memory is too full for a new worker to fetch jobs."""
    limit = activity.get_info_number("maxmemory")
    return (
        bool(limit)
        and 100 * get_effective_memory_usage(activity.after) >= MEMORY_FULL_PERCENT * limit
    )


def has_reached_limit(activity: ServerActivity) -> bool:
    """Return whether the server is at maxmemory, or has rejected a write for that reason."""
    is_over = (
        0 < activity.get_info_number("maxmemory") <= get_effective_memory_usage(activity.after)
    )
    return is_over or get_error_count(activity.after, "OOM") > 0


def format_usage(activity: ServerActivity) -> str:
    """Describe how much of maxmemory is in use: `38.2 MiB of 38.4 MiB`."""
    used_bytes = get_effective_memory_usage(activity.after)
    return f"{human_bytes(used_bytes)} of {human_bytes(activity.get_info_number('maxmemory'))}"


def find_deletable_data(shares: Sequence[MemoryShare]) -> list[tuple[Queue, MemoryShare]]:
    """Return (queue, usage) pairs for data that is safe to delete, largest first."""
    parts = [
        (share.queue, share)
        for share in shares
        if share.queue and share.kind in DELETABLE_KINDS and share.size >= MIN_CLEANUP_BYTES
    ]
    return sorted(parts, key=lambda part: -part[1].size)


def add_memory_breakdown(diagnosis: Diagnosis, activity: ServerActivity) -> Diagnosis:
    """Append the largest memory consumers to a diagnosis's evidence."""
    buffer_size = human_bytes(activity.get_info_number("mem_clients_normal"))
    ratio = activity.after.get("mem_fragmentation_ratio", "?")
    lines = [
        *map(_format_consumer, _get_largest_consumers(activity)[:MAX_CONSUMERS_SHOWN]),
    ]
    lines += (f"client buffers: {buffer_size}", f"fragmentation ratio: {ratio}", activity.skipped)
    return diagnosis.extend(listing=(*lines, *_describe_job_fields(activity)))


def _describe_job_fields(activity: ServerActivity) -> Iterator[str]:
    for queue in activity.visible_queues:
        if queue.sizes and (largest := job_sizes.get_largest_field(queue)):
            yield f"{queue.name}: {job_sizes.describe_field_share(queue.sizes)}"
            yield f"{queue.name}: {job_sizes.describe_largest_field(queue, largest)}"


def _find_client_filling_memory(activity: ServerActivity) -> ClientConnection | None:
    """Return the connection with the largest buffers, if buffers outweigh every other consumer."""
    size = activity.get_info_number("mem_clients_normal")
    if 100 * size < MIN_BUFFER_PERCENT * activity.get_info_number("maxmemory") or any(
        share.size > size for share in _get_largest_consumers(activity)
    ):
        return None
    return buffers.find_largest_buffer(activity)


def add_retention_advice(
    diagnosis: Diagnosis, activity: ServerActivity, commands: Commands = DEFAULT_COMMANDS
) -> Diagnosis:
    """Append retention advice, since maxmemory alone would just lead to rejected writes."""
    large_shares = [
        share
        for share in _get_largest_consumers(activity)[:MAX_CONSUMERS_SHOWN]
        if share.size >= MIN_RETENTION_ADVICE_BYTES
    ]
    steps = collect_steps(
        (_suggest_cautious_cleanup(share, commands) for share in large_shares if share.queue),
        (_suggest_growth_limits(share, activity, commands) for share in large_shares),
    )
    return diagnosis.extend(steps=dict.fromkeys(steps))


def set_cleanup_advice(
    diagnosis: Diagnosis, activity: ServerActivity, commands: Commands, more: StepsLike
) -> Diagnosis:
    """Replace the advice with steps that safely free memory, most effective first.

    If a connection holds the memory, the summary names it.

    Args:
        diagnosis: The out-of-memory finding.
        activity: The sampled server activity.
        commands: Builder for suggested commands.
        more: Advice on raising the server's memory limit.
    """
    largest = _get_largest_consumers(activity)
    client_step = None
    if client := _find_client_filling_memory(activity):
        client_step = buffers.suggest_fix(client, activity, commands)
        summary = join_sentences(diagnosis.explanation.summary, buffers.describe_buffer(client))
        diagnosis = diagnosis.revise(summary=summary)
        if activity.get_info_number("mem_clients_normal") > sum(share.size for share in largest):
            return diagnosis.revise(steps=(client_step, more))  # no job needs to be deleted
    steps: list[StepsLike] = [more]
    if find_deletable_data(largest):
        free = commands.sturdis("doctor", "--free-memory")
        steps.insert(
            0, make_step("delete completed jobs and old events (asks for confirmation)", free)
        )
    large_shares = [
        share for share in largest[:MAX_CONSUMERS_SHOWN] if share.size >= MIN_CLEANUP_BYTES
    ]
    steps[-1:-1] = (
        step for share in large_shares for step in _suggest_leak_cleanup(share, commands)
    )
    if abandoned.find_unused_queues(activity):
        steps.append("remove the queues that are no longer used (see the queues.abandoned finding)")
        # Keys of queues skipped due to the time limit are counted as non-queue keys.
        large_shares = [
            share for share in large_shares if share.queue or not activity.coverage.unread
        ]
    steps += (step for share in large_shares for step in _suggest_cautious_cleanup(share, commands))
    steps += (
        step for share in large_shares for step in _suggest_growth_limits(share, activity, commands)
    )
    return diagnosis.revise(steps=dict.fromkeys(collect_steps(client_step, steps)))


def diagnose_memory(
    activity: ServerActivity, commands: Commands, *, is_managed: bool = False
) -> Iterator[Diagnosis]:
    """Diagnose memory fragmentation and large client buffers."""
    yield from _diagnose_fragmentation(activity, commands, is_managed=is_managed)
    yield from _diagnose_client_buffers(activity, commands)


def _get_largest_consumers(activity: ServerActivity) -> list[MemoryShare]:
    shares = activity.memory if isinstance(activity.memory, Sequence) else ()
    return sorted((share for share in shares if share.size), key=lambda share: -share.size)


def _format_consumer(share: MemoryShare) -> str:
    error = f" ± {human_bytes(share.error)}" if share.error else ""
    return f"{share.what} ({share.count:,}): {human_bytes(share.size)}{error}"


def _suggest_leak_cleanup(share: MemoryShare, commands: Commands) -> Iterator[Step | str]:
    """Yield advice for leaked or unrecognized keys under a queue's prefix."""
    if share.queue is None:
        return
    if share.kind.startswith("leak."):
        repair = queue_command(commands, "repair", share.queue)
        yield (
            make_step(
                "save the leaked keys to a file and delete them (asks for confirmation)", repair
            )
        )
    elif share.kind in (
        ProblemKind.UNKNOWN_KEYS.value,
        ProblemKind.JOB_LOST.value,
        ProblemKind.UNPROVEN.value,
    ):
        yield make_step(f"list the {share.what}", queue_command(commands, "check", share.queue))


def _suggest_cautious_cleanup(share: MemoryShare, commands: Commands) -> Iterator[Step | str]:
    """Yield advice for failed jobs and keys outside queues, which the user may still need."""
    if share.queue is None:
        yield (
            "set an expiry (SET … EX) on keys that do not belong to a queue, or move them to "
            "another server"
        )
    elif share.kind == "failed" and share.children:
        yield (
            f"do not delete the {share.what}. The sample includes children of flows "
            f"({share.children}), and their parents would continue without them"
        )
    elif share.kind == "failed":
        clean = queue_command(commands, "clean", share.queue, "--keep-failed", "1h")
        yield make_step(
            f"save the {share.what} to a file and delete them, except for jobs that a flow is "
            "waiting for",
            clean,
        )


def _suggest_growth_limits(
    share: MemoryShare, activity: ServerActivity, commands: Commands
) -> Iterator[Step | str]:
    """Yield advice that keeps these jobs or events from filling the memory again."""
    if share.queue is None:
        return
    purpose = f"to stop the {share.what} from filling memory"
    limit = choose_retention_limit(share.count)
    if share.kind in RETENTION_OPTIONS:
        queues = activity.visible_queues
        if any(queue.queue == share.queue and queue.after.is_bull for queue in queues):
            setting = f"`{RETENTION_OPTIONS[share.kind]}: {limit}` in the job options"
        else:
            setting = f"`{RETENTION_OPTIONS[share.kind]}: {{count: {limit}}}` in the worker options"
        # --free-memory stops as soon as there is room, so it may leave most of the jobs.
        if share.kind == "completed" and share.count > MAX_FINISHED_JOBS:
            yield suggest_cleaning(queue_command(commands, "clean", share.queue))
        text = f"{purpose}, set {setting}"
        is_large = share.count > MAX_SUGGESTED_RETENTION
        yield make_retention_step(text, share.kind) if is_large else text
    elif share.kind == "events" and detect_common_client(activity.script_clients) == "python":
        yield f"{purpose}, return smaller results from jobs, or call queue.trimEvents({limit})"
    elif share.kind == "events":
        yield (
            f"{purpose}, return smaller results from jobs, or set `streams: "
            f"{{events: {{maxLen: {limit}}}}}` on every Queue instance"
        )
    elif share.kind in ("waiting", "prioritized"):
        yield (
            f"after you free memory, find out why jobs pile up in {share.queue}. Otherwise "
            "the backlog will build up again"
        )


def _diagnose_fragmentation(
    activity: ServerActivity, commands: Commands, *, is_managed: bool
) -> Iterator[Diagnosis]:
    used = activity.get_info_number("used_memory")
    resident = activity.get_info_number("used_memory_rss")
    if (
        not used
        or resident - used < MIN_FRAGMENTED_BYTES
        or resident / used < MIN_FRAGMENTATION_RATIO
    ):
        return
    if is_managed:
        defragment = make_step(
            "if the server uses jemalloc, turn on activedefrag in your provider's console or the "
            "server's configuration"
        )
    else:
        defragment = make_step(
            "if the server uses jemalloc, turn on active defragmentation",
            commands.redis("config", "set", "activedefrag", "yes"),
        )
    yield Diagnosis.create(
        id="memory.fragmented",
        severity=Severity.MINOR,
        title="memory fragmentation is high",
        summary=f"the process holds {human_bytes(resident)} of resident memory, but uses only "
        f"{human_bytes(used)}",
        impact="The kernel counts resident memory, so the container may reach its memory limit "
        "before Redis reaches maxmemory.",
        steps=(make_step("release unused memory", commands.redis("memory", "purge")), defragment),
    )


def _diagnose_client_buffers(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    size = activity.get_info_number("mem_clients_normal")
    limit = activity.get_info_number("maxmemory")
    if size < MIN_BUFFER_BYTES or (limit and 100 * size < MIN_BUFFER_PERCENT * limit):
        return
    client = buffers.find_largest_buffer(activity)
    yield Diagnosis.create(
        id="memory.buffers",
        severity=Severity.SERIOUS,
        title="client buffers are using a lot of memory",
        summary=join_sentences(
            f"client buffers use {human_bytes(size)} (maxmemory is "
            f"{human_bytes(limit) if limit else 'not set'})",
            buffers.describe_buffer(client) if client else "",
        ),
        impact="Client buffers count toward maxmemory, so unread replies and waiting commands "
        "leave less memory for jobs.",
        caused_by="clients.slow" if client and client.pending >= MIN_UNREAD_BYTES else "",
        steps=(
            buffers.suggest_fix(client, activity, commands) if client else None,
            make_step(
                "find the clients with the highest tot-mem and omem values",
                commands.redis("client", "list"),
            ),
        ),
    )
