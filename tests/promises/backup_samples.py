"""Samples of backups that are encrypted, damaged, or hold accidents."""

import shutil

import redis

from tests.promises import jobs
from tests.promises.build import EMBEDDED
from tests.support.keys import Key
from tests.support.servers import wait_until

KEYS = ("--key-file", "keys/first", "--key-file", "keys/second")

INDEXED_BYTES = 1 << 17
"""An archiver saves no index of accidents for a short stream."""


def write(build):
    """Add the samples to the folder of `build`."""
    (build.folder / "keys").mkdir()
    Key(build.folder / "keys/first")
    Key(build.folder / "keys/second")
    recipient = ("--recipient", Key(build.folder / "keys/safe").public)
    _encrypted_archive(build, recipient)
    _archive_with_accidents(build)
    _archive_with_lost_jobs(build)
    _damaged_archive(build)
    _exports_with_flush(build, "flushed-exports")
    _exports_with_flush(build, "encrypted-exports", "--key-file", "keys/first", *recipient)
    shutil.copytree(build.folder / "flushed-exports", build.folder / "accepted-exports")
    build.run("archive", "accept", "accepted-exports")


def _encrypted_archive(build, recipient):
    """Begin an archive in the clear, continue it with a key, and rotate that."""
    up = ("--data", "archived", *EMBEDDED, "--archive", "encrypted")
    with build.up(*up) as variables:
        jobs.add(variables["REDIS_URL"])
        jobs.wait_for_archive(variables["REDIS_URL"])
    for keys in (KEYS[:2], KEYS):
        with build.up(*up, *keys, *recipient) as variables:
            url = variables["REDIS_URL"]
            jobs.wait_for_archive(url)
            jobs.wait_for_archive(url)  # the first write may be in the snapshot
            build.run("archive", "test", url, "encrypted", *EMBEDDED, *keys, *recipient)
            build.expect("encrypted", jobs.contents(url))
    build.expect("encrypted-list", build.json("archive", "list", "encrypted", *KEYS))
    shutil.rmtree(build.folder / "archived")


def _archive_with_accidents(build):
    """Delete the failed jobs and flush the rest; keep the archive before and after `accept`."""
    with build.up("--data", "archived", *EMBEDDED, "--archive", "accidents") as variables:
        url = variables["REDIS_URL"]
        jobs.wait_for_archive(url)
        jobs.add(url)
        build.expect("accidents", jobs.contents(url))
        jobs.wait_for_archive(url)
        with redis.Redis.from_url(url) as client:
            client.delete(f"bull:{jobs.QUEUE}:failed")
            client.flushall()
            client.set("filler", "x" * INDEXED_BYTES)
        jobs.wait_for_archive(url)
        wait_until((build.folder / "accidents/lost-jobs.json.zst").exists, "the loss is recorded")
    assert any(build.folder.glob("accidents/accidents/**/*.zst"))
    build.expect("accidents-log", build.run("archive", "log", "accidents", "--losses").stdout)
    shutil.rmtree(build.folder / "archived")
    shutil.copytree(build.folder / "accidents", build.folder / "accepted")
    build.run("archive", "accept", "accepted")


def _archive_with_lost_jobs(build):
    """Restart a server on files that lack its jobs, and save those with `archive missing`."""
    up = (*EMBEDDED, "--archive", "restarted")
    with build.up("--data", "archived", *up) as variables:
        url = variables["REDIS_URL"]
        jobs.wait_for_archive(url)
        shutil.copytree(build.folder / "archived/appendonlydir", build.folder / "earlier")
        jobs.add(url)
        build.expect("restarted", jobs.contents(url))
        jobs.wait_for_archive(url)
    shutil.rmtree(build.folder / "archived/appendonlydir")
    (build.folder / "earlier").rename(build.folder / "archived/appendonlydir")
    with build.up("--data", "archived", *up) as variables:
        jobs.wait_for_archive(variables["REDIS_URL"])
        build.run("archive", "missing", "--export", "missing.jsonl", *EMBEDDED, statuses=(1,))
    shutil.rmtree(build.folder / "archived")


def _damaged_archive(build):
    shutil.copytree(build.folder / "archive", build.folder / "damaged-archive")
    segment = max(build.folder.glob("damaged-archive/*/*.aof.zst"))
    segment.write_bytes(segment.read_bytes()[:-8] + bytes(8))
    build.run("archive", "verify", "damaged-archive", statuses=(1,))
    assert any(build.folder.glob("damaged-archive/*/damaged.json"))


def _exports_with_flush(build, store, *keys):
    """Store a full export, one of changes, a proof, and an export that follows a flush."""

    def wait_for_export():
        records = f"{store}/exports/*.json"
        expected_count = (
            len([*build.folder.glob(records)]) + 2
        )  # the next one may have begun already
        wait_until(
            lambda: len([*build.folder.glob(records)]) >= expected_count, "an export is stored"
        )

    with build.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        jobs.add(url)
        with build.started("archive", "run", "--exports", "--every", "1", url, store, *keys):
            wait_for_export()
            build.run(
                "queues", "retry", jobs.QUEUE, "--yes", "--no-export", "--bullmq-version", "6"
            )
            build.expect(store, jobs.contents(url))
            wait_for_export()
            build.run("archive", "test", url, store, *EMBEDDED, *keys)
            build.run("cli", "flushall")
            wait_for_export()
