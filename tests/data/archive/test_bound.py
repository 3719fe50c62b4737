"""`archive run --max-loss` makes the server reject writes when the backup lags."""

import json
import shlex

import pytest

from sturdis.data.archive.notices import BackupInterrupted, BackupRecovered, InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.log import log
from sturdis.model.replies import ErrorReply
from tests.support.archives import BOUNDED, MAX_LOSS, SETTINGS, archiving, wait_until_stored
from tests.support.backup_calls import list_chains
from tests.support.running import STURDIS, error_code, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


def try_write(server, key):
    """Return whether a write succeeds. The only allowed error is NOREPLICAS."""
    reply = server.call("SET", key, "1")
    assert reply == b"OK" or (isinstance(reply, ErrorReply) and reply.text.startswith("NOREPLICAS"))
    return reply == b"OK"


@pytest.mark.slow
def test_writes_are_rejected_until_the_store_recovers(tmp_path):
    archive_dir = tmp_path / "archive"
    store = open_store(archive_dir.as_uri())
    with start_server(tmp_path / "live", *BOUNDED) as server:
        assert not try_write(server, "before")
        with archiving(server, store, max_loss=MAX_LOSS) as archiver:
            archiver.next(InSync)
            wait_until(lambda: try_write(server, "first"), "writes are accepted")
            wait_until_stored(server)
            archive_dir.rename(tmp_path / "away")
            archive_dir.write_text("no folder")
            assert try_write(server, "late")
            wait_until(lambda: not try_write(server, "later"), "writes are refused")
            archiver.next(BackupInterrupted)
            wait_until(
                lambda: server.info("replication")["connected_slaves"] == "0",
                "the server has given up the silent archiver",
            )
            assert not try_write(server, "later")
            address = f"redis://{LOOPBACK}:{server.port}"
            spec = tmp_path / "sturdis.yaml"
            spec.write_text("archive: {maxLoss: 5s}\n")
            checks = json.loads(sturdis("verify", "--json", "--spec", str(spec), address).stdout)
            (check,) = (entry for entry in checks["checks"] if entry["id"] == "replicas")
            assert check["verdict"] == "fail"
            assert "the backup process is too far behind" in check["seen"]
            archive_dir.unlink()
            (tmp_path / "away").rename(archive_dir)
            archiver.next(BackupRecovered)
            wait_until(lambda: try_write(server, "last"), "writes are accepted again")
            wait_until_stored(server)
    (chain,) = list_chains(str(store))
    assert not chain.problems
    stored = {word for entry in log(str(store), bool) for word in entry.command.words}
    for key in (b"first", b"late", b"last"):
        assert key in stored


def test_reports_server_that_would_not_refuse_writes(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        address = f"redis://{LOOPBACK}:{server.port}"
        store = (tmp_path / "archive").as_uri()
        result = sturdis("archive", "run", "--max-loss", "5", address, store)
    assert error_code(result) == "usage"
    assert "min-replicas-to-write 1 and min-replicas-max-lag 1" in result.stderr


@pytest.mark.slow
def test_up_accepts_writes_once_backed_up(tmp_path):
    spec = tmp_path / "sturdis.yaml"
    store = (tmp_path / "archive").as_uri()
    spec.write_text("archive: {maxLoss: 5s}\n")
    write = f"until {shlex.join(STURDIS)} cli set greeting hello; do sleep 0.1; done"
    path_args = ("--spec", str(spec), "--archive", store, "--data", str(tmp_path / "live"))
    port_args = ("--port", "0", "--metrics-port", "0")
    result = sturdis("up", *path_args, *port_args, "--", "sh", "-c", write)
    assert result.stdout.splitlines()[-1] == "OK", result.stdout + result.stderr
    assert any(log(store, lambda command: b"greeting" in command.words))
