"""Distance does not change what doctor finds, and a queue that was not fully checked is not ok."""

import random
import re

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.cli.doctor.diagnoses import result_to_dict
from sturdis.health.doctor.observe.key_check import DEFAULT_CHECK_BUDGET
from sturdis.health.doctor.observe.routine import DoctorSession
from sturdis.health.doctor.run import doctor
from sturdis.health.doctor.selection import filter_by_queues
from sturdis.model.address import Address
from sturdis.queues.check.database import CheckBudget
from sturdis.queues.check.run import check
from tests.support.answers import render_output
from tests.support.bad_links import LatencyProxy
from tests.support.examining import diagnose_target
from tests.support.faults import url_of
from tests.support.servers import LOOPBACK, start_server
from tests.support.watching import make_idle_queue

pytestmark = pytest.mark.tier("embedded")

FAR_FUTURE = 4096 * 4_000_000_000_000


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path) as started:
        yield started


@pytest.fixture
def conn(server):
    with RedisConnection(Address(LOOPBACK, server.port)) as opened:
        yield opened


def add_fault(conn, queue, finding_id):
    key = f"bull:{queue}:"
    if finding_id == "jobs.missing":
        conn.call("ZADD", f"{key}delayed", FAR_FUTURE, "gone")
    else:
        conn.call("HSET", f"{key}parent", "name", "report", "opts", "{}", "timestamp", 1)
        conn.call("ZADD", f"{key}waiting-children", 1, "parent")
        conn.call("SADD", f"{key}parent:dependencies", f"{key}child")


def list_faults(result):
    findings = (finding for finding in result.found if finding.queue and finding.is_active_problem)
    return {finding.queue: finding.id for finding in findings}


@pytest.mark.slow
@pytest.mark.parametrize(("queue_count", "latency_ms"), [(25, 100), (150, 40)])
def test_finds_faults_in_all_queues_with_latency(server, conn, queue_count, latency_ms):
    rng = random.Random(queue_count)  # noqa: S311
    names = [f"queue-{number}" for number in range(queue_count)]
    for name in names:
        make_idle_queue(conn, name, rng.randint(2, 20))
    faults = {name: rng.choice(("jobs.missing", "flows.stuck")) for name in rng.sample(names, 8)}
    for name, finding_id in faults.items():
        add_fault(conn, name, finding_id)

    with LatencyProxy(server.port, latency_ms) as proxy:
        result = diagnose_target(f"redis://{LOOPBACK}:{proxy.port}")

    assert list_faults(result) == faults
    assert result_to_dict(result)["partly_checked"] == []


def test_round_trips_of_a_check_do_not_grow_with_each_damaged_queue(conn):
    def count_round_trips(queue_count):
        conn.call("FLUSHALL")
        for number in range(queue_count):
            make_idle_queue(conn, f"queue-{number}", 5)
            add_fault(conn, f"queue-{number}", "jobs.missing")
            add_fault(conn, f"queue-{number}", "flows.stuck")
        before = conn.round_trips
        assert len(check(conn, CheckBudget(settle_seconds=0)).problems) == 2 * queue_count
        return conn.round_trips - before

    assert count_round_trips(40) < 1.5 * count_round_trips(2)


@pytest.mark.slow
def test_sampled_queue_is_not_reported_ok_until_fully_checked(server, conn):
    make_idle_queue(conn, "mails", 10)
    make_idle_queue(conn, "reports", 10)
    # These keys share the queues' prefix, so a scan cannot skip them.
    script = "for n = 1, tonumber(ARGV[1]) do redis.call('SET', 'bull:cache-' .. n, n) end"
    server.call("EVAL", script, 0, 2 * DEFAULT_CHECK_BUDGET.keys)

    result = diagnose_target(server)
    assert "2 of 2 queues were only partly checked" in render_output(result).splitlines()[0]
    assert re.search(r"(?m)^mails +partly checked ", render_output(result))
    assert sorted(result_to_dict(result)["partly_checked"]) == ["bull:mails", "bull:reports"]

    session = DoctorSession(repeats=False, queue_names=["mails"])
    result = filter_by_queues(doctor(url_of(server), routine=session), ["mails"])
    assert re.search(r"(?m)^mails +ok ", render_output(result))
    assert result_to_dict(result)["partly_checked"] == []
