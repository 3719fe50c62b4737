"""Runs a BullMQ test job on the target before a migration starts.

See docs/decisions/migrate.md#preflight.
"""

from collections.abc import Sequence
from contextlib import suppress

from sturdis.access.local import signals
from sturdis.access.redis.client import RedisConnection
from sturdis.data.migrate.preflight import PreflightFacts
from sturdis.data.migrate.suggestions import get_server_commands
from sturdis.errors import MigrateError, TargetError
from sturdis.model import servers, slots
from sturdis.model.address import Address
from sturdis.model.bullmq import keys
from sturdis.model.bullmq.queues import VERIFY_KEY_PREFIX
from sturdis.model.facts import JobRun, RefusedAttempt, Unavailable
from sturdis.model.replies import as_int
from sturdis.text.units import format_list

# Prefixes of the trial queue, with and without a hash tag. They are fixed, so that a later run can
# clean up after a killed one. Runs never overlap.
TAGGED_PREFIX = f"{VERIFY_KEY_PREFIX}{{migrate}}"
UNTAGGED_PREFIX = f"{VERIFY_KEY_PREFIX}migrate"

TEST_JOB_KEYS = tuple(
    key
    for prefix in (TAGGED_PREFIX, UNTAGGED_PREFIX)
    for key in (*keys.get_queue_keys(prefix, "probe"), *keys.get_job_keys(prefix, "probe", "job"))
)
"""All keys that the test job may create.

This duplicates `bullmq_job.list_probe_keys` to avoid the slow BullMQ import."""

JOB_TIMEOUT_SECONDS = 30.0
"""Timeout for the test job. In Kubernetes, each connection opens a new port forward."""


def count_leftover_keys(conn: RedisConnection) -> int:
    """Count the test job keys left behind by a killed run."""
    return as_int(conn.call("EXISTS", *TEST_JOB_KEYS))


def run_test_job(conn: RedisConnection, address: Address, survey: PreflightFacts) -> None:
    """Add and process a job on the target, and remove its keys.

    If any source queue has no hash tag, the test queue has none either, because some servers only
    support tagged queues.

    Args:
        conn: A connection to the target.
        address: The target address for BullMQ to connect to.
        survey: Preflight information about both servers.

    Raises:
        MigrateError: `migrate.not_suited` if the job did not complete.
    """
    from sturdis.access.bullmq import bullmq_job  # slow import

    untagged = [
        str(snapshot.queue)
        for snapshot in survey.queues
        if not slots.extract_hash_tag(snapshot.queue.base)
    ]
    conn.call("DEL", *TEST_JOB_KEYS)
    try:
        outcome = bullmq_job.run_probe_job(
            address, UNTAGGED_PREFIX if untagged else TAGGED_PREFIX, seconds=JOB_TIMEOUT_SECONDS
        )
    finally:
        with signals.defer_signals(), suppress(TargetError):
            conn.call("DEL", *TEST_JOB_KEYS)
    if isinstance(outcome, JobRun):
        if outcome.state == "completed" and outcome.returned == outcome.sent:
            return
        outcome = RefusedAttempt(
            f"the test job is in state {outcome.state} and returned {outcome.returned!r}"
        )
    raise MigrateError(
        "migrate.not_suited",
        "cannot run a BullMQ test job on the new server, so nothing was changed",
        why=outcome.reason,
        do=_suggest_fix(outcome, survey, untagged),
    )


def _suggest_fix(
    outcome: RefusedAttempt | Unavailable, facts: PreflightFacts, untagged: Sequence[str]
) -> str:
    if isinstance(outcome, Unavailable):
        return (
            "give the Redis user access to BullMQ's commands and to all keys, or use a server "
            "that supports these commands"
        )
    if not (servers.is_dragonfly(facts.target.info) and "undeclared key" in outcome.reason):
        return (
            "find out what the new server is missing:\n"
            f"  {get_server_commands('--to').sturdis('verify', '--write')}"
        )
    advice = "start Dragonfly with --default_lua_flags=allow-undeclared-keys --proactor_threads=1"
    if untagged:
        return (
            f"{advice}. Using --lock_on_hashtags is not enough, because these queues have no hash "
            f"tag: {format_list(untagged, 3)}"
        )
    return f"{advice}, or with --cluster_mode=emulated --lock_on_hashtags"
