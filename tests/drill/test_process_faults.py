"""Tests for process, disk and clock faults, and the data that survives them."""

import contextlib
import os
import threading
import time
from collections.abc import Iterator

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.drill import fault_options
from sturdis.drill.events import DataDestroyed, PowerCutEvent, ServerKilled, ServerRecovered
from sturdis.drill.fault_options import KillTiming
from sturdis.drill.local.rig import ServerRig
from sturdis.errors import SturdisError
from tests.drill.rigs import faulty
from tests.support.servers import wait_until

pytestmark = pytest.mark.tier("embedded")

preloaded = pytest.mark.tier("compiler")
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts a disk")

PATIENCE = 60.0

PAUSE = 0.001
"""Seconds between two writes; without any, the writer and its server take a whole processor."""


class Writer:
    """Increments a counter on a server and records the time of each acknowledgement."""

    def __init__(self, rig: ServerRig) -> None:
        self._rig = rig
        self._end = threading.Event()
        self.acknowledged = [(0.0, 0)]

    @property
    def last(self) -> int:
        """The last number that was acknowledged."""
        return self.acknowledged[-1][1]

    def older_than(self, at: float) -> int:
        """Give the last number that was acknowledged before `at` (s since 1970)."""
        return max((number for when, number in self.acknowledged if when < at), default=0)

    def _write(self) -> None:
        while not self._end.wait(PAUSE):
            with contextlib.suppress(SturdisError), RedisConnection(self._rig.address) as conn:
                while not self._end.wait(PAUSE):
                    number = conn.call("INCR", "n")
                    if isinstance(number, int):
                        self.acknowledged.append((time.time(), number))

    @contextlib.contextmanager
    def running(self) -> Iterator["Writer"]:
        writing = threading.Thread(target=self._write)
        writing.start()
        try:
            wait_until(lambda: self.last > 50, "the first writes")
            yield self
        finally:
            self._end.set()
            writing.join()


def read_counter(rig: ServerRig) -> int:
    """Give the number that a server has."""
    value = rig.call("GET", "n")
    return int(value) if isinstance(value, bytes) else 0


HELD_BACK = 2.0
"""Seconds for which a server holds writes back while an fsync is under way, and acknowledges."""


def get_required_count(writer: Writer, killed: ServerKilled) -> int:
    """Return the last number that a server has to have after a kill.

    That is the last one acknowledged, unless the disk was so busy that an fsync was under way.
    """
    if killed.fsync_pending is False and not killed.late_fsyncs:
        return writer.last
    return writer.older_than(killed.at / 1000 - HELD_BACK)


@pytest.mark.slow
@pytest.mark.parametrize("moment", KillTiming)
def test_kill_on_a_fast_disk_loses_nothing(moment, tmp_path):
    with faulty(tmp_path, fault_options.KillOptions(moment=moment), "embedded") as fault:
        with RedisConnection(fault.rig.address) as conn:
            conn.call_all([("SET", f"key:{number}", "x" * 100) for number in range(500)])
        with Writer(fault.rig).running() as writer:
            killed, *_more = fault.inject(1)
            assert isinstance(killed, ServerKilled)
            minimum = get_required_count(writer, killed)
            (served,) = fault.undo(1, PATIENCE)
        assert isinstance(served, ServerRecovered)
        assert served.at >= killed.at
        assert read_counter(fault.rig) >= minimum
        assert fault.figures().get("unmet", 0) == 0  # a kill at any moment misses nothing
        assert fault.undo(1, PATIENCE) == ()  # nothing is broken any more


def test_startup_check_removes_rewrite_leftovers_and_keeps_the_chain(tmp_path):
    with faulty(
        tmp_path, fault_options.KillOptions(moment=KillTiming.REWRITE), "embedded"
    ) as fault:
        with RedisConnection(fault.rig.address) as conn:
            conn.call_all([("SET", f"key:{number}", "x" * 100) for number in range(500)])
        fault.inject(1)
        fault.undo(1, PATIENCE)
        figures = fault.figures()
        assert figures["temporary_files"]
        assert figures["temporary_files_left"] == 0
        assert figures["broken_chains"] == 0


