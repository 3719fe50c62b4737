"""`python -m record.watch TASK [NUMBER...]`: what `watch` tells of real BullMQ workloads.

`incidents [ROUNDS]` provokes those of doctor's tests, a queue each, and cures them by the advice in
the messages; queues whose finding rests on past jobs then get new ones. `departures` lets queues
run well, breaks them, and mends them. `healthy [MINUTES [SECONDS]]` watches a healthy application
with a round every SECONDS.
"""

# ruff: noqa: T201  it prints its findings

import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support import SUPPORT
from tests.support.examining import OF_THE_MACHINE, SETTINGS, type_commands
from tests.support.faults import url_of
from tests.support.incidents import CHOICES, INCIDENTS, TYPED_FIRST
from tests.support.servers import start_server

from sturdis.target import TargetRequest
from sturdis.watch.notices import Notice
from sturdis.watch.run import Settings, View, Watcher

NEED_NEW_JOBS = ("failing", "stalling", "moves-itself", "fast-clock")

DEPARTURES = {
    "one-name": ("jobs.name_failing", "job password-reset"),
    "one-name-removed": ("jobs.name_failing", "job password-reset"),
    "one-name-bull": ("jobs.name_failing", "job password-reset"),
    "one-of-two-schedulers": ("jobs.name_failing", "scheduler invoices"),
    "only-scheduler": ("jobs.name_failing", "scheduler invoices"),
    "scheduler-removed": ("schedulers.gone", "digest"),
    "producer-stops": ("producer.stopped", "no job was added"),
    "three-times-as-long": ("queue.backlog", "instead of"),
    "tenant": ("queue.backlog", "jobs were added within"),
    "crash-loop": ("workers.crashing", "in the middle of jobs"),
    "outage": ("jobs.failing", "failed for good"),
}
"""As `INCIDENTS`, for those that only a queue's own history shows."""

WELL_SECONDS, BROKEN_SECONDS, MENDED_SECONDS = 70, 100, 130

EXPECTED = ("dead-letters:workers=none", "thumbnails:workers=on-demand")
"""All that `watch` is told about the healthy application."""


@contextmanager
def watching(
    script: Path, every: float | None = None, expect: Sequence[str] = ()
) -> Iterator[tuple[Watcher, subprocess.Popen[str]]]:
    """Run a server, a script that says when it is ready, and a watcher."""
    with (
        tempfile.TemporaryDirectory() as folder,
        start_server(Path(folder), *SETTINGS) as server,
        subprocess.Popen(["node", script, str(server.port)], stdin=-1, stdout=-1, text=True) as app,
    ):
        settings = Settings(
            every, state=Path(folder) / "state", ignore=tuple(OF_THE_MACHINE), expect=expect
        )
        try:
            app.stdout.readline()
            with Watcher(TargetRequest(url_of(server)), None, settings) as watcher:
                yield watcher, app
        finally:
            app.kill()


def incidents(rounds: int = 12) -> bool:
    """Print what was told of each incident, and in which round; return whether all is as due."""
    told: dict[str, list[tuple[int, Notice]]] = defaultdict(list)
    with watching(SUPPORT / "incidents.mjs") as (watcher, app):
        for number in range(1, 4 + rounds):
            for notice in watcher.round().told:
                told[notice.finding.queue].append((number, notice))
            for queue in INCIDENTS if number == 3 else ():  # noqa: PLR2004
                own = [one for _at, one in told[queue] if one.finding.id == INCIDENTS[queue][0]]
                cure(app, queue, own[0] if own else None, watcher.folder.path)
        lasting = [one for one in watcher.view.findings if one not in watcher.view.unconfirmed]
    in_time = once = ended = 0
    for queue, (name, _words) in INCIDENTS.items():
        own = [(at, one.kind) for at, one in told[queue] if one.finding.id == name]
        begun = [at for at, kind in own if kind != "resolved"]
        in_time += bool(begun) and begun[0] <= 3  # noqa: PLR2004
        once += len(begun) == 1
        ended += len(own) - len(begun) == 1
    for queue, notices in sorted(told.items()):
        print(
            f"{queue:<16}",
            *(f"{at}: {one.kind} {one.finding.id} {one.note};" for at, one in notices),
        )
    print("doctor still finds:", *(f"{one.id} of {one.queue};" for one in lasting))
    print(f"of {len(INCIDENTS)}: {in_time} within three rounds, {once} once, {ended} resolved once")
    return in_time == once == ended == len(INCIDENTS)


