"""Samples of a busy application: its flows and schedulers in a journal, its retries in `watch`."""

import json
import shutil
import time

import redis

from tests.promises import jobs
from tests.promises.build import EMBEDDED
from tests.promises.journal_samples import json_lines
from tests.support.journals import node_application
from tests.support.servers import wait_until

FLOW_QUEUE = "reports"

REMOVAL_RECORD = f"bull:{jobs.QUEUE}:sturdis:removed"

BEFORE_THE_EXPORT = """
    await add('reports');
    for (const id of ['changed', 'removed'])
        await queue('reports').upsertJobScheduler(id, { pattern: '0 3 1 7 *' });
"""

AFTER_THE_EXPORT = """
    const child = { name: 'part', queueName: 'reports', opts: { lifo: true } };
    await flows.add({ name: 'report', queueName: 'reports', children: [child, child] });
    const worker = new library.Worker('reports', null, { connection });
    await (await worker.getNextJob('token')).moveToCompleted('done', 'token', false);
    await worker.close();
    await add('reports', { lifo: true, jobId: 'urgent' });
    await add('reports', { priority: 3 });
    await add('reports', { deduplication: { id: 'once' } });
    await queue('reports').upsertJobScheduler('changed', { pattern: '0 4 2 8 *' });
    await queue('reports').removeJobScheduler('removed');
"""

OBLITERATE_A_BUSY_QUEUE = """
    const busy = queue('batch');
    await busy.addBulk(Array(100).fill({ name: 'row' }));
    const run = () => new Promise((end) => setTimeout(end, 100));
    const worker = new library.Worker('batch', run, { connection });
    worker.on('error', () => {});
    let left = 25;
    await new Promise((end) => worker.on('completed', () => --left || end()));
    await worker.close();
    await busy.obliterate({ force: true });
"""

FAIL_RETRY_AND_STALL = """
    const options = { connection, lockDuration: 100, stalledInterval: 100 };
    const worker = new library.Worker('mails', null, options);
    workers.push(worker);
    for (const attempts of [1, 2]) {
        await add('mails', { attempts, backoff: 86400000 });
        const job = await worker.getNextJob('token');
        await job.extendLock('token', 60000);
        await job.moveToFailed(new Error('no route'), 'token', false);
    }
    await add('mails');
    await worker.getNextJob('token');
    const stalled = new Promise((end) => worker.on('stalled', end));
    await worker.startStalledCheckTimer();
    await stalled;
"""


def write(build):
    """Add the samples to the folder of `build`."""
    _write_flow_journal(build)
    _write_loss_journal(build)
    _watch_with_retries(build)
    _removal_record(build)
    _local_server_record(build)


def one_line(code):
    """Return JavaScript on one line, since the application runs each line separately."""
    return " ".join(code.split())


def _port(url):
    return redis.connection.parse_url(url)["port"]


def journal_fields(store):
    """Return the names of the fields that have a value in some line of a journal."""
    lines = (line for path in store.glob("journal/*.zst") for line in json_lines(path))
    return {name for line in lines for name, value in line.items() if value}


def _write_flow_journal(build):
    """Store one export, and then a flow, a job order and schedulers that only the journal has."""
    store = build.folder / "journaled-flows"
    expected_fields = {"children", "front", "keys", "schedulers", "superseded", "unscheduled"}
    with build.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        archiver = build.started("archive", "run", "--exports", url, store.name)
        with node_application(_port(url)) as application:
            application(one_line(BEFORE_THE_EXPORT))
            with archiver:
                wait_until(lambda: any(store.glob("exports/*.json")), "an export is stored")
                application(one_line(AFTER_THE_EXPORT))
                wait_until(
                    lambda: expected_fields <= journal_fields(store), "the journal has it all"
                )
        build.expect(store.name, jobs.contents(url))
    assert len([*store.glob("exports/*.json")]) == 1


def _write_loss_journal(build):
    """Journal the obliterate of a busy queue and an eviction, with a rule for drained queues."""
    store = build.folder / "journaled-losses"
    rule = ("--expect", "nightly:drained=on-purpose")
    with build.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        jobs.add(url)
        archiver = build.started("archive", "run", "--exports", url, store.name, *rule)
        with node_application(_port(url)) as application:
            application("await add('batch');")
            with archiver:
                wait_until(lambda: any(store.glob("exports/*.json")), "an export is stored")
                application(one_line(OBLITERATE_A_BUSY_QUEUE))
                wait_until(lambda: "was_busy" in journal_fields(store), "the loss is journaled")
                _evict_keys(url)
                wait_until(
                    lambda: "evicted_after" in journal_fields(store), "the eviction is journaled"
                )
    status = build.json("archive", "status", store.name, statuses=(0, 1))
    build.expect(store.name, status["losses"])


def _evict_keys(url):
    """Lower the memory limit below what the server uses, which evicts jobs too."""
    filler_bytes = 32 << 20
    with redis.Redis.from_url(url) as client:
        limit = client.info("memory")["used_memory"] + filler_bytes // 2
        client.set("filler", bytes(filler_bytes))
        client.config_set("maxmemory-policy", "allkeys-lru")
        client.config_set("maxmemory", limit)
        wait_until(lambda: client.info("stats")["evicted_keys"], "keys are evicted")


def _watch_with_retries(build):
    """Add the folder `retries`, of a watcher that has seen a failure, a retry and a stalled job."""
    folder = build.folder / "retries"

    def has_counted():
        activity = json.loads((folder / "activity.json").read_text())
        counted = {field for record in activity["queues"].values() for field in record}
        return {"first_put_back", "last_served", "retrying", "stalls"} <= counted

    with build.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        watch = ("watch", url, "--state", folder.name)
        with node_application(_port(url)) as application:
            application("await queue('mails').waitUntilReady(); await add('ok'); work('ok');")
            with build.started(*watch, "--every", "1s"):
                wait_until((folder / "activity.json").exists, "a check has ended")
                application(one_line(FAIL_RETRY_AND_STALL))
                wait_until(has_counted, "the retry and the stalled job are counted")
        # A copy keeps the counts for the next digest, which sending it resets.
        sent = shutil.copytree(folder, build.folder / "digested")
        state = json.loads((sent / "state.json").read_text())
        assert state["digest"]["outcomes"]
        state["digest"]["since"] = time.time() - 2 * 86_400
        (sent / "state.json").write_text(json.dumps(state))
        build.run("watch", url, "--state", sent.name, "--once", statuses=(0, 1))
    assert b'"kind":"digest"' in (sent / "history.db").read_bytes()


def _removal_record(build):
    """Save the hash that says which removed jobs were restored. On a server it would expire."""
    with build.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        jobs.add(url)
        for state in ("delayed", "waiting"):
            export = ("--export", f"removed-{state}.jsonl")
            build.run("queues", "remove", jobs.QUEUE, "--state", state, "--yes", *export)
        build.run("queues", "restore", "removed-waiting.jsonl", "--yes", "--bullmq-version", "6")
        with redis.Redis.from_url(url, decode_responses=True) as client:
            record = client.hgetall(REMOVAL_RECORD)
    (build.folder / "removal-record.json").write_text(json.dumps(record))


def _local_server_record(build):
    """Copy the file by which commands find a local server. It exists only while that runs."""
    with build.up("--ephemeral", *EMBEDDED):
        (record,) = build.folder.glob("state/sturdis/running/*.json")
        shutil.copy(record, build.folder / "local-server.json")
