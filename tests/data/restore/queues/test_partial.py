"""If only some keys are lost, workers go on with the rest. A restore still runs each job once."""

import json
import random
import subprocess
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.connect.server import at_address
from sturdis.data.archive.exports import export_creation
from sturdis.data.archive.exports.changes import ExportBaseline
from sturdis.data.archive.status import evictions
from sturdis.data.archive.status.interface import OpenLoss
from sturdis.model.bullmq.queues import Queue
from tests import tiers
from tests.support import SUPPORT
from tests.support.backup_sites import HOUR_MS, ExportsEnv, JournalEnv, StreamEnv
from tests.support.running import sturdis
from tests.support.servers import wait_until

ALL_JOBS = {f"{kind}-{number}" for kind in ("plain", "own", "report") for number in range(6)}
ALL_JOBS |= {f"part-{number}-{part}" for number in range(6) for part in range(2)}


@pytest.fixture(params=[StreamEnv, JournalEnv])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


def build_node_command(backup_env, task):
    return [tiers.program("node"), SUPPORT / "partial.mjs", str(backup_env.server.port), task]


def run_app(backup_env, task):
    output = subprocess.run(
        build_node_command(backup_env, task), check=True, stdout=subprocess.PIPE
    ).stdout
    return json.loads(output or "[]")


