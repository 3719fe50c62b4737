"""A data directory that was deleted under a running server is reported, and no job is lost."""

import asyncio
import re
import shutil

import pytest

from sturdis.model.commands import shell_command
from tests.support.examining import SETTINGS, add
from tests.support.faults import url_of
from tests.support.running import SERVERS, extract_commands, run_printed_command, sturdis
from tests.support.servers import Server, start_server
from tests.support.verdicts import get_verdicts

JOBS = 20


def read_waiting_jobs(server: Server) -> list[tuple[object, object]]:
    ids = server.call("LRANGE", "bull:mails:wait", 0, -1)
    assert isinstance(ids, tuple)
    return [(job, server.call("HMGET", b"bull:mails:%s" % job, "name", "data")) for job in ids]


@pytest.mark.in_turns
@pytest.mark.slow
@pytest.mark.parametrize("program", SERVERS)
@pytest.mark.tier("proc")
def test_jobs_survive_the_advice_for_a_deleted_data_directory(tmp_path, program):
    here = shell_command("cd", str(tmp_path))  # the advice saves the jobs in the working directory
    directory = tmp_path / "data"
    with start_server(directory, *SETTINGS, server=program) as server:
        url = url_of(server)
        asyncio.run(add(url, JOBS))
        before = read_waiting_jobs(server)
        assert len(before) == JOBS
        assert get_verdicts(url)[1]["persistence.folder"] == "pass"
        shutil.rmtree(directory)

        result = sturdis("verify", url)
        first_line, finding, *_rest = result.stdout.split("\n\n")
        assert result.returncode == 1
        assert first_line == "This server can lose jobs: 1 check failed"
        assert finding.startswith("fail[persistence.folder] ")
        in_order = "do not restart.*queues export.*and restart the server.*queues restore"
        assert re.search(in_order, finding, re.DOTALL)
        export, restore = extract_commands(finding)
        run_printed_command(f"{here} && {export}")

    with start_server(directory, *SETTINGS, port=server.port, server=program) as restarted:
        assert restarted.call("DBSIZE") == 0
        run_printed_command(f"{here} && {restore} --yes")  # it asks for confirmation
        assert read_waiting_jobs(restarted) == before
        assert get_verdicts(url)[1]["persistence.folder"] == "pass"
