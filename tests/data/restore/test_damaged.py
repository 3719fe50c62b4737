"""`up --archive` and `restore --replace` refuse an archive whose latest point is damaged."""

import shlex
import shutil
import sys
from pathlib import Path

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.records.segments import parse_object
from sturdis.data.archive.stores.opening import open_store
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.running import error_code, extract_commands, sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

PROGRAM = Path(sys.executable).with_name("sturdis")


def truncate_segment(archive, key):
    store = open_store(str(archive))
    (chain,) = layout.group_chains(store.objects())
    for stored in chain.segments:
        name = chain.segment_name(stored)
        if any(key in segment.body for segment in parse_object(name, stored, store.read(name))):
            path = archive / chain.segment_name(stored)
            path.write_bytes(path.read_bytes()[:-4])


@pytest.mark.slow
def test_up_suggests_the_restore_for_a_lost_volume(tmp_path):
    data = tmp_path / "data"
    archive = tmp_path / "archive"
    up = ("up", "--port", "0", "--metrics-port", "0", "--data", data, "--archive", archive, "--")
    script = 'set -e; "$0" cli wait 1 0; "$0" cli set lost 1'
    assert sturdis(*map(str, (*up, "sh", "-c", script, PROGRAM))).returncode == 0
    truncate_segment(archive, b"lost")
    shutil.rmtree(data)
    result = sturdis(*map(str, up), "true")
    assert error_code(result) == "archive.moment"
    advice = extract_commands(result.stderr)[0]
    assert sturdis(*shlex.split(advice)[1:]).returncode == 0
    assert sturdis(*map(str, (*up, PROGRAM)), "cli", "exists", "lost").stdout.strip() == "0"


def test_data_is_not_replaced_while_damage_would_prevent_the_undo(tmp_path):
    archive = tmp_path / "archive"
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, open_store(str(archive))) as archiver:
        start = layout.format_time_ms(archiver.next(InSync).time_ms)
        for key in ("first", "lost", "last"):
            server.call("SET", key, 1)
            wait_until_stored(server)
        truncate_segment(archive, b"lost")
        sturdis("archive", "verify", str(archive))
        into = ("--into", f"redis://{LOOPBACK}:{server.port}", "--replace", "--yes")
        result = sturdis("restore", str(archive), "--to", start, *into)
        assert "is damaged" in result.stderr
        assert server.call("DBSIZE") == 3
