"""`sturdis archive missing`: a server comes back with less than its archive has."""

import asyncio
import json
import shutil

import pytest
from bullmq import FlowProducer, Queue, Worker

from sturdis.data.archive.notices import BackupInterrupted, InSync
from sturdis.data.archive.stores.opening import open_store
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

# With everysec, a slow disk delays writes, and a copy of the folder lacks acknowledged jobs.
ON_DISK = (*SETTINGS, "--appendonly", "yes", "--appendfsync", "always")


def get_url(server):
    return f"redis://{LOOPBACK}:{server.port}"


def add(server, *names, queue="mails", **options):
    """Add jobs, and return their ids."""

    async def run():
        mails = Queue(queue, {"connection": get_url(server)})
        jobs = [await mails.add(name, {"to": name}, options) for name in names]
        await mails.close()
        return [job.id for job in jobs]

    return asyncio.run(run())


def add_flow(server):
    """Add a job that waits for another."""

    async def run():
        flows = FlowProducer({"connection": get_url(server)})
        child = {"name": "child", "queueName": "mails", "data": {}}
        await flows.add({"name": "parent", "queueName": "mails", "data": {}, "children": [child]})
        await flows.close()

    asyncio.run(run())


def work(server, count, *, leaves_one=False):
    """Finish some jobs, and return their names; the next one may be left half done."""

    async def run():
        done = asyncio.Event()
        finished = asyncio.Event()
        names: list[str] = []

        async def process(job, _token):
            if len(names) == count:
                done.set()
                await asyncio.Event().wait()
            names.append(job.name)
            return "sent"

        worker = Worker("mails", process, {"connection": get_url(server)})
        worker.on("completed", lambda *_event: finished.set() if len(names) == count else None)
        await (done if leaves_one else finished).wait()
        await worker.close(force=True)
        return names

    return asyncio.run(run())


def list_missing(server, store, *options):
    """Return what is missing, by queue and state: the ids, and whether they have run."""
    result = sturdis(
        "archive", "missing", str(store), "--target", get_url(server), "--json", *options
    )
    assert result.returncode in {0, 1}, result.stdout + result.stderr
    groups = json.loads(result.stdout)
    assert result.returncode == bool(groups)
    return {(group["queue"], group["state"]): (group["ids"], group["ran"]) for group in groups}


@pytest.mark.slow
def test_jobs_lost_to_a_power_cut_are_listed_and_restored_once(tmp_path):
    store = open_store((tmp_path / "archive").as_uri())
    live = tmp_path / "live"
    with start_server(live, *ON_DISK) as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        assert add(server, "kept") == ["1"]
        add(server, "elsewhere", queue="quiet")
        shutil.copytree(live, tmp_path / "disk")
        assert add(server, "done", "begun", "lost") == ["2", "3", "4"]
        add(server, "order", queue="orders", jobId="order-A")
        assert work(server, 2, leaves_one=True) == ["kept", "done"]
        wait_until_stored(server)
        server.kill()
        archiver.next(BackupInterrupted)
        with start_server(tmp_path / "disk", *ON_DISK, port=server.port) as back:
            assert add(back, "new") == ["2"]  # the counter went back, too
            add(back, "order", queue="orders", jobId="order-A")  # the same job once more
            archiver.next(InSync)
            saved = tmp_path / "saved.jsonl"
            groups = list_missing(back, store, "--export", str(saved), "--rerun-active")
            (done,), ran = groups.pop(("mails", "completed"))
            assert done.startswith("2-")
            assert ran == "yes"
            assert groups.pop(("mails", "active")) == (["3"], "perhaps")
            assert groups.pop(("orders", "unknown")) == ([], "unknown")  # as `status` has it
            assert groups == {("mails", "waiting"): (["4"], "no")}
            assert sturdis("archive", "accept", str(store), "--queue", "orders").returncode == 0
            restored = sturdis(
                "queues", "restore", "--yes", "--no-pause", "--target", get_url(back), str(saved)
            )
            assert restored.returncode == 0, restored.stderr
            assert list_missing(back, store) == {}
            lines = sturdis("archive", "missing", str(store)).stdout.splitlines()
            assert lines[2].startswith("Lost between 20")
            assert "mails active 1 was active 3" in [" ".join(line.split()) for line in lines]
            assert sorted(work(back, 4)) == ["begun", "kept", "lost", "new"]
            assert list_missing(back, store) == {}


@pytest.mark.parametrize("flush", ["FLUSHALL", "FLUSHDB"])
def test_flushed_jobs_are_missing_until_restored(tmp_path, flush):
    store = open_store((tmp_path / "archive").as_uri())
    saved = tmp_path / "saved.jsonl"
    with start_server(tmp_path / "live", *SETTINGS) as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        add(server, "given up", queue="spam")
        server.call(flush)
        wait_until_stored(server)
        assert sturdis("archive", "accept", str(store)).returncode == 0
        add(server, "first", "second")
        server.call(flush)
        wait_until_stored(server)
        too_old = list_missing(server, store, "--since", "0s")
        assert too_old == {("mails", "unknown"): ([], "unknown")}
        groups = list_missing(server, store, "--export", str(saved))
        assert groups == {("mails", "waiting"): (["1", "2"], "no")}
        restored = sturdis(
            "queues", "restore", "--yes", "--no-pause", "--target", get_url(server), str(saved)
        )
        assert restored.returncode == 0, restored.stderr
        assert list_missing(server, store) == {}


@pytest.mark.slow
def test_parent_waits_again_for_its_children(tmp_path):
    store = open_store((tmp_path / "archive").as_uri())
    with start_server(tmp_path / "live", *SETTINGS) as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        add_flow(server)
        wait_until_stored(server)
        server.kill()
        archiver.next(BackupInterrupted)
        with start_server(tmp_path / "empty", *SETTINGS, port=server.port) as back:
            archiver.next(InSync)
            add(back, "new")
            saved = tmp_path / "saved.jsonl"
            groups = list_missing(back, store, "--export", str(saved))
            assert {state for _queue, state in groups} == {"waiting", "waiting-children"}
            restored = sturdis(
                "queues", "restore", "--yes", "--no-pause", "--target", get_url(back), str(saved)
            )
            assert restored.returncode == 0, restored.stderr
            done = work(back, 3)
            assert done.index("child") < done.index("parent")


@pytest.mark.slow
def test_jobs_finished_during_a_backup_gap_are_not_missing(tmp_path):
    store = open_store((tmp_path / "archive").as_uri())
    live = tmp_path / "live"
    with start_server(live, *ON_DISK) as server:
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            add(server, "done", removeOnComplete=True)
            wait_until_stored(server)
        assert work(server, 1) == ["done"]
    with start_server(live, *ON_DISK, port=server.port) as restarted:
        with archiving(restarted, store, known=True) as archiver:
            assert archiver.next(InSync).anew
        assert list_missing(restarted, store) == {}
