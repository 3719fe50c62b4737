"""Healthy queues of the real libraries, with names made of the libraries' own words.

Whatever the names are, a check finds nothing, a repair changes nothing, and an export restores
equal keys. Left out are only names with which the library itself would write one key twice.
"""

import json
import random
import subprocess

import pytest

from sturdis.model.bullmq.keys import PART_TYPES, QUEUE_KEY_SUFFIXES, RESERVED_SUFFIXES
from sturdis.queues.check import run as check
from sturdis.queues.export_run import export
from sturdis.queues.repair.plan import RepairChoices
from tests import tiers
from tests.support import SUPPORT, empty_server
from tests.support.queue_exports import READS
from tests.support.queue_repairs import QUICK, fix, undo

pytestmark = [pytest.mark.tier("node"), pytest.mark.tier("older-bullmq")]

started = empty_server.started
conn = empty_server.conn

SEEDS = range(4)
EVERY_FIX = RepairChoices(
    "drop", "fail", "remove", "move", failed_jobs="drop", unproven_keys="drop"
)

ENDINGS = [*PART_TYPES, "lock", "id", "meta", "wait", "events", "1700000000000"]
BEGINNINGS = ["repeat", "de", "dn", "groups", "limiter", "metrics", "sturdis", "0"]
WORDS = [*QUEUE_KEY_SUFFIXES, *ENDINGS, *BEGINNINGS, "7", "007", "bull", "--yes"]
ODD_IDS = [
    "0:0", "0:1700000000000", "0:7", "0:", ":", ":0", "a::b", " ", "a b\n", "\x00", "名", "😀",
    '"\\', "*", "[a]?", "{slot}", "%s", "1.5", "null", "x" * 300,
]  # fmt: skip
ODD_QUEUES = ["a b", "名", "*", "[a]?", "{slot}", '"\\', "%s"]

OF_JOBS = ["waiting", "delayed", "completed", "failed", "removed", "parent"]
FAMILIES = {"scheduler": "repeat:", "deduplicated": "de:", "throttled": "de:"}

REBUILT = ("events", "marker", "pc", "stalled", "stalled-check", "sturdis:removed")
"""Keys of a queue that an export does not keep."""


def draw_name(rng):
    forms = ([WORDS], [WORDS, ENDINGS], [BEGINNINGS, WORDS], [BEGINNINGS + WORDS, WORDS, ENDINGS])
    if rng.random() < 0.25:
        return rng.choice(ODD_IDS)
    return ":".join(map(rng.choice, rng.choices(forms, weights=[3, 2, 1, 4])[0]))


def draw_queue(rng, name):
    """Return a queue with steps of which no two would use the same key."""
    taken = {suffix.decode() for suffix in RESERVED_SUFFIXES}
    steps = []
    for _step in range(25):
        action = rng.choice([*OF_JOBS, *FAMILIES])
        drawn = draw_name(rng)
        if action in FAMILIES:
            keys = {FAMILIES[action] + drawn}
        elif drawn.isdigit():
            continue  # the counter's
        else:
            keys = {drawn, *(f"{drawn}:{part}" for part in (*PART_TYPES, "lock"))}
        if keys.isdisjoint(taken):
            taken |= keys
            steps.append((action, drawn))
    return {"queue": name, "steps": steps}


def draw(seed, package):
    rng = random.Random(f"{package} {seed}")  # noqa: S311
    names = rng.sample(sorted({word for word in WORDS if ":" not in word}), 3)
    names[1] = rng.choice(ODD_QUEUES)
    if package in ("bull", "bullmq-4"):
        names[0] += ":" + rng.choice(WORDS)
    queues = [draw_queue(rng, name) for name in names]
    if package in ("bull", "bullmq-3"):  # these do use such keys
        for queue in queues:
            own = ("delay", "limiter", "meta-paused", "priority")
            queue["steps"] = [step for step in queue["steps"] if step[1] not in own]
    return queues


def dump_keys(conn, without=()):
    """Return each key with its content, and whether it expires."""
    keys = {}
    for key in set(conn.call("KEYS", "*")) - set(without):
        kind = conn.call("TYPE", key)
        verb, *rest = READS.get(kind, ("XLEN",))
        value = conn.call(verb, key, *rest)
        if kind == b"hash":
            value = dict(zip(value[::2], value[1::2], strict=True))
        elif kind == b"list":
            value = [entry for entry in value if not is_wake_up(conn, key, entry)]
        if value:
            keys[key] = (set(value) if kind == b"set" else value), conn.call("PTTL", key) > 0
    return keys


def is_wake_up(conn, key, entry):
    job_key = key.rpartition(b":")[0] + b":" + entry
    return entry.startswith(b"0:") and not conn.call("EXISTS", job_key)


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bullmq", "bullmq-5", "bullmq-3", "bull"])
def test_odd_names_cause_no_false_damage_or_lost_keys(conn, package, tmp_path):
    command = [
        tiers.program("node"),
        SUPPORT / "naming.mjs",
        str(conn.address.port),
        package,
    ]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as library:
        for seed in SEEDS:
            conn.call("FLUSHALL")
            queues = draw(seed, package)
            print(json.dumps(queues), file=library.stdin, flush=True)
            assert int(library.stdout.readline()) > 20
            bases = [f"bull:{queue['queue']}" for queue in queues]
            rebuilt = [f"{base}:{suffix}".encode() for base in bases for suffix in REBUILT]
            if package == "bull":  # it leaves the locks of jobs that were finished by hand
                rebuilt += [key for key in conn.call("KEYS", "*") if conn.call("PTTL", key) > 0]
            before = dump_keys(conn, rebuilt)

            report = check.check(conn, QUICK)
            assert report.problems == (), seed
            assert report.is_complete is True, seed
            assert sorted(queue.base for queue in report.queues) == sorted(bases), seed
            assert fix(conn, tmp_path / f"repair-{seed}", EVERY_FIX) == {}, seed
            assert dump_keys(conn, rebuilt) == before, seed

            export(conn, tmp_path / f"export-{seed}")
            conn.call("FLUSHALL")
            undo(conn, tmp_path / f"export-{seed}")
            assert dump_keys(conn, rebuilt) == before, seed
