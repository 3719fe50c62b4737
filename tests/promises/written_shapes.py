"""Shapes of stored data that has no type. Each function has the real code write an example."""

import json
import re
import sqlite3
from contextlib import closing

import redis

from sturdis.access.bullmq.spill import temporary_database
from sturdis.data.archive import layout
from sturdis.data.archive.exports import deltas, records
from sturdis.data.archive.exports.journal import segments
from sturdis.data.migrate import services
from sturdis.deploy.gitops import tree
from sturdis.health.watch.history import HistoryDatabase
from sturdis.model.aof import stamp
from sturdis.model.bullmq.queues import Queue
from sturdis.model.manifests import SERVICE, Ref
from tests.promises import jobs, tour
from tests.promises.build import EMBEDDED
from tests.promises.shapes import VERSION

TIME_MS = 1_700_000_000_123

REPLICATION_ID = "0123456789abcdef" * 2 + "01234567"

QUEUE_COMMANDS = (
    "export -o export-whole.jsonl",
    "pause mails --reason test --bullmq-version 6",
    "resume mails",
    "repair mails --lost-jobs drop --yes --bullmq-version 6 --export export-repair.jsonl",
    "remove mails --state waiting --yes --export export-waiting.jsonl",
    "remove mails --state delayed --yes --export export-delayed.jsonl",
    "restore export-delayed.jsonl --yes --bullmq-version 6",
    "promote mails --yes --bullmq-version 6 --export export-promote.jsonl",
    "retry mails --yes --bullmq-version 6 --export export-retry.jsonl",
    "restore export-whole.jsonl --new-ids --yes --bullmq-version 6",
)


class Written:
    """What the `queues` commands of a build have stored, in its folder and on a real server."""

    def __init__(self, build):
        self.folder = build.folder
        with build.up("--ephemeral", *EMBEDDED) as variables:
            url = variables["REDIS_URL"]
            jobs.add(url)
            with redis.Redis.from_url(url, decode_responses=True) as client:
                client.zrem(f"bull:{jobs.QUEUE}:prioritized", "5")  # a lost job for `repair`
                client.lpush(f"bull:{jobs.QUEUE}:wait", "no-such-job")  # and a dangling id
                *commands, restore_with_new_ids = QUEUE_COMMANDS
                for command in commands:
                    build.run("queues", *command.split())
                self.removal_record = client.hgetall(f"bull:{jobs.QUEUE}:sturdis:removed")
                client.flushall()
            jobs.add(url)  # other jobs with the same ids
            build.run("queues", *restore_with_new_ids.split())

    def lines(self, pattern):
        """Return the JSON lines of the files that match a pattern."""
        texts = (path.read_text() for path in self.folder.glob(pattern))
        lines = [json.loads(line) for text in texts for line in text.splitlines()]
        assert lines, f"nothing was written to {pattern}"
        return lines


def _describe_value(value, path=""):
    return (line.strip() for line in tour.fields("", value, path))


def _describe_versioned(values):
    for value in values:
        yield from _describe_value(value)
    yield f"{VERSION} {max(value['format'] for value in values)}"


def _examples(**examples):
    return (f".{name} example {json.dumps(text)}" for name, text in examples.items())


def export_lines(written):
    """The writers build lines as dicts, so they could add a field that no type has."""
    for line in written.lines("export-*.jsonl"):
        kind = line.get("kind", "job")
        yield from (f".written-{kind}.{name} present" for name in line)


def queue_log(written):
    lines = written.lines("state/sturdis/queues.log")
    for line in lines:
        yield from _describe_value(line, f".{line['task']}")
    yield f"{VERSION} {max(line['format'] for line in lines)}"


def new_ids(written):
    return _describe_versioned(written.lines("state/sturdis/new-ids-*.jsonl"))


def removal_record(written):
    record = dict(written.removal_record)
    yield f"{VERSION} {record.pop('format')}"
    for field, value in record.items():
        pattern = re.sub(r"[\w-]+", "X", field)
        yield f". field {pattern} is {json.dumps(value)}"


