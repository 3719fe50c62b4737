"""Network faults: slow, unresponsive or cut connections, and client limits."""

import socket
import subprocess
import threading
import time

import pytest

from sturdis.access.local.clock import wait_for
from sturdis.access.redis.client import RedisConnection
from sturdis.drill.events import AddAcknowledged
from sturdis.drill.fault_options import ClientStorm, CutConnections, Partition, SlowLink
from sturdis.drill.faults import network
from sturdis.drill.faults.network import ConnectionOutcome, Firewall, ProxyFault, probe_connection
from sturdis.drill.faults.proxy import FaultInjectingProxy
from sturdis.drill.journal import Journal
from sturdis.drill.load.log import LedgerLog
from sturdis.drill.local.rig import RigConfig
from sturdis.drill.local.server import CLOCK
from sturdis.errors import DrillError, TargetError
from sturdis.model.address import Address
from tests.drill.rigs import faulty, figure, start_rig

pytestmark = pytest.mark.tier("embedded")

DELAY = 0.05


@pytest.fixture
def rig(tmp_path):
    with start_rig(tmp_path, RigConfig(server="embedded")) as test_rig:
        yield test_rig


@pytest.fixture
def proxy(rig):
    with FaultInjectingProxy(rig.address.port) as test_proxy:
        yield test_proxy


def connect_via(proxy, **options):
    return RedisConnection(Address("127.0.0.1", proxy.port), **options)


def test_proxy_forwards_bytes_unchanged(proxy):
    value = bytes(range(256)) * 40_000  # more than a socket holds
    with connect_via(proxy) as conn, connect_via(proxy) as other:
        assert conn.call("SET", "large", value) == b"OK"
        assert other.call("GET", "large") == value


def test_latency_applies_in_both_directions(proxy):
    with connect_via(proxy) as conn:
        proxy.delay = DELAY
        began = time.monotonic()
        conn.call("PING")
        assert time.monotonic() - began > 1.8 * DELAY


def test_command_runs_although_its_reply_is_dropped(rig, proxy):
    conn = connect_via(proxy)
    proxy.drop_replies()
    conn.send(("INCR", "n"))
    assert wait_for(lambda: rig.call("GET", "n") == b"1", 5)
    assert wait_for(lambda: proxy.swallowed > 0, 5)
    proxy.reset_connections()
    with pytest.raises(TargetError):
        conn.receive()
    assert proxy.cut_off == 1
    with connect_via(proxy) as new_conn:
        assert new_conn.call("GET", "n") == b"1"


def test_closing_one_side_closes_the_other(rig, proxy):
    with connect_via(proxy) as conn:
        named = conn.call("CLIENT", "ID")
        assert rig.call("CLIENT", "KILL", "ID", str(named)) == 1
        with pytest.raises(TargetError):
            conn.call("PING")
    before = int(rig.info()["connected_clients"])
    connect_via(proxy).close()
    assert wait_for(lambda: int(rig.info()["connected_clients"]) <= before, 5)


def test_proxy_works_again_after_a_server_restart(rig, proxy):
    rig.kill(1)
    with pytest.raises(TargetError):
        connect_via(proxy)
    rig.start()
    with connect_via(proxy) as conn:
        assert conn.call("PING") == b"PONG"


def test_injects_latency_and_disconnects(tmp_path):
    for name, options in (("slow", SlowLink(seconds=0)), ("cut", CutConnections(cuts=1))):
        with faulty(tmp_path / name, options, "embedded") as fault:
            assert isinstance(fault, ProxyFault)
            stop = threading.Event()
            asking = threading.Thread(target=ask, args=(fault.entry, stop))
            asking.start()
            fault.inject(1)
            fault.undo(1, 5)
            stop.set()
            asking.join()
            assert fault.figures()["unmet"] == 0


def ask(address, stop):
    while not stop.is_set():
        try:
            with RedisConnection(address) as conn:
                conn.call("INCR", "n")
        except TargetError:
            continue


