import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from sturdis.model.commands import Commands
from sturdis.model.facts import OldSnapshot
from sturdis.text.pasteable import wrap_line

pytestmark = pytest.mark.pure

COMMANDS = Commands(
    address="redis://redis.example:6379", password_file="/run/secrets/redis password"
)


@given(st.text("ab c,;.'`\"", max_size=200), st.integers(10, 100))
@example("` ;;;;;;;;`", 10)
def test_wrapping_changes_nothing_but_line_ends(text, width):
    lines = wrap_line(text, width)
    assert "".join(lines).replace(" ", "") == text.replace(" ", "")
    unbroken = re.compile(r" *(`[^`]+`\S*|\S*) *")
    assert all(len(line) <= width or unbroken.fullmatch(line) for line in lines)


@pytest.mark.parametrize("end", ["", "    keeps it", ", or bring the replicas back", "; then wait"])
@pytest.mark.parametrize("before", ["", "free disk space first, then "])
@pytest.mark.parametrize("value", ["3600 1 300 100", "it's; one, value    `of` many", "\x1b[2J x"])
def test_command_is_never_wrapped(value, before, end):
    command = COMMANDS.redis("config", "set", "save", value)
    assert any(command in line for line in wrap_line(before + command + end, 40))


def test_commands_that_need_each_other_stay_on_one_line():
    copied = OldSnapshot("/var/lib/redis/dump.rdb", "/var/lib/redis/dump.rdb.copy").backup_command
    moved = (
        "mv /data/appendonlydir /data.copy && mkdir /data/appendonlydir && echo 'file x' > /data/y"
    )
    for command in (copied, moved, f"{copied} && {COMMANDS.redis('bgsave')}"):
        assert command in wrap_line(f"{command}    just before the next restart", 40)[0]
