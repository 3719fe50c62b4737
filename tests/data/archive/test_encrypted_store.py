"""The encrypting store wrapper and key loading."""

import json
import os
import threading
import tracemalloc

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.ownership import records
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import age, encryption, keys
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.key_periods import MAGIC
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import ExistsError
from sturdis.errors import ArchiveError, UsageError
from tests.support.keys import Key

pytestmark = pytest.mark.pure

MIB = age.BATCH_BYTES
EARLY = f"{layout.format_compact_time(1000)}/a"
CHANGE_MS = 2000
LATE = f"{layout.format_compact_time(3000)}/a"


@pytest.fixture
def key(tmp_path):
    return Key(tmp_path / "key")


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "store"


def open_with_keys(folder, *secret_keys, recipients=()):
    with keys.using_keys(*secret_keys, recipients=recipients):
        return open_store(str(folder))


@pytest.fixture
def store(folder, key):
    encrypted_store = open_with_keys(folder, key)
    segments.open_for_writing(encrypted_store)
    return encrypted_store


def read(store, name):
    return b"".join(store.read(name))


def catch_error_code(call):
    with pytest.raises(ArchiveError) as exc_info:
        call()
    return exc_info.value.code


@pytest.mark.parametrize("size", [0, 1, 64 << 10, MIB - 1, MIB, MIB + 1, 2 * MIB + (64 << 10)])
def test_stream_of_any_size_round_trips(store, folder, size):
    content = os.urandom(size)
    store.upload(EARLY, (content[offset : offset + 70_001] for offset in range(0, size, 70_001)))
    assert (folder / EARLY).read_bytes().startswith(MAGIC)
    assert read(store, EARLY) == content


@pytest.mark.slow
def test_memory_does_not_grow_with_object_size(store):
    part = bytes(MIB)
    tracemalloc.start()
    try:
        store.upload(EARLY, (part for _ in range(32)))
        size = sum(map(len, store.read(EARLY)))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert size == 32 * MIB
    assert peak < 12 * MIB


def test_failed_source_stores_nothing_and_closed_reader_stops_its_thread(store):
    def failing():
        yield bytes(3 * MIB)
        raise ConnectionResetError

    with pytest.raises(ArchiveError) as exc_info:
        store.upload(EARLY, failing())
    assert isinstance(exc_info.value.__cause__, ConnectionResetError)
    assert not stores.exists(store, EARLY)
    store.upload(EARLY, (bytes(4 * MIB),))
    reader = store.read(EARLY)
    next(reader)
    reader.close()
    assert "age" not in [thread.name for thread in threading.enumerate()]


