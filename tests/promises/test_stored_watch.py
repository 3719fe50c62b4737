"""Promise 2 for the state and the history of `watch`."""

import json

import msgspec
import redis

from sturdis.health.watch.history import HistoryDatabase
from sturdis.health.watch.notify import silence
from sturdis.health.watch.notify.delivery import AlertDestination
from sturdis.health.watch.observe.observer import ActivityFile
from sturdis.health.watch.state import WatchState
from sturdis.model import formats
from tests.promises.build import EMBEDDED
from tests.promises.stored import find_differences, for_releases_with
from tests.support.servers import wait_until
from tests.support.watching import build_waiting_queue, hook

WORKING_VALUES = {
    "burst",
    "first",
    "first_untold_failure",
    "is_new",
    "lives",
    "rounds_with_arrivals",
    "visible_since",
}
"""What rules of 0.3.0 that are gone kept from round to round. No count or baseline is among it."""


def strip_working_values(fields):
    return {name: value for name, value in fields.items() if name not in WORKING_VALUES}


def readdress(stored, url, webhook_url):
    """Put this test's server and webhook into the state, since the recorded ports may be taken."""
    state_file = stored.folder / "watch/state.json"
    text = state_file.read_text().replace(stored.expected("watch")["target"], url)
    (digest,) = json.loads(text)["outbox"]
    state_file.write_text(text.replace(digest, AlertDestination(webhook_url, "webhook").key))


@for_releases_with("watch")
def test_watch_sends_pending_messages_without_repeats(stored):
    with stored.up("--ephemeral", *EMBEDDED) as variables, hook() as webhook:
        url = variables["REDIS_URL"]
        with redis.Redis.from_url(url) as client:
            for command in build_waiting_queue("mails", 20):
                client.execute_command(*command)
        readdress(stored, url, webhook.url)
        urls = ("--notify", webhook.url, "--heartbeat", webhook.url)
        with stored.started("watch", url, "--state", "watch", "--every", "1s", *urls) as watch:
            # A finding that was forgotten would be reported again in the second round.
            wait_until(lambda: webhook.beats >= 3 or watch.poll(), "three rounds have ended")
    undelivered = stored.expected("watch")["undelivered"]
    delivered = [notice["id"] for notice in webhook.notices]
    stored.hold(f"{name} was not delivered" for name in set(undelivered) - set(delivered))
    problems = [notice for notice in webhook.notices if notice["kind"] == "problem"]
    assert [notice["id"] for notice in problems if notice["queue"] == "mails"] == ["workers.none"]
    assert not [*stored.folder.glob("watch/*.damaged")]


@for_releases_with("watch")
def test_history_of_watch_keeps_every_point_and_notice(stored):
    expected = stored.expected("watch")
    history = HistoryDatabase(stored.folder / "watch/history.db", 60)
    for span, timestamp, queue, *stats in expected["queues"]:
        point = dict(history.queue(queue, span, timestamp))[timestamp]
        stored.hold(find_differences(stats, list(point)[: len(stats)], f"{queue} at {timestamp}"))
    for span, timestamp, *memory in expected["memory"]:
        point = dict(history.get_memory_series(span, timestamp))[timestamp]
        stored.hold(find_differences(memory, list(point)[: len(memory)], f"memory at {timestamp}"))
    notices = json.loads(msgspec.json.encode(history.notices()))
    stored.hold(find_differences(expected["notices"], notices, "notices"))


@for_releases_with("silenced")
def test_reads_stored_silence_messages_and_job_counts(stored):
    """`watch` itself takes an unreadable file for none."""
    folder = stored.folder / "silenced"
    state = (folder / "state.json").read_bytes()
    stored.hold_fields(json.loads(state), formats.decode(state, WatchState), "state.json")
    activity = (folder / "activity.json").read_bytes()
    counts = json.loads(activity, object_hook=strip_working_values)
    stored.hold_fields(counts, formats.decode(activity, ActivityFile), "activity.json")
    until = json.loads((folder / "silence.json").read_text())["until"]
    stored.hold(find_differences(until, silence.read_silence_end(folder, until - 1), "silence"))
