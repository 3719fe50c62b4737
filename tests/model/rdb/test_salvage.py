"""Records around damage are kept as they were; none is invented, and a server loads them."""

import re
from collections import Counter

import pytest

from sturdis.model.rdb import checksum, writer
from sturdis.model.rdb.layouts import STRING
from sturdis.model.rdb.placement import DatabaseEvidence
from sturdis.model.rdb.records import read
from sturdis.model.rdb.salvage import apply_evidence, salvage
from tests.model.rdb import bases
from tests.model.rdb.damaging import KINDS, PAGE, SECTOR, find_spurious_records, make_rng, records
from tests.model.rdb.handmade import SELECT_0, jobs, rdb, string
from tests.support.rdb_samples import COMMANDS, EMBEDDED_ONLY
from tests.support.running import SERVERS
from tests.support.servers import start_server

CASES = 12

NEWEST = [server for server in bases.RELEASES if server.id == "redis-8.8"]

EXPIRY_BYTES = 9
"""With its opcode, before the type of a key."""

HASH_LISTPACK = 16
ZSET_LISTPACK = 17
HASH_WITH_EXPIRIES = 24

MODULE = 7
"""Its data is opaque, so damage inside it cannot be seen."""


def _shift_records(data: bytes, by: int) -> bytes:
    """Return an RDB whose records stand so many bytes further into their sectors."""
    name = b"\xfa\6filler"
    size = (by - len(name) - 2) % SECTOR
    return data[:9] + name + (1 << 14 | size).to_bytes(2) + bytes(size) + data[9:]


@pytest.mark.slow
@pytest.mark.parametrize("server", bases.RELEASES)
def test_salvage_keeps_intact_rdb_unchanged(server):
    base = bases.write(server)
    salvaged = salvage(base.data)
    assert not salvaged.losses
    assert salvaged.kept_key_counts == salvaged.announced
    assert all(run.certain for run in salvaged.runs)
    assert bases.load(server, b"".join(writer.write(base.data, salvaged))) == base.digests


@pytest.mark.slow
@pytest.mark.parametrize("server", [*SERVERS, *NEWEST])
@pytest.mark.parametrize("kind", KINDS)
def test_undamaged_records_are_kept_as_they_were(server, kind, report_metrics):
    data = bases.write(server).jobs
    truth = records(data)
    rng = make_rng(kind)
    intact = kept = 0
    for _ in range(CASES):
        damaged = KINDS[kind](data, rng)
        salvaged = records(damaged)
        assert not find_spurious_records(salvaged, truth)
        intact += sum(
            damaged[position : position + len(text)] == text for position, text in truth.values()
        )
        kept += len(salvaged)
    report_metrics([f"{kept} of {intact} undamaged records kept"])
    assert kept >= 0.95 * intact  # which records are beside damage is new each time


def _overwrite_block(data: bytes, offset: int, size: int, content) -> bytes:
    """Return a file in which the page or sector around an offset is replaced."""
    position = offset - offset % size
    return (
        data[:position] + content(len(data[position : position + size])) + data[position + size :]
    )


def _find_large_values(data: bytes) -> dict[bytes, range]:
    """Return where the largest record of each type is. A type is its first byte and its name."""
    by_size = sorted(records(data).items(), key=lambda item: len(item[1][1]))
    return {
        text[:1] + (b"" if key.startswith(b"bull:") else key): range(position, position + len(text))
        for (_database, key), (position, text) in by_size
        if len(text) > 2 * SECTOR and read(data, position).kind != MODULE
    }