def test_rewrite_leftovers_stay_without_startup_check(tmp_path):
    options = fault_options.KillOptions(moment=KillTiming.REWRITE)
    with faulty(tmp_path, options, "embedded", guarded=False) as fault:
        with RedisConnection(fault.rig.address) as conn:
            conn.call_all([("SET", f"key:{number}", "x" * 100) for number in range(500)])
        fault.inject(1)
        fault.undo(1, PATIENCE)
        figures = fault.figures()
        assert figures["temporary_files"] == figures["temporary_files_left"] == 1


def test_frozen_server_resumes(tmp_path):
    with faulty(tmp_path, fault_options.FreezeOptions(), "embedded") as fault:
        before = fault.rig.pid
        with Writer(fault.rig).running() as writer:
            assert fault.inject(1) == ()
            stopped_at = writer.last
            assert fault.figures()["unmet"] == 0
            assert fault.undo(1, PATIENCE) == ()
            wait_until(lambda: writer.last > stopped_at + 1, "writes to go on")
        assert fault.rig.pid == before
        assert read_counter(fault.rig) == writer.last


@pytest.mark.slow
@preloaded
def test_power_cut_loses_at_most_the_window_and_reports_it(tmp_path):
    lost = []
    with faulty(tmp_path, fault_options.PowerCutOptions(), "embedded") as fault:
        for number in range(1, 5):
            with Writer(fault.rig).running() as writer:
                threading.Event().wait(0.4 * number)  # each phase of the second between fsyncs
                killed, cut = fault.inject(number)
            assert isinstance(cut, PowerCutEvent)
            fault.undo(number, PATIENCE)
            counter = read_counter(fault.rig)
            lost.append(writer.last - counter)
            synced_at = (cut.synced_at or 0) / 1000  # 0: the first fsync is still to come
            assert counter >= writer.older_than(min(synced_at, killed.at / 1000 - 2))
            # During an fsync a server holds back what it writes: that is in no file to be cut.
            held_back = synced_at and counter >= writer.older_than(synced_at)
            assert bool(cut.lost) or not lost[-1] or held_back
            assert cut.lost <= cut.unsynced
    assert any(lost)


@pytest.mark.slow
@preloaded
def test_power_cut_without_fsync_loses_more_than_the_window(tmp_path):
    never = {"appendfsync": "no"}
    # the seed keeps a fifteenth; of all writes two thirds are older than the window
    with faulty(
        tmp_path, fault_options.PowerCutOptions(), "embedded", seed=3, settings=never
    ) as fault:
        with Writer(fault.rig).running() as writer:
            threading.Event().wait(2.5)
            killed, cut = fault.inject(1)
        assert isinstance(cut, PowerCutEvent)
        fault.undo(1, PATIENCE)
        assert read_counter(fault.rig) < writer.older_than(killed.at / 1000 - 2)


@pytest.mark.slow
@preloaded
def test_unloadable_files_after_a_power_cut_in_a_rewrite_are_repaired(tmp_path):
    options = fault_options.PowerCutOptions(moment=KillTiming.REWRITE)
    with faulty(tmp_path, options, "embedded", seed=3) as fault:
        for number in range(1, 13):
            with Writer(fault.rig).running() as writer:
                killed, cut = fault.inject(number)
            assert isinstance(cut, PowerCutEvent)
            fault.undo(number, PATIENCE)
            assert read_counter(fault.rig) >= writer.older_than(killed.at / 1000 - 2)
            if fault.figures()["repaired"]:
                break
        figures = fault.figures()
    assert figures["unmet"] == figures["kills"]  # no job was at stake, numbers alone
    assert figures["repaired"]
    assert (figures["longest_fsync"] or 0) < 10  # nothing that a kill ended is still counted


@pytest.mark.slow
@preloaded
def test_kill_during_slow_fsync_loses_buffered_writes(tmp_path):
    options = fault_options.SlowFsync(least=2.2, most=2.5)  # a server writes all the same after 2 s
    lost = []
    with faulty(tmp_path, options, "embedded") as fault:
        for number in (1, 2):
            with Writer(fault.rig).running() as writer:
                (killed,) = fault.inject(number)
            assert isinstance(killed, ServerKilled)
            assert killed.fsync_pending
            assert killed.delayed_fsyncs
            fault.undo(number, PATIENCE)
            counter = read_counter(fault.rig)
            assert counter >= writer.older_than(killed.at / 1000 - 3.5)
            lost.append(writer.last - counter)
        longest = fault.figures()["longest_fsync"]
    assert any(lost)
    assert longest is not None
    assert longest >= 2.2


