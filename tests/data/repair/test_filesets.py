from typing import Any

import pytest

from sturdis.data.repair import filesets
from sturdis.data.repair.filesets import FileSet, StoredFile

pytestmark = pytest.mark.pure

FIRST_BASE = "appendonly.aof.1.base.rdb"
FIRST = "appendonly.aof.1.incr.aof"
BASE = "appendonly.aof.2.base.rdb"
SECOND = "appendonly.aof.2.incr.aof"
THIRD = "appendonly.aof.3.incr.aof"
MANIFEST = (
    b"file appendonly.aof.2.base.rdb seq 2 type b\n"
    b"file appendonly.aof.2.incr.aof seq 2 type i\n"
    b"file appendonly.aof.3.incr.aof seq 3 type i\n"
)
ALL = (BASE, SECOND, THIRD)
BEGAN = 1_795_631_983
"""When the second base was begun."""


def make_file(name: str, **known: Any) -> StoredFile:
    return StoredFile(name.encode(), **{"size": 100, **known})


def find(text: bytes | None, *present: str | StoredFile) -> FileSet:
    files = [file if isinstance(file, StoredFile) else make_file(file) for file in present]
    return filesets.find_file_sets(text, files)[0]


def get_loaded_names(found: FileSet) -> list[str]:
    return [file.name.decode() for file in found.loaded]


def test_trusts_manifest_that_matches_its_files():
    file_set = find(MANIFEST, *ALL, make_file("appendonly.aof.9.incr.aof", size=0))
    assert get_loaded_names(file_set) == list(ALL)
    assert file_set.problem == ""


@pytest.mark.parametrize(
    "text",
    [
        None,
        b"",
        MANIFEST[:30],
        MANIFEST.replace(b"seq 3", b"seq 7"),
        MANIFEST.replace(b"seq 3 type i", b"seq 3 type h"),
        MANIFEST.replace(b"2.incr", b"6.incr"),
        MANIFEST.replace(b"type i", b"type h"),
        MANIFEST[: MANIFEST.rindex(b"file")],
        MANIFEST[MANIFEST.index(b"\n") + 1 :],
    ],
)
def test_rebuilds_lost_or_damaged_manifest_from_file_names(text):
    file_set = find(text, *ALL, FIRST, FIRST_BASE)
    assert get_loaded_names(file_set) == list(ALL)
    assert file_set.problem


def test_distrusts_manifest_that_drops_a_needed_increment():
    text = MANIFEST.replace(b"seq 2 type i", b"seq 2 type h")
    after = make_file(SECOND, first=BEGAN + 1, last=BEGAN + 9)
    file_set = find(text, make_file(BASE, first=BEGAN, last=BEGAN), after, THIRD)
    assert get_loaded_names(file_set) == list(ALL)


def test_prefers_files_on_disk_to_newer_manifest():
    file_set = find(MANIFEST, FIRST_BASE, FIRST)
    assert get_loaded_names(file_set) == [FIRST_BASE, FIRST]
    assert f"missing: {SECOND}, {THIRD}" in file_set.problem


def test_prefers_files_on_disk_to_older_manifest():
    old = MANIFEST.replace(b".2.", b".1.").replace(b"seq 2", b"seq 1")
    old = old[: old.rindex(b"file")]
    assert get_loaded_names(find(old, BASE, SECOND)) == [BASE, SECOND]
    file_set = find(old, FIRST_BASE, FIRST, BASE, SECOND)
    assert get_loaded_names(file_set) == [BASE, SECOND]
    assert "it does not list appendonly.aof.2" in file_set.problem


def test_prefers_intact_base_to_damaged_base():
    damaged = StoredFile(BASE.encode(), is_whole=False)
    file_set = find(MANIFEST, FIRST_BASE, FIRST, damaged, SECOND, THIRD)
    assert get_loaded_names(file_set) == [FIRST_BASE, FIRST, SECOND, THIRD]
    assert get_loaded_names(find(MANIFEST, damaged, SECOND, THIRD)) == list(ALL)


def test_keeps_increments_the_base_may_lack_despite_a_gap():
    times = {"first": BEGAN, "last": BEGAN}
    files = [make_file(name, **times) for name in ALL]
    for text in (MANIFEST, None):
        file_set = filesets.find_file_sets(text, files)
        assert get_loaded_names(file_set[0]) == list(ALL)
        assert file_set[0].rank < file_set[-1].rank


