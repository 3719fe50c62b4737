"""A pod's scripts restore a lost volume from the backup, in the server's image."""

import os
import shutil
import threading
import time

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.notices import (
    InSync,
    ObjectsPruned,
    RestoreTestFinished,
    ServerRestored,
    SnapshotRenewed,
)
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.inventory import verify
from sturdis.data.archive.stream.log import log
from sturdis.data.restore import serving
from sturdis.errors import SturdisError
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import ID_COUNTER_MARGIN
from sturdis.model.spec import Spec
from sturdis.model.spec.archive import Archive
from sturdis.model.target import TargetRequest
from tests.support import buckets, shells
from tests.support.bad_links import FaultyProxy
from tests.support.restoring_pod import Pod, wait_for_notice
from tests.support.servers import LOOPBACK, wait_until
from tests.support.shells import IMAGES
from tests.support.started import WITH_PASSWORDS


def await_stored(pod: Pod, word: bytes) -> None:
    def is_stored() -> bool:
        return any(log(pod.store, lambda command: word in command.words))

    wait_until(is_stored, "the archive has it")


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("spec", [Spec(), WITH_PASSWORDS], ids=["open", "passwords"])
@pytest.mark.parametrize(("server", "shell_name"), IMAGES)
def test_restores_jobs_after_volume_loss(server, shell_name, spec, tmp_path):
    shell = shells.shell(shell_name, server, tmp_path / "image", client=True)
    pod = Pod(shell, tmp_path, spec)
    with pod.archived() as notices:
        assert "this is a new server" in pod.restore()
        with pod.running() as conn:
            wait_for_notice(InSync, notices)
            conn.call("HSET", "bull:mails:meta", "opts.maxLenEvents", "10000")
            conn.call("SET", "bull:mails:id", "7")
            conn.call("SELECT", 3)
            conn.call("SET", "elsewhere", "last")
            await_stored(pod, b"elsewhere")
        shutil.rmtree(tmp_path / "data")
        assert "the data is back" in pod.restore()
        assert wait_for_notice(ServerRestored, notices)
        assert [path.name for path in (tmp_path / "data").iterdir()] == ["appendonlydir"]
        with pod.running() as conn:
            assert conn.call("GET", "bull:mails:id") == b"%d" % (7 + ID_COUNTER_MARGIN)
            conn.call("SELECT", 3)
            assert conn.call("GET", "elsewhere") == b"last"
    # Nobody answers now, and nobody is asked.
    assert pod.restore() == ""


@pytest.fixture
def pod(tmp_path):
    """Return a pod without a password, of this machine's Redis."""
    server = str(shutil.which("redis-server"))
    return Pod(shells.shell("dash", server, tmp_path / "image", client=True), tmp_path, Spec())


@pytest.mark.slow
@pytest.mark.tier("redis-server")
@pytest.mark.tier("s3")
def test_lost_volume_is_restored_despite_dropped_connections(pod, tmp_path):
    value = os.urandom(2 << 20)
    pod.bucket = f"s3://{buckets.BUCKET}/pod"
    with buckets.s3_server(tmp_path / "s3") as bucket, FaultyProxy(bucket.port) as conn:
        os.environ["AWS_ENDPOINT_URL"] = f"http://{LOOPBACK}:{conn.port}"
        with pod.running() as server:
            server.call("SET", "in the snapshot", value)
            with pod.archived() as notices:
                wait_for_notice(InSync, notices)
                server.call("SET", "in the stream", value)
                await_stored(pod, b"in the stream")
        shutil.rmtree(tmp_path / "data")
        conn.fault, conn.after, conn.times = "dropping", 1 << 20, 100
        with pod.archived():
            assert "the data is back" in pod.restore()
    assert conn.hits >= 2
    with pod.running() as server:
        assert server.call("MGET", "in the snapshot", "in the stream") == (value, value)


