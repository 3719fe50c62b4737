"""A damaged append-only file: what the guard and repair make of it, and what happens without."""

import json
import uuid

import pytest

from sturdis.drill.events import DataDestroyed, ServerKilled, ServerRecovered
from sturdis.drill.fault_options import BitFlip, BitFlips, NulTail, TornTail, VolumeLost
from sturdis.drill.faults import files
from sturdis.errors import DataError, DrillError
from sturdis.model.aof.resp import AofLayout, Span
from tests import matrix
from tests.drill.rigs import faulty, figure
from tests.support.running import SERVERS, sturdis
from tests.support.servers import wait_until

REDIS_7 = matrix.ROWS[0].server
ADD = "redis.call('incr', KEYS[2]); redis.call('hset', KEYS[1], 'data', ARGV[1])"


def add(rig, count=30):
    """Write as BullMQ does: each job by a script of several commands; give their UUIDs."""
    job_ids = [str(uuid.uuid4()) for _ in range(count)]
    for job_id in job_ids:
        rig.call("EVAL", ADD, 2, f"job:{job_id}", "id", json.dumps({"uuid": job_id}))
    # While an fsync is under way, a server holds back what it writes next.
    wait_until(lambda: b"aof_buffer_length:0\r" in rig.call("INFO", "persistence"), "the file")
    return job_ids


def find_existing(rig, job_ids):
    return {job_id for job_id in job_ids if rig.call("EXISTS", f"job:{job_id}")}


def inject_and_undo(fault, number=1):
    """Inject and undo, and give the events of each."""
    return fault.inject(number), fault.undo(number, 20)


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize("options", [TornTail(most=300), NulTail(over=300)], ids=["torn", "nul"])
@pytest.mark.in_turns
def test_only_jobs_in_the_missing_bytes_are_lost(options, server, tmp_path):
    with faulty(tmp_path, options, server, seed=4) as fault:
        job_ids = add(fault.rig)
        (killed, gone), (served,) = inject_and_undo(fault)
        assert [type(event) for event in (killed, gone, served)] == [
            ServerKilled,
            DataDestroyed,
            ServerRecovered,
        ]
        lost = set(gone.uuids)
        assert set() < lost < set(job_ids)
        assert find_existing(fault.rig, job_ids) == set(job_ids) - lost
        later = add(fault.rig)
        fault.rig.kill(2)
        fault.rig.start()
        assert find_existing(fault.rig, later) == set(later)
        figures = fault.figures()
    assert figures.get("unmet", 0) == 0
    assert figures["left_torn"] == 0
    assert figure(fault, "bytes_behind_the_last_unit") > 0


@pytest.mark.tier("embedded")
def test_fault_on_empty_file_is_reported_as_ineffective(tmp_path):
    for name, options in (("torn", TornTail()), ("flip", BitFlip())):
        with faulty(tmp_path / name, options, "embedded") as fault:
            fault.rig.find_last_incremental_aof().write_bytes(b"")
            inject_and_undo(fault)
            assert figure(fault, "unmet") == 1


@pytest.mark.tier("redis-server")
def test_without_startup_check_a_torn_tail_stays_in_the_file(tmp_path):
    with faulty(tmp_path, TornTail(most=60), REDIS_7, guarded=False) as fault:
        add(fault.rig)
        inject_and_undo(fault)
        assert fault.figures()["left_torn"] == 1


@pytest.mark.tier("redis-server")
def test_without_startup_check_no_server_starts_on_zero_bytes(tmp_path):
    with faulty(tmp_path, NulTail(over=1), REDIS_7, guarded=False) as fault:
        add(fault.rig)
        fault.inject(1)
        with pytest.raises(DrillError) as exc_info:
            fault.undo(1, 20)
    assert exc_info.value.code == "drill.not_served"


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.in_turns
def test_flipped_frame_bit_is_corrected(server, tmp_path):
    with faulty(tmp_path, BitFlip(), server, seed=5) as fault:
        job_ids = add(fault.rig)
        (_killed, hit), (*_cut, served) = inject_and_undo(fault)
        assert isinstance(hit, DataDestroyed)
        assert isinstance(served, ServerRecovered)
        assert len(hit.uuids) == 1
        assert find_existing(fault.rig, job_ids) == set(job_ids)
        figures = fault.figures()
    counts = [figures[name] for name in ("untold", "repaired", "cut_whole_units", "unmet")]
    assert counts == [0, 1, 0, 0]


def test_counts_undamaged_units_lost_to_truncation():
    first, hit, last = (Span(offset, offset + 10) for offset in (0, 10, 20))
    file_layout = AofLayout((first, hit, last), ())
    assert [files.count_discarded_commands(file_layout, hit, cut) for cut in (25, 10, 0)] == [
        1,
        1,
        2,
    ]
    assert files.count_discarded_commands(file_layout, last, 22) == 0


@pytest.mark.parametrize(
    ("code", "log", "speaks"),
    [
        ("data.corrupt", "", True),
        ("data.not_writable", "no space is left", False),
        ("drill.not_served", "Bad file format reading the append only file a: make a", True),
        ("drill.not_served", "not within 30s", False),
    ],
)
def test_only_errors_about_damage_count_as_reported(code, log, speaks):
    kind = DataError if code.startswith("data") else DrillError
    assert files.is_corruption_error(kind(code, "x", why="x", do="x", server_text=log)) is speaks


@pytest.mark.slow
@pytest.mark.tier("redis-server")
def test_flipped_frame_bit_is_reported_or_harmless(tmp_path):
    with faulty(tmp_path, BitFlips(trials=60), REDIS_7) as fault:
        inject_and_undo(fault)
        assert figure(fault, "untold_in_frame") == 0
        assert figure(fault, "frame_flips") > 0
        assert figure(fault, "unflipped_alike") == 1
        assert figure(fault, "wrong") > 0, "an increment has no checksum"
        assert sum(figure(fault, fate) for fate in ("told", "harmless", "wrong")) == 60


@pytest.mark.tier("embedded")
def test_on_an_empty_volume_a_server_starts_empty(tmp_path):
    with faulty(tmp_path, VolumeLost(), "embedded") as fault:
        job_ids = add(fault.rig)
        (_killed, gone), (served,) = inject_and_undo(fault)
        assert gone.everything is True
        assert gone.size > 1000
        assert isinstance(served, ServerRecovered)
        assert find_existing(fault.rig, job_ids) == set()
        assert fault.rig.call("GET", "id") is None


@pytest.mark.slow
@pytest.mark.tier("redis-server")
def test_no_guard_option_reproduces_data_loss():
    args = ("drill", "run", "torn-multi", "--server", REDIS_7, "--no-guard")
    ended = sturdis(*args, timeout=300)  # 200 starts; with the guard: test_ci_set.py
    assert ended.stdout.startswith("fail"), ended.stderr
    assert "lost 71 of 88 cuts, but expected 0" in ended.stdout
    assert ended.returncode == 1
