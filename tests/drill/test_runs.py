from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.health.verify import own_keys
from sturdis.health.verify.own_keys import MAX_RUN_SECONDS, VerifyRun

pytestmark = pytest.mark.pure

UUIDS = st.uuids().map(str)
RUNS = st.builds(
    VerifyRun, uuid=UUIDS, client=st.integers(0, 2**63 - 1), began=st.integers(0, 2**63 - 1)
)
ONE = VerifyRun(str(UUID(int=1)), client=7, began=1000)


@given(RUNS)
def test_run_registry_entries_round_trip(run):
    assert own_keys.parse_runs([(run.uuid, run.entry)]) == (run,)


@pytest.mark.parametrize(
    ("uuid", "entry"),
    [
        ("*", "1 1"),
        ("", "1 1"),
        (ONE.uuid.upper().replace("0", "A"), "1 1"),
        (f"{ONE.uuid}\n", "1 1"),
        (ONE.uuid, ""),
        (ONE.uuid, "1"),
        (ONE.uuid, "1 x"),
        (ONE.uuid, "-1 1"),
        (ONE.uuid, f"1 {'9' * 20}"),
        (ONE.uuid, "1 1\n"),
    ],
)
def test_ignores_foreign_entries(uuid, entry):
    assert own_keys.parse_runs([(uuid, entry)]) == ()


@pytest.mark.parametrize(
    ("age", "connected", "is_over"),
    [
        (0, {7}, False),
        (0, {8}, True),
        (0, set(), True),
        (0, None, False),
        (MAX_RUN_SECONDS, {7}, False),
        (MAX_RUN_SECONDS + 1, {7}, True),
        (MAX_RUN_SECONDS + 1, None, True),
        (-MAX_RUN_SECONDS - 1, {7}, True),
        (-5, None, False),
    ],
)
def test_run_is_over_when_disconnected_or_too_old(age, connected, is_over):
    finished_runs = own_keys.find_finished_runs([ONE], now=ONE.began + age, connected=connected)
    assert finished_runs == ((ONE,) if is_over else ())


@given(st.lists(RUNS), st.integers(0, 2**40), st.none() | st.sets(st.integers(0, 20)))
def test_recent_connected_run_is_never_over(others, now, connected):
    young = VerifyRun(ONE.uuid, client=21, began=now)
    standing = None if connected is None else connected | {21}
    assert young not in own_keys.find_finished_runs([*others, young], now=now, connected=standing)
