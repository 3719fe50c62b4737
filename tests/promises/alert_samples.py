"""State directories of `watch` with long-term baselines, open incidents and resolved alerts."""

import json
import shutil

from tests.promises.activity_samples import one_line
from tests.promises.restore_samples import empty_server, url_of
from tests.support.journals import node_application
from tests.support.servers import wait_until
from tests.support.watching import hook

START_WORKERS = """
    const run = async (job) => {
        await new Promise((end) => setTimeout(end, job.data.ms ?? 2));
        if (job.data.error) throw new Error(job.data.error);
    };
    for (const name of ['mails', 'reports']) {
        workers.push(new library.Worker(name, run, { connection }));
        await add(name);
    }
"""


def write(build):
    """Add the samples to the folder of `build`."""
    _queue_incidents(build)
    _server_incidents(build)


def values_at(value, path):
    """Return the non-empty values at a path such as `queues.*.total`. `*` matches every item."""
    if not value:
        return []
    if not path:
        return [value]
    key, _dot, rest = path.partition(".")
    if key != "*":
        return values_at(value.get(key), rest)
    items = value.values() if isinstance(value, dict) else value
    return [match for item in items for match in values_at(item, rest)]


def _has_field(file, path):
    return file.exists() and bool(values_at(json.loads(file.read_text()), path))


def wait_for_field(file, path):
    wait_until(lambda: _has_field(file, path), f"{file.name} has {path}")


def _queue_incidents(build):
    """Add `open-alerts` while jobs fail and pile up, and `resolved-alerts` after a recovery."""
    directory = build.folder / "resolved-alerts"
    activity = directory / "activity.json"
    state = directory / "state.json"

    def add_jobs(count, queue="mails", **fields):
        job = json.dumps({"name": "job", "data": {}} | fields)
        application(f"await queue('{queue}').addBulk(Array({count}).fill({job}));")

    with empty_server() as server, node_application(server.port) as application, hook() as webhook:
        webhook.status = 503
        options = ("--state", directory.name, "--every", "1s", "--notify", webhook.url)
        application(one_line(START_WORKERS))
        with build.started("watch", url_of(server), *options):
            wait_for_field(activity, "queues")
            add_jobs(20, "reports")
            add_jobs(700)
            wait_for_field(activity, "queues.*.total.long_term_share")
            wait_for_field(activity, "queues.*.total.long_term_duration")

            add_jobs(200, "reports", data={"ms": 3_600_000})
            wait_for_field(activity, "queues.*.waits.last_incident")

            add_jobs(40, data={"error": "no route"})
            wait_for_field(state, "findings.*.toll.affected")
            retry_tomorrow = {"attempts": 2, "backoff": 86_400_000}
            add_jobs(25, name="sync", data={"error": "timeout"}, opts=retry_tomorrow)
            wait_for_field(activity, "queues.*.names.*.backoff.errors.*")
        shutil.copytree(directory, build.folder / "open-alerts")

        with build.started("watch", url_of(server), *options):
            add_jobs(100, name="sync")
            add_jobs(600, data={"ms": 100})
            wait_for_field(state, "outbox.*.*.queue_state")
            add_jobs(1, data={"error": "mailbox is full"}, opts={"lifo": True})
            wait_for_field(activity, "queues.*.total.first_seen")


def _server_incidents(build):
    """Add `eased-alerts`, for a server that rejected writes and is still nearly full."""
    state = build.folder / "eased-alerts/state.json"

    def has_reported_rejected_write():
        server.call("SET", "rejected", "1")
        return _has_field(state, "findings.*.notified_as.caused_by")

    with empty_server() as server:
        with node_application(server.port) as application:
            application("await add('mails', { delay: 86400000 });")
        server.call("SETRANGE", "filler", 64 << 20, "x")
        used_bytes = int(server.info("memory")["used_memory"])
        with build.started("watch", url_of(server), "--state", state.parent.name, "--every", "1s"):
            server.call("CONFIG", "SET", "maxmemory", used_bytes // 2)
            wait_until(has_reported_rejected_write, "the rejected writes are reported")
            server.call("CONFIG", "SET", "maxmemory", used_bytes * 100 // 93)
            wait_for_field(state, "findings.*.easings")
