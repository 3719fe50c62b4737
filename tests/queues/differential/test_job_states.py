"""`repair`, `queues check` and `queues repair` never guess the state of a generated job.

Each database holds a copy of a program's queues that has lost one state's list or set, with or
without its events. One repair then covers every copy.
"""

import shutil
from contextlib import ExitStack
from itertools import product

import pytest

from sturdis.access.local.clock import now_ms
from sturdis.access.redis.client import RedisConnection
from sturdis.data.repair import run
from sturdis.model import address
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.queues.repair.plan import RepairChoices
from tests import matrix
from tests.queues.differential.copies import PACKAGES, open_copies
from tests.queues.differential.keys import PREFIX, STATES, read_keys
from tests.queues.differential.scenarios import QUEUES
from tests.selection import THOROUGH
from tests.support import damaged, queue_repairs
from tests.support.servers import LOOPBACK, start_server

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node"), pytest.mark.slow]

EMBEDDED = matrix.ROWS[3].server

SEEDS = range(20 if THOROUGH else 2)
QUICK_PACKAGES = ("bull-4", "bullmq-4", "bullmq")

INDEXES = (("wait", "paused"), *((state,) for state in STATES[2:]))
LOSSES = dict(enumerate(product(INDEXES, ((), ("events",))), start=1))
"""The keys that each database loses. Database 0 stays healthy."""

PADDING_DB = 15
ORPHAN_KINDS = (ProblemKind.JOB_LOST, ProblemKind.FAILED_ORPHAN, ProblemKind.FINISHED_ORPHAN)

_COPY_WITHOUT_LOCKS = """
for _, key in ipairs(redis.call('KEYS', '*')) do
  if not key:find(':lock$') then redis.call('COPY', key, key, 'DB', ARGV[1]) end
end
"""


def connect(stack, port, db):
    return stack.enter_context(RedisConnection(address.parse(f"redis://{LOOPBACK}:{port}/{db}")))


def save_data_dir(copies, folder):
    """Write the server's data as a data directory, and return its base file."""
    assert copies.ours.call("SAVE") == b"OK"
    shutil.rmtree(folder, ignore_errors=True)
    damaged.make_data_dir(folder, EMBEDDED, increment=b"")
    return shutil.copy(copies.folder / "server/dump.rdb", folder / damaged.BASE)


def repair_files(folder):
    shutil.rmtree(folder.with_name("before"), ignore_errors=True)
    options = {"server": EMBEDDED, "keep": folder.with_name("before")}
    return run.repair(folder, agree=lambda _plan: True, **options).plan


def read_places(keys):
    """Return each job's state and due time. A job that is due counts as waiting."""
    places = {}
    for job in keys.list_jobs():
        state, score = keys.find_state(job) or (None, None)
        due_ms = score // 4096 if state == "delayed" else 0
        is_waiting = state == "prioritized" or (state == "delayed" and due_ms <= now_ms())
        places[job] = ("wait", 0) if is_waiting else (state, due_ms)
    return places


def find_untraceable_places(copies, db):
    """Return where jobs go whose last move left no trace. See the limits in docs/repair.md."""
    keys = copies.original
    places = {}
    for job, (state, _due_ms) in read_places(keys).items():
        queue, _, job_id = job.partition(":")
        fields = keys[job]
        events = [
            event for event in keys.get(f"{queue}:events", ()) if event.get("jobId") == job_id
        ]
        delay = int(fields.get("delay", 0))
        if "processedOn" in fields or has_events(copies, db):
            continue
        if state == "delayed" and not delay and copies.version < (3, 12):
            places[job] = ("wait", 0)  # it was rate limited, and will be again
        elif state == "wait" and events and events[-1].get("prev") == "failed":
            places[job] = ("waiting-children", 0) if f"{job}:dependencies" in keys else (state, 0)
    return places


def iter_misplaced(copies, db, keys, skipped=(), active="active"):
    """Describe each job that is not in its original state, or is due too early."""
    places = read_places(keys)
    untraceable = find_untraceable_places(copies, db)
    for job, (state, due_ms) in read_places(copies.original).items():
        actual, actual_ms = place = places.get(job, ("deleted", 0))
        is_back = actual == (active if state == "active" else state) and actual_ms >= due_ms
        if not (is_back or job in skipped or place == untraceable.get(job)):
            yield f"{job} was {state} {due_ms}, is {actual} {actual_ms}: {copies.original[job]}"