def test_reports_missing_base_file_as_lost():
    file_set = find(MANIFEST, SECOND, THIRD)
    assert get_loaded_names(file_set) == [SECOND, THIRD]
    assert file_set.base_lost is True


def test_missing_incremental_file_is_reported_as_gap():
    file_set = find(MANIFEST, BASE, THIRD)
    assert get_loaded_names(file_set) == [BASE, THIRD]
    assert file_set.gap_before == frozenset({THIRD.encode()})
    assert SECOND in file_set.problem


def test_legacy_aof_adopted_by_redis_7_is_the_first_base():
    text = (b"file appendonly.aof seq 1 type b\n" + MANIFEST.splitlines(keepends=True)[1]).replace(
        b"2", b"1"
    )
    file_set = find(text, "appendonly.aof", FIRST)
    assert get_loaded_names(file_set) == ["appendonly.aof", FIRST]
    assert file_set.problem == ""
    assert get_loaded_names(find(None, "appendonly.aof", FIRST)) == ["appendonly.aof", FIRST]


def test_unrelated_directory_has_no_file_set():
    assert filesets.find_file_sets(None, [make_file("notes.txt"), make_file("dump.rdb")]) == ()


def test_renames_increments_from_the_first_changed_one():
    file_set = find(MANIFEST, *ALL)
    present = [name.encode() for name in (*ALL, "appendonly.aof.8.incr.aof")]
    entries = filesets.plan_renames(file_set, {THIRD.encode()}, present)
    names = [entry.name.decode() for entry in entries.values()]
    assert names == [BASE, SECOND, "appendonly.aof.9.incr.aof"]
    entries = filesets.plan_renames(file_set, {SECOND.encode()}, present[:3])
    assert [entry.sequence for entry in entries.values()] == [2, 4, 5]


def test_changed_base_is_named_by_its_format():
    file_set = find(MANIFEST, *ALL)
    for rdbs, name in (({BASE.encode()}, "4.base.rdb"), (set(), "4.base.aof")):
        entries = filesets.plan_renames(file_set, {BASE.encode()}, [BASE.encode()], rdbs)
        assert entries[BASE.encode()].name.decode() == f"appendonly.aof.{name}"


def test_write_times_come_from_annotations_and_events():
    text = b"#TS:1795631983\r\n" + b"x" * 50 + b"\r\n1795631999123-0\r\n"
    assert filesets.find_write_time_range(FIRST.encode(), text) == (1_795_631_983, 1_795_631_999)
    assert filesets.find_write_time_range(FIRST.encode(), b"*1") == (None, None)
    base = b"appendonly.aof.2.base.aof"
    assert filesets.find_write_time_range(base, text) == (1_795_631_983, 1_795_631_983)
    assert filesets.find_write_time_range(base, text[20:]) == (None, None)


@pytest.mark.slow
@pytest.mark.parametrize(("has_times", "left"), [(True, (FIRST_BASE, FIRST)), (False, ())])
def test_manifest_damage_never_loses_a_file(has_times, left):
    def file(name: str, first: float, last: float) -> StoredFile:
        known = {"first": int(first), "last": int(last)} if has_times else {}
        return make_file(name, modified=last, **known)

    files = [
        file(BASE, BEGAN, BEGAN + 0.1),
        file(SECOND, BEGAN, BEGAN + 0.5),
        file(THIRD, BEGAN + 0.5, BEGAN + 9),
        *(file(name, BEGAN - 9, BEGAN - 2) for name in left),
    ]
    for offset, byte in enumerate(MANIFEST):
        before, behind = MANIFEST[:offset], MANIFEST[offset + 1 :]
        wrong = [bytes((byte ^ 1 << bit,)) for bit in range(4)] + [b"", b"\n", b"#"]
        for text in (before, *(before + new + behind for new in wrong)):
            assert get_loaded_names(find(text, *files)) == list(ALL), text


def test_new_file_does_not_take_the_name_of_a_missing_one():
    file_set = find(MANIFEST, BASE, SECOND)
    entries = filesets.plan_renames(file_set, {SECOND.encode()}, [BASE.encode(), SECOND.encode()])
    assert entries[SECOND.encode()].name == b"appendonly.aof.4.incr.aof"
