"""Migration into a local Sentinel deployment."""

import json
import signal
import subprocess

import pytest

from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.sentinels import parse_fields
from sturdis.data.migrate import run
from sturdis.data.migrate.sentinels import DOWN_AFTER_SETTING, SUSPEND_OFFSET_MS
from sturdis.drill.events import JobProcessed
from sturdis.drill.ledger import JobOutcome
from sturdis.model.address import Address
from sturdis.model.render import sentinel_conf
from sturdis.model.replies import parse_subfields
from sturdis.model.spec.failover import Failover
from tests.support.loads import (
    account,
    count_events,
    drain,
    get_unacknowledged_adds,
    load,
    wait_for_events,
)
from tests.support.moves import NO_SYNC_DELAY, Service, url
from tests.support.running import STURDIS, sturdis
from tests.support.sentinels import deployment
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

USUAL = sentinel_conf.compute_down_after_ms(Failover().longest_script_seconds)


@pytest.fixture
def servers(tmp_path):
    """Give a server without a password, and a deployment."""
    with (
        deployment(tmp_path / "data", "--server", binaries.find_embedded()) as group,
        start_server(tmp_path / "old", *NO_SYNC_DELAY) as old,
    ):
        yield old, group


def read_down_after(group):
    values = set()
    for sentinel in group.sentinels.addresses:
        with RedisConnection(group.with_password(sentinel)) as conn:
            master = parse_fields(conn.call("SENTINEL", "MASTER", group.sentinels.master_name))
            values.add(int(master[DOWN_AFTER_SETTING]))
    return values


def list_replicas(group):
    info = group.info("replication")
    ports = (int(parse_subfields(info[f"slave{number}"])["port"]) for number in range(2))
    return [group.with_password(Address(LOOPBACK, port)) for port in ports]


@pytest.mark.slow
def test_no_job_is_lost_under_load_nor_by_a_failover_afterwards(servers, tmp_path):
    (old, group) = servers
    log = tmp_path / "log"
    sentinel = str(group.sentinels.addresses[1])
    with (
        Service(old) as service,
        load(group.with_password(service.address), log, "python", rate=50.0) as jobs,
    ):
        wait_for_events(log, JobProcessed, 50)
        moved = run.migrate(url(old), sentinel, confirm=bool, clients_of=service, grace=3)
        assert moved.is_applied is True
        assert moved.plan.survey.uses_copy is False
        for replica in list_replicas(group):
            assert json.loads(group.call("GET", "sturdis:migrate", at=replica))["turn"] == 1
        wait_for_events(log, JobProcessed, count_events(log, JobProcessed) + 50)
        jobs.stop_adding()
        jobs.wait_until_added(WAIT_TIMEOUT_SECONDS)
        drain(group.master)
        jobs.end()
    assert read_down_after(group) == {USUAL}
    with RedisConnection(group.master) as conn:
        assert conn.call("CONFIG", "GET", "masterauth")[1] == group.password.encode()
    group.signal(signal.SIGKILL)
    group.wait_for_promotion()
    accounting = account(group.master, log)
    assert not get_unacknowledged_adds(log)
    assert accounting.outcome_counts == {JobOutcome.PROCESSED: accounting.asked}
    assert accounting.duplicates == {}
    assert accounting.done_twice == 0
    confirmed = sturdis("migrate", "--from", url(old), *moved.plan.to, "--confirm", "--yes")
    assert confirmed.returncode == 0, confirmed.stderr


@pytest.mark.slow
def test_killed_run_rolls_back_and_copy_works_both_ways(servers):
    old, group = servers
    command = ("migrate", "--from", url(old), "--to", str(group.master), "--yes")
    with RedisConnection(Address(LOOPBACK, old.port)) as client:
        client.call("SET", "before", 1)
        with subprocess.Popen((*STURDIS, *command), stderr=subprocess.DEVNULL) as process:
            wait_until(lambda: group.call("GET", "before") == "1", "the data has arrived")
            process.kill()
    assert read_down_after(group) == {USUAL + SUSPEND_OFFSET_MS}
    back = sturdis(*command, "--abort")
    assert back.returncode == 0, back.stderr
    assert group.info("replication")["role"] == "master"
    assert read_down_after(group) == {USUAL}

    assert group.call("FLUSHALL") == "OK"
    there = sturdis(*command, "--copy")
    assert f"the master of {group.sentinels.master_name} (from the command line)" in there.stderr
    assert [group.call("GET", "before", at=replica) for replica in list_replicas(group)] == [
        "1",
        "1",
    ]
    group.call("SET", "since", 1)
    assert "--abort --copy" in sturdis(*command, "--abort").stderr
    back = sturdis(*command, "--abort", "--copy")
    assert back.returncode == 0
    assert "is read-only" not in back.stdout
    assert "warning: cannot make " in back.stdout
    assert old.call("MGET", "before", "since") == (b"1", b"1")
