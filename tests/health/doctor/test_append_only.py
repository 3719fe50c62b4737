"""Tests for `doctor --append-only` when the rewrite fails or is interrupted."""

import os
import resource
import signal
import subprocess

import pytest

from sturdis.access.local import server_conf
from tests.support.faults import get_persistence_field, url_of
from tests.support.running import STURDIS, error_code, sturdis
from tests.support.servers import Server, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

SLOWLY = ("--rdb-key-save-delay", "50000")
"""Microseconds for each key that is written."""

KEYS = 20


def fill(server: Server) -> None:
    server.call("MSET", *(word for number in range(KEYS) for word in (f"key{number}", "v" * 9)))


def start_enabling_aof(server: Server) -> subprocess.Popen[str]:
    """Run the command until the server writes its first append-only file."""
    command = [*STURDIS, "doctor", url_of(server), "--append-only", "--yes"]
    process = subprocess.Popen(command, text=True, stderr=subprocess.PIPE)
    wait_until(
        lambda: get_persistence_field(server, "aof_rewrite_in_progress") == "1", "the rewrite"
    )
    return process


@pytest.mark.slow
@pytest.mark.tier("proc")
def test_ctrl_c_disables_aof_again(tmp_path):
    with start_server(tmp_path / "data", *SLOWLY) as server:
        fill(server)
        process = start_enabling_aof(server)
        process.send_signal(signal.SIGINT)
        process.communicate()
        assert process.returncode == 130
        assert get_persistence_field(server, "aof_enabled") == "0"


@pytest.mark.slow
@pytest.mark.tier("proc")
def test_kill_while_enabling_aof_keeps_data(tmp_path):
    with start_server(tmp_path / "data", *SLOWLY) as server:
        fill(server)
        process = start_enabling_aof(server)
        os.kill(server.process.pid, signal.SIGKILL)
        process.communicate()
        assert process.returncode != 0
    with start_server(tmp_path / "data") as server:
        assert server.call("DBSIZE") == KEYS


@pytest.mark.tier("proc")
@pytest.mark.tier("prlimit")
def test_unwritable_aof_is_disabled_again(tmp_path):
    ignoring = ("sh", "-c", "trap '' XFSZ; exec \"$@\"", "sh")
    plain = ("--aof-use-rdb-preamble", "no")  # a snapshot is compressed, and fits
    with start_server(tmp_path / "data", *plain, before=ignoring) as server:
        server.call("SET", "key", "x" * 100_000)
        _soft, hard = resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE, (50_000, hard))
        result = sturdis("doctor", url_of(server), "--append-only", "--yes")
        assert result.returncode == 13
        assert "error[target.rewrite_failed]" in result.stderr
        assert get_persistence_field(server, "aof_enabled") == "0"


@pytest.mark.tier("mounts")
def test_skips_directory_that_the_server_sees_differently(tmp_path):
    """With mounts of its own, as in a container, its folder only has the same name."""
    data = tmp_path / "data"
    data.mkdir()
    (tmp_path / "real").mkdir()
    mount = f'mount --bind {tmp_path}/real {data} && exec "$@"'
    before = ("unshare", "--map-root-user", "--mount", "sh", "-c", mount, "sh")
    with start_server(data, before=before) as server:
        result = sturdis("doctor", url_of(server), "--append-only", "--yes")
        assert result.returncode == 13
        assert error_code(result) == "target.files_elsewhere"
        assert get_persistence_field(server, "aof_enabled") == "0"


@pytest.mark.tier("proc")
def test_configuration_file_is_left_as_it_is(tmp_path):
    """Another server may read it, which is stopped now, and would start empty."""
    conf = tmp_path / "redis.conf"
    conf.write_text("maxmemory 1gb\nappendonly no")
    start = f'program=$1; shift; exec "$program" {conf} "$@"'
    with start_server(tmp_path / "data", before=("sh", "-c", start, "sh")) as server:
        for _again in range(2):
            assert sturdis("doctor", url_of(server), "--append-only", "--yes").returncode == 0
    assert conf.read_text() == "maxmemory 1gb\nappendonly no"


def test_parses_config_like_the_server(tmp_path):
    main = tmp_path / "main.conf"
    more = tmp_path / "more.conf"
    more.write_text("MaxMemory 2gb\n  appendonly yes\n# appendonly no\n")
    main.write_text(
        f"appendonly no\ninclude\t{tmp_path}/mor*.conf\nmaxmemory-policy 'noeviction'\n"
    )
    assert server_conf.read(main) == {
        "appendonly": "yes",
        "maxmemory": str(2 << 30),
        "maxmemory-policy": "noeviction",
    }
    assert server_conf.includes_file(main, more)
    assert not server_conf.includes_file(more, main)
    main.write_text(f"include {main}\n")
    assert server_conf.read(main) == {}, "it ends"


@pytest.mark.tier("proc")
@pytest.mark.parametrize(("command", "copies"), [("FLUSHDB", 1), ("PING", 0)])
def test_keeps_own_snapshot_only_if_it_has_more_keys(command, copies, tmp_path):
    snapshot = tmp_path / "data" / "dump.rdb"
    with start_server(snapshot.parent, "--save", "") as server:
        fill(server)
        server.call("SAVE")
        saved = snapshot.read_bytes()
        server.call(command)
        server.call("SET", "newer", 1)
        assert sturdis("doctor", url_of(server), "--append-only", "--yes").returncode == 0
        assert [path.read_bytes() for path in snapshot.parent.glob("dump.rdb?*")] == copies * [
            saved
        ]
        assert b"newer" in snapshot.read_bytes()


@pytest.mark.tier("proc")
@pytest.mark.tier("prlimit")
@pytest.mark.parametrize("stops_writes", ["yes", "no"])
def test_reports_that_a_failed_snapshot_stopped_writes(stops_writes, tmp_path):
    ignoring = ("sh", "-c", "trap '' XFSZ; exec \"$@\"", "sh")
    settings = ("--save", "3600 1", "--stop-writes-on-bgsave-error", stops_writes)
    with start_server(tmp_path / "data", *settings, before=ignoring) as server:
        server.call("SET", "key", os.urandom(100_000).hex())
        _soft, hard = resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE, (50_000, hard))
        result = sturdis("doctor", url_of(server), "--append-only", "--yes")
    assert "error[target.rewrite_failed]" in result.stderr
    assert ("refuses writes" in result.stderr) == (stops_writes == "yes")
    assert ("nothing was changed" in result.stderr) == (stops_writes == "no")