@pytest.mark.slow
@pytest.mark.tier("redis-server")
def test_queues_are_paused_if_the_backup_lags(pod):
    with pod.archived() as notices:
        pod.restore()
        with pod.running() as conn:
            wait_for_notice(InSync, notices)
            conn.call("HSET", "bull:mails:meta", "version", "bullmq:5.0.0")
            conn.call("SET", "bull:mails:id", "7")
            await_stored(pod, b"bull:mails:id")
    chain = layout.chain_name("f" * 40, time.time_ns() // 1_000_000)
    open_store(pod.store).create(f"{chain}/{layout.CHAIN_START_MARKER}", b"")
    shutil.rmtree(pod.folder / "data")
    with pod.archived() as notices:
        pod.restore()
        assert wait_for_notice(ServerRestored, notices).paused
        with pod.running() as conn:
            assert conn.call("HGET", "bull:mails:meta", "paused") == b"1"


UNSEEN = "redis.set_repl(redis.REPL_NONE) return redis.call('SET', 'unseen', 1)"
"""Writes what no replica gets."""


@pytest.mark.slow
@pytest.mark.tier("redis-server")
def test_restore_test_passes_only_for_valid_backup(pod):
    with pod.archived() as notices:
        pod.restore()
        with pod.running() as conn:
            wait_for_notice(InSync, notices)
            conn.call("SET", "greeting", "hello")
            assert "holds what the server has" in pod.restore("prove")
            proof = wait_for_notice(RestoreTestFinished, notices).proof
            assert proof.keys == 1
            assert proof.differences == ()
            assert segments.last_restore_test(open_store(pod.store)) == proof
            conn.call("EVAL", UNSEEN, 0)
            with pod.start_restoring("prove") as process:
                out, _err = process.communicate()
            assert process.returncode == 1, out
            (difference,) = wait_for_notice(RestoreTestFinished, notices).proof.differences
            assert difference == "db0: 2 keys on the server, 1 restored"


@pytest.mark.slow
@pytest.mark.parametrize(("server", "shell_name"), IMAGES[::3])
@pytest.mark.every_other
def test_restore_test_creates_a_snapshot_and_prunes_older_data(server, shell_name, tmp_path):
    shell = shells.shell(shell_name, server, tmp_path / "image", client=True)
    pod = Pod(shell, tmp_path, Spec(archive=Archive(store="s3://any/place")))
    store = open_store(pod.store)
    with pod.archived(keep=0.0) as notices:
        pod.restore()
        with pod.running() as conn:
            wait_for_notice(InSync, notices)
            for turn in (b"first", b"second"):
                conn.call("SET", turn, "1")
                pod.restore("prove")
                renewed = wait_for_notice(SnapshotRenewed, notices)
            assert (
                wait_for_notice(ObjectsPruned, notices).since_ms < renewed.time_ms
            )  # what was proven stays
            (chain,) = segments.load_chains(store)
            assert len(chain.snapshots) == 2
            assert chain.snapshots[0].number > 1
            conn.call("SELECT", 3)
            conn.call("SET", "third", "1")
            await_stored(pod, b"third")
        shutil.rmtree(tmp_path / "data")
        pod.restore()
        with pod.running() as conn:
            assert conn.call("EXISTS", "first", "second") == 2
            conn.call("SELECT", 3)
            assert conn.call("GET", "third") == b"1"
    report, *_begun_since = verify(pod.store, lambda _done, _total: None)
    assert not report.damage
    assert not report.chain.problems


@pytest.mark.tier("redis-server")
def test_empty_volume_waits_for_a_backup_that_does_not_answer(pod):
    with pod.start_restoring() as process:
        assert process.stdout is not None
        assert "the volume is empty, and the archive does not" in process.stdout.readline()
        assert "kubectl -n redis logs deployment/redis-archive" in process.stdout.readline()
        with pod.archived():
            assert "this is a new server" in process.stdout.readline()


def test_backup_of_another_cluster_is_not_modified(tmp_path):
    ours = tmp_path / "ours.crt"
    other = tmp_path / "other.crt"
    ours.write_text("ours")
    other.write_text("other")
    target = TargetRequest(f"redis://{LOOPBACK}:1")
    store = (tmp_path / "archive").as_uri()
    owner = serving.build_owner_id(Address(LOOPBACK, 1), ours)
    assert not segments.open_for_writing(open_store(store), owner)
    with pytest.raises(SturdisError) as exc_info:
        serving.run(target, store, lambda _notice: None, threading.Event(), port=0, authority=other)
    assert exc_info.value.code == "archive.not_ours"


@pytest.mark.slow
@pytest.mark.tier("redis-server")
def test_volume_is_restored_if_its_aof_directory_is_empty(pod, tmp_path):
    with pod.archived() as notices:
        with pod.running() as conn:
            wait_for_notice(InSync, notices)
            conn.call("SET", "job", "kept")
            await_stored(pod, b"kept")
        for path in (tmp_path / "data/appendonlydir").iterdir():
            path.unlink()
        assert "the data is back" in pod.restore()
    with pod.running() as conn:
        assert conn.call("GET", "job") == b"kept"
