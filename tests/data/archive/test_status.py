"""`archive status` with scheduled proofs, slow archivers and clocks, and its advice."""

import re
from contextlib import ExitStack
from pathlib import Path
from threading import Event

import pytest
from pyrage import x25519

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.data.archive.exports import export_creation, inventory
from sturdis.data.archive.exports.run import ContinuousExporter
from sturdis.data.archive.layout import RestoreTestResult
from sturdis.data.archive.notices import (
    InSync,
    MaintenanceFailed,
    ObjectsPruned,
    RestoreTestFinished,
)
from sturdis.data.archive.process import lease, schedule
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import status
from sturdis.data.archive.stream.writer.maintenance import MaintenancePolicy, MaintenanceRequest
from sturdis.data.restore import points, snapshot
from sturdis.data.restore.maintenance import run_maintenance
from sturdis.data.restore.plan import AtTime
from sturdis.data.restore.restore_testing import REQUIRED_ACL_RULES, run_restore_test
from sturdis.model.address import Address
from sturdis.model.target import TargetRequest
from tests.support.archives import (
    SETTINGS,
    archiving,
    end_with_clock_ahead,
    maintained,
    wait_until_stored,
)
from tests.support.backup_calls import list_chains
from tests.support.running import error_code, run_printed_command, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

embedded = pytest.mark.tier("embedded")

DAY_MS = 86_400_000


@pytest.fixture
def store(tmp_path):
    return open_store(str(tmp_path / "archive"))


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as started:
        yield started


def get_url(server, login=""):
    return f"redis://{login}{LOOPBACK}:{server.port}"


def get_problems(store, server):
    return "\n".join(status.status(str(store), TargetRequest(get_url(server))).problems)


def write(server, *args):
    server.call(*args)
    return wait_until_stored(server)


@pytest.mark.pure
def test_restore_test_is_overdue_after_two_intervals_despite_restarts():
    first = schedule.update_schedule(None, 86_400, DAY_MS)
    resumed = schedule.update_schedule(first, 86_400, 3 * DAY_MS)
    proof = RestoreTestResult(
        time_ms=2 * DAY_MS, position="", keys=0, jobs=0, queues=0, differences=()
    )
    assert (
        resumed.describe_problem(None, 3 * DAY_MS)
        == resumed.describe_problem(proof, 4 * DAY_MS)
        == ""
    )
    assert "overdue" in resumed.describe_problem(None, 4 * DAY_MS)
    assert "overdue" in resumed.describe_problem(proof, 5 * DAY_MS)
    assert schedule.update_schedule(resumed, None, 4 * DAY_MS) is None
    failed = resumed.with_failure("no rights", proof)
    assert "no rights" in failed.describe_problem(proof, 2 * DAY_MS)
    assert (
        failed.describe_problem(
            RestoreTestResult(
                time_ms=2 * DAY_MS + 1, position="", keys=0, jobs=0, queues=0, differences=()
            ),
            3 * DAY_MS,
        )
        == ""
    )


@pytest.mark.slow
@embedded
def test_status_fails_until_the_user_has_the_documented_permissions(server, store):
    manual = (Path(__file__).parents[3] / "docs/security.md").read_text()
    documented = re.search(r"Backup in replication mode \| `([^`]+)`", manual)[1].split()
    permissions = [rule for rule in documented if rule not in REQUIRED_ACL_RULES]
    server.call("ACL", "SETUSER", "backup", "on", ">secret", *permissions)
    login = get_url(server, "backup:secret@")
    with maintained(login, store, MaintenancePolicy(keep=0.1, every=0.5)) as next_notice:
        next_notice(InSync)
        for _round in range(2):
            write(server, "HSET", "bull:mails:meta", "opts.maxLenEvents", clock.now_ms())
            next_notice(MaintenanceFailed)
        assert "restore test cannot run" in get_problems(store, server)
        assert " ".join(REQUIRED_ACL_RULES) in get_problems(store, server)
        server.call("ACL", "SETUSER", "backup", *documented)
        assert next_notice(RestoreTestFinished, despite_failures=True).proof.differences == ()
        next_notice(ObjectsPruned)
        assert status.status(str(store), TargetRequest(login)).problems == ()
    assert server.info("stats")["sync_full"] == "1"


@pytest.mark.slow
@embedded
def test_status_fails_with_working_advice_if_no_server_is_installed(server, store, tmp_path):
    (tmp_path / "password").write_text("secret")
    server.call("ACL", "SETUSER", "backup", "on", ">secret", "+@all", "~*")
    args = (get_url(server, "backup@"), str(store), "--password-file", str(tmp_path / "password"))
    policy = MaintenancePolicy(every=0.5, server=str(tmp_path / "missing"))
    with maintained(get_url(server), store, policy) as next_notice:
        next_notice(MaintenanceFailed)
    with ExitStack() as stack:
        result = sturdis("archive", "status", str(store))
        assert result.returncode == 1
        assert "restore test cannot run" in result.stdout
        stack.enter_context(archiving(server, store, known=True)).next(InSync)
        assert get_problems(store, server) == "", "this archiver promises no proofs"
        output = result.stdout + sturdis("archive", "status", *args).stdout
        commands = set(re.findall(r"sturdis [^`;\n]*", output))
        assert len(commands) == 3
        for command in commands:
            run_printed_command(command)


@pytest.mark.slow
@embedded
def test_status_allows_for_the_backup_write_delay(server, store):
    every = status.MAX_STORE_DELAY_SECONDS + 2
    with archiving(server, store, every=every) as archiver:
        archiver.next(InSync)
        write(server, "SET", "first", 1)  # at once; the interval begins with it
        server.call("SET", "second", 1)
        assert get_problems(store, server) == ""
    assert lease.read(store).is_running is False


