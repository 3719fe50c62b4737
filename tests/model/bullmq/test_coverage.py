"""Tests for search coverage reporting and queue name suggestions."""

import ast
from base64 import b64encode
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import sturdis
from sturdis.access.bullmq.search import choose_scan_count
from sturdis.errors import UsageError
from sturdis.model.bullmq import queues, suggest
from sturdis.model.bullmq.coverage import SearchCoverage, merge_node_coverage
from sturdis.model.bullmq.queues import Queue

pytestmark = pytest.mark.pure

SOURCE = Path(sturdis.__file__).parent

WITHOUT_COVERAGE = {"scan_queue_names"}
"""Searches of access/bullmq/queues.py that see one database of one node."""


def find_uncovered_searches(path: Path) -> set[str]:
    nodes = list(ast.walk(ast.parse(path.read_text())))
    imports = [
        (node, alias) for node in nodes if isinstance(node, ast.ImportFrom) for alias in node.names
    ]
    modules = {
        alias.asname or alias.name
        for node, alias in imports
        if (node.module, alias.name) == ("sturdis.access.bullmq", "queues")
    }
    used = {alias.name for node, alias in imports if node.module == "sturdis.access.bullmq.queues"}
    attributes = (node for node in nodes if isinstance(node, ast.Attribute))
    used |= {node.attr for node in attributes if ast.unparse(node.value) in modules}
    return used & WITHOUT_COVERAGE


@pytest.mark.slow
def test_every_queue_search_reports_coverage():
    searches = {
        str(path.relative_to(SOURCE)): names
        for path in SOURCE.rglob("*.py")
        if (names := find_uncovered_searches(path))
    }
    # The exporter walks without end, and publishes its coverage as metrics.
    # Fingerprints are a sample, and claim nothing about the other queues.
    assert searches.keys() == {
        "access/metrics/source.py",
        "data/archive/ownership/fingerprints.py",
    }


def test_every_gap_is_reported_and_makes_coverage_incomplete():
    assert SearchCoverage(keys=7, keys_searched=7).is_complete
    gaps = {
        "only 1,000 of 2,000 keys were searched": SearchCoverage(keys=2000, keys_searched=1000),
        "only 2 of 3 masters were searched": SearchCoverage(nodes=3, nodes_searched=2),
        "2 possible queues were not read": SearchCoverage(unread=2),
        "database 1: refused": SearchCoverage(failures=("database 1: refused",)),
    }
    for gap, coverage in gaps.items():
        assert str(coverage) == gap
        assert coverage.is_complete is False
        assert not merge_node_coverage(
            [SearchCoverage(), SearchCoverage(failures=coverage.gaps)]
        ).is_complete


def test_coverage_sums_over_cluster_nodes():
    total = merge_node_coverage(
        [SearchCoverage(10, 10), SearchCoverage(90, 40, databases_searched=0)], ["c is down"]
    )
    assert total == SearchCoverage(
        100, 50, 1, 0, nodes=3, nodes_searched=2, failures=("c is down",)
    )


@pytest.mark.parametrize(("seconds", "keys"), [(0.0001, 1000), (0.002, 4000), (0.03, 10_000)])
def test_high_latency_increases_the_step_size(seconds, keys):
    assert choose_scan_count(seconds) == keys


name_parts = st.text(st.characters(codec="utf-8", exclude_characters=":"), min_size=1, max_size=12)


@given(name_parts, name_parts, st.sampled_from(["", ":qe"]))
def test_connection_name_maps_to_its_queue(prefix, name, suffix):
    queue = Queue(prefix, name)
    assert queue in queues.queues_from_client_name(
        f"{prefix}:{b64encode(name.encode()).decode()}{suffix}"
    )
    assert queue in queues.queues_from_client_name(queue.base)


EXISTING = (
    Queue("bull", "mails"),
    Queue("bull", "mails", 2),
    Queue("immich_bull", "thumbs"),
    Queue("bull", "{reports}"),
    Queue("bull", "billing", 3),
)


@pytest.mark.parametrize(
    ("typed", "asked"),
    [
        ("mail", "did you mean mails?"),
        ("MAILS", "did you mean mails?"),
        ("app:mails", "did you mean mails?"),
        ("thumbs", "did you mean immich_bull:thumbs?"),
        ("reports", "did you mean {reports}?"),
        ("billing", "did you mean billing in database 3 (add /3 to the URL)?"),
        ("videos", None),
    ],
)
def test_nearest_name_is_suggested(typed, asked):
    nearest = suggest.find_closest_queue(queues.parse_queue_name(typed), EXISTING)
    assert (nearest and suggest.format_suggestion(nearest)) == asked


def test_rejects_address_as_queue_name_without_leaking_its_password():
    with pytest.raises(UsageError) as exc_info:
        queues.parse_queue_name("redis://:secret@host:6379")
    assert "secret" not in f"{exc_info.value.what} {exc_info.value.why} {exc_info.value.do}"
