"""`sturdis repair`: what it keeps, shows and proves, on every server of the matrix."""

import re
import shutil
from pathlib import Path

import pytest

from sturdis.data.repair import run
from sturdis.data.repair.snapshots import BaseState
from sturdis.data.repair.units import iter_commands
from tests.data.repair.mails import SELECT, add, complete, fetch, flip_bit, unit
from tests.support import damaged
from tests.support.append_only import command
from tests.support.damaged import BASE, HEAD, INCREMENT, LOST, MANIFEST, PARTS, REST, WHOLE
from tests.support.running import SERVERS, run_local_server, sturdis
from tests.support.servers import Server, start_server, wait_until

ADDED = [command.words for command in iter_commands(add(1), 0, len(add(1)))][1:-1]
"""What BullMQ writes when a job is added."""

ONE = SERVERS[3:]
"""The embedded server: where one is enough."""


def list_copies(path: Path) -> list[Path]:
    return sorted(path.parent.glob(f"{path.name}.before-repair-*"))


def rewrite(life: Server) -> None:
    """Rewrite its file to the end: the child outlives a killed server, with files of it open."""
    life.call("BGREWRITEAOF")
    wait_until(lambda: life.info("persistence")["aof_rewrite_in_progress"] == "0", "the rewrite")


@pytest.mark.parametrize("server", SERVERS)
def test_keeps_units_after_damage_with_consistent_job_states(server, tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", server)
    before = damaged.read_files(data)
    result = damaged.repair(data, server)
    assert result.is_applied
    assert result.plan.before == {"bull:mails": {"wait": 6}}
    assert result.plan.after == {"bull:mails": {"active": 1, "completed": 2, "wait": 4}}
    assert damaged.read_files(list_copies(data)[0]) == before
    with start_server(data, "--appendonly", "yes", server=server) as life:
        assert life.call("LRANGE", "bull:mails:wait", 0, -1) == (b"7", b"6", b"5", b"4")
        assert life.call("LRANGE", "bull:mails:active", 0, -1) == (b"3",)
        assert life.call("ZRANGE", "bull:mails:completed", 0, -1) == (b"1", b"2")
        assert life.call("HGET", "bull:mails:7", "data") == b"{}"
        assert life.call("INCR", "bull:mails:id") == 1_000_008
    with start_server(data, "--appendonly", "yes", server=server) as life:
        assert life.call("GET", "bull:mails:id") == b"1000008", "what is written later is kept"


def write_base(path: Path, server: str, *, keys: int = 300) -> Path:
    """Make a folder whose base holds keys, and return the base."""
    damaged.make_data_dir(path, server, b"")
    with start_server(path, "--appendonly", "yes", server=server) as life:
        life.call_all(("SET", f"key{number}", f"value {number} " * 9) for number in range(keys))
        rewrite(life)
        life.call("SET", "since", "1")
        life.kill()
    (path / "server.log").unlink()
    (base,) = (path / PARTS).glob("*.base.rdb")
    return base


@pytest.mark.slow
@pytest.mark.parametrize("server", ONE)
def test_corrects_one_wrong_command_byte(server, tmp_path):
    data = damaged.make_data_dir(tmp_path / "data", server, flip_bit(WHOLE, len(HEAD) + 20))
    plan = damaged.repair(data, server).plan
    assert plan.after["bull:mails"] == {"active": 1, "completed": 2, "wait": 4}
    assert plan.files[1].corrected == 1
    assert plan.losses.jobs == {}


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_corrects_one_wrong_base_bit(server, tmp_path):
    base = write_base(tmp_path / "data", server)
    content = base.read_bytes()
    base.write_bytes(flip_bit(content, len(content) // 2))
    plan = damaged.repair(tmp_path / "data", server).plan
    assert plan.base == BaseState.CORRECTED
    assert plan.keys_after == {0: 301}
    assert damaged.repair(tmp_path / "data", server).plan.is_needed is False


@pytest.mark.parametrize("server", ONE)
def test_keeps_records_around_base_damage_and_reports_the_loss(server, tmp_path):
    base = write_base(tmp_path / "data", server)
    content = base.read_bytes()
    middle = len(content) // 2
    base.write_bytes(content[:middle] + bytes(512) + content[middle + 512 :])
    report = damaged.run_repair_json(tmp_path / "data", "--yes")
    lost = report["lost"]["keys_of_base"]["0"]
    assert report["base"] == "salvaged"
    assert 0 < lost < 40
    with start_server(tmp_path / "data", "--appendonly", "yes", server=server) as life:
        assert life.call("DBSIZE") == 301 - lost


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_commands_after_a_legacy_rdb_belong_to_the_base(server, tmp_path):
    data = tmp_path / "data"
    base = write_base(data, server)
    first = data / PARTS / "appendonly.aof"
    first.write_bytes(base.read_bytes() + SELECT + command(b"SET", b"behind", b"1"))
    base.unlink()
    text = (data / MANIFEST).read_text()
    (data / MANIFEST).write_text(f"file appendonly.aof seq 1 type b\n{text.partition(chr(10))[2]}")
    before = damaged.read_files(data)
    assert damaged.repair(data, server).plan.is_needed is False
    assert damaged.read_files(data) == before
    with first.open("ab") as file:
        file.write(b"*3\r\n$3\r\nSET\r\n\xff\xff\xff\xff" + command(b"SET", b"last", b"1"))
    assert damaged.repair(data, server).plan.keys_after == {0: 303}
    with start_server(data, "--appendonly", "yes", server=server) as life:
        assert life.call("DBSIZE") == 303


@pytest.mark.parametrize("server", ONE)
def test_copy_made_during_a_rewrite_keeps_all_data(server, tmp_path):
    data = tmp_path / "data"
    write_base(data, server)
    old = damaged.read_files(data)
    with start_server(data, "--appendonly", "yes", server=server) as life:
        rewrite(life)
        life.kill()
    manifest = (data / MANIFEST).read_bytes()
    shutil.rmtree(data)
    (data / PARTS).mkdir(parents=True)
    for name, content in old.items():
        (data / name).write_bytes(content)
    (data / MANIFEST).write_bytes(manifest)
    assert damaged.repair(data, server).plan.keys_after == {0: 301}


@pytest.mark.parametrize("server", ONE)
def test_keys_only_named_like_a_queue_are_unchanged(server, tmp_path):
    keys = (
        command(b"SET", b"cart:42:id", b"17")
        + command(b"HSET", b"cart:42:7", b"data", b"apples")
        + command(b"RPUSH", b"cart:wait", b"7", b"8")
    )
    broken = b"*3\r\n$3\r\nSET\r\n\xff\xff\xff"
    data = damaged.make_data_dir(tmp_path / "data", server, SELECT + broken + keys)
    plan = damaged.repair(data, server).plan
    assert plan.resolutions == ()
    with start_server(data, "--appendonly", "yes", server=server) as life:
        assert life.call("GET", "cart:42:id") == b"17"
        assert life.call("LRANGE", "cart:wait", 0, -1) == (b"7", b"8")
        assert life.call("DBSIZE") == 3


@pytest.mark.slow
@pytest.mark.parametrize("server", ONE)
def test_plan_for_many_queues_is_abbreviated(server, tmp_path):
    queues = [
        unit(*(command(*(word.replace(b"mails", b"q%d" % n) for word in args)) for args in ADDED))
        for n in range(200)
    ]
    broken = b"*3\r\n$3\r\nSET\r\n\xff\xff\xff"
    text = SELECT + b"".join(queues[:100]) + broken + b"".join(queues[100:])
    data = damaged.make_data_dir(tmp_path / "data", server, text)
    result = sturdis("repair", str(data), "--dry-run")
    assert len(result.stdout.splitlines()) < 30, result.stdout
    assert "in 200 queues" in result.stdout


@pytest.mark.parametrize("server", ONE)
def test_rebuilds_lost_manifest(server, tmp_path):
    data = damaged.make_data_dir(tmp_path / "data", server)
    (data / MANIFEST).unlink()
    assert "is missing" in damaged.run_repair_json(data, "--yes")["manifest"]
    with start_server(data, "--appendonly", "yes", server=server) as life:
        assert life.call("ZCARD", "bull:mails:completed") == 2


@pytest.mark.slow
@pytest.mark.parametrize("server", ONE)
def test_reports_lost_base(server, tmp_path):
    data = damaged.make_data_dir(tmp_path / "data", server)
    (data / BASE).unlink()
    assert damaged.run_repair_json(data, "--yes")["base"] == "lost"
    with start_server(data, "--appendonly", "yes", server=server) as life:
        assert life.call("ZCARD", "bull:mails:completed") == 2


@pytest.mark.parametrize("server", ONE)
def test_repairs_torn_earlier_increment(server, tmp_path):
    data = damaged.make_data_dir(tmp_path / "data", server, HEAD + LOST[:-4])
    second = "appendonly.aof.2.incr.aof"
    (data / PARTS / second).write_bytes(HEAD[:23] + REST)
    with (data / MANIFEST).open("a") as file:
        file.write(f"file {second} seq 2 type i\n")
    plan = damaged.repair(data, server).plan
    assert plan.after["bull:mails"] == {"active": 1, "completed": 2, "wait": 4}


@pytest.mark.parametrize("server", ONE)
def test_increments_after_a_damaged_one_stay_separate_files(server, tmp_path):
    data = damaged.make_data_dir(
        tmp_path / "data", server, SELECT + command(b"SET", b"a", b"1") + b"X"
    )
    for number, key in ((2, b"b"), (3, b"c"), (4, b"d")):
        name = f"appendonly.aof.{number}.incr.aof"
        (data / PARTS / name).write_bytes(SELECT + command(b"SET", key, b"1"))
        with (data / MANIFEST).open("a") as file:
            file.write(f"file {name} seq {number} type i\n")
    damaged.repair(data, server)
    assert not [path for path in data.rglob("*") if path.is_symlink()]
    with start_server(data, "--appendonly", "yes", server=server) as life:
        assert life.call("DBSIZE") == 4


@pytest.mark.parametrize("server", ONE)
def test_intact_directory_is_untouched(server, tmp_path):
    data = damaged.make_data_dir(tmp_path / "data", server)
    before = {path: path.stat() for path in data.rglob("*") if path.is_file()}
    result = sturdis("repair", str(data))
    assert result.returncode == 0
    assert result.stdout.split(" in ")[0] == "Nothing to repair"
    after = {path: path.stat() for path in data.rglob("*") if path.is_file()}
    assert {path: (stat.st_mtime_ns, stat.st_ino) for path, stat in before.items()} == {
        path: (stat.st_mtime_ns, stat.st_ino) for path, stat in after.items()
    }
    assert list_copies(data) == []


@pytest.mark.parametrize("server", ONE)
def test_dry_run_shows_the_plan_and_touches_nothing(server, tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", server)
    before = damaged.read_files(tmp_path)
    result = sturdis("repair", str(data), "--dry-run")
    assert result.returncode == 0
    assert "transactions found after the damage" in result.stdout
    assert ["wait", "6", "4"] in map(str.split, result.stdout.splitlines())
    assert "after processing the command 'exec' (4 times)" in result.stdout
    assert damaged.read_files(tmp_path) == before


@pytest.mark.slow
@pytest.mark.parametrize("server", ONE)
def test_changes_nothing_without_confirmation(server, tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", server)
    before = damaged.read_files(tmp_path)
    assert sturdis("repair", str(data)).returncode == 2
    assert run.repair(data, agree=lambda _plan: False, server=server).is_applied is False
    assert damaged.read_files(tmp_path) == before


@pytest.mark.parametrize("server", ONE)
def test_job_states_reveal_cleanly_duplicated_units(server, tmp_path):
    once = fetch(1) + complete(1)
    data = damaged.make_data_dir(tmp_path / "data", server, HEAD + once + once)
    result = damaged.repair(data, server)
    assert result.is_applied is True
    assert result.plan.duplicates == 2
    assert result.plan.after["bull:mails"] == {"completed": 1, "wait": 5}


@pytest.mark.parametrize("server", ONE)
def test_up_starts_on_repaired_data(server, tmp_path):
    with run_local_server("--data", str(tmp_path / "data")) as up:
        for number in range(5):
            up.cli("set", f"key{number}", "v" * 50)
    path = tmp_path / "data" / INCREMENT
    content = path.read_bytes()
    offset = content.index(b"key1") - 6
    path.write_bytes(damaged.corrupt_bytes(content, offset))
    assert damaged.run_repair_json(tmp_path / "data", "--yes")["done"] is True
    with run_local_server("--data", str(tmp_path / "data")) as up:
        assert int(up.cli("dbsize")) == 4


@pytest.mark.parametrize("server", ONE)
def test_job_without_payload_reaches_no_worker(server, tmp_path):
    lost = add(7)
    late = unit(command(b"HSET", b"bull:mails:7", b"priority", b"0"), add(8)[15:-14])
    back = unit(command(b"LPUSH", b"bull:mails:wait", b"7"), command(b"SET", b"x", b"1"))
    data = damaged.make_data_dir(
        tmp_path / "data", server, HEAD + damaged.corrupt_bytes(lost, 0) + late + back
    )
    plan = damaged.repair(data, server).plan
    assert plan.undecided == ("bull:mails:7: the job's data was lost",)
    assert plan.after["bull:mails"] == {"orphaned": 1, "wait": 7}


@pytest.mark.slow
@pytest.mark.parametrize("server", ONE)
def test_pre_repair_backup_can_use_custom_path(server, tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", server)
    before = damaged.read_files(data)
    assert damaged.run_repair_json(data, "--yes", "--keep", str(tmp_path / "kept"))["done"] is True
    assert damaged.read_files(tmp_path / "kept") == before
    assert list_copies(data) == []


@pytest.mark.parametrize("server", ONE)
def test_empty_increment_needs_no_repair(server, tmp_path):
    data = damaged.make_data_dir(tmp_path / "data", server)
    with start_server(data, "--appendonly", "yes", server=server) as life:
        rewrite(life)
        life.kill()
    assert [path for path in (data / PARTS).glob("*.incr.aof") if path.stat().st_size == 0]
    assert not damaged.repair(data, server).plan.is_needed


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_rebuilt_manifest_omits_increment_already_in_the_base(server, tmp_path):
    data = tmp_path / "data"
    args = ("--appendonly", "yes", "--aof-timestamp-enabled", "yes")
    with start_server(data, *args, server=server) as life:
        life.call("RPUSH", "list", "old")
        before = (data / INCREMENT).read_bytes()
        life.call("BGREWRITEAOF")
        wait_until(lambda: not (data / INCREMENT).exists(), "the rewrite")
        life.call("RPUSH", "list", "new")
        life.kill()
    second, third = (data / PARTS / f"appendonly.aof.{n}.incr.aof" for n in (2, 3))
    second.rename(third)
    second.write_bytes(re.sub(rb"#TS:[0-9]+", b"#TS:1700000000", before))
    (data / MANIFEST).unlink()
    plan = damaged.repair(data, server).plan
    assert f"skipping {second.name}, because the base file is newer" in plan.manifest
    with start_server(data, *args, server=server) as life:
        assert life.call("LRANGE", "list", 0, -1) == (b"old", b"new")


@pytest.mark.parametrize("server", ONE)
def test_reports_increment_that_may_be_in_the_base(server, tmp_path):
    data = damaged.make_data_dir(tmp_path / "data", server, SELECT + command(b"SET", b"a", b"1"))
    base = data / BASE
    first = data / INCREMENT
    base.rename(base.with_name("appendonly.aof.2.base.rdb"))
    first.rename(first.with_name("appendonly.aof.2.incr.aof"))
    (data / PARTS / "appendonly.aof.3.incr.aof").write_bytes(b"")
    (data / MANIFEST).unlink()
    (message,) = damaged.run_repair_json(data, "--dry-run")["undecided"]
    assert message.startswith("appendonly.aof.2.incr.aof is kept, although the base file may")


@pytest.mark.parametrize("server", ONE)
def test_damage_to_ignored_bytes_loses_no_command(server, tmp_path):
    """It reads a number and ignores what follows it in the line: a plain start loses nothing."""
    offset = HEAD.rindex(b"\r\n$5\r\nHMSET")
    data = damaged.make_data_dir(
        tmp_path / "data", server, HEAD[:offset] + b"\xffxyz" + HEAD[offset:]
    )
    plan = damaged.repair(data, server).plan
    assert sum(file.corrected for file in plan.files) == 1
    assert not plan.resolutions
    with start_server(data, "--appendonly", "yes", server=server) as life:
        assert life.call("HGET", "bull:mails:6", "data") == b"{}"
        assert life.call("GET", "bull:mails:id") == b"6"


@pytest.mark.parametrize("server", ONE)
def test_count_of_lost_jobs_is_a_lower_bound(server, tmp_path):
    text = SELECT + add(1) + add(2)[:-30] + bytes(30 + len(add(3))) + add(4)
    data = damaged.make_data_dir(tmp_path / "data", server, text)
    plan = sturdis("repair", str(data), "--dry-run", "--server", server).stdout
    assert "bull:mails: at least 1 job is lost" in plan
    assert ["jobs", "in", "bull:mails", "1", "2"] in map(str.split, plan.splitlines())
