"""An export that is stored as a delta is small, and is read back byte for byte."""

# ruff: noqa: S311  seeded test data

import json
import random
from collections import Counter
from contextlib import closing
from io import BytesIO

import pytest

from sturdis.access.bullmq.spill import temporary_database
from sturdis.data.archive.exports import chains, deltas, inventory, storage
from sturdis.data.archive.layout import EXPORTS_MARKER
from sturdis.data.archive.stores.opening import open_store
from sturdis.errors import SturdisError
from tests.support.delta_exports import START_MS, ExportWriter, GeneratedQueue, ReadLog, read_export
from tests.support.keys import Key

pytestmark = pytest.mark.pure

TOKENS = (
    b"\n", b"\n", b"\r", b"}", b",", b"0", b"7", b"-", b'"', b"\\", b"\xff", b"+3\n", b',"rank":',
    b',"rank":5}', b',"rank":-2,', b',"place":"', b',"place":"a"', b',"place":"bb","rank":9}',
    b'"file":"a"', b'"file":""', b'"file":"b"',
)  # fmt: skip


@pytest.fixture
def queue():
    return GeneratedQueue(random.Random(1))


@pytest.fixture
def writer(tmp_path):
    store = open_store(str(tmp_path / "store"))
    storage.write_marker(store)
    with closing(ExportWriter(store, tmp_path / "export")) as writer:
        yield writer


def write_exports(writer, queue, count, changes=1, **options):
    first_ms = max(storage.list_objects(writer.store).times, default=START_MS) + 10
    written = []
    for number in range(count):
        queue.advance(changes)
        written.append(writer.write(first_ms + 10 * number, queue.export(), **options))
    return written


def read_format(store):
    return json.loads(b"".join(store.read(EXPORTS_MARKER)))["format"]


def test_composed_deltas_reproduce_any_bytes():
    for seed in range(200):
        rng = random.Random(seed)
        tokens = rng.choices(TOKENS, k=rng.choice((0, 5, 150)))
        previous = b"".join(tokens)
        stored = b"".join(deltas.normalize([previous]))
        ranges = deltas.RangeList(len(stored))
        for _ in range(10):
            at = rng.randint(0, len(tokens))
            moved = tokens[rng.randint(0, len(tokens)) :][:30]
            tokens[at : at + rng.choice((0, 1, 20))] = rng.choice((moved, [rng.choice(TOKENS)]))
            start = len(stored)
            with temporary_database(deltas.INDEX_SCHEMA) as database:
                deltas.index_export(database, [previous])
                stored += b"".join(deltas.encode(database, tokens))
            ranges = ranges.compose(deltas.decode(BytesIO(stored), start, len(stored)))
            previous = b"".join(tokens)
            parts = [stored[offset : offset + size] for offset, size in ranges]
            assert b"".join(deltas.normalize(parts, reverse=True)) == previous, seed


@pytest.mark.parametrize("delta", [b"=0 11\n", b"=-1 2\n", b"=0 0\n", b"+5\nabc", b"=0 1", b"x\n"])
def test_rejects_invalid_deltas(delta):
    with pytest.raises(ValueError, match=r"copies|instruction|truncated"):
        deltas.RangeList(10).compose(deltas.decode(BytesIO(delta), 0, len(delta)))


@pytest.mark.parametrize(("is_shuffled", "bytes_per_job"), [(False, 0.1), (True, 15)])
def test_new_list_position_costs_a_few_bytes(writer, is_shuffled, bytes_per_job):
    queue = GeneratedQueue(random.Random(1), jobs=3000)
    writer.write(START_MS, queue.export())
    del queue.jobs[:7]
    if is_shuffled:
        random.Random(2).shuffle(queue.jobs)
    content = queue.export()
    record = writer.write(START_MS + 10, content)
    assert dict(writer.store.objects())[record.data_names[-1]] < 3000 * bytes_per_job
    assert read_export(writer.store, record.time_ms) == content


def test_small_backups_keep_the_first_format(writer, queue):
    assert not any(record.ancestors for record in write_exports(writer, queue, 3, every_ms=60_000))
    assert read_format(writer.store) == 1


def test_reports_the_new_format_once(writer, queue):
    formats = []
    writer.on_upgrade = lambda: formats.append(read_format(writer.store))
    write_exports(writer, queue, 3)
    writer.close()
    write_exports(writer, queue, 2)
    assert formats == [3]


def test_chains_are_limited_in_length(writer):
    written = write_exports(
        writer, GeneratedQueue(random.Random(1), jobs=60), chains.MAX_DELTAS + 2, changes=0
    )
    assert [len(record.ancestors) for record in written] == [*range(chains.MAX_DELTAS + 1), 0]
    assert read_format(writer.store) == 3


def test_chains_are_limited_in_size(writer, queue):
    written = write_exports(writer, queue, 4, changes=25)
    assert [len(record.ancestors) for record in written] == [0, 1, 2, 0]


@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize("fault", ["missing", "truncated", "altered"])
def test_damaged_delta_invalidates_dependents_and_starts_new_chain(writer, queue, position, fault):
    store = writer.store
    name = write_exports(writer, queue, 4)[-1].data_names[position]
    content = b"".join(store.read(name))
    if fault == "missing":
        store.remove(name)
    else:
        store.upload(name, [content[:-4], bytes(4 if fault == "altered" else 0)])
    if fault == "altered":  # only a download can reveal it
        [*inventory.list_exports(store, verify=True)]
        assert name in inventory.check_status(store).problems[0]
    assert not write_exports(writer, queue, 1)[0].ancestors

    expected = [position <= number < 4 for number in range(5)]
    for verify in (True, False):
        exports = inventory.list_exports(store, verify=verify)
        assert [name in "".join(export.problems) for export in exports] == expected
    store.upload(name, [content])
    for verify in (True, False):
        assert not any(export.problems for export in inventory.list_exports(store, verify=verify))


def test_altered_local_file_is_not_used(writer, queue):
    write_exports(writer, queue, 2)
    with writer.path.open("r+b") as file:
        file.write(b"altered")
    assert not write_exports(writer, queue, 1)[0].ancestors


def test_verify_downloads_each_delta_once(writer, queue):
    base, *later = write_exports(writer, queue, 12)[-1].data_names
    store = ReadLog(writer.store)
    assert not any(export.problems for export in inventory.list_exports(store, verify=True))
    assert Counter(store.list_data_reads()) == Counter([base, base, *later])


@pytest.mark.parametrize("starts_encrypted", [False, True])
def test_new_key_alone_reads_later_exports(tmp_path, queue, starts_encrypted):
    address = str(tmp_path / "store")
    old_keys = [str(Key(tmp_path / "old").path)] if starts_encrypted else []
    new_keys = [str(Key(tmp_path / "new").path)]
    with closing(ExportWriter(open_store(address, old_keys), tmp_path / "export")) as writer:
        storage.write_marker(writer.store)
        last = write_exports(writer, queue, 2)[-1]
        assert last.ancestors
        writer.store = open_store(address, old_keys + new_keys)
        writer.store.adopt_keys(EXPORTS_MARKER, last.time_ms + 1)
        assert read_format(open_store(address)) == 3
        whole, delta = write_exports(writer, queue, 2)
    assert delta.ancestors == (whole.time_ms,)
    assert read_export(open_store(address, new_keys), delta.time_ms) == writer.path.read_bytes()
    with pytest.raises(SturdisError, match="no key was given"):
        storage.list_objects(open_store(address))
