"""Generate a day of example data for the dashboard screenshot."""

import math
import random

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.activity import JobStats, QueueActivity, SchedulerStats
from sturdis.health.watch.history import DAY, HOUR, RESOLUTION_BY_SPAN, MemoryReading, RoundMetrics
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.notify.dispatch import DeploymentLabels
from sturdis.health.watch.run import Watcher
from sturdis.model.report import Severity

TARGET = "redis://redis:6379 (example data)"

QUEUES = {"bull:invoices": (40, 2), "bull:mails": (310, 4), "bull:thumbnails": (120, 3)}
"""Jobs a minute at noon, and workers."""

# How long ago the workers of invoices stopped, and the server came back from a pause.
STOPPED = 2 * HOUR
RESTARTED = 14 * HOUR

WAITING = 2_880


def fill(watcher: Watcher, address: str) -> None:
    """Return a watcher that has found invoices without workers a day of history."""
    view, rng, step = watcher.view, random.Random(1), RESOLUTION_BY_SPAN[DAY]  # noqa: S311  no secret
    now = view.at
    for ago in range(DAY, -1, -step):
        if RESTARTED < ago <= RESTARTED + 8 * step:
            continue
        load = 0.6 + 0.4 * math.sin(2 * math.pi * (0.45 - ago / DAY))
        queues = {name: _figures(*usual, load, rng) for name, usual in QUEUES.items()}
        stopped = max(0, STOPPED - ago)
        if stopped:
            queues["bull:invoices"] = RoundMetrics(
                waiting=WAITING * stopped // STOPPED,
                oldest=stopped,
                completed=0,
                failed=0,
                seconds=step,
                workers=0,
            )
        memory = MemoryReading(int((70 + 50 * load + 45 * stopped / STOPPED) * 2**20), 256 * 2**20)
        watcher.history.record(now - ago, queues, memory)
    away = Diagnosis("server.unreachable", Severity.CRITICAL, "Redis is unreachable", *"---")
    ended = Notice("resolved", now - RESTARTED, replace(away, since=now - RESTARTED - 8 * step))
    watcher.history.record(now, {}, None, [ended])
    findings = [
        replace(finding, since=now - STOPPED).revise(
            steps=finding.do.replace(address, "redis://redis:6379")
        )
        for finding in view.findings
    ]
    watcher.view = replace(
        view,
        target=TARGET,
        findings=findings,
        queues=queues,
        counts={name: _counts(name, figures) for name, figures in queues.items()},
        memory=memory,
        activity=_activity(now),
        deployment=DeploymentLabels("shop", board="https://board.example"),
    )


def _counts(queue: str, figures: RoundMetrics) -> dict[str, int]:
    failed, delayed = (47, 12) if queue == "bull:mails" else (0, 0)
    active = figures.workers
    parents = 18 if queue == "bull:thumbnails" else 0
    return {
        "waiting": figures.waiting,
        "active": active,
        "delayed": delayed,
        "failed": failed,
        "waiting-children": parents,
    }


def _activity(now: float) -> dict[str, QueueActivity]:
    digests = JobStats(24, wait=0.02, duration=41)
    names = {
        "bull:invoices": {"create": JobStats(31_870, wait=2.4, duration=1.8)},
        "bull:mails": {
            "receipt": JobStats(266_112, 47, wait=3, duration=0.21),
            "digest": digests,
        },
        "bull:thumbnails": {"resize": JobStats(103_455, wait=4, duration=0.9)},
    }
    hourly = SchedulerStats("digest (every 60m)", digests, now - 1_380, now + 2_220)
    return {
        queue: QueueActivity(now - DAY, names=jobs, schedulers=[hourly] if "digest" in jobs else [])
        for queue, jobs in names.items()
    }


def _figures(rate: int, workers: int, load: float, rng: random.Random) -> RoundMetrics:
    completed = int(5 * rate * load * rng.uniform(0.92, 1.08))
    waiting = int(rate * load**2 * rng.uniform(0.1, 0.2))
    failed = rng.randint(1, 6) if rng.random() < 0.05 else 0
    return RoundMetrics(
        waiting=waiting,
        oldest=60 * waiting // rate,
        completed=completed,
        failed=failed,
        seconds=RESOLUTION_BY_SPAN[DAY],
        workers=workers,
    )
