"""In replication mode, a prune can be killed or overtaken by another one at any step."""

import itertools
import random
import shutil
from contextlib import ExitStack, suppress

import pytest

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import prune
from sturdis.errors import suppress_codes
from tests.support.archives import restored, wait_until_stored
from tests.support.backup_sites import StreamEnv
from tests.support.running import sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]

PERIODS = 5


class KilledError(Exception):
    pass


class InterruptedStore:
    """A stand-in that calls `interrupt` before one of its requests."""

    def __init__(self, store, step, interrupt):
        self._store = store
        self._interrupt = interrupt
        self.steps_left = step

    def __getattr__(self, name):
        if name in ("read", "objects", "upload", "remove"):
            self.steps_left -= 1
            if self.steps_left == -1:
                self._interrupt()
        return getattr(self._store, name)


def kill():
    raise KilledError


def read_jobs(server):
    ids = server.call("LRANGE", "bull:mails:wait", 0, -1)
    return [(job, server.call("HGET", b"bull:mails:" + job, "timestamp")) for job in ids]


def build_history(env, rng, flush_period):
    """Back up several periods. Return the last one's start, and the points that must be kept."""
    points = {}
    for period in range(PERIODS):
        since_ms = clock.now_ms()
        if rng.random() < 0.5:
            env.server.call("DEBUG", "CHANGE-REPL-ID")
        with env.backed_up():
            for _ in range(rng.randint(1, 3)):
                env.plant("mails", 2)
                offset = wait_until_stored(env.server)
            if period in (flush_period, PERIODS - 1):
                history = env.server.info("replication")["master_replid"]
                points[layout.format_position(history, offset)] = read_jobs(env.server)
            if period == flush_period:
                env.server.call("FLUSHALL")
                env.plant("mails", 1)
        assert sturdis("archive", "snapshot", env.address).returncode == 0
    return since_ms, points


@pytest.mark.parametrize(("seed", "flush_period"), [(1, None), (2, 1), (3, 2)])
@pytest.mark.every_other
def test_interrupted_prune_keeps_what_a_complete_prune_keeps(tmp_path, seed, flush_period):
    with ExitStack() as stack:
        env = StreamEnv(tmp_path, stack)
        since_ms, points = build_history(env, random.Random(seed), flush_period)  # noqa: S311
    original = shutil.copytree(env.address, tmp_path / "original")
    losses = env.losses()

    def prune_completely():
        return prune.remove_expired(open_store(env.address), since_ms, print)

    assert prune_completely().objects
    kept = dict(env.store.objects()).keys()
    for interrupt in (kill, prune_completely):
        for step in itertools.count():
            shutil.rmtree(env.address)
            shutil.copytree(original, env.address)
            store = InterruptedStore(env.store, step, interrupt)
            with suppress(KilledError), suppress_codes("archive.damaged"):
                prune.remove_expired(store, since_ms, print)
            assert env.losses() == losses, (interrupt, step)
            prune_completely()
            assert dict(env.store.objects()).keys() == kept, (interrupt, step)
            if store.steps_left >= 0:
                break
    for number, (position, expected) in enumerate(points.items()):
        with restored(env.store, position, tmp_path / f"restored-{number}", pause=False) as server:
            assert read_jobs(server) == expected
