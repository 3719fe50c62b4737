"""The plan for replacing a running server's data, against a model of its databases."""

import pytest
from hypothesis import given, strategies

from sturdis.data.restore import swap
from sturdis.data.restore.swap import DatasetSize
from sturdis.errors import TargetError

pytestmark = pytest.mark.pure

DATABASES = strategies.sets(strategies.integers(0, 15), max_size=5)


def make_contents(databases, memory=1):
    return DatasetSize(dict.fromkeys(databases, 1), memory)


@given(DATABASES, DATABASES)
def test_swap_leaves_only_restored_keys(live, restored):
    planned = swap.plan_swap(
        live=make_contents(live),
        restored=make_contents(restored),
        databases=16,
        maxmemory=0,
        name="server",
    )
    assert not set(planned.spares.values()) & (live | restored)
    model = {db: {"old"} if db in live else set() for db in range(16)}
    for db, spare in planned.spares.items():
        model[spare] = {swap.MARKER_KEY, f"restored {db}"}
        model[db].add(swap.MARKER_KEY)
    for command in swap.build_commands(planned, live):
        match command:
            case ("SELECT", db):
                selected = db
            case ("DEL", *keys):
                model[selected] -= set(keys)
            case ("SWAPDB", one, other):
                model[one], model[other] = model[other], model[one]
            case ("FLUSHDB", _option):
                model[selected] = set()
    assert model == {db: {f"restored {db}"} if db in restored else set() for db in range(16)}


@given(strategies.integers(0, 1023), strategies.integers(0, 1023))
def test_staging_marker_applies_only_to_its_database(spare, db):
    assert swap.is_spare(db, swap.encode_marker(spare, b"0123")) is (db == spare)


@pytest.mark.parametrize(
    ("live", "maxmemory", "empties"), [(40, 100, False), (41, 100, True), (900, 0, False)]
)
def test_server_is_emptied_first_only_if_both_do_not_fit(live, maxmemory, empties):
    planned = swap.plan_swap(
        live=make_contents({0}, live),
        restored=make_contents({0}, 50),
        databases=16,
        maxmemory=maxmemory,
        name="server",
    )
    assert planned.empties_first is empties


@pytest.mark.parametrize(
    ("restored", "databases", "expected"),
    [
        (make_contents({0}), 1, "0 unused"),
        (make_contents({20}), 16, "20"),
        (make_contents({0}, 101), 16, "100"),
    ],
)
def test_rejects_data_that_does_not_fit(restored, databases, expected):
    with pytest.raises(TargetError) as exc_info:
        swap.plan_swap(
            live=make_contents({0}),
            restored=restored,
            databases=databases,
            maxmemory=100,
            name="server",
        )
    assert expected in exc_info.value.why
