"""A restore test that does not fit in memory is reported, and the backup continues."""

import os
import random
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from sturdis.access import temp_server
from sturdis.access.local import binaries, memory_guard
from sturdis.access.local.memory_guard import LIMIT_ENV_VAR, MemoryBudget, MemoryGuard
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.process import restore_memory
from sturdis.data.archive.records import segments
from sturdis.errors import ServerError, UsageError
from sturdis.model import replies, servers
from tests.data.restore.auto_site import AutoRestoreEnv
from tests.support.archives import maintained
from tests.support.running import STURDIS, error_code, sturdis
from tests.support.servers import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

MIB = 1 << 20
HOST = {"proc/meminfo": "MemTotal: 8388608 kB\nMemAvailable: 4194304 kB"}
V2_WITH_PARENT = {
    "proc/self/cgroup": "0::/pod/app",
    "sys/fs/cgroup/pod/app/memory.max": "max",
    "sys/fs/cgroup/pod/memory.max": f"{512 * MIB}",
    "sys/fs/cgroup/pod/memory.stat": f"anon {90 * MIB}\nfile {400 * MIB}\nshmem {10 * MIB}",
}
V1_MOUNTED_AT_ROOT = {
    "proc/self/cgroup": "4:memory:/docker/abc\n0::/",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": f"{512 * MIB}",
    "sys/fs/cgroup/memory/memory.stat": f"shmem {10 * MIB}\ntotal_cache {400 * MIB}\n"
    f"total_rss {90 * MIB}\ntotal_shmem {10 * MIB}",
}
PROCESSES = {"proc/7/statm": f"1 {100 * MIB // os.sysconf('SC_PAGE_SIZE') + 5} 5 0"}


@pytest.mark.parametrize(
    ("files", "configured", "limit", "used"),
    [
        ({}, "", 8192, 4096),
        (V2_WITH_PARENT, "", 512, 100),
        (V1_MOUNTED_AT_ROOT, "1Gi", 512, 100),
        (PROCESSES, "512Mi", 512, 100),
        (PROCESSES, "lots", 8192, 4096),
    ],
)
def test_reads_the_tightest_limit(tmp_path, files, configured, limit, used):
    for name, content in (HOST | files).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    budget = memory_guard.make_budget_reader(tmp_path, {LIMIT_ENV_VAR: configured})()
    assert budget.limit == limit * MIB
    assert budget.used == used * MIB


def test_rejects_a_limit_that_is_not_a_size():
    with pytest.raises(UsageError, match=LIMIT_ENV_VAR):
        memory_guard.parse_configured_limit({LIMIT_ENV_VAR: "lots"})


def test_temporary_server_starts_only_with_enough_memory():
    generator = random.Random(92)  # noqa: S311
    for _ in range(1000):
        limit, used, size = (generator.randrange(1 << generator.randint(24, 34)) for _ in range(3))
        if restore_memory.describe_shortage(size, MemoryBudget(limit, used, "the limit")):
            assert used + 2 * size + 300 * MIB > limit
        else:
            assert used + size + memory_guard.MIN_RESERVE_BYTES < limit
        assert not restore_memory.describe_shortage(size, None)


def test_estimates_restore_memory_from_info():
    info = {"used_memory": str(4 << 50)}
    with pytest.raises(ServerError) as raised:
        restore_memory.require_memory(restore_memory.get_data_size(info))
    assert "needs about 5 PiB" in raised.value.why
    info["mem_replication_backlog"] = info["used_memory"]
    assert restore_memory.get_data_size(info) == 0


@pytest.mark.tier("embedded")
def test_temporary_server_is_killed_when_memory_runs_low(tmp_path):
    budgets = [MemoryBudget(512 * MIB, 80 * MIB, "the limit")]
    binary = servers.choose_server(binaries.iter_candidates(None, None)).server.path
    with (
        MemoryGuard(restore_memory.build_memory_error, lambda: budgets[-1]).running() as guard,
        ExitStack() as stack,
    ):
        stack.enter_context(pytest.raises(temp_server.ServerExitedError))
        conn, _address = stack.enter_context(temp_server.run_temporary_server(binary, tmp_path, ()))
        pid = replies.parse(conn.call("INFO").decode())["process_id"]
        assert Path(f"/proc/{pid}/oom_score_adj").read_text() == "1000\n"
        budgets.append(budgets[0]._replace(used=490 * MIB))
        conn.call("BLPOP", "nothing", 30)
    with pytest.raises(ServerError) as raised:
        guard.raise_if_exhausted()
    assert "400 MiB is available (the limit is 512 MiB)" in raised.value.why


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize("mode", [(), ("--exports",)], ids=["replication", "exports"])
def test_backup_continues_and_reports_the_shortage(tmp_path, mode):
    environ = os.environ | {LIMIT_ENV_VAR: "16Mi"}
    with ExitStack() as stack:
        env = AutoRestoreEnv(tmp_path, stack, mode)
        env.plant("mails", 3)
        if not mode:  # with this limit, a new backup would use export mode
            with maintained(env.url, env.store, None) as next_notice:
                next_notice(InSync)
        env.logs.append(log := tmp_path / "log")
        options = ("--json", "--auto-restore", "--keep", "1s", "--snapshot-every", "1s", *mode)
        command = [*STURDIS, "archive", "run", env.url, env.address, *options]
        output = stack.enter_context(log.open("wb"))
        process = stack.enter_context(subprocess.Popen(command, env=environ, stdout=output))
        stack.callback(process.terminate)
        wait_until(
            lambda: "memory" in sturdis("archive", "status", env.url, env.address).stdout,
            "it fails",
        )
        (problem,) = env.status()["problems"]
        assert f"is available ({LIMIT_ENV_VAR} is 16 MiB). Add memory" in problem
        manual_test = sturdis("archive", "test", env.url, env.address, env=environ)
        assert error_code(manual_test) == "server.no_memory"
        assert segments.last_restore_test(env.store) is None
        assert "archive-removed" not in log.read_text()
        env.come_back()
        result = env.await_result()
        # Export mode restores without a temporary server.
        assert result["state"] == "restored" if mode else "Add memory" in result["reason"]
        assert process.poll() is None
