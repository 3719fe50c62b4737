import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.repair import increment_repair, units
from sturdis.data.repair.increment_repair import IncrementalFile, RepairedFiles
from sturdis.data.shared.job_states import JobIdentity
from sturdis.model.aof.scan import scan, scan_valid_commands
from tests.data.repair.mails import BASE, SELECT, add, complete, fetch, flip_bit
from tests.support.append_only import command

pytestmark = pytest.mark.pure


def mend(*texts: bytes, deep: bool = False) -> RepairedFiles:
    files = [IncrementalFile(f"{n}.incr.aof", text) for n, text in enumerate(texts)]
    return increment_repair.repair_increments(files, units.KNOWN_COMMANDS, deep=deep)


def join_output(mended: RepairedFiles, *texts: bytes) -> bytes:
    return b"".join(
        b"".join(file.iter_chunks(text)) for file, text in zip(mended.files, texts, strict=True)
    )


HEAD = SELECT + add(1) + add(2) + add(3)
LOST = fetch(1)
REST = fetch(2) + complete(2)


def test_intact_commands_are_unchanged():
    assert not mend(HEAD + LOST + REST).damaged


def test_pop_after_gap_uses_job_id_from_its_transaction():
    text = flip_bit(HEAD + LOST + REST, len(HEAD) + 5)
    mended = mend(text)
    after = join_output(mended, text)
    assert b"RPOPLPUSH" not in after
    assert command(b"LREM", BASE + b":wait", b"-1", b"2") in after
    assert command(b"LPUSH", BASE + b":active", b"2") in after
    assert mended.explicit == 1
    assert mended.observed_states[JobIdentity(0, BASE, b"2")].state == b"completed"
    assert scan([after]).tail_size == 0


def test_pop_of_an_unknown_job_is_dropped_and_reported():
    blind = command(b"RPOPLPUSH", BASE + b":wait", BASE + b":active")
    text = flip_bit(HEAD + LOST, len(HEAD) + 5) + blind + add(4)
    mended = mend(text)
    assert b"RPOPLPUSH" not in join_output(mended, text)
    (note,) = mended.notes
    assert note.offset == len(HEAD + LOST)
    assert "the job that it popped" in note.why


def test_ignores_lists_only_named_like_queue_keys():
    moved = command(b"RPOPLPUSH", b"cart:wait", b"cart:active")
    counted = command(b"INCR", b"cart:42:id")
    text = flip_bit(HEAD + LOST, len(HEAD) + 5) + moved + counted + add(4)
    assert moved + counted in join_output(mend(text), text)


def test_drops_edits_of_values_touched_by_lost_bytes():
    broken = flip_bit(command(b"SET", b"text", b"a"), 0)
    edits = command(b"APPEND", b"text", b"b"), command(b"APPEND", b"other", b"b")
    text = HEAD + broken + b"".join(edits) + add(4)
    mended = mend(text)
    after = join_output(mended, text)
    assert edits[0] not in after
    assert edits[1] in after
    assert [note.command for note in mended.notes] == ["APPEND text b"]


def test_counters_and_lists_continue_after_a_gap():
    """Otherwise each task that a worker took since would be done again, and ids be given again."""
    lost = flip_bit(command(b"LPUSH", b"celery", b"{}") + command(b"INCR", b"cart:42:id"), 0)
    push_and_pop = command(b"LPUSH", b"celery", b"{}") + command(b"RPOP", b"celery")
    text = HEAD + lost + (push_and_pop + command(b"INCR", b"cart:42:id")) * 9 + add(4)
    mended = mend(text)
    assert join_output(mended, text).count(push_and_pop + command(b"INCR", b"cart:42:id")) == 9
    assert not mended.notes


def test_infers_database_from_keys_after_a_gap():
    two = command(b"SELECT", b"2")
    text = HEAD + two + command(b"SET", b"cache:1", b"v") + flip_bit(LOST, 5) + REST
    after = join_output(mend(text), text)
    assert after.index(SELECT, len(HEAD)) < after.index(complete(2))


def test_units_of_unknown_database_are_dropped_and_reported():
    text = (
        HEAD
        + command(b"SELECT", b"2")
        + command(b"SET", b"a", b"v")
        + command(b"SELECT", b"3")
        + flip_bit(LOST, 5)
        + command(b"SET", b"new", b"v")
        + add(4)
    )
    other = b"".join(command(b"SET", b"b", b"v") for _ in range(2))
    lost = text[: -len(add(4))] + other
    mended = mend(lost)
    assert command(b"SET", b"new", b"v") not in join_output(mended, lost)
    assert {note.why for note in mended.notes} == {
        "its database is unknown, because the SELECT command was lost"
    }


@pytest.mark.parametrize("odd", [b"q", b"\xb2", b"-"])
def test_invalid_select_keeps_the_database(odd):
    text = HEAD + flip_bit(LOST, 5) + REST + command(b"SELECT", odd) + fetch(3) + complete(3)
    mended = mend(text)
    assert command(b"SELECT", odd) in join_output(mended, text)
    assert mended.observed_states[JobIdentity(0, BASE, b"3")].state == b"completed"


def test_commands_after_a_lost_file_are_treated_as_after_a_gap():
    files = [IncrementalFile("2.incr.aof", SELECT + REST, lost_before=True)]
    mended = increment_repair.repair_increments(files, units.KNOWN_COMMANDS)
    assert mended.explicit == 1


def test_full_read_finds_duplicated_units():
    once = [add(4), fetch(1), complete(1)]
    text = HEAD + b"".join(once) + b"".join(once) + add(5)
    mended = mend(text, deep=True)
    assert mended.duplicates == 3
    assert join_output(mended, text).count(add(4)) == 1


@pytest.mark.slow
@given(st.data())
def test_output_has_only_complete_original_transactions(data):
    steps = [step(n) for n in range(1, 12) for step in (add, fetch, complete)]
    text = SELECT + b"".join(steps)
    offset = data.draw(st.integers(0, len(text) - 1))
    gone = data.draw(st.integers(0, 400))
    damaged = text[:offset] + data.draw(st.binary(max_size=200)) + text[offset + gone :]
    mended = mend(damaged)
    after = join_output(mended, damaged)
    assert scan([after]).tail_size == 0
    safe = scan_valid_commands([damaged], units.KNOWN_COMMANDS).scan.safe_end
    assert after[: min(safe, len(after))] == damaged[:safe] or not mended.damaged
    for number in range(1, 12):
        assert after.count(b"XADD") <= len(steps) + 1
        assert (add(number) in after) <= (add(number) in damaged)


@pytest.mark.parametrize("db", [3, 100])
def test_database_is_kept_after_a_gap(db):
    text = command(b"SELECT", b"%d" % db) + add(2) + flip_bit(LOST, 5) + REST
    assert JobIdentity(db, BASE, b"2") in mend(text).observed_states


@pytest.mark.parametrize("cache_db", [0, 3])
def test_infers_database_from_the_base_if_the_only_select_is_lost(cache_db):
    mended = increment_repair.repair_increments(
        [IncrementalFile("2.incr.aof", bytes(len(SELECT)) + REST)],
        units.KNOWN_COMMANDS,
        base_keys=[(cache_db, b"cache:1"), (3, BASE + b":2")],
    )
    assert mended.observed_states[JobIdentity(3, BASE, b"2")].state == b"completed"
