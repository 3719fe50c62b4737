"""Tests for the log lines and tables of the drill record."""

import re

import msgspec
import pytest
from bench.durability import results, tables
from bench.durability.results import Batch
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model.report import Verdict

pytestmark = pytest.mark.pure

KILLS = Batch("kill-9", "redis 7.0.15", 1, 50, Verdict.PASS, 1000, 0, 0, 0, 0)


def split_cells(row: str) -> list[str]:
    return [cell.strip() for cell in row.strip("|").split("|")]


def test_merges_batches_of_one_drill_into_one_row():
    batches = [msgspec.structs.replace(KILLS, seed=seed) for seed in range(20)]
    head, line, row = tables.summary_rows(batches, tables.RECORD_COLUMNS)
    by_column = dict(zip(split_cells(head), split_cells(row), strict=True))
    assert set(split_cells(line)) == {"---"}
    assert by_column["rounds"] == "1,000"
    assert by_column["acknowledged"] == "20,000"
    assert by_column["LOST"] == "0"
    assert by_column["95% bound"] == "0.30%"
    assert by_column["verdicts"] == "20 pass"


def test_round_with_losses_widens_confidence_bound():
    bad = msgspec.structs.replace(
        KILLS,
        seed=2,
        verdict=Verdict.FAIL,
        lost=3,
        rounds_lost=1,
        excused=2,
        rounds_excused=1,
        oldest=1200,
        duplicates={"redelivery": 4, "replay": 1, "double add": 2},
    )
    head, _line, row = tables.summary_rows([KILLS, bad], tables.RECORD_COLUMNS)
    by_column = dict(zip(split_cells(head), split_cells(row), strict=True))
    assert by_column["LOST"] == "3"
    assert by_column["excused"] == "2"
    assert by_column["oldest"] == "1.20s"
    assert by_column["95% bound"] == "4.66%"
    assert by_column["duplicates"] == "7"
    assert by_column["verdicts"] == "1 pass, 1 fail"


def test_each_drill_has_one_row_for_all_servers_in_a_fixed_order():
    servers = ("valkey 9.1.2", "redis 8.0.2")
    batches = [
        msgspec.structs.replace(KILLS, drill=drill, server=server)
        for server in servers
        for drill in ("power-cut", "kill-9")
    ]
    rows = tables.summary_rows(batches, tables.RECORD_COLUMNS)[2:]
    assert rows == tables.summary_rows(batches[::-1], tables.RECORD_COLUMNS)[2:]
    assert [split_cells(row)[:2] for row in rows] == [["kill-9", "100"], ["power-cut", "100"]]


def test_compares_configurations_and_marks_those_not_run():
    seed = msgspec.structs.replace(
        KILLS, configuration="seed", lost=5, excused=1, verdict=Verdict.FAIL
    )
    torn = Batch(
        drill="torn-multi",
        server="redis 7.0.15",
        seed=1,
        rounds=1,
        verdict=Verdict.FAIL,
        acknowledged=0,
        lost=0,
        rounds_lost=0,
        excused=0,
        rounds_excused=0,
        configuration="seed",
        reasons=("lost 69 of 88 cuts; expected 0", "another"),
    )
    ours = msgspec.structs.replace(
        torn,
        configuration="deployment",
        verdict=Verdict.PASS,
        reasons=(),
        figures={"a": 88.0, "b": 0.0, "unseen": None},
    )
    rows = tables.comparison_rows([KILLS, seed, torn, ours], ("deployment", "seed", "c"))
    assert rows[2:] == [
        "| kill-9 | 0/1,000 | 6/1,000 fail | not run |",
        "| torn-multi | pass | fail | not run |",
    ]


BATCHES = st.builds(
    Batch,
    drill=st.sampled_from(["kill-9", "power-cut"]),
    server=st.sampled_from(["redis 7.0.15", "valkey 9.1.2"]),
    seed=st.integers(0, 3),
    rounds=st.integers(1, 50),
    verdict=st.sampled_from(Verdict),
    acknowledged=st.integers(0, 9999),
    lost=st.integers(0, 9),
    rounds_lost=st.just(0),
    excused=st.integers(0, 9),
    rounds_excused=st.just(0),
    guarded=st.booleans(),
    oldest=st.none() | st.integers(0, 5000),
    figures=st.dictionaries(st.text(max_size=3), st.none() | st.floats(0, 9), max_size=2),
    reasons=st.tuples(st.text(max_size=9)),
)


@pytest.mark.slow
@given(st.lists(BATCHES))
def test_log_returns_the_latest_of_each_batch(some):
    read = results.decode(map(results.encode, some))
    assert {batch.key: batch for batch in read} == {batch.key: batch for batch in some}
    assert len(read) == len({batch.key for batch in some})


@pytest.mark.slow
@given(st.lists(BATCHES, min_size=1), st.data())
def test_truncated_log_keeps_complete_lines(some, data):
    log = b"".join(map(results.encode, some))
    cut = data.draw(st.integers(0, len(log) - 1))
    lines = log[:cut].splitlines(keepends=True)
    read = {batch.key for batch in results.decode(lines)}
    before = some[: log[:cut].count(b"\n")]
    assert {batch.key for batch in before} <= read <= {batch.key for batch in some}


def test_ignores_invalid_batches():
    assert results.decode([b"", b"{}\n", b"\xff\n", b'{"drill": 1}\n']) == []


@pytest.mark.parametrize("server", ["redis 7.0.15", "redis 8.0.2", "valkey 8.1.8", "valkey 9.1.2"])
def test_identifies_server_by_version(server):
    assert re.fullmatch(r"(redis|valkey)-\d\.\d", tables.to_server_id(server))


def test_downtime_is_the_maximum_or_unknown():
    short = msgspec.structs.replace(KILLS, drill="failover", figures={"downtime": 3.44})
    long = msgspec.structs.replace(short, server="valkey 9.1.2", figures={"downtime": 6.0})
    assert tables.summary_rows([short, long, KILLS], ("servers", "downtime"))[2:] == [
        "| failover | redis-7.0, valkey-9.1 | 6.0s |",
        "| kill-9 | redis-7.0 | unknown |",
    ]
