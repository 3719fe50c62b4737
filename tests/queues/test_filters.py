"""Tests for job filters on JSON written by Node and Python."""

import json
import random
import subprocess

import click
import pytest

from sturdis.access.bullmq.reader import RawJob
from sturdis.cli.shared.durations import parse_timestamp
from sturdis.errors import UsageError
from sturdis.model.bullmq import dialects
from sturdis.model.bullmq.dialects import VersionHints
from sturdis.queues import table, where
from sturdis.queues.data_filter import FilterEvaluationError, parse_data_filter
from sturdis.queues.find import JobSearch
from tests import tiers

pytestmark = pytest.mark.pure

PIECES = ("4", "2", "\0", "\x01", "\ud83d", "\ude00", "😀", "é", '"', "\\", "\n", "u0000", "\u2028")
NUMBERS = (0, 42, -1, 0.1, 1e20, 1e21, -1e19, 2**53, 5e-324, 1e308, float("nan"), float("inf"))


def random_text(rng):
    written = "".join(rng.choices(PIECES, k=rng.randrange(3)))
    return json.loads(json.dumps(written))  # joins two halves that make a pair


def random_value(rng, depth=2):
    kind = rng.randrange(5 if depth else 3)
    if kind == 3:
        return [random_value(rng, depth - 1) for _ in range(3)]
    if kind == 4:
        return {random_text(rng): random_value(rng, depth - 1) for _ in range(3)}
    return (random_text(rng), rng.choice(NUMBERS), rng.choice((None, True, 10**30)))[kind]


def encode_with_python(values):
    return [json.dumps(value).encode() for value in values]


def encode_with_node(values):
    script = "for (const one of eval(require('fs').readFileSync(0, 'utf8'))) console.log(JSON.stringify(one))"  # noqa: E501
    written = json.dumps(values).encode()
    result = subprocess.run(
        [tiers.program("node"), "-e", script], input=written, capture_output=True, check=True
    )
    return result.stdout.splitlines()


@pytest.fixture(
    scope="module",
    params=[encode_with_python, pytest.param(encode_with_node, marks=pytest.mark.tier("node"))],
)
def samples(request):
    """Give the data of jobs, each with the job that stores it."""
    rng = random.Random(33)  # noqa: S311
    values = [
        {"c": random_text(rng), "n": rng.choice(NUMBERS[:-2]), "noise": random_value(rng)}
        for _ in range(150)
    ]
    return [*zip(values, map(make_job, request.param(values)), strict=True)]


def make_job(data):
    return RawJob(b"1", {b"data": data, b"timestamp": b"1"})


def matches_filters(job, **filters):
    return JobSearch(["failed"], **filters).evaluate(job, "failed", 0)


def collect_strings(value):
    if isinstance(value, dict):
        return [*value, *collect_strings([*value.values()])]
    if isinstance(value, list):
        return [text for item in value for text in collect_strings(item)]
    return [value] if isinstance(value, str) else []


@pytest.mark.slow
def test_data_selects_exactly_the_jobs_with_the_value(samples):
    for expected, _job in samples[:15]:
        for key in "cn":
            condition = parse_data_filter(f"{key}={json.dumps(expected[key])}")
            for value, job in samples:
                assert matches_filters(job, data=[condition]) is (value[key] == expected[key])


@pytest.mark.parametrize("text", ["\0", "\ud83d", "😀", "é", "\\", "\n", "u0000"])
def test_contains_matches_escaped_text(samples, text):
    for value, job in samples:
        assert matches_filters(job, contains=[text]) is any(
            text in item for item in collect_strings(value)
        )


@pytest.mark.slow
@pytest.mark.tier("cel")
def test_where_selects_exactly_the_jobs_with_the_value(samples):
    for expected, _job in samples[:12]:
        literal = json.dumps(expected["c"])
        equal = where.compile_condition(
            f"data.c == {literal} || data.n == {float(expected['n'])!r}"
        )
        inside = where.compile_condition(f"data.c.contains({literal}) && size(data.c) == 2")
        for value, job in samples:
            is_equal = value["c"] == expected["c"] or value["n"] == expected["n"]
            assert matches_filters(job, where=equal) is is_equal
            assert matches_filters(job, where=inside) is (
                expected["c"] in value["c"] and len(value["c"]) == 2
            )


