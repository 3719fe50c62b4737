"""A command in advice ends its line."""

import shlex

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.text.pasteable import neutralize_commands, split_commands, wrap_line

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    ("advice", "commands"),
    [
        ("sturdis verify    shows it", ["sturdis verify"]),
        ("fix the server's disk, then sturdis doctor", ["sturdis doctor"]),
        ("sturdis up; or wait", ["sturdis up"]),
        (
            "kubectl get pods    lists them; then sturdis apply. It asks",
            ["kubectl get pods", "sturdis apply"],
        ),
        ("wait: `sturdis up` starts it, too", []),
        ("no command", []),
    ],
)
def test_commands_are_told_apart_from_prose(advice, commands):
    assert [command for _prose, command in split_commands(advice) if command] == commands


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
def test_user_supplied_name_cannot_split_a_command(pieces):
    command = DEFAULT_COMMANDS.sturdis("queues retry", "".join(pieces), "7")
    assert next(split_commands(f"{command}    retries them")) == ("", command)


PIECES = (
    "npm ",
    "docker",
    "sturdis doctor",
    "touch x",
    "; ",
    ": ",
    ", ",
    "then ",
    "    ",
    *"'\"`\\$(a ",
)
USERS_TEXT = st.lists(st.sampled_from(PIECES)).map("".join)


@pytest.mark.slow
@settings(max_examples=1000)
@given(USERS_TEXT, USERS_TEXT)
def test_quoted_user_text_neither_adds_nor_hides_commands(name, error):
    advice = (
        f"jobs of {neutralize_commands(name)} failed: {neutralize_commands(error)} today; "
        "sturdis doctor    shows it"
    )
    assert [command for _prose, command in split_commands(advice)] == ["sturdis doctor", ""]


@given(USERS_TEXT)
def test_user_text_containing_a_command_is_one_shell_word(error):
    assert len(shlex.split(neutralize_commands(f"{error}; touch x"))) == 1


@given(USERS_TEXT, st.integers(10, 80))
def test_quoted_user_text_is_not_wrapped(error, width):
    marked = neutralize_commands(f"{error} rm -r x")
    assert any(marked in line for line in wrap_line(f"3 jobs failed: {marked}", width))
