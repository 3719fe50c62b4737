"""Text copied from a displayed error works with `--reason`, and selects no unrelated jobs."""

import random
import re

import pytest

from sturdis.access.bullmq.reader import RawJob
from sturdis.cli.queues.job import _truncate_value
from sturdis.cli.shared import tables
from sturdis.health.watch.notify.paragraphs import MAX_EVIDENCE_LENGTH
from sturdis.model.bullmq.failures import FailureGroup, build_failed_job, format_error_line
from sturdis.model.bullmq.signature import extract_headline
from sturdis.model.bullmq.text import escape_unprintable, to_bytes
from sturdis.queues.find import JobSearch
from sturdis.queues.reason_filter import PREVIEW_LENGTH
from sturdis.text.pasteable import ensure_period
from sturdis.text.units import make_printable, truncate

pytestmark = pytest.mark.pure

TOKENS = ("Pool", "straße", "17", "a://u:pw@h", ":\n", "[\n", "  ", *" \t\x1b\xa0\"'`$\\;…\udcff")


def matches(reason: str, error: str) -> bool:
    job = RawJob(b"1", {b"failedReason": to_bytes(error)})
    return JobSearch(["failed"], reason=reason).matches(job, "failed", 0)


@pytest.mark.parametrize("seed", range(60))
def test_any_piece_of_a_displayed_error_matches(seed):
    rng = random.Random(seed)  # noqa: S311
    error = "Query" + "".join(rng.choices(TOKENS, k=rng.choice([5, 40, 200, 2000])))
    text = to_bytes(error).decode(errors="replace")
    group = FailureGroup(build_failed_job("1", 0, text).error, 1, "1", 0)
    for displayed in (
        text,
        str(group).partition(" ago: ")[2],
        ensure_period(make_printable(format_error_line(text))),
        truncate(escape_unprintable(extract_headline(text)), PREVIEW_LENGTH),
        _truncate_value(escape_unprintable(error)).partition(" (")[0][-300:],
    ):
        wrapped = "\n  ".join(tables.render([[displayed[-300:]]], [False], 30, 2))
        for copied in (displayed[-300:], " ".join(displayed[-300:].split()), wrapped):
            start, end = sorted(rng.choices(range(len(copied) + 1), k=2))
            # Half an escape sequence is an ordinary word, and must not match.
            if escape := re.search(r"\\[\w\s]*$", copied[:start]):
                start = escape.start()
            for piece in (copied, copied[start:end], copied[start:]):
                # Whitespace at either end asks for a word boundary.
                if any(map(str.isalnum, piece)):
                    assert matches(piece.strip(), error), piece


@pytest.mark.parametrize("separator", [" ", ". ", "; "])
def test_error_that_an_alert_shortened_matches(separator):
    error = separator.join(["The pool is exhausted"] * 9)
    assert matches(truncate("#" * 70 + error, MAX_EVIDENCE_LENGTH).lstrip("#"), error)


@pytest.mark.parametrize(
    ("reason", "error"),
    [
        *((reason, "a;b" * 99) for reason in (" ", "\n", "…", " … ", "...", '"', '…"')),
        (".", "timeout"),
        (" ", "a\nb"),
        ("user 1 ", "user 12"),
        ("user 1\n", "user 12"),
        (" 2 left", "12 left"),
        ("user 1 2", "user 12"),
        ("Loading…", "Loading failed"),
        ("a…c", "abc"),
        ("not", "one\nother"),
        ("timeout…", ""),
    ],
)
def test_unrelated_errors_do_not_match(reason, error):
    assert not matches(reason, error)