def test_retried_encrypted_create_is_idempotent(store):
    store.create(EARLY, b"one")
    store.create(EARLY, b"one")
    with pytest.raises(ExistsError):
        store.create(EARLY, b"two")
    assert stores.supports_atomic_create(store)


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, MIB + 100])
def test_damage_is_never_reported_as_a_wrong_key(store, folder, size):
    content = b"".join(segments.SnapshotUpload((os.urandom(size),)))
    store.create(EARLY, content)
    ciphertext = (folder / EARLY).read_bytes()
    offsets = (
        range(0, len(ciphertext), 3)
        if size < MIB
        else (0, 30, 80, 150, len(ciphertext) // 2, len(ciphertext) - 1)
    )
    for offset in offsets:
        flipped = ciphertext[:offset] + bytes([ciphertext[offset] ^ 1]) + ciphertext[offset + 1 :]
        for damaged in (flipped, ciphertext[:offset], ciphertext + ciphertext[: offset + 1]):
            (folder / EARLY).write_bytes(damaged)
            assert catch_error_code(lambda: [*segments.decompress(EARLY, store.read(EARLY))]) == (
                "archive.damaged"
            )


@pytest.mark.parametrize("has_marker", [True, False])
def test_missing_or_wrong_key_is_never_damage(store, folder, tmp_path, has_marker):
    store.create(EARLY, b"secret")
    if not has_marker:
        store.remove(layout.MARKER_FILENAME)
    for other in (open_with_keys(folder), open_with_keys(folder, Key(tmp_path / "other"))):
        read_it = lambda: [*segments.decompress(EARLY, other.read(EARLY))]  # noqa: B023, E731
        assert catch_error_code(read_it) == "archive.key"
        if has_marker:
            assert catch_error_code(lambda: segments.open_for_writing(other)) == "archive.key"  # noqa: B023


def test_backup_process_keeps_its_keys_when_the_marker_changes(store, folder, key):
    assert not encryption.needs_new_chain(store, ())
    (folder / layout.MARKER_FILENAME).write_bytes(segments.pack_marker())
    segments.require_readable(store)
    store.create(EARLY, b"secret")
    assert (folder / EARLY).read_bytes().startswith(MAGIC)
    store.remove(layout.MARKER_FILENAME)
    store.create(layout.MARKER_FILENAME, segments.pack_marker("ours"))
    periods = [{"since_ms": 0, "recipients": [key.public]}]
    marker = json.loads((folder / layout.MARKER_FILENAME).read_bytes())
    assert marker == {"format": 2, "server": "ours", "encryption": periods}


def test_marker_cannot_remove_encryption_or_a_recipient(store, folder, key, tmp_path):
    store.create(EARLY, b"secret")
    safe = Key(tmp_path / "safe")
    open_with_keys(folder, key, recipients=[safe.public]).upload(LATE, (b"late",))
    assert read(open_with_keys(folder, safe), LATE) == b"late"
    (folder / layout.MARKER_FILENAME).write_bytes(segments.pack_marker())
    other = open_with_keys(folder, key)
    other.upload(LATE, (read(other, EARLY),))
    assert (folder / LATE).read_bytes().startswith(MAGIC)


def test_key_of_another_command_does_not_encrypt_a_plain_store(folder, key):
    segments.open_for_writing(open_with_keys(folder))
    open_with_keys(folder, key).create(EARLY, b"plain")
    assert (folder / EARLY).read_bytes() == b"plain"
    assert json.loads((folder / layout.MARKER_FILENAME).read_bytes()) == {"format": 1}


@pytest.mark.parametrize("order", [1, -1])
def test_new_key_replaces_the_old_one_in_any_order(store, folder, key, tmp_path, order):
    new = Key(tmp_path / "new")
    safe = Key(tmp_path / "safe")
    store.create(EARLY, b"early")
    store.upload(layout.LOST_JOBS_FILENAME, (b"summary",))
    both = open_with_keys(folder, *[key, new][::order], recipients=[safe.public])
    both.adopt_keys(layout.MARKER_FILENAME, CHANGE_MS)
    both.create(LATE, b"late")
    assert read(both, EARLY) == b"early"
    assert read(both, LATE) == b"late"
    assert not open_with_keys(folder, key, new, recipients=[safe.public]).has_changed_recipients()
    for reader in (open_with_keys(folder, new), open_with_keys(folder, safe)):
        assert read(reader, LATE) == b"late"
        assert read(reader, layout.LOST_JOBS_FILENAME) == b"summary"
        assert catch_error_code(lambda: read(reader, EARLY)) == "archive.key"  # noqa: B023
    old = open_with_keys(folder, key)
    assert read(old, EARLY) == b"early"
    assert catch_error_code(lambda: read(old, LATE)) == "archive.key"
    assert catch_error_code(lambda: old.upload(layout.LOST_JOBS_FILENAME, (b"",))) == "archive.key"


def test_object_names_do_not_reveal_queue_names(store, folder, key):
    name = f"{layout.format_compact_time(1000)}/accepted-0123456789abcdef"
    store.create(name, b"")
    store.create(name, b"")
    (stored,) = folder.glob("*/accepted-*")
    assert b"0123456789abcdef" not in stored.name.encode() + stored.read_bytes()
    new = Key(folder.with_name("new"))
    open_with_keys(folder, key, new).adopt_keys(layout.MARKER_FILENAME, CHANGE_MS)
    later = open_with_keys(folder, new)
    assert (name, 0) in later.objects()
    assert stores.exists(later, name)
    later.remove(name)
    assert not stored.exists()


def test_keys_come_from_files_and_from_a_variable(key, tmp_path):
    other = Key(tmp_path / "other")
    key.path.write_bytes(b"\xef\xbb\xbf" + key.path.read_bytes().replace(b"\n", b"\r\n"))
    keyring = keys.load({"STURDIS_KEY_FILE": str(key.path), "STURDIS_KEY": other.secret})
    assert keyring.secrets.keys() == {key.public, other.public}
    assert "AGE-SECRET" not in repr(keyring)
    with keys.using_keys(key):
        assert os.environ["STURDIS_KEY_FILE"] == str(key.path)
    assert keys.load(os.environ) is None


@pytest.mark.parametrize("template", [" {} ", '"{}"', "'# production\n{}'\r"])
def test_accepts_key_with_spaces_or_quotes(key, template):
    assert [*keys.load({"STURDIS_KEY": template.format(key.secret)}).secrets] == [key.public]


def test_rejects_unusable_key_without_printing_it(key, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "empty").write_text("# nothing\n")
    file = "STURDIS_KEY_FILE"
    own = {"STURDIS_KEY": key.secret}
    for environ, why in (
        ({file: ""}, "the value is empty"),
        ({"STURDIS_KEY": ""}, "the value is empty"),
        ({file: str(tmp_path / "none")}, "No such file"),
        ({file: str(tmp_path / "pipe")}, "must be in a regular file"),
        ({file: str(tmp_path / "empty")}, "does not contain a key"),
        ({file: key.secret}, "it is a secret key"),
        ({"STURDIS_KEY": key.public}, "line 1 is a public key"),
        ({"STURDIS_KEY": f"\n{key.secret[:-1]}"}, "line 2 is unrecognized text"),
        ({"STURDIS_KEY": "age-encryption.org/v1\n"}, "itself encrypted"),
        ({"STURDIS_RECIPIENTS": key.public}, "must read its own backup"),
        (own | {"STURDIS_RECIPIENTS": key.secret}, "it is a secret key"),
        (own | {"STURDIS_RECIPIENTS": key.public[:-1]}, "not a public key"),
    ):
        with pytest.raises(UsageError) as exc_info:
            keys.load(environ)
        error = exc_info.value
        assert error.code == "usage.key", error.why
        assert why in error.why, error.why
        assert key.secret[16:40] not in error.what + error.why + error.do


@pytest.mark.parametrize("previous", ["no key", "key", "key and recipient"])
def test_ownership_records_follow_a_key_change(folder, key, tmp_path, previous):
    new = Key(tmp_path / "new")
    old_keys = [] if previous == "no key" else [key]
    recipients = [Key(tmp_path / "dropped").public] if "recipient" in previous else []
    segments.open_for_writing(open_with_keys(folder, *old_keys, recipients=recipients))
    owner = records.DeploymentRecords(open_with_keys(folder, *old_keys, new))
    owner.write_token()
    open_with_keys(folder, *old_keys, new).adopt_keys(layout.MARKER_FILENAME, CHANGE_MS)
    token = owner.write_token()
    assert (folder / records.TOKEN_OBJECT).read_bytes().startswith(MAGIC)
    assert records.DeploymentRecords(open_with_keys(folder, new)).read_token() == token
