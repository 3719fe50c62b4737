"""Tests for interpreting the last lines of a server's log."""

import pytest

from sturdis.access.kubernetes import crash_logs

pytestmark = pytest.mark.pure


@pytest.mark.parametrize("words", [pattern for pattern, _meaning in crash_logs.KNOWN_LOG_PATTERNS])
def test_known_log_lines_get_advice(words):
    sample = _make_sample_line(words)
    meaning = crash_logs.diagnose_log(f"1:M * Server initialized\n{sample}\n")
    assert meaning is not None
    assert meaning.do


def _make_sample_line(pattern: str) -> str:
    """Make a line that a pattern's first alternative matches, of patterns as simple as ours."""
    return pattern.split("|", maxsplit=1)[0].replace("(?:command )?", "")


def test_unknown_log_lines_are_quoted_without_a_guess():
    assert crash_logs.diagnose_log("all is well\n") is None