def watch_history(written):
    path = written.folder / "history.db"
    HistoryDatabase(path, 60)
    query = """
        SELECT tables.name, cid, columns.name, pk
        FROM sqlite_master AS tables, pragma_table_info(tables.name) AS columns
        WHERE tables.type = 'table'"""
    with closing(sqlite3.connect(path)) as database:
        (version,) = database.execute("PRAGMA user_version").fetchone()
        columns = database.execute(query).fetchall()
    yield f"{VERSION} {version}"
    for table, position, column, key_position in columns:
        yield f".{table} table"
        yield f".{table}.{column} column {position}"
        if key_position:
            yield f".{table}.{column} primary key {key_position}"


def stream_object_names(_written):
    chain = layout.chain_name(REPLICATION_ID, TIME_MS)
    position = layout.StreamPosition(1, 2, TIME_MS)
    return _examples(
        marker_name=layout.MARKER_FILENAME,
        chain_name=chain,
        segment_name=str(layout.SegmentObject(position, count=3)),
        segment_prefix=layout.HEADER_PREFIX.decode(),
        index_name=layout.index_name(chain, 2),
        snapshot_suffixes=[layout.SNAPSHOT_SUFFIX, layout.RECORD_SUFFIX],
        chain_objects=[layout.CHAIN_START_MARKER, layout.ACCEPTED_MARKER, layout.DAMAGE_FILENAME],
        other_objects=[
            layout.LEASE_FILENAME,
            layout.LOST_JOBS_FILENAME,
            layout.RESTORE_TESTS_PREFIX,
            layout.CLOCK_STEPS_PREFIX,
        ],
    )


def export_object_names(_written):
    return _examples(
        marker_name=layout.EXPORTS_MARKER,
        export_name=records.object_name(TIME_MS, records.DATA_SUFFIX),
        suffixes=[
            records.RECORD_SUFFIX,
            records.DELETION_SUFFIX,
            records.DAMAGED_SUFFIX,
            records.ACCEPTED_SUFFIX,
        ],
        accepted_queue_suffix=records.get_accepted_suffix(Queue("bull", jobs.QUEUE, 3)),
    )


def export_delta(_written):
    before = b'{"file":"a"}\n{"file":"a","id":"2","place":"1","rank":2}\n'
    after = b'{"file":"b"}\n{"file":"b","id":"2","place":"","rank":1}\n{"file":"b","rank":2}\n'
    with temporary_database(deltas.INDEX_SCHEMA) as database:
        deltas.index_export(database, [before])
        content = b"".join(deltas.encode(database, [after]))
    return _examples(name=records.build_delta_name(TIME_MS + 10, TIME_MS), content=content.hex())


def journal_object_names(_written):
    return _examples(segment_name=segments.build_name(TIME_MS, "writer"))


def replication_stamp(_written):
    *_library, line = stamp.PositionStamp(
        term=1, sequence=2, history="a.b", parent="a.c", branch=3
    ).code.splitlines()
    yield f"{VERSION} {stamp.STAMP_PREFIX.split()[-1]}"
    yield from _examples(library=stamp.LIBRARY_NAME, line=line)


def tree_checksums(_written):
    text = tree.format_checksums({"base/service.yaml": "kind: Service\n"})
    yield f"{VERSION} {tree.parse_format_version(text)}"
    yield from _examples(text=text)


def former_service(_written):
    routing = services.ServiceRouting({"app": "redis"}, [{"port": 6379}])
    pod = {"metadata": {"name": "redis-0"}}
    keeper = services.build_temp_service(Ref(SERVICE, "redis", "jobs"), routing, pod, 6379)
    ((name, annotation),) = keeper["metadata"]["annotations"].items()
    yield from _describe_versioned([json.loads(annotation)])
    yield from _examples(annotation_name=name)
