"""The state of `watch` in a backup location: one sender at a time, and nothing sent twice."""

import json
import os
import random
from contextlib import ExitStack

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.key_periods import MAGIC
from sturdis.data.archive.stores.keys import using_keys
from sturdis.data.archive.stores.opening import open_store
from sturdis.errors import ArchiveError
from sturdis.health.watch.history import HistoryDatabase
from sturdis.health.watch.remote import lease
from sturdis.health.watch.remote.lease import LeaseElection, LeaseStatus
from sturdis.health.watch.remote.snapshot import StateSnapshot, install_snapshot
from sturdis.health.watch.remote.storage import STATE_OBJECT, StateStorage
from sturdis.health.watch.state import WatchState
from sturdis.model import formats
from tests.data.restore.auto_site import AutoRestoreEnv
from tests.health.watch.watchers import make_watcher
from tests.support.faults import url_of
from tests.support.keys import Key
from tests.support.running import sturdis
from tests.support.servers import TcpProxy, start_server
from tests.support.watching import build_waiting_queue, hook


class MemoryStorage(dict):
    """A stand-in for `StateStorage`, so that hours of elections take milliseconds."""

    def read_record(self, name, _record_type):
        return self.get(name)

    poll_record = read_record
    write_record = dict.__setitem__


def join_election(storage, target="redis", run_id="production", *, may_adopt=False):
    return LeaseElection(storage, target, lambda: run_id, lambda: may_adopt)


@pytest.mark.pure
@pytest.mark.parametrize("target", ["redis", "staging"])
@pytest.mark.parametrize("may_adopt", [False, True])
@pytest.mark.parametrize("is_killed", [False, True])
def test_another_server_gets_the_lease_only_as_a_replacement(target, may_adopt, is_killed):
    storage = MemoryStorage()
    production = join_election(storage)
    other = join_election(storage, target, "staging", may_adopt=may_adopt)
    for now in range(30):
        production.advance(now)
        other.advance(now)
    assert production.confirm() is True
    assert other.other_target == "redis"
    if not is_killed:
        production.release()
    for now in range(30, 60):
        other.advance(now)
    assert other.confirm() == may_adopt


@pytest.mark.pure
@pytest.mark.parametrize("seed", range(10))
def test_only_lease_holder_sends_alerts(seed):
    generator = random.Random(seed)  # noqa: S311
    storage = MemoryStorage()
    next_steps = {}
    holder = None
    last_change = 0
    for now in range(3000):
        event = generator.choice(["start", "start", "stop", "kill", "freeze", *[""] * 100])
        if event == "start" and len(next_steps) < 3:
            next_steps[join_election(storage)] = now
        elif event in ("stop", "kill", "freeze") and next_steps:
            affected = generator.choice([*next_steps])
            holder = None if affected is holder else holder
            next_steps[affected] = now + 30
            if event != "freeze":
                del next_steps[affected]
            if event == "stop":
                affected.release()
        last_change = now if event else last_change
        awake = [watcher for watcher, due in next_steps.items() if due <= now]
        for watcher in generator.sample(awake, len(awake)):
            watcher.advance(now)
            is_held = watcher.status is LeaseStatus.HELD
            next_steps[watcher] = now + (lease.HOLDER_POLL_SECONDS if is_held else 1)
        acting = [watcher for watcher in next_steps if watcher.confirm()]
        assert len(acting) <= 1
        if holder:
            assert acting == [holder]
        if next_steps and now - last_change > 50:
            (holder,) = acting


@pytest.mark.parametrize(
    ("local_time", "is_partial", "winner"),
    [(1, False, "stored"), (3, False, "local"), (3, True, "stored")],
)
def test_prefers_newer_complete_state(tmp_path, local_time, is_partial, winner):
    local = WatchState(
        "redis", saved_at=local_time, is_partial=is_partial, confirmed_backup="local"
    )
    stored = WatchState("redis", saved_at=2, confirmed_backup="stored")
    (tmp_path / "state.json").write_bytes(formats.encode(local))
    (tmp_path / "activity.json").write_text("local")
    files = {
        "state.json": formats.encode(stored).decode(),
        "activity.json": "stored",
        "../outside": "",
    }
    state = install_snapshot(tmp_path, "redis", StateSnapshot(files), None)
    assert state.confirmed_backup == winner
    assert state.is_partial is False
    assert (tmp_path / "activity.json").read_text() == winner
    assert not (tmp_path.parent / "outside").exists()


def test_encrypted_backup_never_gets_plain_state(tmp_path):
    location = str(tmp_path / "backup")
    with using_keys(Key(tmp_path / "key")):
        StateStorage(location).write(STATE_OBJECT, b"stored before the backup started")
        segments.open_for_writing(open_store(location))
    stored = (tmp_path / "backup" / layout.WATCH_PREFIX / STATE_OBJECT).read_bytes()
    assert stored.startswith(MAGIC)
    for keys in ((), (Key(tmp_path / "other"),)):
        with using_keys(*keys), pytest.raises(ArchiveError) as raised:
            StateStorage(location).write(STATE_OBJECT, b"queue names")
        assert raised.value.code == "archive.key"


@pytest.mark.slow
def test_alerts_baselines_and_history_survive_new_disks_and_a_new_address(tmp_path):
    def check(url):
        disk = tmp_path / f"disk-{len([*tmp_path.glob('disk-*')])}"
        disk.mkdir()
        options = ("--once", "--state", (tmp_path / "backup").as_uri(), "--notify", receiver.url)
        result = sturdis("watch", url, *options, env=os.environ | {"HOME": str(disk)})
        assert result.returncode == 0, result.stderr
        (activity,) = disk.rglob("activity.json")
        (queue,) = json.loads(activity.read_text())["queues"].values()
        return queue["watched_since"], HistoryDatabase(activity.with_name("history.db"), 60)

    with (
        start_server(tmp_path / "redis") as server,
        hook() as receiver,
        TcpProxy(server.port) as proxy,
    ):
        server.call_all(build_waiting_queue("mails", 3))
        first_seen, _history = check(url_of(server))
        check(url_of(server))
        server.call("CONFIG", "SET", "maxmemory", "200mb")
        check(url_of(proxy))
        watched_since, history = check(url_of(proxy))
    kinds = [notice["kind"] for notice in receiver.notices if notice["id"] == "memory.maxmemory"]
    assert kinds == ["risk", "resolved"]
    assert [
        notice.kind for notice in history.notices() if notice.finding.id == "memory.maxmemory"
    ] == kinds
    assert watched_since == first_seen


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["restore", "accept"])
def test_new_watcher_reports_a_skipped_restore_only_while_its_loss_is_open(tmp_path, ending):
    def check_with_new_state(name):
        with make_watcher(env.server, tmp_path / name, archive=env.address) as watcher:
            return [notice.finding.id for notice in watcher.run_check().notices]

    with ExitStack() as stack:
        env = AutoRestoreEnv(tmp_path, stack, ("--exports",))
        env.plant("mails", 40)
        with env.backup("--auto-restore"):
            env.await_current()
        env.come_back()
        with env.backup("--auto-restore", "--max-unobserved", "0s"):
            assert env.await_result()["may_have_run"] == 40
            assert "jobs.not_restored" in check_with_new_state("before")
            if ending == "restore":
                sturdis("restore", env.address, "--into", env.url, "--loss", "all", "--yes")
            else:
                env.accept()
            env.await_current()
            assert "jobs.not_restored" not in check_with_new_state("after")
