"""`python -m bench.durability.watch TASK [NUMBER...]`: test `watch` on real BullMQ workloads.

`check_incidents` lets queues run well, breaks them, and mends them. `healthy [MINUTES [SECONDS]]`
watches a healthy application with a round every SECONDS.
"""

import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support import SUPPORT
from tests.support.examining import HOST_FINDING_IDS, SETTINGS
from tests.support.faults import url_of
from tests.support.servers import start_server

from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.health.watch.view import WatchView
from sturdis.model.target import TargetRequest

EXPECTED_ALERTS = {
    "one-name": ("jobs.name_failing", "job password-reset"),
    "one-name-removed": ("jobs.name_failing", "job password-reset"),
    "one-name-bull": ("jobs.name_failing", "job password-reset"),
    "one-of-two-schedulers": ("jobs.name_failing", "scheduler invoices"),
    "only-scheduler": ("jobs.name_failing", "scheduler invoices"),
    "scheduler-removed": ("schedulers.gone", "digest"),
    "producer-stops": None,
    "three-times-as-long": ("queue.backlog", "waiting, the oldest for"),
    "tenant": None,
    "crash-loop": ("workers.crashing", "in the middle of jobs"),
    "outage": ("jobs.failing", "failed after all attempts"),
}
"""The expected alert ID and evidence text for each queue, or None for no alert."""

HEALTHY_SECONDS = 70
BROKEN_SECONDS = 110
RECOVERY_SECONDS = 160

EXPECTED = ("dead-letters:workers=none", "thumbnails:workers=on-demand")
"""The only expectations configured for the healthy application."""


@contextmanager
def start_watched_app(
    script: Path, every: float | None = None, expect: Sequence[str] = ()
) -> Iterator[tuple[Watcher, subprocess.Popen[str]]]:
    """Run a server, a script that says when it is ready, and a watcher."""
    with (
        tempfile.TemporaryDirectory() as folder,
        start_server(Path(folder), *SETTINGS) as server,
        subprocess.Popen(["node", script, str(server.port)], stdin=-1, stdout=-1, text=True) as app,
    ):
        settings = WatchSettings(
            every, state=Path(folder) / "state", ignore=tuple(HOST_FINDING_IDS), expect=expect
        )
        try:
            app.stdout.readline()
            with Watcher(TargetRequest(url_of(server)), None, settings) as watcher:
                yield watcher, app
        finally:
            app.kill()


def watch_for(watcher: Watcher, seconds: float) -> list[WatchView]:
    """Run the watcher for `seconds`, print its notifications, and return the results."""
    stop = threading.Event()
    views = []
    end = time.monotonic() + seconds

    def show(view: WatchView) -> None:
        views.append(view)
        for notice in view.notices:
            finding = notice.finding
            detail = notice.note if notice.kind == "resolved" else finding.seen
            print(time.strftime("%X"), notice.kind, finding.id, finding.queue, detail, flush=True)
        if time.monotonic() >= end:
            stop.set()

    watcher.run(stop, show)
    return views


def check_incidents() -> bool:
    """Return whether each incident is reported once with its cause, and then resolved."""
    with start_watched_app(SUPPORT / "departures.mjs", every=5) as (watcher, app):
        early = [notice for view in watch_for(watcher, HEALTHY_SECONDS) for notice in view.notices]
        phases = []
        for verb, seconds in (("break", BROKEN_SECONDS), ("mend", RECOVERY_SECONDS)):
            for queue in EXPECTED_ALERTS:
                print(verb, queue, file=app.stdin, flush=True)
                app.stdout.readline()
            print(time.strftime("%X"), verb)
            phases.append(
                [notice for view in watch_for(watcher, seconds) for notice in view.notices]
            )
    right = 0
    for queue, alarm in EXPECTED_ALERTS.items():
        name, evidence = alarm or ("", "")
        begun, ended = (
            [notice for notice in notices if notice.finding.queue == queue] for notices in phases
        )
        kinds = [(notice.kind, notice.finding.id) for notice in (*begun, *ended)]
        is_once = kinds == [("problem", name), ("resolved", name)] and len(begun) == 1
        if is_once and evidence in begun[0].finding.seen if alarm else not kinds:
            right += 1
        else:
            print(f"wrong: {queue}: {kinds}")
    print(f"of {len(EXPECTED_ALERTS)}: {right} are right")
    return right == len(EXPECTED_ALERTS) and not early


def check_healthy_app(minutes: int = 60, every: int = 60) -> bool:
    """Watch a healthy application, and return whether it caused no notifications."""
    with start_watched_app(SUPPORT / "application.mjs", every, EXPECTED) as (watcher, _app):
        views = watch_for(watcher, 60 * minutes)
    notice_count = sum(len(view.notices) for view in views)
    totals = [activity.total for activity in views[-1].activity.values()]
    jobs = sum(total.completed + total.failed for total in totals)
    print(f"{notice_count} notices in {len(views):,} rounds, {minutes} minutes and {jobs:,} jobs")
    print(f"commands of each round, for {len(totals)} queues:", *(view.commands for view in views))
    return not notice_count


if __name__ == "__main__":
    task = {"departures": check_incidents, "healthy": check_healthy_app}[sys.argv[1]]
    sys.exit(0 if task(*map(int, sys.argv[2:])) else 1)
