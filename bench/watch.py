"""`python -m bench.watch [PART]`: measure the alert accuracy and overhead of `watch`.

The server's cost is its processor time from INFO cpu during a round. Memory is the peak resident
size of the real command.
"""

import itertools
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.health.watch.weeks import score
from tests.health.watch.weeks.applications import APPLICATIONS
from tests.support import SUPPORT
from tests.support.servers import wait_until
from tests.support.watching import build_waiting_queue, fill, hook, make_idle_queue, run_jobs

from bench import bare, scrape
from bench.durability.watch import EXPECTED, start_watched_app
from bench.figures import check_at_least, check_at_most
from bench.watch_cpu import cpu
from sturdis.access.local import binaries, ports
from sturdis.access.redis.bounded import BoundedSocket
from sturdis.access.redis.client import RedisConnection
from sturdis.health.watch.alerting.sampling import FULL_SAMPLE_INTERVAL
from sturdis.health.watch.history import (
    DAY,
    HOUR,
    RESOLUTION_BY_SPAN,
    WEEK,
    HistoryDatabase,
    MemoryReading,
    RoundMetrics,
)
from sturdis.health.watch.run import DEFAULT_INTERVAL_SECONDS, Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.health.watch.view import WatchView
from sturdis.model.target import TargetRequest

JOBS = 200_000
QUEUES = 10
PAIRS = 10
MAX_CPU_PERCENT = 0.5
NOISE_PERCENT = 10
"""The tolerance for cost growth at ten times the jobs. Identical runs vary this much."""

MANY_QUEUES = 1_000
MAX_MEMORY_MB = 100
HISTORY_MEGABYTES = 40

FIRST_SEED = 101
SEEDS = 4
APP_CHECK_SECONDS = 3

DEPLOYMENTS = {40: "stop", 45: "start", 90: "stop", 95: "start"}
"""Maps a check number to the action applied to all workers after that check."""

HEALTHY_QUEUES = 12
JOBS_PER_SECOND = 1_000
BUSY_SECONDS = 20
BUSY_PERCENT = 3

MEMORY_TEST_ROUNDS = 8
"""Each round adds a reminder, so the notification backlog is full by round six."""

DEFAULT_ROUNDS = 200
"""Rounds on a small server by default; 10,000 take several minutes."""

FAST_WATCH_SCRIPT = """
from functools import partial
from sturdis.__main__ import GC_THRESHOLD, gc, main
gc.set_threshold(GC_THRESHOLD)
from sturdis.cli import watch
from sturdis.health.doctor.observe import server
watch.MIN_INTERVAL_SECONDS = 0
server.sample_server = partial(server.sample_server, seconds=0)
main()
"""
"""Runs the CLI without the 2-second sampling delay or a minimum for `--every`."""


def disable_aof(conn: RedisConnection) -> None:
    """Turn the append-only file off, without a trace in the statistics.

    After a CONFIG SET, doctor asks every other server of this machine which file it reads.
    """
    conn.call_all([("CONFIG", "SET", "appendonly", "no"), ("CONFIG", "RESETSTAT")])