@pytest.mark.slow
@embedded
def test_counts_writes_after_snapshot_within_merged_object(server, store):
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        for number in range(4):
            if number == 2:
                snapshot.create_snapshot(str(store), None)
            end = write(server, "SET", number, 1)
        wait_until(
            lambda: segments.load_chains(store)[0].segments[-1].count == 4, "they are merged"
        )
        assert end - segments.read_end_position(store, segments.load_chains(store)[0]).offset in (
            0,
            14,
        )
        assert run_restore_test(TargetRequest(get_url(server)), str(store), None).differences == ()


@pytest.mark.slow
@embedded
def test_snapshots_continue_after_a_loss_and_pruning_keeps_it(server, store):
    server.call("MSET", *range(100))
    for _start in range(2):
        with archiving(server, store, known=True) as archiver:
            archiver.next(InSync)
            write(server, "INCR", "counter")
            outcome = run_maintenance(
                MaintenanceRequest(
                    str(store), Address(LOOPBACK, server.port), MaintenancePolicy(0.001)
                )
            )
            assert outcome.renewed
        server.call("FLUSHALL")
        server.call("DEBUG", "CHANGE-REPL-ID")
    (loss,) = status.status(str(store), None).losses
    assert loss.position == list_chains(str(store))[0].positions[1]


@embedded
def test_restore_time_uses_corrected_clock(server, store):
    def moment():
        now = clock.now_ms()
        wait_until(lambda: clock.now_ms() > now + 1, "the clock has advanced")
        return now + 1

    def resolve_time(time_ms):
        return points.resolve(store, segments.load_chains(store), AtTime(time_ms))

    with archiving(server, store) as archiver:
        archiver.next(InSync)
        before = moment()
        write(server, "SET", "first", 1)
    ahead_ms = end_with_clock_ahead(store)
    during = moment()
    assert "clock was ahead" in resolve_time(during).doubt, (
        "also with no later archiver to record it"
    )
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        write(server, "SET", "second", 1)
        after = moment()
        write(server, "FLUSHALL")
    assert resolve_time(before).point == AtTime(before)
    assert resolve_time(before).doubt == ""
    assert "clock was ahead" in resolve_time(during).doubt
    assert resolve_time(ahead_ms).point == AtTime(ahead_ms), (
        "a time that `list` printed keeps its meaning"
    )
    result = sturdis("restore", str(store), "--to", str(after), "--dry-run")
    assert result.stdout.startswith("2 keys will be restored")
    assert "clock was set back" in result.stderr
    assert "in the future" in status.status(str(store), None).notes[0]


@embedded
@pytest.mark.parametrize(
    ("state", "is_loss"), [("completed", False), ("failed", False), ("delayed", True)]
)
def test_with_exports_only_a_queue_with_unfinished_jobs_is_lost(state, is_loss, server, store):
    server.call("HSET", "bull:temporary:meta", "opts.maxLenEvents", 10000)
    server.call("HSET", "bull:temporary:1", "name", "a", "data", "{}", "opts", "{}", "timestamp", 1)
    server.call("ZADD", f"bull:temporary:{state}", 1, 1)
    server.call("SET", "bull:temporary:id", 1)
    assert export_creation.create_export(at_address(get_url(server)), store, DAY_MS).jobs == 1
    server.call("DEL", *server.call("KEYS", "bull:temporary:*"))
    assert bool(inventory.check_status(store, at_address(get_url(server))).problems) is is_loss


@pytest.mark.slow
@embedded
def test_export_status_fails_until_restore_test_passes(server, store, tmp_path):
    stop = Event()
    policy = MaintenancePolicy(server=str(tmp_path / "missing"))

    def notify(notice):
        if isinstance(notice, MaintenanceFailed):
            stop.set()

    ContinuousExporter(at_address(get_url(server)), store, notify, maintenance=policy).run(stop)
    (problem,) = inventory.check_status(store).problems
    assert "restore test cannot run" in problem
    run_printed_command(re.search(r"\n  (sturdis .*)", problem)[1])
    assert inventory.check_status(store).problems == ()


@embedded
def test_damaged_export_fails_status_until_the_next_export(server, store, tmp_path):
    server.call("HSET", "bull:mails:meta", "opts.maxLenEvents", 10000)
    server.call("HSET", "bull:mails:1", "name", "a", "data", "{}", "opts", "{}", "timestamp", 1)
    server.call("ZADD", "bull:mails:delayed", 1, 1)
    server.call("SET", "bull:mails:id", 1)
    export_creation.create_export(at_address(get_url(server)), store, DAY_MS)
    (path,) = (tmp_path / "archive").glob("exports/*.jsonl.zst")
    path.write_bytes(path.read_bytes()[:-5])
    args = ("restore", str(store), "--queue", "mails", "--to", "now", "--into", get_url(server))
    assert error_code(sturdis(*args, "--yes")) == "archive.damaged"
    assert "was found damaged" in inventory.check_status(store).problems[0]
    export_creation.create_export(at_address(get_url(server)), store, DAY_MS)
    assert inventory.check_status(store).problems == ()


@embedded
@pytest.mark.slow
@pytest.mark.xdist_group("waits three minutes")
@pytest.mark.thorough
def test_encrypted_backup_process_does_not_stop_a_plain_one(server, store, tmp_path):
    (tmp_path / "key").write_text(f"{x25519.Identity.generate()}\n")
    with archiving(server, store) as first:
        first.next(InSync)
        args = ("archive", "run", get_url(server), str(store), "--key-file", str(tmp_path / "key"))
        assert "[archive.other_writer]" in sturdis(*args).stderr
        write(server, "SET", "key", 1)
        assert first.error is None
        assert get_problems(store, server) == ""