def has_events(copies, db):
    return not copies.is_bull and not (db and LOSSES[db][1])


def iter_repair_faults(copies, links, unknown):
    """Repair a base file that lacks the lost keys. Fill `unknown` with the jobs that it lists."""
    folder = copies.folder / "data"
    for name in ("first", "second", "third"):
        links[PADDING_DB].call("HSET", f"padding:{name}", "field", "value")
    base = save_data_dir(copies, folder)
    content = base.read_bytes()
    at = content.rindex(b"padding:")
    base.write_bytes(content[: at - 2] + bytes(12) + content[at + 10 :])
    for job in repair_files(folder).unknown_jobs:
        unknown[job.db].add(job.key.decode().removeprefix(PREFIX))
    with start_server(folder, "--appendonly", "yes") as server, ExitStack() as stack:
        for db in unknown:
            keys = read_keys(connect(stack, server.port, db))
            for fault in iter_misplaced(copies, db, keys, unknown[db]):
                yield f"repair without {LOSSES.get(db)}: {fault}"
            for job in filter(keys.find_state, unknown[db]):
                yield f"repair without {LOSSES.get(db)} lists {job}, but has given it a state"


def iter_queue_repair_faults(copies, conn, unknown):
    """Check and repair a running server, first without options and then with a requeue."""
    before = read_keys(conn)
    places = read_places(before)
    lost = {job for job, (state, _due_ms) in places.items() if state is None}
    problems = queue_repairs.count_problems(conn, *QUEUES.values())
    reported = sum(count for (kind, _queue), count in problems.items() if kind in ORPHAN_KINDS)
    if reported != len(lost):
        yield f"check reports {problems}, but {sorted(lost)} are in no state"
    queue_repairs.fix(conn, None, RepairChoices(), names=[*QUEUES.values()])
    original = read_places(copies.original)
    leaked = {job for job in lost if original[job][0] == "completed"}
    for job, place in read_places(read_keys(conn)).items():
        if places.pop(job) != place:
            yield f"a repair without options moved {job} to {place}"
    if deleted := places.keys() - leaked:
        yield f"a repair without options deleted {deleted}"
    if not lost - leaked:
        return
    choices = RepairChoices("requeue", failed_jobs="relist")
    queue_repairs.fix(conn, None, choices, names=[*QUEUES.values()])
    after = read_keys(conn)
    yield from (f"{job} was not requeued" for job in unknown if not after.find_state(job))
    active = "wait" if any(original[job][0] == "active" for job in lost) else "active"
    yield from iter_misplaced(copies, conn.db, after, unknown | leaked, active)


def iter_faults(copies, seed):
    copies.start(seed)
    copies.reference.call("FLUSHDB")
    save_data_dir(copies, copies.folder / "data")
    if (plan := repair_files(copies.folder / "data")).is_needed or plan.signs:
        yield f"healthy files need a repair: {plan}"
    with ExitStack() as stack:
        links = [connect(stack, copies.ours.address.port, db) for db in range(PADDING_DB + 1)]
        for db, (states, events) in LOSSES.items():
            assert copies.ours.call("EVAL", _COPY_WITHOUT_LOCKS, 0, db) is None
            links[db].call(
                "DEL", *(f"{PREFIX}{q}:{key}" for q in QUEUES for key in states + events)
            )
        unknown = {db: set() for db in (0, *LOSSES)}
        yield from iter_repair_faults(copies, links, unknown)
        if unknown[0]:
            yield f"repair lists healthy jobs: {unknown[0]}"
        for db, jobs in unknown.items():
            for job in jobs if has_events(copies, db) else ():
                if f"{job}:dependencies" not in copies.original:
                    yield f"repair without {LOSSES[db]} ignores the events of {job}"
            for fault in iter_queue_repair_faults(copies, links[db], jobs):
                yield f"queues repair without {LOSSES.get(db)}: {fault}"


@pytest.mark.parametrize("package", PACKAGES if THOROUGH else QUICK_PACKAGES)
@pytest.mark.every_other
def test_returns_each_job_to_its_state_or_lists_it(package):
    with open_copies(package) as copies:
        faults = [f"seed {seed}, {fault}" for seed in SEEDS for fault in iter_faults(copies, seed)]

    assert not faults, "\n".join(faults)
