"""Suggestions, notices and tables keep the details that the user needs for the next step."""

import sys

import pytest

from sturdis.cli.shared import suggestions
from sturdis.cli.up.notices import _format_notice_lines
from sturdis.deploy.up.supervisor import MemberFailed, MemberNotice
from tests.support.terminals import run_in_terminal


@pytest.mark.pure
@pytest.mark.parametrize("word", suggestions.QUEUE_SUBCOMMANDS)
def test_queue_subcommand_is_suggested_with_its_group(word):
    assert f"did you mean `queues {word}`?" in suggestions.mistyped_command_error(word, []).do


@pytest.mark.pure
@pytest.mark.parametrize("code", ["port.taken", "port.lost", "data.corrupt"])
def test_taken_port_warns_about_jobs_on_the_other_server(code):
    notice = MemberNotice("server-1", MemberFailed(code, "what", "why"))
    text = "\n".join(_format_notice_lines(notice))
    assert ("restart your clients, and check that server" in text) == code.startswith("port.")


PRINT_POINTS = """
import sys
from sturdis.cli.archive.results import _format_points_table
from sturdis.data.archive.status.interface import RestorePointInfo
columns = {"from": sys.argv[1], "to": sys.argv[2], "keys at start": "5", "segments": "9"}
columns |= {"size": "2.9 MiB", "server": "Redis 7.4.11"}
print(_format_points_table([RestorePointInfo(columns=columns, values={})], with_result=True))
"""


@pytest.mark.slow
@pytest.mark.parametrize("width", [80, 100, 120])
def test_backup_timestamps_are_not_wrapped_across_lines(width):
    times = ("2026-12-31T18:02:19.923Z", "2026-12-31T19:02:38.750Z")
    status, text = run_in_terminal([sys.executable, "-c", PRINT_POINTS, *times], columns=width)
    assert status == 0, text
    assert all(time in text for time in times)
