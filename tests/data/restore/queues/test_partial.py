"""If only some keys are lost, workers go on with the rest. A restore still runs each job once."""

import json
import random
import subprocess
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.reach.server import at_address
from sturdis.data.archive import evictions
from sturdis.data.archive.exports import taking
from sturdis.data.archive.exports.changes import Baseline
from sturdis.data.archive.interface import Loss
from sturdis.model.bullmq.queues import Queue
from tests import tiers
from tests.support import SUPPORT
from tests.support.backup_sites import HOUR_MS, Exports, Journal, Stream
from tests.support.running import sturdis
from tests.support.servers import wait_until

ALL_JOBS = {f"{kind}-{number}" for kind in ("plain", "own", "report") for number in range(6)}
ALL_JOBS |= {f"part-{number}-{part}" for number in range(6) for part in range(2)}


@pytest.fixture(params=[Stream, Journal])
def site(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


def node(site, task):
    return [tiers.program("node"), SUPPORT / "partial.mjs", str(site.server.port), task]


def app(site, task):
    printed = subprocess.run(node(site, task), check=True, stdout=subprocess.PIPE).stdout
    return json.loads(printed or "[]")


def evict(site, keys):
    """A stand-in for an eviction of chosen keys: the server evicts a cache, and DEL the rest."""
    call = site.server.call
    call("SET", "cache", "x" * 500_000, "EX", 1000)
    call("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    deletions = [("DEL", key) for key in keys]
    lift = ("CONFIG", "SET", "maxmemory", 0)
    site.server.call_all([("CONFIG", "SET", "maxmemory", 1), ("PING",), *deletions, lift])
    assert site.server.info("stats")["evicted_keys"] != "0"


def restore(site, *options):
    words = ("restore", site.address, "--into", site.url, "--loss", "all", "--yes", *options)
    answer = sturdis(*words)
    assert answer.returncode == 0, answer.stderr
    return answer


def await_loss(site):
    site.catch_up()
    wait_until(site.losses, "the loss is listed")


def requeue_stalled(site):
    """Stands in for the stalled check. A worker drops a scheduler's job if the template is gone."""
    while job := site.server.call("RPOPLPUSH", "bull:orders:active", "bull:orders:wait"):
        site.server.call("DEL", b"bull:orders:%b:lock" % job)


def has_next_job(site, scheduler):
    due = int(float(site.server.call("ZSCORE", "bull:orders:repeat", scheduler)))
    job = f"repeat:{scheduler}:{due}"
    is_delayed = site.server.call("ZSCORE", "bull:orders:delayed", job) is not None
    return is_delayed and site.server.call("HEXISTS", f"bull:orders:{job}", "data") == 1


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("seed", range(3))
def test_every_job_runs_once_after_an_eviction(site, seed):
    app(site, "add")
    keys = sorted(site.server.call("KEYS", "bull:*"))
    evicted = random.Random(seed).sample(keys, len(keys) // 3)  # noqa: S311  a seed
    with site.backed_up():
        evict(site, evicted)
        runs = app(site, "work")
        await_loss(site)
        offered = sturdis("restore", site.address, "--into", site.url, "--dry-run", "--json")
        assert sum(loss["certain"] for loss in json.loads(offered.stdout)["losses"]) == 1
        restore(site)
        requeue_stalled(site)
        runs += app(site, "work")
        site.catch_up()
        assert not site.status()["problems"]

    tags = Counter(run["tag"] for run in runs if run["tag"] != "tick")
    assert tags == dict.fromkeys(ALL_JOBS, 1), evicted
    for run in (run for run in runs if run["tag"].startswith("report")):
        number = run["tag"].removeprefix("report-")
        assert run["results"] == [f"part-{number}-0", f"part-{number}-1"], evicted
    assert has_next_job(site, "kept"), evicted
    assert has_next_job(site, "removed"), evicted


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("site", [Exports], indirect=True)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(
    ("queue", "pattern"),
    [("parts", "part-?-?"), ("reports", "report-?"), ("reports", "report-?:dependencies")],
)
def test_an_export_finds_the_evicted_jobs_of_an_idle_queue(site, queue, pattern, seed):
    app(site, "add")
    keys = sorted(site.server.call("KEYS", f"bull:{queue}:{pattern}"))
    chance = random.Random(seed)  # noqa: S311  a seed
    evicted = chance.sample(keys, chance.randint(1, len(keys)))
    server = at_address(site.url)
    with closing(Baseline(HOUR_MS)) as baseline:
        first = taking.take(server, site.store, HOUR_MS, baseline=baseline)
        evict(site, evicted)
        second = taking.take(server, site.store, HOUR_MS, baseline=baseline, previous=first)
    assert second.full_ms == first.time_ms, "the second export reads only changes"
    assert [(loss.kind, loss.jobs) for loss in second.losses] == [("eviction", len(evicted))]
    restore(site)
    site.restart(site.save())
    tags = Counter(run["tag"] for run in app(site, "work") if run["tag"] != "tick")
    assert tags == dict.fromkeys(ALL_JOBS, 1), evicted
    assert not site.status()["open_losses"]


@pytest.mark.slow
@pytest.mark.tier("node")
def test_status_fails_while_a_restored_parent_can_never_run(site):
    app(site, "add")
    parents = site.server.call("ZRANGE", "bull:reports:waiting-children", 0, -1)
    child = site.server.call("SRANDMEMBER", b"bull:reports:%b:dependencies" % parents[0])
    site.server.call("DEL", child)  # before the backup begins, so nothing has it
    with site.backed_up():
        evict(site, [b"bull:reports:" + parent for parent in parents])
        await_loss(site)
        answer = restore(site)
        assert "1 parent job" in answer.stdout + answer.stderr
        wait_until(lambda: len(site.status()["problems"]) == 1, "only the parent is a problem")
        assert parents[0].decode() in site.status()["problems"][0]

        release = ("ZREM", "bull:reports:waiting-children", parents[0])
        site.server.call_all([release, ("LPUSH", "bull:reports:wait", parents[0])])
        assert not site.status()["problems"]


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize(
    ("options", "expected"), [((), ["held"]), (("--rerun-active",), ["first", "held"])]
)
def test_a_job_that_was_held_back_is_restored(site, options, expected):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(node(site, "hold"), **pipes) as holding:
        holding.stdout.readline()
        with site.backed_up():
            holding.communicate(b"go\n")
            site.catch_up()
            site.server.call("FLUSHALL")
            await_loss(site)
            restore(site, *options)
    assert [run["tag"] for run in app(site, "work")] == expected


@pytest.mark.slow
@pytest.mark.tier("node")
def test_a_held_job_does_not_overwrite_the_new_job_with_its_id(site):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with site.backed_up():
        with subprocess.Popen(node(site, "hold"), **pipes) as holding:
            holding.stdout.readline()
            holding.communicate(b"go\n")
        site.catch_up()
        site.server.call("FLUSHALL")
        app(site, "add")
        await_loss(site)
        restore(site, "--rerun-active")
    assert {run["tag"] for run in app(site, "work")} == ALL_JOBS | {"first", "held", "tick"}


@pytest.mark.pure
def test_only_an_active_job_with_a_stored_successor_holds_one_back():
    fields = {"timestamp": "5", "processedOn": "7"}
    job = JobLine(prefix="bull", queue="q", state="active", id="1", place="", fields=fields)
    assert rules.held_back(job) is None
    job.deduplication = ["page", "-1", "name", "sync", "data", "{}", "opts", "{}", "jid", "2"]
    held = rules.held_back(job)
    assert (held.id, held.state, held.fields["name"]) == ("2", "waiting", "sync")
    assert held.deduplication == ["page", "-1"]


@pytest.mark.pure
@pytest.mark.parametrize("seed", range(50))
def test_joining_evictions_keeps_every_loss_once(seed):
    chance = random.Random(seed)  # noqa: S311  a seed
    times = sorted(chance.sample(range(10 * evictions.MAX_PAUSE_MS), 12))
    losses = [
        Loss(
            time_ms=time_ms,
            point=str(time_ms),
            kind=chance.choice(["eviction", "eviction", "drain"]),
            queues=(Queue("bull", chance.choice("abc")),),
            jobs=chance.randint(1, 9),
            is_certain=chance.random() < 0.9,
            is_of_all_queues=False,
            description="",
            advice="",
        )
        for time_ms in times
    ]
    joined = evictions.joined(losses)
    assert sum(loss.jobs for loss in joined) == sum(loss.jobs for loss in losses)
    for loss in losses:
        (whole,) = (other for other in joined if other.has_id(loss.short_id))
        assert set(loss.queues) <= set(whole.queues)
        if evictions.is_eviction(loss):
            periods = [evictions.period(one) for one in joined if evictions.is_eviction(one)]
            assert sum(loss.time_ms in period for period in periods) == 1
        else:
            assert whole is loss
