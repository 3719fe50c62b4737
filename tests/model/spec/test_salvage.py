"""A mistake in one line of the spec leaves the expectations in its other lines in force."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.model.spec.salvage import salvage_rules
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server
from tests.support.watching import build_waiting_queue

LINES = {
    "memory: 256Mi": None,
    "expect:": "heading",
    "  - payments:failures=none": "payments:failures=none",
    "  - '*:maxWait=10m'  # all": "*:maxWait=10m",
    '  - "reports:workers=on-demand"': "reports:workers=on-demand",
    "ignore:": "heading",
    "  - workers.none:old": "workers.none:old",
    "  - password": "password",
}


@pytest.mark.slow
@pytest.mark.pure
@settings(max_examples=500)
@given(
    st.sampled_from([line for line, entry in LINES.items() if entry != "heading"]),
    st.integers(0, 32),
    st.integers(0, 2),
    st.text(" \t:-'\"[*#x", max_size=1),
    st.sampled_from(["\n", "\r\n"]),
)
def test_typo_does_not_invalidate_other_lines(wrong, position, deleted, inserted, line_end):
    typo = wrong[:position] + inserted + wrong[position + deleted :]
    spec = salvage_rules(line_end.join(typo if line == wrong else line for line in LINES))
    others = {entry for line, entry in LINES.items() if line != wrong} - {None, "heading"}
    assert others <= {*spec.expect, *spec.ignore}


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize(
    "wrong", ["  - a:workers=ondemand", "  - a:maxwait=1m", "  - *:failures=none", "memroy: 1Gi"]
)
def test_watch_uses_valid_config_lines_and_alerts_on_invalid_ones(wrong, home):
    (home / "sturdis.yaml").write_text(f"expect:\n  - mails:workers=none\n{wrong}\n")
    with start_server(home / "data") as server:
        server.call_all([*build_waiting_queue("mails", 3), *build_waiting_queue("reports", 3)])
        args = ("watch", f"redis://{LOOPBACK}:{server.port}", "--once", "--json")
        printed = "".join(sturdis(*args).stdout for _round in range(2))
    notices = [notice for line in printed.splitlines() for notice in json.loads(line)["notices"]]
    sent = {(notice["id"], notice["queue"]) for notice in notices}
    assert {("watch.spec", None), ("workers.none", "reports")} <= sent
    assert ("workers.none", "mails") not in sent
