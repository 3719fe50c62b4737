"""`doctor` identifies clients by their role, and by what they send."""

import json
import subprocess

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.facts import SlowCommand
from tests import tiers
from tests.support.faults import url_of
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    NAME,
    WORKER,
    client,
    get_diagnosis_ids,
    get_notes,
    get_only_diagnosis,
    make_load,
    make_running_server,
    queue,
)
from tests.support.running import sturdis
from tests.support.servers import start_server, wait_until

LIMITED_WORKER = """
const Queue = require('bull');
const queue = new Queue('mails', process.argv[1], { limiter: { max: 1, duration: 60000 } });
queue.process(async () => {});
for (let count = 0; count < 4; count++) queue.add({});
"""


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
@pytest.mark.tier("embedded")
def test_counts_a_bull_worker_once_and_mentions_its_limiter(tmp_path):
    with start_server(tmp_path / "data") as server:
        command = [tiers.program("node"), "-e", LIMITED_WORKER, url_of(server)]
        with subprocess.Popen(command, cwd=tiers.ROOT / "tests/bullmq") as worker:
            try:
                wait_until(lambda: server.call("ZCARD", "bull:mails:delayed") == 3, "limited jobs")
                report = json.loads(sturdis("doctor", url_of(server), "--json").stdout)
                detail = sturdis("queues", "show", url_of(server), "mails").stdout
            finally:
                worker.kill()
    assert report["queues"][0]["workers"] == 1
    assert "1 worker connected" in detail
    assert "the rate limiter has moved 3 jobs" in str(report["notes"])


@pytest.mark.pure
def test_groups_connections_by_role_and_queue():
    listeners = [client(f"{NAME}:qe", command="xread", flags="b")] * 7
    clients = [WORKER, *listeners, *[client(idle=99, command="evalsha")] * 100]
    producers, *others = get_only_diagnosis(
        make_running_server(clients=clients)
    ).explanation.listing
    assert producers.startswith("100 connections: probably a Queue")
    assert others == [
        "7 connections: QueueEvents of bull:mails",
        "1 connection: Worker of bull:mails",
    ]


def make_server(load):
    queues = queue(HEALTHY_SAMPLE, replace(HEALTHY_SAMPLE, next_jobs=("8",)))
    return make_running_server(queues=queues, clients=[WORKER], load=load)


@pytest.mark.pure
def test_rules_out_drain_delay_without_blocking_reads():
    finding = get_only_diagnosis(make_server(make_load(0.3, "rpoplpush")))
    assert "getNextJob()" in finding.do
    assert "drainDelay" not in finding.why + finding.do


@pytest.mark.pure
@pytest.mark.parametrize(("calls", "ids"), [(2, []), (12, ["load.costly"])])
def test_reports_a_get_jobs_loop_below_the_busy_threshold(calls, ids):
    slow = [SlowCommand(1, 0.03, "evalsha", "bull:mails:", "10.0.0.7", "getJobs()")] * calls
    assert get_diagnosis_ids(make_server(replace(make_load(0.2), slow=slow))) == ids


@pytest.mark.pure
def test_mentions_a_client_that_reads_many_jobs_one_by_one():
    load = replace(make_load(0.01, "hgetall"), seconds=0.25)
    assert "getJobs()" in str(get_notes(make_server(load)))
