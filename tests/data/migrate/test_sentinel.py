"""Migration into a local Sentinel deployment."""

import json
import signal
import subprocess

import pytest

from sturdis.access.local import binaries
from sturdis.access.redis.client import Link
from sturdis.access.redis.sentinels import fields
from sturdis.data.migrate import run
from sturdis.data.migrate.sentinels import DOWN_AFTER, SUSPENDED_MS
from sturdis.drill.events import Done
from sturdis.drill.ledger import Fate
from sturdis.model.address import Address
from sturdis.model.render import sentinel_conf
from sturdis.model.replies import parts
from sturdis.model.spec.failover import Failover
from tests.support.loads import account, drain, events_in, load, unpromised, wait_for_events
from tests.support.moves import AT_ONCE, Service, url
from tests.support.running import STURDIS, sturdis
from tests.support.sentinels import deployment
from tests.support.servers import LOOPBACK, PATIENCE, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

USUAL = sentinel_conf.down_after(Failover().longest_script_seconds)


@pytest.fixture
def servers(tmp_path):
    """Give a server without a password, and a deployment."""
    with (
        deployment(tmp_path / "data", "--server", binaries.find_embedded()) as group,
        start_server(tmp_path / "old", *AT_ONCE) as old,
    ):
        yield old, group


def down_after(group):
    values = set()
    for sentinel in group.sentinels.addresses:
        with Link(group.with_password(sentinel)) as conn:
            master = fields(conn.call("SENTINEL", "MASTER", group.sentinels.master_name))
            values.add(int(master[DOWN_AFTER]))
    return values


def replicas(group):
    info = group.info("replication")
    ports = (int(parts(info[f"slave{number}"])["port"]) for number in range(2))
    return [group.with_password(Address(LOOPBACK, port)) for port in ports]


@pytest.mark.slow
def test_no_job_is_lost_under_load_nor_by_a_failover_afterwards(servers, tmp_path):
    (old, group), log = servers, tmp_path / "log"
    sentinel = str(group.sentinels.addresses[1])
    with (
        Service(old) as service,
        load(group.with_password(service.address), log, "python", rate=50.0) as jobs,
    ):
        wait_for_events(log, Done, 50)
        moved = run.migrate(url(old), sentinel, agree=bool, clients_of=service, grace=3)
        assert (moved.done, moved.plan.survey.uses_copy) == (True, False)
        for replica in replicas(group):
            assert json.loads(group.call("GET", "sturdis:migrate", at=replica))["turn"] == 1
        wait_for_events(log, Done, events_in(log, Done) + 50)
        jobs.stop_adding()
        jobs.wait_until_added(PATIENCE)
        drain(group.master)
        jobs.end()
    assert down_after(group) == {USUAL}
    with Link(group.master) as conn:
        assert conn.call("CONFIG", "GET", "masterauth")[1] == group.password.encode()
    group.signal(signal.SIGKILL)
    group.wait_for_promotion()
    accounting = account(group.master, log)
    assert not unpromised(log)
    assert accounting.outcome_counts == {Fate.PROCESSED: accounting.asked}
    assert (accounting.duplicates, accounting.done_twice) == ({}, 0)
    confirmed = sturdis("migrate", "--from", url(old), *moved.plan.to, "--confirm", "--yes")
    assert confirmed.returncode == 0, confirmed.stderr


@pytest.mark.slow
def test_killed_run_rolls_back_and_copy_works_both_ways(servers):
    old, group = servers
    command = ("migrate", "--from", url(old), "--to", str(group.master), "--yes")
    with Link(Address(LOOPBACK, old.port)) as client:
        client.call("SET", "before", 1)
        with subprocess.Popen((*STURDIS, *command), stderr=subprocess.DEVNULL) as process:
            wait_until(lambda: group.call("GET", "before") == "1", "the data has arrived")
            process.kill()
    assert down_after(group) == {USUAL + SUSPENDED_MS}
    back = sturdis(*command, "--abort")
    assert back.returncode == 0, back.stderr
    assert group.info("replication")["role"] == "master"
    assert down_after(group) == {USUAL}

    assert group.call("FLUSHALL") == "OK"
    there = sturdis(*command, "--copy")
    assert f"the master of {group.sentinels.master_name} (from the command line)" in there.stderr
    assert [group.call("GET", "before", at=replica) for replica in replicas(group)] == ["1", "1"]
    group.call("SET", "since", 1)
    assert "--abort --copy" in sturdis(*command, "--abort").stderr
    back = sturdis(*command, "--abort", "--copy")
    assert back.returncode == 0
    assert "is read-only" not in back.stdout
    assert "warning: cannot make " in back.stdout
    assert old.call("MGET", "before", "since") == (b"1", b"1")
