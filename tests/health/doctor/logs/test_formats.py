"""Compressed logs, several logs, and exports. The exports are stand-ins for those of consoles."""

import bz2
import csv
import gzip
import io
import json
import lzma
import tarfile
import zipfile
from hashlib import shake_128

import pytest
import zstandard

from sturdis.errors import UsageError
from sturdis.health.doctor.logs import files, findings
from sturdis.health.doctor.logs.scan import scan_logs
from tests.support.answers import render_output
from tests.support.running import sturdis

pytestmark = pytest.mark.pure

LOG = b"started\nReplyError: NOAUTH Authentication required.\n" * 3000
START = 1772366400
ENTRIES = [
    (0, "Error: read ECONNRESET"),
    (0, "    at Socket.x (/app/node_modules/ioredis/built/Redis.js:1:1)"),
    (1, 'TypeError: no "price", in order 17'),
    (2, "RangeError: too deep\n    at Job.add (/app/node_modules/bullmq/dist/job.js:1:1)"),
    (3, 'TypeError: no "price", in order 18'),
]


def diagnose_log(content: bytes):
    return findings.diagnose_logs("log", scan_logs(files.unpack(io.BytesIO(content), "log")))


def make_zip(content: bytes, name: str = "worker.log") -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(name, content)
        archive.writestr("__MACOSX/._worker.log", b"\1\2\3")
    return file.getvalue()


def make_tar(content: bytes) -> bytes:
    file = io.BytesIO()
    member = tarfile.TarInfo("a.log.gz")
    rotated = gzip.compress(content)
    member.size = len(rotated)
    with tarfile.open(fileobj=file, mode="w:gz") as archive:
        archive.addfile(member, io.BytesIO(rotated))
    return file.getvalue()


def make_two_zstd_frames(content: bytes) -> bytes:
    return zstandard.compress(content[:9]) + zstandard.compress(content[9:])


@pytest.mark.slow
@pytest.mark.parametrize(
    "pack", [gzip.compress, bz2.compress, lzma.compress, make_two_zstd_frames, make_zip, make_tar]
)
def test_reads_compressed_logs_and_refuses_truncated_ones(pack):
    result = diagnose_log(pack(LOG))
    assert "3,000 times, first in line 2, last in line 6000" in result.found[0].seen
    assert not result.unseen
    with pytest.raises(UsageError):
        diagnose_log(pack(LOG)[:-30])


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-16", "utf-32"])
def test_reads_mixed_encodings(encoding):
    assert "3,000 times" in diagnose_log(b"up\n" + LOG.decode().encode(encoding)).found[0].seen
    assert "3,000 times" in diagnose_log("up\n".encode(encoding) + LOG).found[0].seen


def test_binary_log_is_never_reported_as_healthy():
    for content in (shake_128().digest(5000), bytes(99), b"up\n" * 9999 + gzip.compress(LOG)):
        assert diagnose_log(content).exit_status == 3
        assert "no problems" not in render_output(diagnose_log(content)).lower()
    for content in (b"%PDF-1.7 text", b"REDIS0011", make_zip(b"", "[Content_Types].xml")):
        with pytest.raises(UsageError):
            diagnose_log(content)


def test_stops_reading_a_binary_file_and_reads_the_next_log():
    chunks = iter([shake_128().digest(1 << 16)] * 1000)
    scan = scan_logs([("core", chunks), ("app.log", [LOG])])
    assert len([*chunks]) > 950
    assert [(log.name, log.has_binary) for log in scan.logs] == [("core", True), ("app.log", False)]
    assert scan.logs[1].lines == 6000


def test_reads_on_after_binary_data_in_a_log():
    result = diagnose_log(b"up\n" * 500_000 + shake_128().digest(3 << 19) + b"\n" + LOG)
    assert "3,000 times" in result.found[0].seen


def format_timestamp(second: int) -> str:
    return f"2026-03-01T12:00:0{second}Z"


def as_csv(entries, delimiter=","):
    file = io.StringIO()
    rows = [(message, "web", format_timestamp(second)) for second, message in entries]
    csv.writer(file, delimiter=delimiter).writerows([("Message", "Service", "Date"), *rows])
    return file.getvalue()


EXPORTS = {
    "csv": as_csv,
    "spreadsheet": lambda entries: "\ufeffLogs\n\n" + as_csv(entries, ";"),
    "array": lambda entries: json.dumps(
        [{"textPayload": text, "timestamp": format_timestamp(second)} for second, text in entries],
        indent=2,
    ),
    "pasted": lambda entries: f"```json\n{EXPORTS['array'](entries)}\n```",
    "wrapped": lambda entries: json.dumps(
        {
            "events": [
                {"message": text, "timestamp": (START + second) * 1000} for second, text in entries
            ]
        }
    ),
    "pairs": lambda entries: json.dumps(
        {"result": [{"values": [[f"{START + second}000000000", text] for second, text in entries]}]}
    ),
    "lines": lambda entries: "\n".join(
        json.dumps({"log": text, "time": format_timestamp(second)}) for second, text in entries
    ),
    "text": lambda entries: "\n".join(
        f"{format_timestamp(second)} {text}" for second, text in entries
    ),
}


@pytest.mark.parametrize("step", [1, -1], ids=["oldest first", "newest first"])
@pytest.mark.parametrize("form", EXPORTS)
def test_log_exports_give_same_result_in_either_order(form, step):
    result = diagnose_log(EXPORTS[form](ENTRIES[::step]).encode())
    assert {finding.id: finding.since for finding in result.found} == {
        "logs.reset": START,
        "logs.thrown": START + 2,
    }
    assert findings.UNATTRIBUTED_NOTE not in result.found[0].why
    (error,) = result.other_errors
    assert error.signature == 'TypeError: no "price", in order *'
    assert error.count == 2


def test_positions_refer_to_the_original_file():
    assert diagnose_log(as_csv(ENTRIES[::-1]).encode()).other_errors[0].first == "line 5 of log"
    assert (
        diagnose_log(EXPORTS["array"](ENTRIES[::-1]).encode()).other_errors[0].last
        == "entry 1 of log"
    )


def test_truncated_log_export_gives_unknown_result():
    assert diagnose_log(b'[{"message": "up"}, {"mess').unseen[0].ids == ("logs.export",)


@pytest.mark.slow
def test_command_reads_several_logs(tmp_path):
    for name, content in {"a.log": LOG, "b.log": b"", "c.log": LOG + b"Error: no stock"}.items():
        (tmp_path / name).write_bytes(content)
    process = sturdis(
        "doctor", "--logs=a.log", "--logs=b.log", "--logs=c.log", "--json", cwd=tmp_path
    )
    result = json.loads(process.stdout)
    assert "6,000 times, first in line 2 of a.log" in result["findings"][0]["seen"]
    assert result["other_errors"][0]["first"] == "line 6001 of c.log"
