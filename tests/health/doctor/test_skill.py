"""Tests that the skill for coding agents describes the commands accurately."""

import json
import re

import pytest

from tests.support.examining import fill_with_completed_jobs
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_listed_commands_print_json_and_write_nothing(tmp_path):
    commands = re.findall(r"(?m)^sturdis (.*)$", sturdis("help", "skill").stdout)
    assert len(commands) == 7
    (tmp_path / "FILE").write_text("worker started\n")
    with start_server(tmp_path, "--save", "") as server:
        fill_with_completed_jobs(server, "QUEUE")
        changes = server.info("persistence")["rdb_changes_since_last_save"]
        for command in commands:
            args = command.replace("redis://HOST:6379", url_of(server)).split()
            result = json.loads(sturdis(*args, cwd=tmp_path).stdout)
            assert "error" not in result, command
            assert server.info("persistence")["rdb_changes_since_last_save"] == changes, command
            if args[0] == "doctor":
                assert {"notes", "unseen"} <= set(result)
                assert {"wrong_now", "seen", "why", "do"} <= set(result["findings"][0])
