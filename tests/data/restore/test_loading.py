"""Failures while the server loads a restore point that is still downloading."""

import os
import re
import signal

import pytest

from sturdis.access.local import process
from sturdis.data.archive import layout
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.restore import plan, run
from sturdis.data.restore.fetching import (
    HEAD_START_BYTES,
    MAX_LOAD_BYTES_PER_SECOND,
    has_enough_head_start,
)
from sturdis.errors import ArchiveError
from sturdis.model.aof.copying import CopyProgress
from tests.support.archives import SETTINGS, archiving, digest, wait_until_stored
from tests.support.servers import start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

VALUES = 1_200
VALUE_BYTES = 50_000
"""The snapshot is larger than what is there of it before a server begins."""


class Restoring:
    """A restore, and the server that loads meanwhile."""

    def __init__(self, store, folder):
        self._request = run.RestoreRequest(str(store), plan.Latest())
        self._folder = folder
        self._log = folder / ".copying/log"
        self.pid = 0

    def run(self, act, doing):
        """Restore, and call `act` at each step of this name while a server loads."""

        def tell(step: CopyProgress) -> None:
            if step.doing == doing and self._log.exists():
                wait_until(lambda: "oO0OoO0OoO0Oo" in self.read_output(), "it has begun")
                self.pid = int(re.findall(r"^(\d+):", self.read_output(), re.MULTILINE)[0])
                act()

        return run.restore(self._request, self._folder, tell)

    def read_output(self):
        return self._log.read_text(errors="replace")

    def left_nothing(self):
        return self.pid > 0 and not process.is_alive(self.pid) and not self._folder.exists()


@pytest.fixture(scope="module")
def archived(tmp_path_factory):
    """Archive a large snapshot and a segment behind it, and return where, with the digest."""
    folder = tmp_path_factory.mktemp("archived")
    store = open_store((folder / "archive").as_uri())
    with start_server(folder / "live", *SETTINGS) as server:
        for number in range(VALUES):
            server.call("SET", f"key:{number}", os.urandom(VALUE_BYTES))
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            server.call("SET", "behind", "1")
            wait_until_stored(server)
            return store, folder / "archive", digest(server)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "doing", "code"),
    [
        (layout.SNAPSHOT_SUFFIX, "fetching the snapshot", "archive.damaged"),
        (layout.SEGMENT_SUFFIX, "fetching later writes", "archive.moment"),
    ],
)
def test_damage_found_while_loading_stops_the_server(archived, tmp_path, kind, doing, code):
    store, archive_dir, _digest = archived
    *_others, last = (name for name, _size in store.objects() if name.endswith(kind))
    content = (archive_dir / last).read_bytes()
    (archive_dir / last).write_bytes(content[:-1])
    restoring = Restoring(store, tmp_path / "back")
    try:
        with pytest.raises(ArchiveError) as damaged:
            restoring.run(lambda: None, doing)
    finally:
        (archive_dir / last).write_bytes(content)
    assert damaged.value.code == code
    assert restoring.left_nothing()


@pytest.mark.slow
@pytest.mark.parametrize("doing", ["fetching the snapshot", "fetching later writes"])
def test_interrupt_while_a_server_loads_leaves_nothing(archived, tmp_path, doing):
    store, _place, _digest = archived
    restoring = Restoring(store, tmp_path / "back")
    with pytest.raises(KeyboardInterrupt):
        restoring.run(lambda: os.kill(os.getpid(), signal.SIGINT), doing)
    assert restoring.left_nothing()


def test_server_starts_once_the_download_will_finish_in_time():
    size = 10 * HEAD_START_BYTES
    loading = size / MAX_LOAD_BYTES_PER_SECOND
    assert not has_enough_head_start(HEAD_START_BYTES - 1, size, 0), "the speed is not known yet"
    assert has_enough_head_start(HEAD_START_BYTES, size, loading / 10)
    assert not has_enough_head_start(HEAD_START_BYTES, size, loading / 8)
    assert has_enough_head_start(size // 2, size, loading)
    assert has_enough_head_start(size, size, 1_000 * loading)


@pytest.mark.slow
def test_server_reloads_if_it_catches_up_with_download(archived, tmp_path):
    store, _place, expected = archived
    restoring = Restoring(store, tmp_path / "back")

    def outpace() -> None:
        wait_until(
            lambda: "EOF" in restoring.read_output(), "it has come to the end of what is there"
        )

    result = restoring.run(outpace, "fetching the snapshot")
    assert result.keys == VALUES + 1
    assert restoring.pid
    with start_server(tmp_path / "back", "--appendonly", "yes", *SETTINGS) as server:
        assert digest(server) == expected
