"""Every job is counted, with real BullMQ and Bull, and across restarts of `watch`."""

import subprocess
import threading
from contextlib import ExitStack

import pytest

from sturdis.address import Address
from sturdis.local import binaries
from sturdis.redis.client import Link
from sturdis.target import TargetRequest
from sturdis.watch.run import Settings, Watcher
from tests import tiers
from tests.support import SUPPORT
from tests.support.clusters import clustered, owner
from tests.support.examining import OF_THE_MACHINE, SETTINGS
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import idle, run_jobs, waiting

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def link(tmp_path):
    with (
        start_server(tmp_path, *SETTINGS) as server,
        Link(Address(LOOPBACK, server.port)) as opened,
    ):
        yield opened


def watching(link, folder):
    settings = Settings(every=1, state=folder / "state", ignore=tuple(OF_THE_MACHINE))
    return Watcher(TargetRequest(str(link.address)), None, settings)


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
def test_reports_failing_job_name_when_finished_jobs_are_removed(link, tmp_path):
    queues, told = ("one-name-removed", "one-name-bull"), {}
    command = [tiers.program("node"), SUPPORT / "departures.mjs", str(link.address.port), *queues]
    with (
        subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as app,
        watching(link, tmp_path) as watcher,
    ):
        assert app.stdout.readline() == "ready\n"
        print(*(f"break {queue}" for queue in queues), sep="\n", file=app.stdin, flush=True)

        def are_both_told():
            stop, rounds = threading.Event(), []

            def note(view):
                rounds.append(view)
                told.update(
                    {one.finding.queue: one.finding for one in view.told if one.finding.queue}
                )
                if len(rounds) == 3:
                    stop.set()

            watcher.run(stop, note)
            return len(told) == len(queues)

        wait_until(are_both_told, "both queues were told")
    assert {finding.id for finding in told.values()} == {"jobs.name_failing"}
    assert all("job password-reset: " in finding.seen for finding in told.values())


@pytest.mark.slow
def test_counts_survive_a_restart_and_gaps_are_not_zero(link, tmp_path):
    idle(link, "mails", 1)
    run_jobs(link, "mails", 5)
    with watching(link, tmp_path) as watcher:
        watcher.round()
    run_jobs(link, "mails", 2, "reset", "failed")
    with watching(link, tmp_path) as watcher:
        activity = watcher.round().activity["bull:mails"]
        assert (activity.names["mail"].completed, activity.names["reset"].failed) == (5, 2)
        assert (activity.recent.completed, activity.recent.failed, activity.is_complete) == (
            0,
            2,
            True,
        )
        run_jobs(link, "mails", 4000)
        view = watcher.round()
    assert not view.activity["bull:mails"].is_complete
    assert view.queues["bull:mails"].completed == 4000


def test_denied_events_fall_back_to_examining_every_queue(link, tmp_path):
    idle(link, "mails", 1)
    with watching(link, tmp_path) as watcher:
        watcher.round()
        link.call("ACL", "SETUSER", "default", "-xread")
        view = watcher.round()
    assert not view.activity["bull:mails"].is_complete
    assert any("XREAD is refused" in reason for reason in view.unseen)


@pytest.mark.slow
def test_quiet_queue_is_examined_when_jobs_wait_and_deletion_is_reported(link, tmp_path):
    idle(link, "mails", 1)
    with watching(link, tmp_path) as watcher:

        def news():
            return [notice.finding.id for notice in watcher.round().told if notice.finding.queue]

        assert news() + news() == []
        link.call("DEL", "bull:mails:completed")
        link.call_all(waiting("mails", 20))
        assert news() + news() == ["workers.none"]
        link.call("DEL", *link.call("KEYS", "bull:mails:*"))
        assert news() == ["jobs.lost"]


@pytest.mark.slow
def test_counts_the_queues_of_every_slot_of_a_cluster(tmp_path):
    names = [f"{{queue-{number}}}" for number in range(5)]
    with clustered(tmp_path, binaries.find_embedded()) as servers, ExitStack() as stack:
        addresses = {name: Address(LOOPBACK, owner(servers, name).port) for name in names}
        links = {name: stack.enter_context(Link(address)) for name, address in addresses.items()}
        for name in names:
            idle(links[name], name, 1)
        watcher = stack.enter_context(watching(links[names[0]], tmp_path))
        watcher.round()
        for name in names:
            run_jobs(links[name], name, 7)
        activity = watcher.round().activity
    assert len(set(addresses.values())) == 2
    assert [(queue.recent.completed, queue.is_complete) for queue in activity.values()] == [
        (7, True)
    ] * 5


def test_failures_during_a_restart_are_reported_once(link, tmp_path):
    idle(link, "mails", 1)
    with watching(link, tmp_path) as watcher:
        watcher.round()
    run_jobs(link, "mails", 11, end="failed")
    run_jobs(link, "mails", 3)
    with watching(link, tmp_path) as watcher:
        notices = [notice for _round in range(3) for notice in watcher.round().told]
    (notice,) = (notice for notice in notices if notice.finding.queue)
    assert (notice.kind, notice.finding.what) == ("event", "jobs failed while watch was away")
    assert "11 jobs failed for good" in notice.finding.seen
