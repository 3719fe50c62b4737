"""The ledger's log: durable, torn at most at its end, read whole from several writers."""

import subprocess
import sys
import threading
from pathlib import Path

import pytest

from sturdis.drill import events
from sturdis.drill.events import AddAcknowledged, Event
from sturdis.drill.load import log as load_log
from sturdis.drill.load.log import CHUNK_BYTES, EVENT_LOG_SUFFIX, LedgerLog
from sturdis.errors import DrillError


def make_ack(number: int, uuid: str = "a") -> AddAcknowledged:
    return AddAcknowledged(number, uuid, str(number))


def write(folder: Path, writer: str, entries: list[Event]) -> Path:
    with LedgerLog(folder, writer) as log:
        log.append(*entries)
    return folder / f"{writer}{EVENT_LOG_SUFFIX}"


def test_completed_future_means_events_are_written(tmp_path):
    with LedgerLog(tmp_path / "new", "one") as log:
        log.append(make_ack(1)).result(10)
        assert load_log.read_events(tmp_path / "new") == (make_ack(1),)
        log.append(make_ack(2), make_ack(3))
    assert load_log.read_events(tmp_path / "new") == tuple(map(make_ack, (1, 2, 3)))


def test_empty_batch_does_not_wait(tmp_path):
    with LedgerLog(tmp_path, "one") as log:
        assert log.append().done()


def test_concurrent_threads_write_each_event_once(tmp_path):
    with LedgerLog(tmp_path, "one") as log:
        threads = [
            threading.Thread(
                target=lambda first: [
                    log.append(make_ack(number)).result(10) for number in range(first, first + 50)
                ],
                args=(1000 * thread,),
            )
            for thread in range(8)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    entries = load_log.read_events(tmp_path)
    assert sorted(event.at for event in entries) == [
        1000 * thread + number for thread in range(8) for number in range(50)
    ]


def test_merges_logs_of_all_writers(tmp_path):
    write(tmp_path, "one", [make_ack(1)])
    write(tmp_path, "two", [make_ack(2)])
    assert set(load_log.read_events(tmp_path)) == {make_ack(1), make_ack(2)}


def test_log_longer_than_a_chunk_is_read_whole(tmp_path):
    entries: list[Event] = [make_ack(number, "u" * 1000) for number in range(CHUNK_BYTES // 500)]
    path = write(tmp_path, "one", entries)
    assert path.stat().st_size > 2 * CHUNK_BYTES
    assert load_log.read_events(tmp_path) == tuple(entries)


def test_torn_log_keeps_complete_lines_and_reports_the_rest(tmp_path):
    entries: list[Event] = [make_ack(number) for number in range(3)]
    path = write(tmp_path, "one", entries)
    content = path.read_bytes()
    for size in range(len(content)):
        path.write_bytes(content[:size])
        complete_lines = content[:size].count(b"\n")
        assert load_log.read_events(tmp_path) == tuple(entries[:complete_lines])


def test_rejects_invalid_event_with_line_number(tmp_path):
    path = write(tmp_path, "one", [make_ack(1)])
    path.write_bytes(path.read_bytes() + b'{"event":"acknow\n' + events.encode(make_ack(2)))
    with pytest.raises(DrillError, match="line 2") as exc_info:
        load_log.read_events(tmp_path)
    assert exc_info.value.code == "drill.log_damaged"


def test_two_writers_may_not_share_a_file(tmp_path):
    with LedgerLog(tmp_path, "one"), pytest.raises(DrillError) as exc_info:
        LedgerLog(tmp_path, "one")
    assert exc_info.value.code == "drill.log_lost"
    assert exc_info.value.why == "File exists"


FULL = """
import resource, sys
from pathlib import Path
from sturdis.drill.load.log import LedgerLog
from sturdis.drill.events import AddAcknowledged
from sturdis.errors import DrillError

resource.setrlimit(resource.RLIMIT_FSIZE, (200, 200))
with LedgerLog(Path(sys.argv[1]), "one") as log:
    for number in range(10):
        try:
            log.append(AddAcknowledged(number, "uuid", "1")).result(10)
        except DrillError as error:
            print(number, error.code, error.why)
            break
"""


def test_failed_write_is_never_confirmed(tmp_path):
    run = subprocess.run(
        [sys.executable, "-c", FULL, str(tmp_path)], capture_output=True, text=True, check=True
    )
    number, code, why = run.stdout.strip().split(" ", maxsplit=2)
    assert code == "drill.log_lost"
    assert why == "File too large"
    assert len(load_log.read_events(tmp_path)) == int(number) > 0