def cure(app: subprocess.Popen[str], queue: str, notice: Notice | None, folder: Path) -> None:
    """Mend the application, and type the commands of the message."""
    advice = notice.finding.do if notice else ""
    if notice and notice.finding.id in CHOICES:
        advice = advice.splitlines()[0]
    if queue in TYPED_FIRST:
        type_commands(advice, folder)
    print(queue, file=app.stdin, flush=True)
    app.stdout.readline()
    if queue not in TYPED_FIRST:
        type_commands(advice, folder)
    if queue in NEED_NEW_JOBS:
        print("more", queue, file=app.stdin, flush=True)
        app.stdout.readline()


def watch_for(watcher: Watcher, seconds: float) -> list[View]:
    """Return the rounds of so many seconds, and print their notices."""
    stop, views, end = threading.Event(), [], time.monotonic() + seconds

    def show(view: View) -> None:
        views.append(view)
        for notice in view.told:
            finding = notice.finding
            detail = notice.note if notice.kind == "resolved" else finding.seen
            print(time.strftime("%X"), notice.kind, finding.id, finding.queue, detail, flush=True)
        if time.monotonic() >= end:
            stop.set()

    watcher.run(stop, show)
    return views


def departures() -> bool:
    """Return whether each departure is told once with its cause, and then its end."""
    with watching(SUPPORT / "departures.mjs", every=5) as (watcher, app):
        early = [notice for view in watch_for(watcher, WELL_SECONDS) for notice in view.told]
        phases = []
        for verb, seconds in (("break", BROKEN_SECONDS), ("mend", MENDED_SECONDS)):
            for queue in DEPARTURES:
                print(verb, queue, file=app.stdin, flush=True)
                app.stdout.readline()
            print(time.strftime("%X"), verb)
            phases.append([notice for view in watch_for(watcher, seconds) for notice in view.told])
    right = 0
    for queue, (name, words) in DEPARTURES.items():
        begun, ended = ([one for one in told if one.finding.queue == queue] for told in phases)
        kinds = [(notice.kind, notice.finding.id) for notice in (*begun, *ended)]
        is_once = kinds == [("problem", name), ("resolved", name)] and len(begun) == 1
        if is_once and words in begun[0].finding.seen:
            right += 1
        else:
            print(f"wrong: {queue}: {kinds}")
    print(f"of {len(DEPARTURES)}: {right} told once with their cause, and resolved once")
    return right == len(DEPARTURES) and not early


def healthy(minutes: int = 60, every: int = 60) -> bool:
    """Print all that is told of a healthy application; return whether that is nothing."""
    with watching(SUPPORT / "application.mjs", every, EXPECTED) as (watcher, _app):
        views = watch_for(watcher, 60 * minutes)
    told = sum(len(view.told) for view in views)
    totals = [activity.total for activity in views[-1].activity.values()]
    jobs = sum(total.completed + total.failed for total in totals)
    print(f"{told} notices in {len(views):,} rounds, {minutes} minutes and {jobs:,} jobs")
    print(f"commands of each round, for {len(totals)} queues:", *(view.commands for view in views))
    return not told


if __name__ == "__main__":
    task = {"incidents": incidents, "departures": departures, "healthy": healthy}[sys.argv[1]]
    sys.exit(0 if task(*map(int, sys.argv[2:])) else 1)