def evict(backup_env, keys):
    """A stand-in for an eviction of chosen keys: the server evicts a cache, and DEL the rest."""
    call = backup_env.server.call
    call("SET", "cache", "x" * 500_000, "EX", 1000)
    call("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    deletions = [("DEL", key) for key in keys]
    lift = ("CONFIG", "SET", "maxmemory", 0)
    backup_env.server.call_all([("CONFIG", "SET", "maxmemory", 1), ("PING",), *deletions, lift])
    assert backup_env.server.info("stats")["evicted_keys"] != "0"


def restore(backup_env, *options, exit_code=0):
    args = (
        "restore",
        backup_env.address,
        "--into",
        backup_env.url,
        "--loss",
        "all",
        "--yes",
        *options,
    )
    result = sturdis(*args)
    assert result.returncode == exit_code, result.stderr
    return result


def await_loss(backup_env):
    backup_env.catch_up()
    wait_until(backup_env.losses, "the loss is listed")


def requeue_stalled(backup_env):
    """Stands in for the stalled check. A worker drops a scheduler's job if the template is gone."""
    while job := backup_env.server.call("RPOPLPUSH", "bull:orders:active", "bull:orders:wait"):
        backup_env.server.call("DEL", b"bull:orders:%b:lock" % job)


def has_next_job(backup_env, scheduler):
    due = int(float(backup_env.server.call("ZSCORE", "bull:orders:repeat", scheduler)))
    job = f"repeat:{scheduler}:{due}"
    is_delayed = backup_env.server.call("ZSCORE", "bull:orders:delayed", job) is not None
    return is_delayed and backup_env.server.call("HEXISTS", f"bull:orders:{job}", "data") == 1


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.each_value
def test_every_job_runs_once_after_an_eviction(backup_env, seed):
    run_app(backup_env, "add")
    keys = sorted(backup_env.server.call("KEYS", "bull:*"))
    evicted = random.Random(seed).sample(keys, len(keys) // 3)  # noqa: S311  a seed
    with backup_env.backed_up():
        evict(backup_env, evicted)
        runs = run_app(backup_env, "work")
        await_loss(backup_env)
        offered = sturdis(
            "restore", backup_env.address, "--into", backup_env.url, "--dry-run", "--json"
        )
        assert sum(loss["certain"] for loss in json.loads(offered.stdout)["losses"]) == 1
        restore(backup_env)
        requeue_stalled(backup_env)
        runs += run_app(backup_env, "work")
        backup_env.catch_up()
        assert not backup_env.status()["problems"]

    tags = Counter(run["tag"] for run in runs if run["tag"] != "tick")
    assert tags == dict.fromkeys(ALL_JOBS, 1), evicted
    for run in (run for run in runs if run["tag"].startswith("report")):
        number = run["tag"].removeprefix("report-")
        assert run["results"] == [f"part-{number}-0", f"part-{number}-1"], evicted
    assert has_next_job(backup_env, "kept"), evicted
    assert has_next_job(backup_env, "removed"), evicted


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(
    ("queue", "pattern"),
    [("parts", "part-?-?"), ("reports", "report-?"), ("reports", "report-?:dependencies")],
)
def test_export_finds_the_evicted_jobs_of_an_idle_queue(backup_env, queue, pattern, seed):
    run_app(backup_env, "add")
    keys = sorted(backup_env.server.call("KEYS", f"bull:{queue}:{pattern}"))
    rng = random.Random(seed)  # noqa: S311  a seed
    evicted = rng.sample(keys, rng.randint(1, len(keys)))
    server = at_address(backup_env.url)
    with closing(ExportBaseline(HOUR_MS)) as baseline:
        first = export_creation.create_export(server, backup_env.store, HOUR_MS, baseline=baseline)
        evict(backup_env, evicted)
        second = export_creation.create_export(
            server, backup_env.store, HOUR_MS, baseline=baseline, previous=first
        )
    assert second.full_ms == first.time_ms, "the second export reads only changes"
    assert [(loss.kind, loss.jobs) for loss in second.losses] == [("eviction", len(evicted))]
    restore(backup_env)
    backup_env.restart(backup_env.save())
    tags = Counter(run["tag"] for run in run_app(backup_env, "work") if run["tag"] != "tick")
    assert tags == dict.fromkeys(ALL_JOBS, 1), evicted
    assert not backup_env.status()["open_losses"]


@pytest.mark.slow
@pytest.mark.tier("node")
def test_status_fails_while_a_restored_parent_can_never_run(backup_env):
    run_app(backup_env, "add")
    parents = backup_env.server.call("ZRANGE", "bull:reports:waiting-children", 0, -1)
    child = backup_env.server.call("SRANDMEMBER", b"bull:reports:%b:dependencies" % parents[0])
    backup_env.server.call("DEL", child)  # before the backup begins, so nothing has it
    with backup_env.backed_up():
        evict(backup_env, [b"bull:reports:" + parent for parent in parents])
        await_loss(backup_env)
        result = restore(backup_env, exit_code=3)
        assert "1 parent job" in result.stdout + result.stderr
        wait_until(
            lambda: len(backup_env.status()["problems"]) == 1, "only the parent is a problem"
        )
        assert parents[0].decode() in backup_env.status()["problems"][0]

        release = ("ZREM", "bull:reports:waiting-children", parents[0])
        backup_env.server.call_all([release, ("LPUSH", "bull:reports:wait", parents[0])])
        assert not backup_env.status()["problems"]


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize(
    ("options", "expected"), [((), ["held"]), (("--rerun-active",), ["first", "held"])]
)
@pytest.mark.each_value
def test_job_that_was_held_back_is_restored(backup_env, options, expected):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(build_node_command(backup_env, "hold"), **pipes) as holding:
        holding.stdout.readline()
        with backup_env.backed_up():
            holding.communicate(b"go\n")
            backup_env.catch_up()
            backup_env.server.call("FLUSHALL")
            await_loss(backup_env)
            restore(backup_env, *options)
    assert [run["tag"] for run in run_app(backup_env, "work")] == expected


@pytest.mark.slow
@pytest.mark.tier("node")
def test_held_job_runs_once_if_only_the_job_that_held_it_was_evicted(backup_env):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(build_node_command(backup_env, "hold"), **pipes) as holding:
        holding.stdout.readline()
        with backup_env.backed_up():
            holding.communicate(b"go\n")
            backup_env.catch_up()
            evict(backup_env, ["bull:orders:1", "bull:orders:de:page", "bull:orders:active"])
            await_loss(backup_env)
            restore(backup_env)
    assert [run["tag"] for run in run_app(backup_env, "work")] == ["held"]


@pytest.mark.slow
@pytest.mark.tier("node")
def test_job_that_is_restored_as_failed_releases_its_deduplication_id(backup_env):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(build_node_command(backup_env, "hold"), **pipes) as holding:
        holding.stdout.readline()
        with backup_env.backed_up():
            holding.communicate(b"go\n")
            backup_env.catch_up()
            evict(backup_env, ["bull:orders:1", "bull:orders:active"])
            await_loss(backup_env)
            restore(backup_env)
    assert backup_env.server.call("GET", "bull:orders:de:page") == b"2"
    assert [run["tag"] for run in run_app(backup_env, "work")] == ["held"]
    backup_env.app("await queue('orders').add('job', {tag: 'new'}, {deduplication: {id: 'page'}});")
    assert [run["tag"] for run in run_app(backup_env, "work")] == ["new"]


@pytest.mark.slow
@pytest.mark.tier("node")
def test_active_job_whose_hash_survives_is_restored_as_failed(backup_env):
    backup_env.app("await add('orders'); await add('orders', { delay: 36e5 })")
    with backup_env.backed_up():
        backup_env.app("await new library.Worker('orders', null, { connection }).getNextJob('t')")
        backup_env.catch_up()
        evict(backup_env, [f"bull:orders:{key}" for key in ("active", "1:lock", "2", "delayed")])
        await_loss(backup_env)
        restore(backup_env)
    assert backup_env.server.call("LRANGE", "bull:orders:wait", 0, -1) == ()
    assert backup_env.server.call("ZRANGE", "bull:orders:failed", 0, -1) == (b"1",)


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)
def test_retry_of_a_job_that_was_restored_as_failed_is_not_undone(backup_env):
    worker = "new library.Worker('orders', null, { connection })"
    backup_env.app(f"await add('orders'); await add('orders'); await {worker}.getNextJob('t')")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    restore(backup_env, "--no-pause")
    file = str(backup_env.folder / "jobs.jsonl")
    assert sturdis("queues", "export", backup_env.url, "--output", file).returncode == 0
    backup_env.app("await (await queue('orders').getJob('1')).retry()")
    backup_env.server.call("DEL", "bull:orders:wait")
    assert sturdis("queues", "restore", backup_env.url, file, "--yes").returncode == 0
    assert sorted(backup_env.server.call("LRANGE", "bull:orders:wait", 0, -1)) == [b"1", b"2"]


@pytest.mark.slow
@pytest.mark.tier("node")
def test_held_job_does_not_overwrite_the_new_job_with_its_id(backup_env):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with backup_env.backed_up():
        with subprocess.Popen(build_node_command(backup_env, "hold"), **pipes) as holding:
            holding.stdout.readline()
            holding.communicate(b"go\n")
        backup_env.catch_up()
        backup_env.server.call("FLUSHALL")
        run_app(backup_env, "add")
        await_loss(backup_env)
        restore(backup_env, "--rerun-active")
    assert {run["tag"] for run in run_app(backup_env, "work")} == ALL_JOBS | {
        "first",
        "held",
        "tick",
    }


@pytest.mark.pure
def test_held_job_requires_active_job_with_stored_successor():
    fields = {"timestamp": "5", "processedOn": "7"}
    job = JobLine(prefix="bull", queue="q", state="active", id="1", place="", fields=fields)
    assert rules.extract_deferred_job(job) is None
    job.deduplication = ["page", "-1", "name", "sync", "data", "{}", "opts", "{}", "jid", "2"]
    held = rules.extract_deferred_job(job)
    assert held.id == "2"
    assert held.state == "waiting"
    assert held.fields["name"] == "sync"
    assert held.deduplication == ["page", "-1"]


@pytest.mark.pure
@pytest.mark.parametrize("seed", range(50))
def test_merging_evictions_keeps_each_loss_once(seed):
    rng = random.Random(seed)  # noqa: S311  a seed
    times = sorted(rng.sample(range(10 * evictions.MAX_PAUSE_MS), 12))
    losses = [
        OpenLoss(
            time_ms=time_ms,
            point=str(time_ms),
            kind=rng.choice(["eviction", "eviction", "drain"]),
            queues=(Queue("bull", rng.choice("abc")),),
            jobs=rng.randint(1, 9),
            is_certain=rng.random() < 0.9,
            is_of_all_queues=False,
            description="",
            advice="",
        )
        for time_ms in times
    ]
    joined = evictions.merge_evictions(losses)
    assert sum(loss.jobs for loss in joined) == sum(loss.jobs for loss in losses)
    for loss in losses:
        (merged,) = (other for other in joined if other.has_id(loss.short_id))
        assert set(loss.queues) <= set(merged.queues)
        if evictions.is_eviction(loss):
            periods = [
                evictions.get_time_range(merged_loss)
                for merged_loss in joined
                if evictions.is_eviction(merged_loss)
            ]
            assert sum(loss.time_ms in period for period in periods) == 1
        else:
            assert merged is loss
