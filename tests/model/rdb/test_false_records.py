"""The fields of a damaged hash become neither keys nor fields of another job.

These files are built byte by byte, because a server writes keys and fields in a random order.
"""

import pytest

from sturdis.model.rdb.layouts import HASH, REDIS_HASH_WITH_TTLS, STRING
from sturdis.model.rdb.salvage import salvage
from sturdis.model.rdb.scan import UnreadableRange, scan
from tests.model.rdb.damaging import PAGE, SECTOR, find_spurious_records, make_rng, records
from tests.model.rdb.handmade import SELECT_0, jobs, rdb, record, string

ZERO = b"\xc0\x00"
"""The number 0. Its last byte is also the type of a string."""


def encode_length(number):
    return bytes([number]) if number < 64 else (1 << 14 | number).to_bytes(2)


def build_rdb(header, count, *body):
    return rdb(header, SELECT_0, b"\xfb", encode_length(count), b"\0", *body)


def encode_large_job(number, rng):
    fields = {
        b"name": string(b"mail"),
        b"data": string(b'{"to":"%s"}' % rng.randbytes(rng.randrange(40, 90)).hex().encode()),
        b"opts": string(b"{}"),
        b"timestamp": string(b"%d" % rng.randrange(10**12, 10**13)),
        b"processedOn": string(b"%d" % rng.randrange(10**12, 10**13)),
        b"delay": ZERO,
        b"priority": ZERO,
    }
    pairs = [string(name) + value for name, value in fields.items()]
    rng.shuffle(pairs)
    return record(HASH, b"bull:mails:%d" % number, bytes([len(pairs)]), *pairs)


def encode_token(number, ttl=0):
    return encode_length(ttl) + string(b"user:%03d" % number) + string(b"x" * 21)


def encode_hash_with_ttls(count, fields):
    earliest_expiry = (4_102_444_800_000).to_bytes(8, "little")
    return record(REDIS_HASH_WITH_TTLS, b"tokens", earliest_expiry, encode_length(count), *fields)


def test_counts_hash_fields_that_could_be_mistaken_for_keys():
    tokens = encode_hash_with_ttls(1000, map(encode_token, range(1000)))
    data = build_rdb(b"REDIS0012", 41, jobs(range(20)), tokens, jobs(range(20, 40)))

    damaged = data[:PAGE] + bytes(SECTOR) + data[PAGE + SECTOR :]
    gaps = [item for item in scan(damaged) if isinstance(item, UnreadableRange)]
    unreadable = sum(data[gap.start : gap.end].count(b"user:") for gap in gaps)

    result = salvage(damaged)

    assert result.possible_fields == 1000 - unreadable > 950
    assert result.kept_key_counts.total() == 40


@pytest.mark.parametrize("damaged_count", range(80, 90))
def test_fields_between_a_shortened_hash_and_a_gap_do_not_become_keys(damaged_count):
    fields = [encode_token(number, ttl=10 if number == 90 else 0) for number in range(100)]
    tokens = encode_hash_with_ttls(damaged_count, fields)
    pages = [record(STRING, b"page:%d" % number, string(b"text")) for number in range(10)]
    data = build_rdb(b"REDIS0012", 51, jobs(range(20)), tokens, *pages, jobs(range(20, 40)))
    prefixes = [key.partition(b":")[0] for _database, key in records(data)]
    assert b"user" not in prefixes
    assert prefixes.count(b"bull") == 40


def test_id_counter_after_a_damaged_job_is_kept():
    job = encode_large_job(99, make_rng(0)).replace(b'"to"', b'"\1\1"')
    counter = record(STRING, b"bull:mails:id", string(b"99"))
    kept = records(build_rdb(b"REDIS0011", 12, job, counter, jobs(range(10))))
    assert (0, b"bull:mails:99") not in kept
    assert (0, b"bull:mails:id") in kept


@pytest.mark.parametrize(("first_key", "kept"), [(b"bull:mails:99", 20), (b"cache:page", 0)])
def test_infers_database_from_name_of_lost_first_key(first_key, kept):
    first = record(STRING, first_key, string(b"x" * PAGE))
    data = build_rdb(b"REDIS0011", 21, first, jobs(range(20)))
    assert salvage(data[:SECTOR] + bytes(SECTOR) + data[2 * SECTOR :]).kept_key_counts[0] == kept


@pytest.mark.slow
@pytest.mark.parametrize("seed", [5, 22])
def test_stale_page_creates_no_false_keys_or_mixed_jobs(seed):
    """In these files, each mixed record leaves a trace: binary text, or a false record after it.

    With other seeds, two halves can form a valid job. docs/repair.md lists that as a limit.
    """
    rng = make_rng(seed)
    stored = [encode_large_job(number, rng) for number in range(100)]
    data = build_rdb(b"REDIS0011", len(stored), *stored)
    older = b"".join(rng.sample(stored, len(stored)))
    truth = records(data)
    for start in range(600):
        damaged = data[:PAGE] + older[start : start + PAGE] + data[2 * PAGE :]
        assert not find_spurious_records(records(damaged), truth), start


@pytest.mark.parametrize("second_byte", [0x01, 0x02, 0xC0, 0xC1, 0xC2])
def test_rest_of_a_damaged_expiry_is_not_a_record(second_byte):
    """The low bytes of a time can be any type, followed by a short key or an integer key."""
    lock = record(STRING, b"bull:mails:7:lock", string(b"worker:0"))
    for first_byte in range(0x21):
        expiry = b"\xfc" + bytes([first_byte, second_byte]) + b"\x88\xcd\xa2\x01\x00\x00"
        data = build_rdb(b"REDIS0011", 21, jobs(range(10)), expiry + lock, jobs(range(10, 20)))
        opcode = data.index(expiry)
        damaged = data[: opcode - 20] + b"\x99" * 21 + data[opcode + 1 :]
        kept = records(damaged)
        assert not find_spurious_records(kept, records(data)), first_byte
        assert (0, b"bull:mails:19") in kept
