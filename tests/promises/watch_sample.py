"""A state folder of `watch`, with an open finding, an event and undelivered messages."""

import json
import sqlite3
from contextlib import closing

import redis

from tests.promises import jobs
from tests.promises.build import EMBEDDED
from tests.support.servers import wait_until
from tests.support.watching import build_waiting_queue, hook


def write(build):
    """Add the folder `watch` to that of `build`."""
    state_file = build.folder / "watch/state.json"

    def undelivered():
        outbox = json.loads(state_file.read_text())["outbox"] if state_file.exists() else {}
        return [notice["finding"]["id"] for notices in outbox.values() for notice in notices]

    with build.up("--ephemeral", *EMBEDDED) as variables, hook() as webhook:
        url = variables["REDIS_URL"]
        webhook.status = 503
        with redis.Redis.from_url(url) as client:
            for command in (
                *build_waiting_queue("mails", 20),
                *build_waiting_queue("reports", 200),
            ):
                client.execute_command(*command)
            options = ("--state", "watch", "--every", "1s", "--notify", webhook.url)
            with build.started("watch", url, *options):
                wait_until(lambda: "workers.none" in undelivered(), "the finding is reported")
                client.delete(*client.keys("bull:reports:*"))
                wait_until(lambda: "jobs.lost" in undelivered(), "the loss is reported")
    with closing(sqlite3.connect(build.folder / "watch/history.db")) as history:
        rows = {
            table: history.execute(f"SELECT * FROM {table}").fetchall()  # noqa: S608
            for table in ("queues", "memory")
        }
        notices = [json.loads(text) for (text,) in history.execute("SELECT notice FROM notices")]
    expected = {"target": url, "undelivered": undelivered(), "notices": notices}
    build.expect("watch", expected | rows)


def write_silenced(build):
    """Add the folder `silenced`, of a watcher that has counted jobs and withholds a message."""
    state_file = build.folder / "silenced/state.json"
    with build.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        with build.started("watch", url, "--state", "silenced", "--every", "1s"):
            wait_until(state_file.exists, "a round has ended")
            build.run("watch", url, "--state", "silenced", "--silence", "2h")
            jobs.add(url)
            wait_until(
                lambda: "workers.none" in str(json.loads(state_file.read_text()).get("withheld")),
                "a message is withheld",
            )
    assert "bounce" in (build.folder / "silenced/activity.json").read_text()
