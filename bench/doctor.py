"""Runs `doctor` at random points of generated applications whose incidents are known."""

import argparse
import json
import random
import subprocess
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests import tiers
from tests.support.servers import LOOPBACK, start_server

from sturdis.health.doctor.run import doctor

MIN_REPORTED_SHARE = 0.95
MAX_FALSE_SHARE = 0.02

FINDINGS_BY_INCIDENT = {
    "failing share": "jobs.failing",
    "outage": "jobs.failing",
    "outage with a backoff": "jobs.retrying",
    "growing": "queue.backlog",
    "growing in batches": "queue.backlog",
    "starved": "jobs.starved",
}
HEALTHY_KINDS = ("steady", "some failures", "some retries", "batches", "import", "polling")
BULLMQ_ONLY_KINDS = ("starved", "polling")

INCIDENTS_PER_SEED = 4
HEALTHY_PER_SEED = 8

CHECK_SECONDS = (100, 130)
"""By then, each backlog has a job that has waited for a minute."""

_CHECK_LOCK = threading.Semaphore(3)
"""Many checks at once would exceed the time limits of `doctor`."""


def generate_queue(rng: random.Random, kind: str, name: str) -> dict[str, Any]:
    """Return the plan of one queue for doctor.mjs."""
    pause = rng.uniform(15, 45)
    backoff = {"attempts": 5, "backoff": {"type": "fixed", "delay": 3_600_000}}
    slow = {"run_ms": 1000, "concurrency": 1}
    variants: dict[str, dict[str, Any]] = {
        "failing share": {"failure_share": rng.uniform(0.35, 0.9)},
        "outage": {"outage_at": rng.uniform(30, 85)},
        "outage with a backoff": {"outage_at": rng.uniform(30, 80), "options": backoff},
        "growing": {**slow, "batch_jobs": rng.randint(3, 6), "batch_seconds": 1},
        "growing in batches": {**slow, "batch_jobs": round(4 * pause), "batch_seconds": pause},
        "starved": {"first_jobs": 4, "prioritized_jobs": 8, "batch_jobs": 0, "concurrency": 0},
        "some failures": {"failure_share": rng.uniform(0.01, 0.05)},
        "some retries": {"failure_share": rng.uniform(0.02, 0.1), "options": backoff},
        "batches": {**slow, "batch_jobs": round(0.7 * pause), "batch_seconds": pause},
        "import": {**slow, "first_jobs": rng.randint(200, 1500), "batch_jobs": 0},
        "polling": {"polls": rng.randint(1, 3), "batch_seconds": 2},
    }
    plan: dict[str, Any] = {
        "name": name,
        "is_bull": kind not in BULLMQ_ONLY_KINDS and rng.random() < 1 / 2,
        "has_custom_ids": rng.random() < 1 / 5,
        "run_ms": rng.randint(5, 200),
        "concurrency": 3,
        "first_jobs": 1,
        "prioritized_jobs": 0,
        "batch_jobs": 1,
        "batch_seconds": rng.uniform(0.3, 1),
        "failure_share": 0,
        "outage_at": 1e9,
        "polls": 0,
        "options": {},
    } | variants.get(kind, {})
    retention = rng.choice(({}, {"removeOnComplete": True}, {"removeOnComplete": 20}))
    return plan | {"options": plan["options"] | retention}


def run_seed(seed: int) -> list[tuple[str, dict[str, Any], set[str]]]:
    """Return each queue's kind, its plan and the IDs of its findings."""
    rng = random.Random(seed)  # noqa: S311  no secret
    kinds = rng.choices([*FINDINGS_BY_INCIDENT], k=INCIDENTS_PER_SEED)
    kinds += rng.choices(HEALTHY_KINDS, k=HEALTHY_PER_SEED)
    plans = [generate_queue(rng, kind, f"queue-{n}") for n, kind in enumerate(kinds)]
    script = Path(__file__).with_suffix(".mjs")
    with tempfile.TemporaryDirectory() as folder, start_server(Path(folder) / "redis") as server:
        command = [tiers.program("node"), script, str(server.port), json.dumps(plans)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as application:
            try:
                assert application.stdout
                assert application.stdout.readline(), "the application has exited"
                # The incidents need real time to develop, and the check comes at a random point.
                time.sleep(rng.uniform(*CHECK_SECONDS))
                with _CHECK_LOCK:
                    findings = doctor(f"redis://{LOOPBACK}:{server.port}").found
            finally:
                application.kill()
    # The tests pin a BullMQ version with a known bug, so that finding is true of every queue.
    findings = [finding for finding in findings if finding.id != "bullmq.release"]
    return [
        (kind, plan, {finding.id for finding in findings if finding.queue == plan["name"]})
        for kind, plan in zip(kinds, plans, strict=True)
    ]


def run(*arguments: str) -> bool:
    """Print each wrong result and the totals, and return whether the goals are met."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=range(101, 121))
    parser.add_argument("--parallel", type=int, default=10)
    options = parser.parse_args(arguments)
    counts = Counter[str]()
    with ThreadPoolExecutor(options.parallel) as pool:
        for seed, queues in zip(options.seeds, pool.map(run_seed, options.seeds), strict=True):
            for kind, plan, ids in queues:
                expected = FINDINGS_BY_INCIDENT.get(kind)
                is_wrong = expected not in ids if expected else bool(ids)
                counts["incidents" if expected else "healthy"] += 1
                counts["missed" if expected else "false"] += is_wrong
                if is_wrong:
                    print(f"seed {seed}, {kind}: {sorted(ids)} for {json.dumps(plan)}")
    reported = counts["incidents"] - counts["missed"]
    print(f"incidents reported: {reported} of {counts['incidents']}")
    print(f"healthy queues with a finding: {counts['false']} of {counts['healthy']}")
    return (
        reported >= MIN_REPORTED_SHARE * counts["incidents"]
        and counts["false"] <= MAX_FALSE_SHARE * counts["healthy"]
    )