@pytest.mark.slow
@pytest.mark.parametrize("server", bases.RELEASES)
def test_server_loads_the_salvaged_rdb(server):
    base = bases.write(server)
    large = _find_large_values(base.data)
    assert {b"list:many", b"set:many", b"sorted:many", b"hash:many"} <= {name[1:] for name in large}
    # The large values are next to the starts of databases, and such a start costs its database.
    least_kept = {span[len(span) // 2]: 0.7 for span in large.values()} | {5 * PAGE: 0.8}
    for offset, share in least_kept.items():
        damaged = _overwrite_block(base.data, offset, PAGE, make_rng(4).randbytes)
        loaded = bases.load(server, b"".join(writer.write(damaged, salvage(damaged))))
        assert loaded.items() <= base.digests.items(), offset
        assert len(loaded) > share * len(base.digests), offset


@pytest.mark.slow
@pytest.mark.parametrize("server", NEWEST)
def test_damaged_large_value_creates_no_false_or_misplaced_keys(server):
    data = bases.write(server).data
    truth = records(data)
    rng = make_rng("large values")
    starts_of_databases = [match.start() for match in re.finditer(rb"\xfe[\0\1\3]\xfb", data)]
    ends = [offset for span in _find_large_values(data).values() for offset in (span[0], span[-1])]
    for offset in (*starts_of_databases, *ends):
        size = rng.choice((PAGE, SECTOR))
        content = rng.choice((bytes, rng.randbytes))
        damaged = _overwrite_block(data, offset, size, content)
        assert not find_spurious_records(records(damaged), truth), (offset, size, content)


def _write_expiring_fields(server, folder, seed, *, jobs):
    """Return an RDB with a large hash whose fields partly expire, and strings named like them."""
    rng = make_rng(seed)
    with start_server(folder, server=server) as instance:
        for number in range(jobs):
            instance.call("HSET", f"bull:mails:{number}", "data", rng.randbytes(60).hex())
        for number in range(1000):
            instance.call("HSET", "tokens", f"user:{number}", rng.randbytes(20).hex())
        for number in rng.sample(range(1000), rng.choice((1, 2, 40))):
            instance.call(
                "HPEXPIRE", "tokens", 10**9 + rng.randrange(6), "FIELDS", 1, f"user:{number}"
            )
        for number in range(0, 1000, 20):
            instance.call("SET", f"user:{number}", f"profile {number}")
        instance.call("SAVE")
    data = (folder / "dump.rdb").read_bytes()
    position, text = records(data)[0, b"tokens"]
    assert text[0] == HASH_WITH_EXPIRIES
    return data, range(position, position + len(text))


@pytest.mark.slow
@pytest.mark.parametrize("server", NEWEST)
@pytest.mark.parametrize("seed", range(3))
def test_expiring_fields_of_a_damaged_hash_do_not_become_keys(server, seed, tmp_path):
    data, span = _write_expiring_fields(server, tmp_path, seed, jobs=300)
    truth = records(data)
    rng = make_rng(seed)
    for offset in (span[0], *rng.sample(span, 4)):
        size = rng.choice((PAGE, SECTOR))
        content = rng.choice((bytes, rng.randbytes))
        damaged = _overwrite_block(data, offset, size, content)
        salvaged = records(damaged)
        assert not find_spurious_records(salvaged, truth), (offset, size, content)
        assert len(salvaged) > 0.85 * len(truth), (offset, size, content)

    # The server orders fields at random, which decides how many of them read as records.
    # test_false_records.py checks that count on a fixed order.
    losses = salvage(_overwrite_block(data, span[PAGE], SECTOR, bytes)).losses
    reported = {offset for loss in losses for offset in range(loss.start, loss.end)}
    assert reported.issuperset(span)


@pytest.mark.slow
@pytest.mark.parametrize("server", NEWEST)
def test_fields_after_a_damaged_field_count_do_not_become_keys(server, tmp_path):
    data, span = _write_expiring_fields(server, tmp_path, "count", jobs=300)
    count = span[0] + len(b"\x18\x06tokens") + 8  # after the earliest expiry
    assert data[count : count + 2] == (1 << 14 | 1000).to_bytes(2)
    damaged = data[:count] + (1 << 14 | 900).to_bytes(2) + data[count + 2 :]
    assert records(damaged).keys() <= records(data).keys()


@pytest.mark.slow
@pytest.mark.parametrize("server", NEWEST)
def test_key_count_limits_how_many_strings_may_be_fields(server, tmp_path):
    with start_server(tmp_path, server=server) as instance:
        instance.call_all([("SET", f"cache:{number}", "text") for number in range(3000)])
        instance.call("SAVE")
    damaged = _overwrite_block((tmp_path / "dump.rdb").read_bytes(), PAGE, SECTOR, bytes)
    salvaged = salvage(damaged)
    assert 0 < salvaged.possible_fields < 100
    assert salvaged.kept_key_counts.total() > 2850


@pytest.mark.slow
@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_lost_keys_are_named_where_their_names_are_readable(server):
    data = bases.write(server).jobs
    truth = records(data)
    (database, key), (position, record) = max(truth.items(), key=lambda item: len(item[1][1]))
    value = position + record.index(key) + len(key)
    damaged = data[:value] + b"\xff" * 9 + data[value + 9 :]
    salvaged = salvage(damaged)
    (loss,) = salvaged.losses
    assert loss.database == database
    assert loss.keys[-1] == key
    missing = truth.keys() - records(damaged).keys()
    places = sorted(truth, key=lambda db_key: truth[db_key][0])
    index = places.index((database, key))
    beside = {*places[max(0, index - 1) : index], *places[index + 1 : index + 2]}
    assert {(database, key)} <= missing <= {(database, key)} | beside, "damage may reach into them"
    assert salvaged.announced - salvaged.kept_key_counts == Counter(
        number for number, _key in missing
    )


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_job_with_damaged_text_is_lost_rather_than_changed(server):
    data = bases.write(server).jobs
    position = data.index(b'"text":"') + 8
    damaged = data[:position] + bytes(5) + data[position + 5 :]
    truth = records(data)
    salvaged = records(damaged)
    assert salvaged.items() < truth.items()
    assert len(salvaged) == len(truth) - 1


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_distrusts_type_byte_at_the_end_of_a_damaged_sector(server):
    data = bases.write(server).jobs
    scores = next(position for position, text in records(data).values() if text[0] == ZSET_LISTPACK)
    moved = _shift_records(data, SECTOR - 1 - scores % SECTOR)
    end = scores + len(moved) - len(data) + 1
    sector = make_rng(end).randbytes(SECTOR - 1) + bytes([HASH_LISTPACK])
    assert not find_spurious_records(
        records(moved[: end - SECTOR] + sector + moved[end:]), records(moved)
    )


@pytest.mark.slow
@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_recovers_keys_swallowed_by_a_damaged_string(server):
    data = bases.write(server).jobs
    truth = records(data)
    places = sorted(position for position, _text in truth.values())
    for index in range(2, len(places) // 2, 5):
        swallowed = places[index]
        behind = next(position for position in places if position > swallowed + PAGE)
        length = (1 << 14 | (behind - swallowed)).to_bytes(2)
        start = swallowed - len(b"\0\1k" + length)
        damaged = data[: start - 9] + b"\xff" * 9 + b"\0\1k" + length + data[swallowed:]
        salvaged = records(damaged)
        assert not find_spurious_records(salvaged, truth)
        # the type of the next key may be damaged, and strings behind it may be fields of a hash
        certain = next(
            position for position in places[index + 1 :] if read(data, position).kind != STRING
        )
        assert salvaged.keys() >= {
            db_key for db_key, (position, _text) in truth.items() if position >= certain
        }


NAMES = {
    "numbers": "1{:06}",
    "names that repeat themselves": "acme-webshop-production:acme-webshop-production-mails:{}",
}


@pytest.mark.slow
@pytest.mark.parametrize("server", EMBEDDED_ONLY)
@pytest.mark.parametrize("kind", [*NAMES, "bitmaps"])
def test_reading_resumes_regardless_of_the_keys_and_values_are(server, kind, tmp_path):
    compressed = "no" if kind == "bitmaps" else "yes"
    with start_server(tmp_path, "--rdbcompression", compressed, server=server) as instance:
        for number in range(600):
            if kind == "bitmaps":
                instance.call("SETBIT", f"seen:{number}", 20_000, 1)
            else:
                instance.call("SET", NAMES[kind].format(number), "some text")
        instance.call("SAVE")
    data = (tmp_path / "dump.rdb").read_bytes()
    position = 10 * SECTOR
    salvaged = salvage(data[:position] + bytes(SECTOR) + data[position + SECTOR :])
    assert salvaged.kept_key_counts.total() > 540


@pytest.mark.slow
@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_rdb_embedded_in_damaged_value_is_not_parsed_as_keys(server, tmp_path):
    with start_server(tmp_path, "--rdbcompression", "no", server=server) as instance:
        for number in range(300):
            instance.call("SET", f"inner:{number}", make_rng(number).randbytes(40))
        instance.call("SAVE")
        inner = (tmp_path / "dump.rdb").read_bytes()
        instance.call("FLUSHALL")
        instance.call("SET", "backup", inner)
        for number in range(300):
            instance.call("SET", f"outer:{number}", "text")
        instance.call("SAVE")
    data = (tmp_path / "dump.rdb").read_bytes()
    position = (data.index(b"inner:") // SECTOR + 4) * SECTOR
    salvaged = records(data[:position] + bytes(SECTOR) + data[position + SECTOR :])
    assert all(key.startswith(b"outer:") for _database, key in salvaged)
    assert len(salvaged) > 290


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_records_that_were_written_twice_are_kept_once(server):
    data = bases.write(server).jobs
    places = sorted(records(data).values())
    first = places[40][0]
    last = places[50][0]
    twice = data[:last] + data[first:]
    assert not find_spurious_records(records(twice), records(data))
    assert records(twice).keys() == records(data).keys()


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_no_key_is_lost_if_half_of_the_file_was_written_twice(server):
    data = bases.write(server).jobs
    starts = sorted(start for start, _text in records(data).values())
    twice = data[: starts[len(starts) // 2]] + data[starts[0] :]
    assert records(twice).keys() == records(data).keys()


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_salvage_does_not_consume_trailing_commands(server):
    data = bases.write(server).jobs
    damaged = KINDS["a page of zeros"](data, make_rng(5)) + COMMANDS
    assert salvage(damaged).end == len(data)
    without_end = data[:-9] + bytes(9) + COMMANDS
    salvaged = salvage(without_end)
    assert salvaged.end == len(data)
    assert salvaged.kept_key_counts == salvaged.announced


@pytest.mark.slow
@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_truncated_checksum_or_trailing_bytes_lose_no_key(server):
    data = bases.write(server).jobs
    truth = records(data).keys()
    for cut in (1, 7, 8, 9):
        salvaged = salvage(data[:-cut])
        assert salvaged.kept_key_counts == salvaged.announced, cut
        assert salvaged.losses == (), cut
    assert records(data + b"stale bytes").keys() == truth
    assert bases.load(server, b"".join(writer.write(data[:-8], salvage(data[:-8])))) == bases.load(
        server, data
    )


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_truncated_file_keeps_earlier_keys(server):
    data = bases.write(server).jobs
    places = sorted(records(data).values())
    index, start = next(
        (index, position)
        for index, (position, text) in enumerate(places)
        if index > 5 and text[0] == HASH_LISTPACK and text[1] < 64 and position % SECTOR > 100
    )
    for kept_bytes in (1, 2, 6):
        assert len(records(data[: start + kept_bytes])) == index


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_rdb_without_its_first_page_gets_a_loadable_version(server):
    data = bytes(PAGE) + bases.write(server).jobs[PAGE:]
    salvaged = apply_evidence(data, salvage(data), DatabaseEvidence({}, stated=0))
    written = b"".join(writer.write(data, salvaged))
    assert checksum.verify(written).intact
    assert len(bases.load(server, written)) > 0


@pytest.mark.slow
@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_page_of_an_older_rdb_is_recognized_by_its_keys(server):
    """A disk that lost a write returns what stood there before.

    One record may begin in the one RDB and end in the other so well that nothing shows it.
    """
    data = bases.write(server).jobs
    truth = records(data)
    pages = range(PAGE, len(data) - 2 * PAGE, PAGE)
    wrong = 0
    for source, position in zip(pages, reversed(pages), strict=True):
        if source != position:
            damaged = data[:position] + data[source : source + PAGE] + data[position + PAGE :]
            wrong += len(find_spurious_records(records(damaged), truth))
    assert wrong <= 1


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_recovers_keys_after_damaged_length(server):
    data = bases.write(server).jobs
    places = sorted(records(data).values())
    begins_as_text = (
        record.startswith(b"\x04") and len(record) > PAGE // 4 for _at, record in places
    )
    first = next(n for n, fits in enumerate(begins_as_text) if fits and n >= 30)
    hidden = places[first : first + 7]
    start = hidden[0][0]
    end = sum((hidden[-1][0], len(hidden[-1][1])))
    header = b"\x00\x03odd"
    value = end - start - len(header) - 2
    assert 64 <= value < 1 << 14, "or its length is written in other ways"
    hiding = header + (0x4000 | value).to_bytes(2, "big")
    damaged = data[:start] + hiding + data[start + len(hiding) :]
    kept = {position for position, _record in records(damaged).values()}
    assert kept >= {position for position, _record in hidden[2:]}


def _damage_before_lock(data, neighbour):
    """Return the records of an RDB in which a lock follows `neighbour`, intact and after damage.

    The server writes keys in another order each time.
    """
    position, lock = next(
        entry for (_db, key), entry in records(data).items() if key.endswith(b":lock")
    )
    data = data[:position] + data[position + len(lock) :]
    position, record = records(data)[0, neighbour]
    position += len(record)
    data = data[:position] + lock + data[position:]
    fake = b"\x00\x03odd\x14"  # a string of 20 bytes, which ends where the type of the key stands
    start = position + EXPIRY_BYTES - 20 - len(fake)
    return records(data), records(data[:start] + fake + data[start + len(fake) :])


@pytest.mark.slow
@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_lock_keeps_its_expiry_whichever_key_precedes_it(server):
    data = bases.write(server).jobs
    for database, neighbour in [*records(data)][::3]:
        if database == 0 and not neighbour.endswith(b":lock"):
            truth, salvaged = _damage_before_lock(data, neighbour)
            assert not [
                key
                for _db, key, _record in find_spurious_records(salvaged, truth)
                if key.endswith(b":lock")
            ]


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
@pytest.mark.parametrize(
    "neighbour",
    [b"bull:mails:meta", b"bull:mails:id"],
    ids=["inside a record", "in place of a record"],
)
def test_no_key_is_kept_without_its_expiry(server, neighbour):
    """BullMQ would wait for ever for a lock that stays."""
    truth, salvaged = _damage_before_lock(bases.write(server).jobs, neighbour)
    assert not find_spurious_records(salvaged, truth)


@pytest.mark.pure
def test_salvaged_rdb_drops_the_replication_id_and_keeps_other_metadata():
    version = b"\xfa" + string(b"redis-ver") + string(b"7.2.0")
    replication_id = b"\xfa" + string(b"repl-id") + string(b"5a" * 20)
    truncated = rdb(b"REDIS0011", version, replication_id, SELECT_0, jobs(range(20)))[:-100]
    repaired = b"".join(writer.write(truncated, salvage(truncated)))
    assert repaired.startswith(b"REDIS0011" + version + SELECT_0)
