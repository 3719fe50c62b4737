"""Tests that `doctor --heal` restores writes after a failed fsync."""

import contextlib
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from sturdis.drill.local import shim
from sturdis.drill.local.shim import Shim
from sturdis.errors import TargetError
from sturdis.health.doctor.fixes import heal, run
from sturdis.health.doctor.fixes.heal import HealPlan, HealTarget
from sturdis.model.address import Address
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.replies import ErrorReply
from tests import matrix
from tests.support.faults import url_of
from tests.support.running import SERVERS, error_code, sturdis
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

pytestmark = pytest.mark.tier("compiler")

LONGEST_SECONDS = 10
"""The promise: docs/decisions/checks.md#healing-refused-writes."""

(REDIS_8,) = (row for row in matrix.ROWS if str(row) == "redis-8.0")

MANY = 10**6
"""Fsyncs that fail: all that are asked for in a test."""


def confirm_plan(plan: HealPlan) -> None:
    assert "BGREWRITEAOF" in str(plan)


@dataclass(frozen=True)
class FaultyServer:
    server: Server
    disk: Shim

    def misconf(self) -> bool:
        reply = self.server.call("DEL", "nothing")
        return isinstance(reply, ErrorReply) and reply.text.startswith("MISCONF")

    def fail_fsyncs(self, failures: int) -> None:
        """Have the fsync of one write fail; nothing is written afterwards that would ask again."""
        self.server.call("CONFIG", "SET", "appendfsync", "always")  # leaves no fsync for later
        self.server.call("SET", "kept", "value")
        self.server.call("CONFIG", "SET", "appendfsync", "everysec")
        wait_until(
            lambda: not self.disk.is_fsync_in_progress(), "the fsync of what was written before"
        )
        self.disk.fail_next_fsyncs(failures)
        assert self.server.call("SET", "acknowledged", "value") == b"OK"
        wait_until(self.misconf, "MISCONF")


@contextlib.contextmanager
def start_faulty_server(folder: Path, server: str) -> Iterator[FaultyServer]:
    if why := shim.check_preload_support(server):
        pytest.skip(why)
    data = folder / "data"
    data.mkdir()
    disk = Shim(folder / "shim", data)
    preloaded = ("env", *(f"{name}={value}" for name, value in disk.environ().items()))
    with (
        contextlib.closing(disk),
        start_server(data, "--appendonly", "yes", server=server, before=preloaded) as instance,
    ):
        yield FaultyServer(instance, disk)


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_failed_fsync_heals_in_ten_seconds_without_loss(tmp_path, server):
    with start_faulty_server(tmp_path, server) as faulty:
        faulty.fail_fsyncs(failures=1)
        assert faulty.misconf(), "it stays so by itself"
        healed = run.heal(url_of(faulty.server), confirm=confirm_plan)
        assert healed.steps
        assert healed.seconds <= LONGEST_SECONDS
        assert faulty.server.call("SET", "later", "value") == b"OK"
        assert faulty.server.info("persistence")["aof_enabled"] == "1"
        # While an fsync is under way, a server holds back what it writes next.
        wait_until(
            lambda: faulty.server.info("persistence")["aof_buffer_length"] == "0", "the file"
        )
        faulty.server.kill()
    with start_server(tmp_path / "data", "--appendonly", "yes", server=server) as restarted:
        for key in ("kept", "acknowledged", "later"):
            assert restarted.call("GET", key) == b"value"


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_failing_disk_is_reported_and_aof_stays_on(tmp_path, server):
    with start_faulty_server(tmp_path, server) as faulty:
        faulty.fail_fsyncs(failures=MANY)
        with pytest.raises(TargetError, match="still cannot write") as exc_info:
            run.heal(url_of(faulty.server), confirm=confirm_plan)
        assert exc_info.value.code == "target.not_healed"
        assert faulty.misconf()
        assert faulty.server.info("persistence")["aof_enabled"] == "1"
        assert faulty.server.call("GET", "acknowledged") == b"value"


