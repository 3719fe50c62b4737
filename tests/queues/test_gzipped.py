"""`queues restore` reads a gzipped export."""

import gzip
import json

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import parse
from tests.support.faults import url_of
from tests.support.queue_exports import add, dump_exported_keys, queues
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def exported(tmp_path):
    """Yield a link to an emptied server, what it had, and the export of that."""
    with start_server(tmp_path / "data") as server, RedisConnection(parse(url_of(server))) as conn:
        add(conn, *range(1, 300))
        before = dump_exported_keys(conn)
        assert queues(conn, "export", "-o", tmp_path / "jobs.jsonl").returncode == 0
        conn.call("FLUSHALL")
        yield conn, before, (tmp_path / "jobs.jsonl").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["jobs.jsonl.gz", "no-suffix"])
def test_gzipped_export_restores_same_jobs(exported, tmp_path, name):
    conn, before, plain = exported
    # `cat a.gz b.gz` is a valid file too.
    (tmp_path / name).write_bytes(gzip.compress(plain[:1000]) + gzip.compress(plain[1000:]))
    assert queues(conn, "restore", tmp_path / name, "--yes", "--no-pause").returncode == 0
    assert (
        dump_exported_keys(conn).items()
        >= {key: before[key] for key in before if b":id" not in key}.items()
    )


def test_restores_nothing_from_a_damaged_file(exported, tmp_path):
    conn, _before, plain = exported
    packed = gzip.compress(plain)
    for damaged in (packed[:2], packed[:-20], packed[:-8] + bytes(8), packed[:50] + packed[60:]):
        (tmp_path / "jobs.gz").write_bytes(damaged)
        result = queues(conn, "restore", tmp_path / "jobs.gz", "--yes", "--skip-damaged", "--json")
        assert json.loads(result.stdout)["error"]["code"] == "usage"
        assert conn.call("DBSIZE") == 0
