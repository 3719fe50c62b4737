"""Tests for `--where` conditions: available fields, safety and resource limits."""

import resource
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.access.bullmq.reader import RawJob
from sturdis.errors import UsageError
from sturdis.queues import where

pytestmark = [pytest.mark.pure, pytest.mark.tier("cel")]

JOB = RawJob(
    b"7",
    {
        b"name": b"mail",
        b"data": b'{"customer": "42", "to": "a@example.org", "tags": ["new"], "n": 3}',
        b"failedReason": b"connect timeout",
        b"attemptsMade": b"4",
        b"timestamp": b"1700000000000",
        b"opts": b"{}",
    },
)


@pytest.mark.parametrize(
    ("expression", "holds"),
    [
        ('data.customer == "42" && failedReason.contains("timeout")', True),
        ('data.to.endsWith("@example.org")', True),
        ('failedReason.matches("^connect .*out$")', True),
        ('"new" in data.tags && attempts > 3 && data.n == 3', True),
        ("timestamp < 1600000000000", False),
        ('data.missing == "x"', False),
        ('has(data.missing) || state == "failed"', True),
        ('data.customer.missing == "x"', False),
        ('data.customer == "42" and failedReason ~ "timeout"', True),
        ("data.to ~ '@example.com' or data.n ~ \"3\"", False),
    ],
)
def test_condition_can_use_job_fields(expression, holds):
    assert where.compile_condition(expression)(JOB, "failed") is holds


@pytest.mark.parametrize(
    "expression",
    [
        'data.customer == "42" and',
        "nothing == 1",
        "data.customer",
        "1 + 1",
        'failedReason.matches("(")',
        "true" + " || true" * 200,
        '__import__("os")',
    ],
)
def test_rejects_invalid_condition_with_a_reason(expression):
    with pytest.raises(UsageError) as exc_info:
        where.compile_condition(expression)(JOB, "failed")
    assert exc_info.value.why


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=5,
)


@pytest.mark.slow
@given(data=st.binary() | JSON.map(lambda value: repr(value).replace("'", '"').encode()))
def test_evaluates_any_job_content(data):
    job = RawJob(b"\xff", {b"data": data, b"timestamp": data, b"failedReason": data})
    assert (
        where.compile_condition('data.x == "y" || timestamp != timestamp')(job, "failed") is False
    )


HOSTILE = (
    "[data].map(a, [a, a, a, a]).map(a, [a, a, a, a]) == []",
    "data.tags.exists(a, [a + a].exists(b, b == a))",
    f'failedReason.matches("{"(a|b|ab)*" * 80}c")',
    f'failedReason.matches("{"a?" * 400}{"a" * 100}")',
    "(" * 400 + "true" + ")" * 400,
    "!" * 900 + "true",
    " == ".join(["data"] * 150),
)


def test_quoted_text_is_not_translated():
    written = """data.title ~ "this ~ \\"or\\" that" or data.or ~ 'rock and roll'"""
    contained = (
        """data.title.contains("this ~ \\"or\\" that") || data.or.contains('rock and roll')"""
    )
    assert where.translate_aliases(written) == contained


@given(st.text(st.sampled_from("aor nd~.\\'\"=&|"), max_size=40))
def test_translation_to_cel_is_idempotent(written):
    assert where.translate_aliases(where.translate_aliases(written)) == where.translate_aliases(
        written
    )


@pytest.mark.tier("address-limit")
def test_conditions_have_bounded_time_and_memory():
    """In a process of its own with few resources, on a job whose values are large."""
    script = """
import sys
from sturdis.errors import UsageError
from sturdis.queues import where
from sturdis.access.bullmq.reader import RawJob
large = b'{"tags": [' + b'"a",' * 20_000 + b'"b"]}'
job = RawJob(b"7", {b"data": large, b"failedReason": b"ab" * 20_000})
for expression in sys.argv[1:]:
    try:
        where.compile_condition(expression)(job, "failed")
    except UsageError:
        pass
print("done")
"""

    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_CPU, (60, 60))
        resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))

    result = subprocess.run(
        [sys.executable, "-c", script, *HOSTILE],
        capture_output=True,
        text=True,
        check=False,
        preexec_fn=limit,
    )
    assert result.stdout == "done\n", result.stderr