def test_changes_nothing_unless_requested(tmp_path):
    with start_server(tmp_path / "data", "--appendonly", "yes") as server:
        healthy = sturdis("doctor", "--heal", url_of(server))
        assert healthy.returncode == 0
        assert "Nothing to repair" in healthy.stdout
        os.truncate(tmp_path / "data/server.log", 0)
        server.call("CONFIG", "SET", "min-replicas-to-write", "1")
        other = sturdis("doctor", "--heal", "--yes", url_of(server))
        assert other.returncode == 13
        assert error_code(other) == "target.not_healed"
        assert "NOREPLICAS" in other.stderr
        assert "rewrite" not in (tmp_path / "data/server.log").read_text()


@pytest.mark.slow
@pytest.mark.tier("redis-8.0")
def test_plan_requires_confirmation(tmp_path):
    with start_faulty_server(tmp_path, REDIS_8.server) as faulty:
        faulty.fail_fsyncs(failures=1)
        url = url_of(faulty.server)
        report = json.loads(sturdis("doctor", "--json", url).stdout)
        (write,) = (
            finding for finding in report["findings"] if finding["id"] == "persistence.write"
        )
        assert write["do"].endswith(f"sturdis doctor {url} --heal")
        result = sturdis("doctor", "--heal", url)
        assert result.returncode == 2
        assert extract_error_code(result.stderr) == "usage.not_agreed"
        assert "BGREWRITEAOF" in result.stderr
        assert result.stderr.endswith(f":\n    sturdis doctor {url} --heal --yes\n")
        assert faulty.misconf()
        healed = sturdis("doctor", "--heal", "--yes", url)
        assert healed.returncode == 0, healed.stderr
        assert healed.stdout[:8] == "Repaired", healed.stderr


def extract_error_code(stderr: str) -> str:
    """Give the code of the error behind a plan that was shown."""
    (line,) = (candidate for candidate in stderr.splitlines() if candidate.startswith("error["))
    return line.removeprefix("error[").split("]")[0]


def test_reports_aof_that_cannot_be_reenabled(tmp_path):
    with start_server(tmp_path / "data", "--appendonly", "yes") as server:
        aof_dir = tmp_path / "data/appendonlydir"
        aof_dir.rename(tmp_path / "away")
        aof_dir.touch()
        faulty = HealTarget(Address(LOOPBACK, server.port), "it")
        why = faulty.toggle_aof(0.5)
        assert why
        error = heal.aof_disabled_error("it", why, DEFAULT_COMMANDS)
        assert error.code == "target.not_healed"
        assert why in error.why
        assert error.do.splitlines()[1] == "  sturdis cli config set appendonly yes"
        assert server.info("persistence")["aof_enabled"] == "0"
        assert server.call("SET", "a", "b") == b"OK", "writes are no longer held back"
        aof_dir.unlink()
        assert faulty.toggle_aof(10) == ""
        assert server.info("persistence")["aof_enabled"] == "1"


def test_earlier_rewrite_does_not_count_as_healing(tmp_path):
    with start_server(tmp_path / "data", "--appendonly", "yes") as server:
        for number in range(10):
            server.call("SET", f"k{number}", "v")
        server.call("CONFIG", "SET", "rdb-key-save-delay", 50_000)
        server.call("BGREWRITEAOF")
        assert server.info("persistence")["aof_rewrite_in_progress"] == "1"
        assert HealTarget(Address(LOOPBACK, server.port), "it").rewrite() == ""
        info = server.info("persistence")
        assert info["aof_rewrites"] == "2"
        assert info["aof_rewrite_in_progress"] == "0"


def test_reports_permissions_that_healing_needs(tmp_path):
    with start_server(tmp_path / "data", "--appendonly", "yes") as server:
        server.call("ACL", "SETUSER", "default", "-info")
        result = sturdis("doctor", "--heal", url_of(server))
        assert result.returncode == 13
        assert error_code(result) == "target.not_allowed"


@pytest.mark.tier("embedded")
def test_says_if_the_pause_ends_before_the_rewrite(tmp_path):
    with start_server(tmp_path) as server:
        server.call("SET", "key", 1)
        server.call("CONFIG", "SET", "rdb-key-save-delay", 30_000_000)
        with pytest.raises(TargetError) as raised:
            HealTarget(Address(LOOPBACK, server.port), "redis").toggle_aof(0.2)
        assert "a crash would lose their writes" in raised.value.why
        assert server.info("persistence")["aof_enabled"] == "1"
        server.call("CONFIG", "SET", "appendonly", "no")  # ends the rewrite's process
