"""`--to before:flushall` means the last flush of either kind that deleted jobs."""

import json

import pytest

from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.parsing import WriteUnit
from sturdis.data.restore import flushes
from tests.support.archives import SETTINGS, archiving, restore, wait_until_stored
from tests.support.running import sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

CACHE_FLUSH = [("SELECT", 1), ("SET", "cached", 1), ("FLUSHDB",), ("SELECT", 0)]


def build_job_commands(count):
    added = [("INCRBY", "bull:mails:id", count)]
    for job in range(1, count + 1):
        added += [("HSET", f"bull:mails:{job}", "timestamp", 1), ("LPUSH", "bull:mails:wait", job)]
    return added


@pytest.mark.slow
@pytest.mark.parametrize(
    ("history", "waiting", "others"),
    [
        ([("SET", "trial", 1), ("FLUSHALL",), *build_job_commands(5), ("FLUSHDB",)], 5, [None]),
        ([*build_job_commands(2), ("FLUSHALL",), *build_job_commands(5), ("FLUSHALL",)], 5, [None]),
        ([*build_job_commands(5), ("FLUSHDB",), ("FLUSHALL",), *CACHE_FLUSH * 4], 5, [False] * 5),
        (
            [*build_job_commands(5), ("FLUSHALL",), ("INCR", "bull:mails:id"), ("FLUSHALL",)],
            5,
            [False],
        ),
        (CACHE_FLUSH * 2, 0, [False]),
    ],
)
def test_flush_that_deleted_the_jobs_is_undone(history, waiting, others, tmp_path):
    store = open_store((tmp_path / "archive").as_uri())
    with start_server(tmp_path / "live", *SETTINGS) as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call_all(history)
        wait_until_stored(server)
    expected = {"bull:mails": {"waiting": waiting}} if waiting else {}
    result = sturdis("restore", str(store), "--to", "before:flushall", "--dry-run", "--json")
    planned = json.loads(result.stdout)
    assert planned["jobs"] == expected
    assert [flush["deleted_jobs"] for flush in planned["other_flushes"]] == others
    assert restore(store, "before:flushall", tmp_path / "back").jobs == expected
    stderr = sturdis("restore", str(store), "--to", "before:flushall", "--dry-run").stderr
    assert f"before it, pass --to {planned['other_flushes'][-1]['position']}" in stderr


@pytest.mark.parametrize(
    ("writes", "empty"),
    [
        ("0 FLUSHDB, 0 FLUSHDB", [1]),
        ("0 FLUSHDB, 1 FLUSHDB, 0 FLUSHALL", []),
        ("0 FLUSHALL, 0 HSET k timestamp 1, 1 FLUSHDB, 0 FLUSHALL, 0 FLUSHALL", [2, 4]),
        ("0 FLUSHALL, 0 RESTORE k 0 v, 0 FLUSHDB, 0 FLUSHALL", [3]),
        ("1 FLUSHDB, 0 SWAPDB 0 1, 1 FLUSHDB", []),
    ],
)
def test_flush_is_harmless_only_if_no_job_can_have_been_added(writes, empty):
    commands = [write.encode().split() for write in writes.split(",")]
    units = [WriteUnit("h", at, 0, [(int(db), w[0], w)]) for at, (db, *w) in enumerate(commands)]
    assert [offset for _history, offset, _db in flushes.find_empty_flushes(units)] == empty
