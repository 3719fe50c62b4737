"""`queues show` accounts for every attempt that real BullMQ workers made."""

import json
import random
import re
import subprocess
import sys
from collections import Counter
from itertools import chain

import pytest

from tests import tiers
from tests.support import SUPPORT
from tests.support.faults import url_of
from tests.support.servers import start_server

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]


def generate_plans(rng):
    plans = [["stalled", "completed"], ["never_started", "completed"]]
    for _ in range(30):
        repeated, last = rng.choice(
            [("retried", "completed"), ("retried", "failed"), ("postponed", "completed")]
        )
        plans.append([*[repeated] * rng.randrange(4), last])
    return plans


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bullmq-4", "bullmq-5", "bullmq"])
def test_outcomes_match_what_the_processor_did(tmp_path, package):
    plans = generate_plans(random.Random(package))  # noqa: S311
    expected = Counter(chain(*plans))
    with start_server(tmp_path) as server:
        script = [tiers.program("node"), SUPPORT / "attempts.mjs", str(server.port)]
        subprocess.run([*script, package, json.dumps(plans)], check=True)
        show = [sys.executable, "-m", "sturdis", "queues", "show", url_of(server), "mails"]
        summary = json.loads(subprocess.check_output([*show, "--json"]))["attempts"]
        text = subprocess.check_output(show, text=True)

    outcomes = summary["outcomes"]
    assert Counter({name: row["attempts"] for name, row in outcomes.items()}) == expected
    for name in expected.keys() - {"never_started"}:
        assert outcomes[name]["worker_seconds"] >= 0.018 * expected[name]
    assert summary["starts_per_finished_job"] == expected.total() / len(plans)
    assert re.search(rf"failed and retried +{expected['retried']} ", text)
