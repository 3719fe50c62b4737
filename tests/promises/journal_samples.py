"""Samples of a journal, of Bull, of an obliterate, and of a clock that was set back."""

import asyncio
import json
import secrets
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

import bullmq
import redis

from sturdis.data.archive.records.segments import decompress
from tests.promises import jobs
from tests.promises.build import EMBEDDED, Build
from tests.support import SUPPORT
from tests.support.servers import wait_until

BULL_QUEUE = "pages"

AN_HOUR_BEHIND = "import time\nreal = time.time_ns\ntime.time_ns = lambda: real() - 3600 * 10**9\n"
"""A `sitecustomize.py`, so that the machine's clock can stay as it is."""


def write(build):
    """Add the samples to the folder of `build`."""
    _write_bull_export(build)
    _journal(build)
    _marked_exports(build)
    _delta_exports(build)
    _archive_with_obliterate(build)
    _archive_with_clock_step(build)


def json_lines(path):
    """Return the values in a compressed file, with all their fields."""
    return [*map(json.loads, b"".join(decompress(path.name, (path.read_bytes(),))).splitlines())]


def _add(url, package, queue, *steps):
    subprocess.run(
        [shutil.which("node"), SUPPORT / "naming.mjs", str(urlsplit(url).port), package],
        input=json.dumps([{"queue": queue, "steps": steps}]) + "\n",
        stdout=subprocess.DEVNULL,
        text=True,
        check=True,
    )


def _write_bull_export(build):
    kinds = ("completed", "failed", "delayed", "waiting", "scheduler")
    with build.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        _add(url, "bull", BULL_QUEUE, *((kind, f"a-{kind}") for kind in kinds), ("waiting", "0:0"))
        build.expect("bull", jobs.contents(url))
        build.run("queues", "export", "-o", "bull.jsonl")


def _journal(build):
    """Store one export, and then jobs of BullMQ and of Bull that only the journal has."""
    store = build.folder / "journaled"

    def has_journaled(*ids):
        lines = (line for path in store.glob("journal/*.zst") for line in json_lines(path))
        return {change["id"] for line in lines for change in line.get("changes", ())} >= {*ids}

    with build.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        jobs.add(url)
        _add(url, "bull", BULL_QUEUE, ("waiting", "exported"))
        with build.started("archive", "run", "--exports", url, store.name):
            wait_until(lambda: any(store.glob("exports/*.json")), "an export is stored")
            _add(url, "bull", BULL_QUEUE, ("waiting", "of-bull"))
            steps = (("failed", "bad"), ("delayed", "later"), ("scheduler", "yearly"))
            _add(url, "bullmq", jobs.QUEUE, *steps, ("removed", "unwanted"), ("waiting", "last"))
            wait_until(lambda: has_journaled("of-bull", "last"), "the journal has the jobs")
        build.expect("journaled", jobs.contents(url))
    assert len([*store.glob("exports/*.json")]) == 1


def _delta_exports(build):
    """Store exports that are large enough for deltas, if the build writes any."""
    store = build.folder / "delta-exports"
    with build.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        _add(url, "bullmq", jobs.QUEUE, ("waiting", "large"), ("waiting", "small"))
        with redis.Redis.from_url(url) as client:
            client.hset(f"bull:{jobs.QUEUE}:large", "data", json.dumps(secrets.token_hex(12_000)))
        with build.started("archive", "run", "--exports", "--every", "1s", url, store.name):
            wait_until(lambda: len([*store.glob("exports/*.json")]) > 2, "exports are stored")
        if any(store.glob("exports/*.delta-*")):
            build.expect("delta-exports", jobs.contents(url))
        else:
            shutil.rmtree(store)


def _marked_exports(build):
    """Accept the loss of one queue, and have the newest export found damaged."""
    store = build.folder / "marked-exports"
    shutil.copytree(build.folder / "flushed-exports", store)
    build.run("archive", "accept", store.name, "--queue", jobs.QUEUE)
    export = max(store.glob("exports/*Z.jsonl.zst"))
    export.write_bytes(export.read_bytes()[:-8] + bytes(8))
    build.run("archive", "verify", store.name, statuses=(1,))
    assert any(store.glob("exports/*.accepted-*"))
    assert any(store.glob("exports/*.damaged"))


async def _obliterate(url):
    queue = bullmq.Queue(jobs.QUEUE, {"connection": url})
    await queue.obliterate()
    await queue.close()


def _archive_with_obliterate(build):
    lost = build.folder / "obliterated/lost-jobs.json.zst"
    with build.up("--data", "archived", *EMBEDDED, "--archive", "obliterated") as variables:
        url = variables["REDIS_URL"]
        jobs.wait_for_archive(url)
        jobs.add(url)
        build.expect("obliterated", jobs.contents(url))
        jobs.wait_for_archive(url)
        asyncio.run(_obliterate(url))
        jobs.wait_for_archive(url)
        wait_until(lambda: lost.exists() and json_lines(lost)[0]["losses"], "the loss is recorded")
    shutil.rmtree(build.folder / "archived")


def _archive_with_clock_step(build):
    """Continue an archive an hour earlier, and note a time between the jobs and a further write."""
    up = ("--data", "archived", *EMBEDDED, "--archive", "set-back")
    with build.up(*up) as variables:
        jobs.wait_for_archive(variables["REDIS_URL"])
    behind = Build(build.folder)
    with tempfile.TemporaryDirectory() as modules:
        Path(modules, "sitecustomize.py").write_text(AN_HOUR_BEHIND)
        behind.environ["PYTHONPATH"] = modules
        with behind.up(*up) as variables:
            url = variables["REDIS_URL"]
            jobs.wait_for_archive(url)
            jobs.add(url)
            jobs.wait_for_archive(url)
            moment = time.time()
            expected = {"time_ms": int((moment - 3600) * 1000), "contents": jobs.contents(url)}
            wait_until(lambda: time.time() > moment + 0.002, "the clock has advanced")
            with redis.Redis.from_url(url) as client:
                client.set("first", "overwritten")
            jobs.wait_for_archive(url)
    assert any(build.folder.glob("set-back/clock/*"))
    build.expect("set-back", expected)
    shutil.rmtree(build.folder / "archived")
