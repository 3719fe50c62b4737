"""A command in advice ends its line."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.commands import PLAIN
from sturdis.pasteable import commands_last

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    ("advice", "lines"),
    [
        ("sturdis verify    shows it", ["sturdis verify", "  shows it"]),
        (
            "fix the server's disk, then sturdis doctor",
            ["fix the server's disk, then sturdis doctor"],
        ),
        ("sturdis up; or wait", ["sturdis up", "  or wait"]),
        (
            "kubectl get pods    lists them; then sturdis apply. It asks",
            ["kubectl get pods", "  lists them; then sturdis apply", "  It asks"],
        ),
        ("wait: `sturdis up` starts it, too", ["wait: `sturdis up` starts it, too"]),
        ("no command\n\n  here", ["no command", "", "  here"]),
    ],
)
def test_prose_and_commands_get_separate_lines(advice, lines):
    assert commands_last(advice).split("\n") == lines


@given(
    st.lists(
        st.sampled_from(
            [
                "a",
                ".",
                ",",
                "/",
                "    ",
                "; ",
                ", ",
                "'",
                '"',
                "`",
                "\n",
                " again",
                "\\",
                " then sturdis up",
            ]
        ),
        min_size=1,
    )
)
def test_no_name_splits_a_command(pieces):
    command = PLAIN.sturdis("queues retry", "".join(pieces), "7")
    assert commands_last(f"{command}    retries them") == f"{command}\n  retries them"
