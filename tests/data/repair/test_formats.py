"""`repair`, `doctor --data` and the guard on the files of every release, older and newer ones."""

import json
import shutil
import subprocess

import pytest

from sturdis.access.local import aof_guard
from sturdis.data.repair import undo
from sturdis.data.repair.snapshots import BaseState
from sturdis.errors import DataError, FormatError
from sturdis.health.doctor.observe import files as observe_files
from sturdis.text.pasteable import format_advice_lines
from tests import matrix
from tests.model.rdb import bases
from tests.model.rdb.damaging import SECTOR
from tests.model.rdb.handmade import SELECT_0, jobs, rdb, record
from tests.support import damaged, start_corpus
from tests.support.append_only import command
from tests.support.damaged import BASE, INCREMENT, MANIFEST, PARTS
from tests.support.running import error_code, sturdis
from tests.support.servers import start_server, wait_until
from tests.support.start_script import write

EMBEDDED = matrix.BY_NAME["valkey-9.1"].server
embedded = pytest.mark.tier("embedded")
MULTI_PART = [row for row in matrix.ALL_ROWS if row.can_run_up]


def write_folder(path, base, increment=start_corpus.SET):
    write(path, start_corpus.make_files(increment) | {BASE: base})
    return path


def write_large_base(data, program):
    settings = ("--appendonly", "yes", "--rdbcompression", "no")
    with start_server(data, *settings, server=program) as server:
        server.call_all(("XADD", f"events:{number}", "*", "event", "added") for number in range(40))
        server.call_all(("HSET", f"job:{number}", "data", "{}") for number in range(40))
        # The order of keys is random. If this key comes first, only the prefix that it shares
        # with the keys after the damage shows which database they belong to.
        server.call("SET", "job:large", "~" * 4_000)
        server.call("BGREWRITEAOF")
        wait_until(lambda: not (data / BASE).exists(), "a new base")
    (base,) = (data / PARTS).glob("*.rdb")
    return base