@pytest.mark.tier("firewall")
def test_undo_journal_removes_packet_drop_rules(tmp_path):
    with start_rig(tmp_path / "one", RigConfig(server="embedded")) as rig:
        journal = Journal(tmp_path)
        wall = Firewall(rig.address.port, journal)
        wall.block()
        with pytest.raises(TargetError):
            RedisConnection(rig.address, reply_seconds=0.2)
        assert wall.count_dropped_packets() > 0
        assert wall.name in list_nft_tables()
        journal.close()  # as `sturdis drill undo` does it
        assert wall.name not in list_nft_tables()
        assert rig.call("PING") == b"PONG"


@pytest.mark.tier("firewall")
def test_reports_kernel_error_for_a_rejected_rule(tmp_path):
    with Journal(tmp_path) as journal, pytest.raises(DrillError) as exc_info:
        Firewall(70_000, journal).block()
    assert exc_info.value.code == "drill.lacking"
    assert "70000" in exc_info.value.why


@pytest.mark.tier("firewall")
def test_partition_is_injected_and_cleaned_up(tmp_path):
    before = list_nft_tables()
    with faulty(tmp_path, Partition(seconds=0.3), "embedded") as fault:
        asking = threading.Thread(target=fault.rig.info)
        asking.start()
        fault.inject(1)
        asking.join()
        fault.undo(1, 10)
        assert fault.rig.call("PING") == b"PONG"
    assert list_nft_tables() == before
    assert not network.check_firewall_support()


@pytest.mark.parametrize(
    ("sent", "ends", "expected"),
    [
        (b"+PONG\r\n", False, ConnectionOutcome.ACCEPTED),
        (b"-ERR max number of clients reached\r\n", True, ConnectionOutcome.REFUSED),
        (b"", True, ConnectionOutcome.RESET),
        (b"", False, ConnectionOutcome.SILENT),
    ],
)
def test_timeout_is_not_counted_as_a_refusal(sent, ends, expected):
    client, server = socket.socketpair()
    with client, server:
        client.settimeout(0.05)
        server.sendall(sent)
        if ends:
            server.shutdown(socket.SHUT_WR)
        assert probe_connection(client) is expected


def list_nft_tables():
    result = subprocess.run(["nft", "list", "tables"], capture_output=True, text=True, check=True)
    return result.stdout


@pytest.mark.tier("prlimit")
def test_connection_storm_is_rejected_and_existing_clients_continue(tmp_path):
    storm = ClientStorm(files=64, more=5, seconds=0)
    with faulty(tmp_path, storm, "embedded") as fault, RedisConnection(fault.rig.address) as before:
        fault.inject(1)
        assert before.call("INCR", "n") == 1
        with pytest.raises(TargetError):
            fault.rig.call("PING")
        fault.undo(1, 10)
        assert fault.rig.call("GET", "n") == b"1"
        assert figure(fault, "unmet") == 0
        turned_away = figure(fault, "refused_connections") + figure(fault, "reset_connections")
        assert figure(fault, "rejected_connections") >= turned_away == 5
        assert figure(fault, "silent_connections") == 0


@pytest.mark.slow
@pytest.mark.parametrize(("in_storm", "unserved"), [(True, 0), (False, 1)])
@pytest.mark.tier("prlimit")
def test_detects_connection_storm_starving_existing_clients(tmp_path, in_storm, unserved):
    storm = ClientStorm(files=64, more=5, seconds=0.2)
    with faulty(tmp_path, storm, "embedded") as fault:
        with LedgerLog(tmp_path, "load") as log:
            log.append(AddAcknowledged(CLOCK.now() + in_storm * 60_000, "uuid", "1"))
        fault.inject(1)
        fault.undo(1, 10)
        assert figure(fault, "unserved") == unserved


@pytest.mark.slow
@pytest.mark.tier("prlimit")
def test_storm_distinguishes_a_hang_from_a_refusal(tmp_path):
    storm = ClientStorm(files=64, more=5, seconds=0)
    with faulty(tmp_path, storm, "embedded") as fault:
        entry = fault.rig.freeze()
        fault.inject(1)
        fault.rig.journal.undo(entry)
        fault.undo(1, 10)
        assert figure(fault, "refused_connections") == 0
        assert figure(fault, "silent_connections") == 1