@pytest.mark.slow
@preloaded
@pytest.mark.parametrize("number", [1, 2])
def test_writes_resume_after_failed_fsyncs_and_survive_a_kill(number, tmp_path):
    with faulty(tmp_path, fault_options.FailedFsync(), "embedded") as fault:
        with Writer(fault.rig).running() as writer:
            fault.inject(number)
            assert fault.figures()["unmet"] == 0
            refused_at = writer.last
            events = fault.undo(number, PATIENCE)
        assert [type(event) for event in events] == [ServerKilled, ServerRecovered]
        assert read_counter(fault.rig) >= refused_at
        figures = fault.figures()
        assert sum(value or 0 for name, value in figures.items() if name.startswith("healed")) == 1
        assert figures["reads_refused"] == 0


INCR = len("*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n")


@pytest.mark.slow
@as_root
def test_full_disk_loses_only_unwritten_jobs_and_lists_them(tmp_path):
    with faulty(tmp_path, fault_options.DiskFull(), "embedded") as fault:
        uuid = "00000000-0000-4000-8000-000000000000"
        add = "redis.call('hset', 'bull:q:1', 'data', ARGV[1]); redis.call('incr', 'bull:q:id')"
        fault.rig.call("EVAL", add, 0, f'{{"uuid":"{uuid}"}}')
        with Writer(fault.rig).running() as writer:
            killed, destroyed = fault.inject(1)
            acknowledged = writer.last
            (served,) = fault.undo(1, PATIENCE)
        assert isinstance(killed, ServerKilled)
        assert isinstance(served, ServerRecovered)
        assert isinstance(destroyed, DataDestroyed)
        assert destroyed.uuids == ()  # its bytes are in the file
        # one write, and on a busy disk those that were held back as it filled
        assert read_counter(fault.rig) >= acknowledged - 1 - destroyed.size // INCR
        assert fault.rig.call("HGET", "bull:q:1", "data")


@pytest.mark.slow
@as_root
def test_repair_removes_zeros_of_a_short_write_after_a_rewrite(tmp_path):
    with (
        faulty(tmp_path, fault_options.DiskFull(), "embedded") as fault,
        RedisConnection(fault.rig.address) as conn,
    ):
        large = "redis.call('set', 'large', ARGV[1]); return redis.call('incr', 'n')"
        conn.call("SET", "a", "b")  # the rest of its page has room
        filler = fault.rig.data / "filler"
        with contextlib.suppress(OSError), filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        assert conn.call("EVAL", large, 0, "x" * 20_000) == 1
        wait_until(fault.is_rejecting_writes, "writes to be refused")
        filler.unlink()
        wait_until(lambda: not fault.is_rejecting_writes(), "writes to come back")
        assert conn.call("EVAL", large, 0, "y") == 2
        fault.rig.kill(1)
        fault.down = True
        increment = fault.rig.find_last_incremental_aof().read_bytes()
        assert b"\r\n" + bytes(1000) in increment
        fault.undo(1, PATIENCE)
        assert fault.figures()["repaired"] == 1
        assert fault.rig.call("MGET", "large", "n") == (b"y", b"2")


@pytest.mark.slow
@as_root
def test_rewrite_on_a_full_disk_keeps_old_files_valid(tmp_path):
    with faulty(tmp_path, fault_options.DiskFullRewrite(), "embedded") as fault:
        with Writer(fault.rig).running() as writer:
            (killed,) = fault.inject(1)
            assert isinstance(killed, ServerKilled)
            minimum = get_required_count(writer, killed)
            fault.undo(1, PATIENCE)
        assert read_counter(fault.rig) >= minimum
        figures = fault.figures()
        names = ("unmet", "reads_refused", "temporary_files_left", "rewrites_refused")
        assert [figures[name] for name in names] == [0, 0, 0, 0]


@pytest.mark.slow
@preloaded
def test_clock_set_back_stops_automatic_fsyncs(tmp_path):
    with faulty(tmp_path, fault_options.ClockStep(), "embedded") as fault:
        fault.rig.call("SET", "bull:q:stalled-check", 1, "PX", 3_700_000)
        with Writer(fault.rig).running():
            fault.inject(1)
            fault.undo(1, PATIENCE)
        figures = fault.figures()
        assert figures["fsyncs_stopped_ahead"] == 0
        assert figures["fsyncs_stopped_back"] == 1
        assert figures["fsyncs_not_mended"] == 0
        assert figures["late_expiries"] == 1