@pytest.mark.slow
@pytest.mark.parametrize("row", matrix.params(MULTI_PART))
def test_bad_sector_in_one_value_affects_no_other_key(row, tmp_path):
    data = tmp_path / "data"
    base = write_large_base(data, row.server)
    content = base.read_bytes()
    offset = (content.index(b"~" * 99) // SECTOR + 2) * SECTOR
    base.write_bytes(content[:offset] + bytes(SECTOR) + content[offset + SECTOR :])
    plan = damaged.repair(data, row.server).plan
    assert plan.keys_after == {0: 80}
    assert plan.losses.names == ("job:large",)


@embedded
@pytest.mark.slow
def test_keys_whose_database_is_lost_are_counted_until_the_user_specifies_it(tmp_path):
    data = tmp_path / "data"
    with start_server(data, "--appendonly", "yes", server=EMBEDDED) as server:
        writes = [("HSET", f"cart:{number}", "items", "[]") for number in range(200)]
        server.call_all([("SELECT", 3), *writes])
        server.call("BGREWRITEAOF")
        wait_until(lambda: not (data / BASE).exists(), "a new base")
    (base,) = (data / PARTS).glob("*.rdb")
    base.write_bytes(bytes(SECTOR) + base.read_bytes()[SECTOR:])

    plan = json.loads(sturdis("repair", str(data), "--dry-run", "--json").stdout)
    readable = plan["lost"]["keys_without_database"]
    assert readable > 180
    assert plan["keys"]["repaired"] == {}
    text = sturdis("repair", str(data), "--dry-run").stdout
    assert f"{readable} readable keys" in text
    assert f"cart ({readable})" in text
    result = sturdis("repair", str(data), "--yes")
    assert result.returncode == 2
    assert "--assume-database 0 --yes" in result.stderr

    assert sturdis("repair", str(data), "--assume-database", "3", "--yes").returncode == 0
    with start_server(data, "--appendonly", "yes", server=EMBEDDED) as server:
        assert server.call_all([("DBSIZE",), ("SELECT", 3), ("DBSIZE",)])[::2] == (0, readable)


@pytest.mark.slow
@pytest.mark.parametrize("row", matrix.params(MULTI_PART))
def test_every_command_after_damage_is_kept(row, tmp_path):
    data = tmp_path / "data"
    with start_server(data, "--appendonly", "yes", server=row.server) as server:
        server.call("SET", "lost", "1")
        for args in bases.NEWER_COMMANDS:
            if server.call("COMMAND", "INFO", args[0])[0]:
                server.call(*args)
        keys = server.call("DBSIZE")
    content = (data / INCREMENT).read_bytes()
    (data / INCREMENT).write_bytes(damaged.corrupt_bytes(content, content.index(b"$4\r\nlost")))
    plan = damaged.repair(data, row.server).plan
    (file,) = (file for file in plan.files if file.gaps)
    assert sum(gap.size for gap in file.gaps) == len(command(b"SET", b"lost", b"1"))
    assert plan.keys_after == {0: keys - 1}
    assert plan.notes == ()
    assert plan.refused == ()


@embedded
@pytest.mark.tier("redis-6.2")
def test_redis_6_aof_is_rejected_until_converted(tmp_path):
    data = tmp_path / "data"
    with start_server(
        data, "--appendonly", "yes", server=matrix.BY_NAME["redis-6.2"].server
    ) as old:
        old.call("HSET", "in the preamble", "a", "1")
        old.call("BGREWRITEAOF")
        wait_until(lambda: (data / "appendonly.aof").read_bytes()[:5] == b"REDIS", "a rewrite")
        for key in ("before", "lost", "after"):
            old.call("SET", key, "1")
    content = (data / "appendonly.aof").read_bytes()
    (data / "appendonly.aof").write_bytes(
        damaged.corrupt_bytes(content, content.index(b"$4\r\nlost"))
    )
    with pytest.raises(DataError) as refusal:
        damaged.repair(data, EMBEDDED)
    assert refusal.value.code == "data.single_file"
    (advice,) = (line for line, is_command in format_advice_lines(refusal.value.do) if is_command)
    assert f"sturdis repair {data}" in advice
    subprocess.run(["sh", "-ec", advice.partition(" && sturdis")[0]], check=True)
    assert damaged.repair(data, EMBEDDED).plan.keys_after == {0: 3}


@embedded
def test_base_of_format_4_is_not_damaged(tmp_path):
    data = write_folder(tmp_path, start_corpus.RDB_VERSION_4)
    assert not observe_files.inspect_data_dir(data).problems
    assert not damaged.repair(data, EMBEDDED).plan.is_needed


@embedded
def test_reports_empty_base_file_as_lost(tmp_path):
    repaired = damaged.repair(write_folder(tmp_path / "data", b""), EMBEDDED)
    assert repaired.is_applied is True
    assert repaired.plan.base == BaseState.LOST
    assert repaired.plan.keys_after == {0: 1}


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("first", [b"*", b"#"])
def test_corrects_byte_that_makes_a_base_look_like_a_command(first, tmp_path):
    base = first + rdb(b"REDIS0011", SELECT_0, jobs(range(9)))[1:]
    plan = damaged.repair(write_folder(tmp_path / "data", base), EMBEDDED).plan
    assert plan.base == BaseState.CORRECTED
    assert plan.keys_after == {0: 10}


@pytest.mark.slow
@embedded
@pytest.mark.parametrize(
    ("written", "header"),
    [
        (b"REDIS0011", b"REDIS0013"),  # known, but not to this server
        (b"REDIS0011", b"REDIS0031"),
        (b"REDIS0011", b"REDIS8011"),
        (b"REDIS0011", b"REDIS0001"),  # before there were checksums
        (b"VALKEY080", b"VALKEY081"),
    ],
)
def test_flipped_bit_in_the_format_number_is_corrected(written, header, tmp_path):
    base = rdb(written, SELECT_0, jobs(range(9)))
    data = write_folder(tmp_path / "data", header + base[len(header) :])
    assert observe_files.inspect_data_dir(data).problems
    if header > written:
        refusal = sturdis("up", "--data", str(data), "--server", EMBEDDED, "--port", "0",
                          "--metrics-port", "0", "--", "true")  # fmt: skip
        assert error_code(refusal) == "data.corrupt"
        assert "sturdis repair" in refusal.stderr
    plan = damaged.repair(data, EMBEDDED).plan
    assert plan.base == BaseState.CORRECTED
    assert plan.keys_after == {0: 10}
    assert [path.read_bytes() for path in (data / PARTS).glob("*.rdb")] == [base]


def build_newer_rdb(**options):
    unknown = record(40, b"new", b"\1\2\3")
    return rdb(b"VALKEY080", SELECT_0, jobs(range(99)), unknown, jobs(range(100, 120)), **options)


NEWER = {
    "type": build_newer_rdb(),
    "type without a checksum": build_newer_rdb(checksum=False),
    "format": rdb(b"VALKEY081", SELECT_0, jobs(range(9))),
}
NEWER_AND_DAMAGED = build_newer_rdb()[:SECTOR] + bytes(SECTOR) + build_newer_rdb()[2 * SECTOR :]


@embedded
@pytest.mark.parametrize("base", [*NEWER.values(), NEWER_AND_DAMAGED], ids=[*NEWER, "and damage"])
def test_repair_changes_nothing_that_a_newer_server_wrote(base, tmp_path):
    data = write_folder(tmp_path / "data", base)
    before = damaged.read_files(tmp_path)
    result = sturdis("repair", "--yes", "--server", EMBEDDED, str(data))
    assert error_code(result) == "data.newer_server"
    assert "proven" not in result.stdout + result.stderr
    assert damaged.read_files(tmp_path) == before


@pytest.mark.parametrize("name", NEWER)
def test_doctor_and_up_report_data_of_a_newer_server(name, tmp_path):
    data = write_folder(tmp_path, NEWER[name])
    inspection = observe_files.inspect_data_dir(data)
    assert not inspection.problems
    is_readable = name == "format"  # only its version number is new
    assert any("written by a newer version" in note for note in inspection.notes) != is_readable
    assert "written by a newer server" in aof_guard.newer_base_error(data).what


def test_damaged_base_is_not_blamed_on_a_newer_server(tmp_path):
    base = rdb(b"REDIS0011", SELECT_0, jobs(range(9)))
    assert (
        aof_guard.newer_base_error(write_folder(tmp_path, damaged.corrupt_bytes(base, 40))) is None
    )


REFUSED_BY_UP = [
    case
    for case in (
        *start_corpus.BASES,
        *start_corpus.FORMS,
        *start_corpus.SEVERAL,
        *start_corpus.FOREIGN[::4],
        *start_corpus.DAMAGED[:-3:4],
        *start_corpus.MANIFESTS[::4],
        *start_corpus.INCONSISTENT[::4],
    )
    if case.code
]

NOT_REPAIRED = (
    "base-of-the-future",
    "snapshot-alone",
    "single-file",
    "newer-snapshot",
    "other-names-beside-a-snapshot",
)
"""Folders for which `repair` gives the same advice as `up`."""


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("case", REFUSED_BY_UP, ids=str)
def test_repair_never_suggests_a_start_command_that_would_fail(case, tmp_path):
    data = tmp_path / "data"
    write(data, case.files)
    refusal = ""
    try:
        damaged.repair(data, EMBEDDED)  # asserts that the guard accepts the result
    except DataError as error:
        refusal = error.code
    assert refusal == (case.code if case.name in NOT_REPAIRED else "")


@embedded
@pytest.mark.parametrize("place", ["repair.json", f"{PARTS}/repaired.json"])
def test_marker_of_a_newer_sturdis_is_rejected_and_stays(place, tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    (data / place).write_text('{"format": 2, "keep": ["another", "shape"]}')
    before = damaged.read_files(tmp_path)
    for act in (lambda: damaged.repair(data, EMBEDDED), lambda: undo_repair(data)):
        with pytest.raises(FormatError, match="newer version of Sturdis"):
            act()
    assert damaged.read_files(tmp_path) == before


def undo_repair(data):
    return undo.undo(data, confirm=lambda _plan: True).is_applied


@embedded
def test_marker_has_a_format_version_and_opens_without_one(tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    damaged.repair(data, EMBEDDED)
    marker = json.loads((data / PARTS / "repaired.json").read_text())
    assert marker.pop("format") == 1
    (data / PARTS / "repaired.json").write_text(json.dumps(marker))
    assert undo_repair(data)


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("has_manifest", [True, False])
def test_undoes_legacy_repair_only_once(has_manifest, tmp_path):
    """The first release wrote no repaired.json."""
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    if not has_manifest:
        (data / MANIFEST).unlink()
    before = damaged.read_files(data / PARTS)
    damaged.repair(data, EMBEDDED)
    (data / PARTS / "repaired.json").unlink()
    (tmp_path / "data.before-repair-20200101T000000Z" / PARTS).mkdir(parents=True)
    assert undo_repair(data)
    assert damaged.read_files(data / PARTS) == before
    shutil.rmtree(next(tmp_path.glob("data.before-undo-*")))
    assert not undo_repair(data)


@embedded
def test_undone_repair_is_not_found_again_after_a_rewrite(tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    damaged.repair(data, EMBEDDED)
    assert undo_repair(data)
    (data / INCREMENT).rename(data / PARTS / "appendonly.aof.5.incr.aof")
    assert not undo_repair(data)