@pytest.mark.tier("cel")
@pytest.mark.parametrize(
    ("expression", "data"),
    [
        ('data.c != "x"', b"{cut"),
        ("data.c > 1", b'{"c": "2"}'),
        ('data.c > "4a"', rb'{"c": "4\u0000"}'),
        (r'!data.c.matches(r"\x00")', rb'{"c": "4\u0000"}'),
        (r'data.c == "\u0000"', '{"c": "\U0010f7ff"}'.encode()),
        ("data != null", b"[" * 100_000),
    ],
    ids=["no JSON", "type", "order", "pattern", "stand-in", "depth"],
)
def test_where_skips_jobs_it_cannot_evaluate(expression, data):
    condition = where.compile_condition(expression)
    with pytest.raises(FilterEvaluationError):
        matches_filters(make_job(data), where=condition)
    assert not condition(make_job(data), "failed")


@pytest.mark.parametrize(
    ("typed", "data", "holds"),
    [
        ("a.id=42", '{"a": {"id": 42.0}}', True),
        ("a.id=42", '{"a": {"id": "42"}}', True),
        ('a="42"', '{"a": 42}', False),
        ("a=1", '{"a": true}', False),
        ("a=9007199254740993", '{"a": 9007199254740992}', False),
        ("a=null", "{}", False),
        ("a.1=x=y", '{"a": [0, "x=y"]}', True),
        (r"a\.b=007", '{"a.b": "007"}', True),
    ],
)
def test_value_matches_as_number_or_text(typed, data, holds):
    assert matches_filters(make_job(data.encode()), data=[parse_data_filter(typed)]) is holds


@pytest.mark.parametrize("typed", ["a", "a=", "=1", "a..b=1", "a==1", "a!=1", "a>=1", "a = 1"])
def test_rejects_malformed_data_filter(typed):
    with pytest.raises(UsageError):
        parse_data_filter(typed)


@pytest.mark.parametrize(
    ("version", "traces", "for_jobs", "for_pausing"),
    [
        ("5.81.5", VersionHints(has_short_fields=True), 5, 5),
        ("1.1.0", VersionHints(has_short_fields=True), 6, 0),
        ("2.3.0", VersionHints(has_marker=True, has_paused_list=True), 5, 5),
        ("3.4.4", VersionHints(waits_while_paused=True), 6, 6),
        ("3.16.2", VersionHints(has_short_fields=True), 6, 0),
        ("", VersionHints(has_long_fields=True), 0, 3),
        ("", VersionHints(has_long_fields=True, has_marker=True), 0, 0),
        ("1.1.0", VersionHints(), 0, 0),
    ],
)
def test_infers_bullmq_version_from_meta_and_keys(version, traces, for_jobs, for_pausing):
    possible = dialects.infer_major_versions(version, traces)
    assert dialects.select_job_layout_version(possible, is_paused=False) == for_jobs
    assert dialects.select_pause_version(possible) == for_pausing


def test_truncated_names_stay_distinct():
    assert table.abbreviate_names(["notify-email", "notify-sms"], 10) == [
        "noti…email",
        "notify-sms",
    ]
    alike = ["notify-eu-email", "notify-us-email"]
    assert table.abbreviate_names(alike, 10) == alike


@pytest.mark.parametrize(
    ("state", "fields", "matches"),
    [
        ("failed", {b"processedOn": b"1000", b"finishedOn": b"5000"}, True),
        ("failed", {b"finishedOn": b"4999"}, False),
        ("failed", {b"finishedOn": b"9001"}, False),
        ("failed", {b"timestamp": b"6000"}, False),
        ("delayed", {b"processedOn": b"9000", b"failedReason": b"down"}, True),
        ("delayed", {b"processedOn": b"6000"}, False),
        ("completed", {b"processedOn": b"6000", b"failedReason": b"down"}, False),
    ],
)
def test_period_matches_only_jobs_whose_last_attempt_failed_in_it(state, fields, matches):
    search = JobSearch([state], failed_after=5, failed_before=9)
    assert search.matches(RawJob(b"1", fields), state, 0) is matches


@pytest.mark.parametrize(
    "text", ["", "2h", "14:30", "2026-03-01", "2026-03-01T14:30", "2026-13-01T00:00Z"]
)
def test_time_needs_a_date_and_a_zone(text):
    with pytest.raises(click.BadParameter, match="such as 2026"):
        parse_timestamp(text)
