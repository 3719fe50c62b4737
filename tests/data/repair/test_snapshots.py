"""Keys of a damaged RDB whose database is not certain."""

import pytest

from sturdis.data.repair import snapshots
from sturdis.data.repair.snapshots import BaseState
from sturdis.model.rdb import checksum, databases
from sturdis.model.rdb.placement import DatabaseEvidence
from tests.model.rdb.damaging import make_rng

pytestmark = pytest.mark.pure

END = b"\xff" + bytes(8)


def encode_string(text: str) -> bytes:
    return bytes((len(text),)) + text.encode()


def encode_database(database: int, value: str, *names: str) -> bytes:
    """Write a database of strings."""
    head = bytes((0xFE, database, 0xFB, len(names), 0))
    return head + b"".join(b"\0" + encode_string(name) + encode_string(value) for name in names)


def build_damaged_rdb(*, others: str) -> bytes:
    """Make an RDB of two databases in which the beginning of the second is wrong."""
    first = encode_database(0, "of A", *(f"bull:orders:{n}" for n in range(20)))
    second = encode_database(2, "of B", *(f"{others}:{n}" for n in range(30)))
    return b"REDIS0010" + first + b"\xf9" * 60 + second[60:] + END


def count_kept_keys(
    text: bytes, written: dict[int, str], stated=None
) -> dict[tuple[int, str], int]:
    """Count the keys that are kept, by database and customer. `written`: a key of each database."""
    evidence = DatabaseEvidence({db: [key.encode()] for db, key in written.items()}, stated)
    result = snapshots.assign_databases(
        text, snapshots.salvage_records(text), written, evidence=evidence
    ).found
    assert result is not None
    counted: dict[tuple[int, str], int] = {}
    for run in result.runs:
        for record in databases.iter_key_records(text, run):
            owner = run.database, text[record.start : record.end][-1:].decode("latin-1")
            counted[owner] = counted.get(owner, 0) + 1
    return counted


ORDER = "bull:orders:99"


def test_infers_database_of_keys_from_later_writes():
    result = count_kept_keys(build_damaged_rdb(others="bull:orders"), {0: ORDER, 2: ORDER})
    assert result == {(0, "A"): 20, (2, "B"): result[2, "B"]}
    assert result[2, "B"] > 20


@pytest.mark.parametrize(
    "written",
    [{}, {0: ORDER}, {2: "cache:page:1"}, {2: ORDER, 3: ORDER}],
    ids=["no writes", "only the first database", "other keys", "two databases"],
)
def test_keys_are_left_out_without_evidence_of_one_database(written):
    assert count_kept_keys(build_damaged_rdb(others="bull:orders"), written) == {(0, "A"): 20}


def test_queues_of_the_same_name_are_not_mixed():
    text = build_damaged_rdb(others="bull:orders")
    for unknown in (text, text.replace(b"\xfb\x14\0", b"")):
        for seen in ((0,), (0, 2), (0, 2, 3)):
            for stated in (None, 0):
                result = count_kept_keys(unknown, dict.fromkeys(seen, ORDER), stated)
                assert (0, "B") not in result
                assert result[0, "A"] >= 19


def test_user_can_specify_the_database():
    assert count_kept_keys(build_damaged_rdb(others="bull:mails"), {}, stated=5)[5, "B"] > 20


def test_does_not_merge_databases_with_same_keys():
    names = [f"bull:orders:{n}" for n in range(20)]
    first = (
        encode_database(0, "of A", *names[:-1])
        + b"\0"
        + encode_string(names[-1])
        + encode_string("of A")
    )
    second = (
        encode_database(2, "of A", *names[:-1])
        + b"\0"
        + encode_string(names[-1])
        + encode_string("of B")
    )
    first = first.replace(b"\xfb\x13", b"\xfb\x14")
    text = b"REDIS0010" + first[:-15] + b"\xf9" * 60 + second[45:] + END
    assert (0, "B") not in count_kept_keys(text, {})


def test_specified_database_does_not_merge_two_parts():
    first = encode_database(0, "of A", *(f"bull:mails:{n}" for n in range(20)))
    second = encode_database(3, "of B", *(f"bull:orders:{n}" for n in range(30)))
    text = b"REDIS0010" + b"\xf9" * 60 + first[60:] + b"\xf9" * 60 + second[60:] + END
    assert [*count_kept_keys(text, {}, stated=0)] == [(0, "A")]


@pytest.mark.parametrize("seed", range(200))
def test_no_key_changes_its_database(seed):
    rng = make_rng(seed)
    customers = dict(zip(sorted(rng.sample(range(6), rng.randint(1, 3))), "ABC", strict=False))
    text = b"REDIS0010"
    written = {}
    for database, customer in customers.items():
        queue = rng.choice(("bull:orders", f"bull:only-{customer}"))
        names = (f"{queue}:{number}" for number in range(rng.randint(10, 60)))
        text += encode_database(database, f"of {customer}", *names)
        if rng.random() < 0.5:
            written[database] = f"{queue}:99"
    offset = rng.randrange(len(text))
    size = rng.choice((20, 100))
    text = text[:offset] + b"\xf9" * len(text[offset : offset + size]) + text[offset + size :] + END
    assert {
        owner for owner in count_kept_keys(text, written) if owner[1] in "ABC"
    } <= customers.items()


def test_intact_snapshot_is_unchanged():
    text = b"REDIS0010" + encode_database(0, "of A", "a", "b") + END

    result = snapshots.examine(text, checksum.verify(text))
    assert result.state == BaseState.WHOLE
    assert result.end == len(text)
    assert b"".join(result.iter_chunks(text)) == text
