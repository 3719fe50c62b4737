"""Tests for pod scripts on a volume that was used with another topology."""

import contextlib
import subprocess
from pathlib import Path

import pytest

from sturdis.access.local import binaries, ports
from sturdis.model.render import hand_over, scripts
from tests import tiers
from tests.support import shells, start_corpus
from tests.support.servers import LOOPBACK, start_server
from tests.support.start_script import get_error_code, read_files, run, write

pytestmark = pytest.mark.tier("embedded")

SUSPENDED = f"sentinel down-after-milliseconds redis.redis {hand_over.SUSPENDED_DOWN_AFTER_MS}\n"
ACTIVE = "sentinel down-after-milliseconds redis.redis 2000\n"
USER = ("--user", "sturdis", "on", ">secret", "+@all")


def write_volume(
    data: Path, *, sentinel: str = SUSPENDED, marked: bool = True, conf: str = ""
) -> Path:
    """Write the volume of one of several servers."""
    write(data, start_corpus.make_files())
    (data / "sentinel").mkdir()
    (data / "sentinel/sentinel.conf").write_text(sentinel)
    (data / "redis.conf").write_text(conf)
    if marked:
        (data / "handed-over").touch()
    return data


@pytest.fixture(params=shells.SHELLS)
def shell(request, tmp_path):
    return shells.shell(request.param, str(binaries.find_embedded()), tmp_path / "image")


def test_single_server_accepts_volume_after_handover(shell, tmp_path):
    data = write_volume(tmp_path / "data")
    assert not get_error_code(run(shell, data))
    assert read_files(data) == start_corpus.make_files()


@pytest.mark.parametrize(
    "state", [{"marked": False}, {"sentinel": ACTIVE}, {"conf": "replicaof 10.0.0.1 6379\n"}]
)
def test_single_server_rejects_a_possibly_stale_volume(state, shell, tmp_path):
    data = write_volume(tmp_path / "data", **state)
    before = read_files(data)
    assert get_error_code(run(shell, data)) == "data.foreign"
    assert read_files(data) == before


def start_retirement(data: Path, server_port: int, sentinel_port: int) -> subprocess.Popen[str]:
    """Start what the two containers of the second pod do before anything else."""
    tiers.need("pod-tools")
    parts = (Path(scripts.__path__[0], name) for name in ("topology.sh", "left_over.sh"))
    script = (
        f"set -eu; data={data} parts={data}/appendonlydir master_name=redis.redis POD=redis-1\n"
        f"ADDRESSES='{LOOPBACK} b c' STURDIS_PASSWORD=secret\n"
        f"server_port={server_port} sentinel_port={sentinel_port}\n"
        f"program() {{ command -v redis-cli; }}\n{''.join(map(Path.read_text, parts))}"
        "retire_earlier_sentinel; retire_earlier_data"
    )
    return subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, text=True)


def is_retired(data: Path) -> bool:
    kept = {f"earlier-1/{name}": content for name, content in start_corpus.make_files().items()}
    return read_files(data) == kept


@pytest.mark.tier("redis-server")
@pytest.mark.parametrize("marked", [True, False])
def test_volume_is_stale_when_the_first_pod_is_standalone(marked, tmp_path):
    data = write_volume(tmp_path / "data", sentinel=SUSPENDED if marked else ACTIVE, marked=marked)
    with start_server(tmp_path / "first", *USER) as first:
        start_retirement(data, first.port, ports.free_port()).communicate()
    assert is_retired(data)


@pytest.mark.tier("redis-server")
@pytest.mark.parametrize("is_up", [True, False])
def test_member_keeps_its_volume_with_or_without_the_first_pod(is_up, tmp_path):
    data = write_volume(tmp_path / "data", sentinel=ACTIVE, marked=False)
    port = ports.free_port()
    before = read_files(data)
    member = start_server(tmp_path / "first", *USER, "--replica-announce-ip", LOOPBACK, port=port)
    with member if is_up else contextlib.nullcontext():
        process = start_retirement(data, port, ports.free_port())
        process.communicate()
    assert process.returncode == 0
    assert read_files(data) == before


@pytest.mark.tier("redis-server")
def test_handed_over_volume_waits_for_the_first_pod(tmp_path):
    data = write_volume(tmp_path / "data")
    port = ports.free_port()
    with start_retirement(data, port, ports.free_port()) as process:
        assert process.stdout is not None
        assert "waiting for redis-0" in process.stdout.readline()
        with start_server(tmp_path / "first", *USER, port=port):
            process.communicate()
    assert is_retired(data)


@pytest.mark.tier("redis-server")
def test_restarted_new_replica_keeps_no_copy(tmp_path):
    conf = f"replicaof {LOOPBACK} 6379\n"
    data = write_volume(tmp_path / "data", sentinel=ACTIVE, marked=False, conf=conf)
    with start_server(tmp_path / "first", *USER) as first:
        start_retirement(data, first.port, ports.free_port()).communicate()
    assert read_files(data).items() >= start_corpus.make_files().items()