@contextmanager
def start_watched_server(path: str, jobs: int) -> Iterator[Callable[[], tuple[float, int]]]:
    """Yield a function that runs a check and returns its CPU ms and command count."""
    with (
        bare.run_server(path) as server,
        RedisConnection(server.address, reply_seconds=None) as conn,
        tempfile.TemporaryDirectory() as state,
        Watcher(
            TargetRequest(str(server.address)), None, WatchSettings(state=Path(state))
        ) as watcher,
    ):
        disable_aof(conn)
        for number in range(QUEUES):
            fill(conn, f"q{number}", jobs // QUEUES)

        def one_round() -> tuple[float, int]:
            before = scrape.read_cpu_ms(conn)
            view = watcher.run_check()
            assert len(view.queues) == QUEUES
            return scrape.read_cpu_ms(conn) - before, view.commands

        one_round()  # only the first searches all keys
        yield one_round
        check_load_estimate(watcher.view.expected_commands, watcher.view.commands)


def healthy(path: str) -> bool:
    """Count the commands sent for healthy queues over one full inspection cycle."""
    names = [f"q{number}" for number in range(HEALTHY_QUEUES)]
    counts = []
    with (
        bare.run_server(path) as server,
        RedisConnection(server.address, reply_seconds=None) as conn,
    ):
        disable_aof(conn)
        for name in names:
            make_idle_queue(conn, name, JOBS // 10 // HEALTHY_QUEUES)
        settings = WatchSettings(state=server.folder / "state")
        with Watcher(TargetRequest(str(server.address)), None, settings) as watcher:
            watcher.run_check()
            for _round in range(FULL_SAMPLE_INTERVAL):
                for name in names:
                    run_jobs(conn, name, 10)
                counts.append(watcher.run_check().commands)
    goal = 30 + 10 * HEALTHY_QUEUES
    name = f"{HEALTHY_QUEUES} healthy queues"
    kept = check_at_most(f"a usual round of {name}", statistics.median(counts), goal, "commands")
    kept &= check_load_estimate(watcher.view.expected_commands, statistics.mean(counts))
    mean = f"the mean, with the {max(counts):,} of the round that examines all"
    return kept & check_at_most(mean, statistics.mean(counts), goal, "commands", limit=175)


def weeks(_path: str, seeds: int = SEEDS) -> bool:
    """Score the alerts of generated weeks, with seeds that the rules were not tuned on."""
    kept = True
    all_scores = []
    for application in APPLICATIONS:
        scores = score.trials(application, range(FIRST_SEED, FIRST_SEED + seeds))
        all_scores += scores
        figures = score.figures(scores)
        print(f"watch: {application}: {figures.digest_entries_a_day:.1f} lines of digest a day")
        kept &= check_at_most("false alerts in the first week", figures.first_week, 1, "", limit=2)
        kept &= check_at_most("false alerts in a later week", figures.later_weeks, 1, "")
        kept &= check_at_least(
            "reported, of those that affect 20 jobs", figures.reported_percent, 95, "%"
        )
        kept &= check_at_most(
            "median delay where all stops or fails", figures.total_delay, 5, "min", limit=7
        )
        kept &= check_at_most(
            "median delay of other sudden incidents", figures.other_delay, 30, "min"
        )
        kept &= check_at_most("alerts for 100 incidents", 100 * figures.alarms_each, 110, "")
    for kind, (reported, occurred) in score.reported_by_kind(all_scores).items():
        name = f"{kind}: {reported} of {occurred} reported"
        kept &= check_at_least(name, 100 * reported / occurred, 90, "%", limit=85)
    early = sum(incident.ends_early for trial in all_scores for incident in trial.incidents)
    return kept & check_at_most("alerts resolved while their job name still failed", early, 0, "")


def check_load_estimate(estimate: float, measured: float) -> bool:
    """Compare the load that `watch` prints at its start with the measured one."""
    name = f"the announced load ({estimate:,.0f} commands) against the measured ({measured:,.0f})"
    return check_at_most(name, max(estimate / measured, measured / estimate), 1.5, "x")


def application(_path: str, every: int = APP_CHECK_SECONDS) -> bool:
    """Count the commands sent for a real application over one full inspection cycle."""
    totals = []
    stop = threading.Event()

    def count(view: WatchView) -> None:
        assert not [notice for notice in view.notices if notice.kind != "digest"], view.notices
        totals.append((view.commands, BoundedSocket.replies))
        if action := DEPLOYMENTS.get(len(totals)):
            print(action, file=app.stdin, flush=True)
            app.stdout.readline()
        if len(totals) > FULL_SAMPLE_INTERVAL:
            stop.set()

    with start_watched_app(SUPPORT / "application.mjs", every, EXPECTED) as (watcher, app):
        watcher.run(stop, count)
    name = f"{len(watcher.view.queues)} busy queues"
    counts = [commands for commands, _total in totals[1:]]
    mean = (totals[-1][1] - totals[0][1]) / FULL_SAMPLE_INTERVAL
    print(f"watch: {name}: the most expensive checks: {sorted(counts)[-8:]}")
    kept = check_at_most(f"a usual check of {name}", statistics.median(counts), 200, "commands")
    kept &= check_at_most("the mean, with deployments and the reads between", mean, 300, "commands")
    return kept & check_load_estimate(watcher.view.expected_commands, mean)


def busy(path: str) -> bool:
    """Measure the overhead of `watch` at 1,000 jobs per second."""
    with (
        bare.run_server(path) as server,
        RedisConnection(server.address) as conn,
        hook() as receiver,
    ):
        disable_aof(conn)
        make_idle_queue(conn, "mails", 100)

        def load() -> float:
            """Run the workload and return the server's CPU utilization as a percentage."""
            began = time.monotonic()
            before = scrape.read_cpu_ms(conn)
            for tenth in range(1, 10 * BUSY_SECONDS + 1):
                run_jobs(conn, "mails", JOBS_PER_SECOND // 10)
                threading.Event().wait(began + tenth / 10 - time.monotonic())
            return (scrape.read_cpu_ms(conn) - before) / 10 / (time.monotonic() - began)

        alone = load()
        args = ["watch", str(server.address), "--every", "5s", "--heartbeat", receiver.url]
        program = [sys.executable, "-m", "sturdis", *args, "--state", server.folder / "state"]
        with subprocess.Popen(
            program, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as watch:
            try:
                wait_until(lambda: receiver.beats, "the first round")
                watched_share, peak = load(), read_memory_mb(watch.pid)
            finally:
                watch.kill()
    name = f"the server's time at {JOBS_PER_SECOND:,} jobs a second, with a round every 5 s"
    kept = check_at_most(name, watched_share - alone, BUSY_PERCENT, "%")
    return kept & check_at_most("memory meanwhile", peak, MAX_MEMORY_MB, "MB")


def cost(path: str) -> bool:
    """Measure rounds of stuck queues at 20,000 and at 200,000 jobs in turn."""
    with start_watched_server(path, JOBS // 10) as small, start_watched_server(path, JOBS) as large:
        pairs = [(small(), large()) for _round in range(PAIRS)]
    few, many = ([ms for ms, _commands in column] for column in zip(*pairs, strict=True))
    (_, fewer), (_, more) = pairs[-1]
    print(f"watch: {fewer:,} commands a round at {JOBS // 10:,} jobs, {more:,} at {JOBS:,}")
    share = statistics.median(many) / (1000 * DEFAULT_INTERVAL_SECONDS)
    kept = check_at_most(
        "the server's time at the default interval", 1000 * share, 10 * MAX_CPU_PERCENT, "‰"
    )
    kept &= check_at_most("more commands for ten times the jobs", 100 * (more / fewer - 1), 1, "%")
    growth = [100 * (large / small - 1) for small, large in zip(few, many, strict=True)]
    low, middle, high = statistics.quantiles(growth)
    times = f"{statistics.median(few):.0f} ms to {statistics.median(many):.0f} ms"
    name = f"more time for ten times the jobs ({times}; quartiles {low:.0f} and {high:.0f} %)"
    return kept & check_at_most(name, middle, NOISE_PERCENT, "%")


@contextmanager
def start_watch(
    server: bare.BareServer, *options: str
) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run `watch` with no delay between checks, and yield the process and its URL."""
    port = ports.ensure_available(0, option="")
    args = ["watch", str(server.address), "--every", "1ms", "--listen", str(port), *options]
    program = [sys.executable, "-c", FAST_WATCH_SCRIPT, *args, "--state", server.folder / "state"]
    with subprocess.Popen(program, stdout=subprocess.DEVNULL, stderr=-1, text=True) as watch:
        try:
            yield watch, f"http://{ports.LOOPBACK}:{port}/"
        finally:
            watch.kill()


def visit(page: str) -> None:
    """Request the largest pages, and the metrics."""
    for path in ("?span=day", "?span=week", "metrics"):
        with urllib.request.urlopen(page + path) as response:  # noqa: S310  our own
            response.read()


def read_memory_mb(pid: int, field: str = "VmHWM") -> float:
    """Return a memory field of a process in MB, by default its peak resident size."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition(f"{field}:")[2].split()[0]) * 1024 / 1e6


def memory(path: str) -> bool:
    """Measure the worst case: 1,000 stuck queues, a full history, and a destination that fails."""
    with (
        bare.run_server(path) as server,
        RedisConnection(server.address) as conn,
        hook() as receiver,
    ):
        disable_aof(conn)
        (server.folder / "state").mkdir()
        kept = measure_history_size(server.folder / "state" / "history.db")
        for number in range(MANY_QUEUES):
            fill(conn, f"queue-{number:04}", JOBS // MANY_QUEUES)
        receiver.status = 500
        peaks = []
        options = ("--notify", f"json://{receiver.endpoint}", "--repeat", "1ms")
        with start_watch(server, *options) as (watch, page):
            failures = (line for line in watch.stderr if "is retried" in line)
            for _failure in itertools.islice(failures, MEMORY_TEST_ROUNDS):
                visit(page)
                peaks.append(read_memory_mb(watch.pid))
    assert len(peaks) == MEMORY_TEST_ROUNDS
    print(f"watch: peak MB after each round with {MANY_QUEUES:,} queues: {[*map(round, peaks)]}")
    return kept & check_at_most(
        f"memory with {MANY_QUEUES:,} queues", peaks[-1], MAX_MEMORY_MB, "MB", limit=125
    )


def measure_history_size(file: Path) -> bool:
    """Record two weeks of synthetic stats for 1,000 queues and measure the file size.

    Its size depends on the points that it has, and not on the rounds in each. So one round is
    recorded for each point that exists at the end of a week.
    """
    names = [f"bull:queue-{number:04}" for number in range(MANY_QUEUES)]
    queues = dict.fromkeys(
        names,
        RoundMetrics(waiting=12_345, oldest=678, completed=900, failed=12, seconds=60.1, workers=3),
    )
    ages = {age for span in (WEEK, DAY, HOUR) for age in range(0, span, RESOLUTION_BY_SPAN[span])}
    kept = HistoryDatabase(file, DEFAULT_INTERVAL_SECONDS)
    now = time.time()
    sizes = []
    for end in (now - WEEK, now):
        for age in sorted(ages, reverse=True):
            kept.record(end - age, queues, MemoryReading(1 << 30, 1 << 31))
        sizes.append(file.stat().st_size / 1e6)
    first, second = sizes
    is_kept = check_at_most(f"history of {MANY_QUEUES:,} queues", second, HISTORY_MEGABYTES, "MB")
    return is_kept & check_at_most(
        "its growth in the second week", 100 * (second / first - 1), 1, "%"
    )


def rounds(path: str, wanted: int = DEFAULT_ROUNDS) -> bool:
    """Measure many real rounds on a small server, where a stuck queue is replaced in every 20th."""
    with (
        bare.run_server(path) as server,
        RedisConnection(server.address) as conn,
        hook() as receiver,
    ):
        conn.call_all(build_waiting_queue("mails", 3))
        options = ("--notify", f"json://{receiver.endpoint}", "--heartbeat", receiver.url)
        files = [server.folder / "state" / name for name in ("state.json", "history.db")]
        with start_watch(server, *options) as (watch, page):
            for done in range(20, wanted + 1, 20):
                conn.call_all(build_waiting_queue(f"tenant-{done}", 3))
                wait_until(lambda n=done: receiver.beats >= n, "20 rounds", seconds=600, every=0.1)
                conn.call("DEL", *conn.call("KEYS", "bull:tenant-*"))
                visit(page)
                if done % max(20, wanted // 200 * 20) == 0:
                    resident = read_memory_mb(watch.pid, "VmRSS")
                    stored = sum(file.stat().st_size for file in files) / 1e6
                    sizes = f"{resident:.1f} MB of memory, {stored:.2f} MB on disk"
                    print(f"watch: after {done:,} rounds {sizes}", flush=True)
            peak = read_memory_mb(watch.pid)
    print(f"watch: {len(receiver.bodies):,} messages were delivered")
    return check_at_most(f"memory over {wanted:,} rounds", peak, MAX_MEMORY_MB, "MB")


PARTS = {
    part.__name__: part for part in (weeks, application, healthy, busy, cost, cpu, memory, rounds)
}


def run(part: str = "", *numbers: str) -> bool:
    """Run one benchmark, or all of them, and return whether they passed."""
    if not (path := binaries.find_embedded()):
        print("watch: no embedded server on this machine")
        return True
    parts = [PARTS[part]] if part else PARTS.values()
    return all([measure(path, *map(int, numbers)) for measure in parts])  # noqa: C419  run them all


if __name__ == "__main__":
    sys.exit(0 if run(*sys.argv[1:]) else 1)
