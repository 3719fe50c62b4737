"""Runs `queues check` for `doctor` within a budget, and measures the queues' memory usage."""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from sturdis.access.bullmq.search import QueueSearchResult
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.errors import OutputError
from sturdis.health.doctor.facts import KeyCheck
from sturdis.health.doctor.observe.queues import KEY_SAMPLE_SIZE
from sturdis.health.doctor.observe.routine import DoctorSession
from sturdis.health.doctor.observe.shared_server import complete_check
from sturdis.model import providers
from sturdis.model.bullmq.queues import MemoryShare, Queue
from sturdis.model.facts import Unavailable
from sturdis.queues.check.database import CheckBudget
from sturdis.queues.check.run import can_measure_memory, check

DEFAULT_CHECK_BUDGET = CheckBudget(seconds=6, keys=25_000)
"""Time and key limits for running `queues check` as part of `doctor`."""

SMALL_SERVER_CHECK_BUDGET = replace(DEFAULT_CHECK_BUDGET, seconds=20)
"""Small servers get more time, so that idle queues are checked even on a slow machine."""

WATCH_CHECK_BUDGET = CheckBudget(seconds=3, keys=500, first_pages=True)
"""The reduced budget used when `watch` runs `queues check` periodically."""

MAX_SMALL_SERVER_KEYS = 5_000
"""Maximum key count at which all keys are checked instead of a sample."""

FULL_CHECK_BUDGET = CheckBudget(seconds=15)

METERED_CHECK_BUDGET = CheckBudget(seconds=3, keys=200, first_pages=True)


def check_sample(
    conn: RedisConnection,
    found: QueueSearchResult,
    names: Collection[Queue] | None = None,
    routine: DoctorSession | None = None,
) -> tuple[KeyCheck | Unavailable, Sequence[MemoryShare] | Unavailable]:
    """Run `queues check` on a sample of keys and measure memory usage.

    If `names` is given, only those queues are checked, and `watch` reuses its memory figures.
    """
    cache = routine.known.get_node_cache(conn) if routine and routine.known else None
    shares = cache.shares if cache else ()
    if names is not None and not names:
        return KeyCheck(gaps=["no keys were checked"]), shares
    is_measured = names is None and can_measure_memory(conn)
    is_small = found.coverage.keys <= MAX_SMALL_SERVER_KEYS
    budget = SMALL_SERVER_CHECK_BUDGET if is_small else DEFAULT_CHECK_BUDGET
    if routine and routine.repeats:
        keys = (DEFAULT_CHECK_BUDGET if is_small else WATCH_CHECK_BUDGET).keys
        seconds = routine.key_check_seconds or WATCH_CHECK_BUDGET.seconds
        budget = replace(WATCH_CHECK_BUDGET, keys=keys, seconds=seconds)
    if routine and (routine.checks_all_keys or (names and not routine.repeats)):
        budget = FULL_CHECK_BUDGET
    if providers.is_billed_per_command(conn.address):
        budget = METERED_CHECK_BUDGET
    try:
        report = check(
            conn, budget, [*(names or ())], found=found, one_node=True, measure=is_measured
        )
        if budget is DEFAULT_CHECK_BUDGET:
            report = complete_check(conn, found, budget, report)
    except (RefusedError, OutputError) as error:
        unavailable = Unavailable(error.what if isinstance(error, OutputError) else str(error))
        return unavailable, unavailable
    gaps = [gap for gap in report.gaps if gap not in found.coverage.gaps]
    if names is None:
        shares = report.shares if is_measured else Unavailable("MEMORY USAGE is refused")
    elif not (routine and routine.repeats):
        shares = _sample_memory(conn, found)
    if cache:
        cache.shares = shares
    complete = {*report.complete}
    examined = {*report.examined}
    key_check = KeyCheck(
        problems=report.problems,
        gaps=gaps,
        examined=report.examined,
        sampled=[queue for queue in report.examined if queue not in complete],
        skipped=[queue for queue in report.partial if queue not in examined],
        displaced=[
            queue
            for queue in report.queues
            if queue not in examined and queue not in report.partial
        ],
    )
    return key_check, shares


def _sample_memory(
    conn: RedisConnection, found: QueueSearchResult
) -> Sequence[MemoryShare] | Unavailable:
    """Estimate the memory of all queues, since full memory also stops the selected ones."""
    if not can_measure_memory(conn):
        return Unavailable("MEMORY USAGE is refused")
    keys = providers.sample_size(conn.address, KEY_SAMPLE_SIZE)
    try:
        return check(
            conn, replace(WATCH_CHECK_BUDGET, keys=keys), found=found, one_node=True, measure=True
        ).shares
    except (RefusedError, OutputError) as error:
        return Unavailable(error.what if isinstance(error, OutputError) else str(error))
