"""`python -m record.watch incidents|healthy [NUMBER]`: what `watch` tells of real BullMQ workloads.

`incidents` provokes those of doctor's tests, a queue each, and cures them by the advice in the
messages; queues whose finding rests on past jobs then get new ones. `healthy` runs bursts of jobs
while workers are replaced one after another. NUMBER counts rounds of the first, minutes of the
second, whose rounds follow each other without a pause.
"""

# ruff: noqa: T201  it prints its findings

import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.doctor.test_incidents import CHOICES, INCIDENTS, TYPED_FIRST
from tests.support import SUPPORT
from tests.support.examining import OF_THE_MACHINE, SETTINGS, type_commands
from tests.support.faults import url_of
from tests.support.servers import start_server

from sturdis.target import TargetRequest
from sturdis.watch.notices import Notice
from sturdis.watch.run import Settings, Watcher

NEED_NEW_JOBS = ("failing", "stalling", "moves-itself", "fast-clock")


@contextmanager
def watching(script: Path) -> Iterator[tuple[Watcher, subprocess.Popen[str]]]:
    """Run a server, a script that says when it is ready, and a watcher without a pause."""
    with (
        tempfile.TemporaryDirectory() as folder,
        start_server(Path(folder), *SETTINGS) as server,
        subprocess.Popen(["node", script, str(server.port)], stdin=-1, stdout=-1, text=True) as app,
    ):
        settings = Settings(state=Path(folder) / "state", ignore=tuple(OF_THE_MACHINE))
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


def healthy(minutes: int = 60) -> bool:
    """Print all that is told of a healthy load; return whether that is nothing."""
    with watching(Path(__file__).with_name("bursts.mjs")) as (watcher, _app):
        end, rounds, jobs, told = time.monotonic() + 60 * minutes, 0, 0, 0
        while time.monotonic() < end:
            view = watcher.round()
            rounds, told = rounds + 1, told + len(view.told)
            jobs += sum(one.completed for one in view.queues.values())
            for one in view.told:
                print(rounds, one.kind, one.finding.id, one.finding.seen, flush=True)
    print(f"{told} notices in {rounds:,} rounds, {minutes} minutes and about {jobs:,} jobs")
    return not told


if __name__ == "__main__":
    task = {"incidents": incidents, "healthy": healthy}[sys.argv[1]]
    sys.exit(0 if task(*map(int, sys.argv[2:])) else 1)
