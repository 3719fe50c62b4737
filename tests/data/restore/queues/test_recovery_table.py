"""Every source of lost jobs gives the same queues as a twin server that never had the accident.

The twin gets a copy of the data just before the accident, and the same new jobs after it.
"""

import json
import re
import shlex
import time
from contextlib import ExitStack, contextmanager
from itertools import count

import pytest

from sturdis.access.connect.server import at_address
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.exports import export_creation
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.model.address import Address
from sturdis.queues import export_run
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.journals import node_application
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]

PACKAGES = ("bull", "bullmq")
"""test_restore_queue.py and test_round_trip.py also restore the queues of BullMQ 4 and 5."""

# JavaScript for undo.mjs. `mails`, `reports` and `held` are the names of the queues.
AGAIN = (
    "await queue(mails).add('job', { number: 'again' }, { deduplication: { id: 'again' } });"
    "await queue(mails).add('job', { number: 'again' }, { jobId: 'order-8' });"
)
BEFORE = (
    f"await fill(mails); {AGAIN} await add(reports); if (flows) await addFlow(reports, mails);"
    "await add(held); await add(held, { priority: 2 }); await queue(held).pause();"
)
AFTER = (
    f"{AGAIN} for (const number of ['a', 'b', 'c']) await queue(mails).add('job', {{ number }});"
)

CALLS = {
    "obliterate": "await queue(mails).obliterate({ count: 3 })",
    "drain": "await (isBull ? queue(mails).empty() : queue(mails).drain(true))",
    "clean": "for (const state of ['wait', 'failed'])"
    " await queue(mails).clean(0, ...(isBull ? [state] : [0, state]))",
}
DISASTERS = ("flush", "empty restart")

TABLE = [
    *(
        (accident, source)
        for accident in (*CALLS, "deleted list", *DISASTERS)
        for source in ("stream", "exports")
    ),
    ("empty restart", "missing"),
]


class Twins:
    """Two servers, each with an application."""

    def __init__(self, folder, package, stack):
        self._folder = folder
        self._stack = stack
        self._numbers = count()
        self.live = stack.enter_context(start_server(folder / "live", *SETTINGS))
        self.twin = stack.enter_context(start_server(folder / "twin"))
        self.url = f"redis://{LOOPBACK}:{self.live.port}"
        self._apps = [
            stack.enter_context(node_application(server.port, package)) for server in self.servers
        ]
        self.number = 0

    @property
    def servers(self):
        return self.live, self.twin

    def begin(self):
        """Empty both servers. The queues get new names, since a Queue sets itself up only once."""
        self.number = next(self._numbers)
        for server in self.servers:
            server.call("FLUSHALL")

    def run(self, code, *, on_twin=False):
        names = ", ".join(
            f"{queue_name} = '{queue_name}{self.number}'"
            for queue_name in ("mails", "reports", "held")
        )
        return self._apps[on_twin](f"const {names}; {code}")

    def copy_to_twin(self):
        for key in self.live.call("KEYS", "*"):
            self.twin.call("RESTORE", key, 0, self.live.call("DUMP", key))

    def restart_empty(self):
        self.live.kill()
        folder = self._folder / f"live{self.number}"
        self.live = self._stack.enter_context(start_server(folder, *SETTINGS, port=self.live.port))


@pytest.fixture(scope="module", params=PACKAGES)
def twins(request, tmp_path_factory):
    with ExitStack() as stack:
        yield Twins(tmp_path_factory.mktemp("twins"), request.param, stack)


@pytest.fixture(scope="module")
def newest(tmp_path_factory):
    with ExitStack() as stack:
        yield Twins(tmp_path_factory.mktemp("twins"), "bullmq", stack)


def read_queues(server, path):
    """Return what an application can tell of each queue. Jobs are known by their data."""
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        export_run.export(conn, path)
    lines = [json.loads(line) for line in path.read_text().splitlines()[1:-1]]
    jobs = {f"bull:{line['queue']}:{line['id']}": line for line in lines if "state" in line}

    def name(key):
        return jobs[key]["fields"]["data"] if key in jobs else f"no job {key}"

    entries = []
    for key, job in jobs.items():
        kept = {
            field: job["fields"].get(field) for field in ("name", "returnvalue", "failedReason")
        }
        family = sorted(map(name, job.get("dependencies", ()))), job["fields"].get("parentKey")
        due = job["place"] if job["state"] == "delayed" else None
        entries.append((job["queue"], name(key), job["state"], due, kept, job.get("logs"), family))
    for line in lines:
        base = f"bull:{line['queue']}"
        if line.get("kind") == "queue":
            listed = (
                server.call("LRANGE", f"{base}:{state}", 0, -1) for state in ("wait", "paused")
            )
            ids = [
                job.decode() for members in listed for job in members if not job.startswith(b"0:")
            ]
            ids += map(bytes.decode, server.call("ZRANGE", f"{base}:prioritized", 0, -1))
            # A job that was added again stands for the lost one, at the end of the line.
            order = [job_name for job in ids if "again" not in (job_name := name(f"{base}:{job}"))]
            entries.append((base, line["settings"], line["is_paused"], len(ids), order))
        elif line.get("kind") == "scheduler":
            entries.append((base, line["id"], line["next"], sorted(line["fields"].items())))
        elif line.get("kind") == "key":
            entries.append((base, line["key"], name(f"{base}:{line['values'][0]}")))
    return sorted(json.dumps(entry, sort_keys=True) for entry in entries)


class Backup:
    """The store of the live server; without an archiver it has exports."""

    def __init__(self, twins, store, archiver):
        self._twins = twins
        self.store = store
        self.archiver = archiver

    def catch_up(self):
        """Store all that was written so far, and return a time between that and what follows."""
        if self.archiver:
            wait_until_stored(self._twins.live)
        else:
            export_creation.create_export(at_address(self._twins.url), self.store, 3_600_000)
        now = time.time_ns() // 1_000_000 + 1
        wait_until(lambda: time.time_ns() // 1_000_000 > now, "the clock has advanced")
        return str(now)

    def restore(self, *options, status=0):
        args = ("restore", str(self.store), "--into", self._twins.url, "--yes", "--no-pause")
        return run_checked(*args, *options, status=status)


@contextmanager
def backed_up(twins, folder, source):
    store = open_store(f"file://{folder}/store")
    if source == "exports":
        yield Backup(twins, store, None)
        return
    with archiving(twins.live, store) as archiver:
        archiver.next(InSync)
        yield Backup(twins, store, archiver)


def run_checked(*args, status=0):
    result = sturdis(*args)
    assert result.returncode == status, result.stdout + result.stderr
    return result


@pytest.mark.slow
@pytest.mark.parametrize(("accident", "source"), TABLE)
@pytest.mark.each_value
def test_restored_queues_match_a_server_without_the_loss(twins, tmp_path, accident, source):
    twins.begin()
    twins.run(BEFORE)
    twins.copy_to_twin()
    with backed_up(twins, tmp_path, source) as backup:
        store = backup.store
        before = backup.catch_up()
        if accident == "flush":
            twins.live.call("FLUSHALL")
        elif accident == "deleted list":
            twins.live.call("DEL", f"bull:mails{twins.number}:wait")
        elif accident == "empty restart":
            twins.restart_empty()
            if backup.archiver:
                backup.archiver.next(InSync)
        else:
            twins.run(CALLS[accident])
        twins.run(AFTER)
        twins.run(AFTER, on_twin=True)
        backup.catch_up()

        if source == "missing":
            file = str(tmp_path / "missing.jsonl")
            run_checked("archive", "missing", twins.url, str(store), "--export", file, status=1)
            plan = run_checked("queues", "restore", twins.url, file, "--yes", "--no-pause").stderr
        else:
            one_queue = ("--queue", f"mails{twins.number}", "--to", before)
            if source == "exports":  # the export after the accident must hide nothing
                one_queue += ("--only",)
            which = ("--all-queues",) if accident in DISASTERS else one_queue
            plan = backup.restore(*which).stderr
    assert read_queues(twins.live, tmp_path / "live") == read_queues(
        twins.twin, tmp_path / "twin"
    ), plan
    if source == "exports":
        assert "Jobs added after that export may not be restored" in plan
        assert accident not in ("obliterate", *DISASTERS) or "may have run already" in plan


def build_add_script(*numbers, queue="mails"):
    return f"for (const number of {[*numbers]}) await queue({queue}).add('job', {{ number }});"


def list_waiting(server, base):
    """Return the numbers of the waiting jobs, the next one first."""
    ids = reversed(server.call("LRANGE", f"{base}:wait", 0, -1))
    return [
        json.loads(server.call("HGET", f"{base}:{job.decode()}", "data"))["number"] for job in ids
    ]


each_store = pytest.mark.parametrize("source", ["stream", "exports"])


@pytest.mark.slow
@each_store
def test_restore_by_time_covers_all_later_losses_and_by_kind_only_one(newest, tmp_path, source):
    newest.begin()
    mails = f"mails{newest.number}"
    newest.run(build_add_script(1))
    with backed_up(newest, tmp_path, source) as backup:
        since = backup.catch_up()
        newest.run(build_add_script(2))  # after the time, and before the accident
        backup.catch_up()
        newest.run("await queue(mails).obliterate();" + build_add_script(3, 4, 5))
        backup.catch_up()
        newest.run("await queue(mails).drain();" + build_add_script(6))
        backup.catch_up()

        planned = backup.restore("--queue", mails, "--to", since, "--only", "--dry-run", "--json")
        assert json.loads(planned.stdout)["jobs"] == 2
        assert len(json.loads(planned.stdout)["other_accidents"]) == 1
        backup.restore("--queue", mails, "--to", "before:obliterate")
        assert list_waiting(newest.live, f"bull:{mails}") == [1, 2, 6]
        backup.restore("--queue", mails, "--to", since)
        assert sorted(list_waiting(newest.live, f"bull:{mails}")) == [1, 2, 3, 4, 5, 6]


@pytest.mark.slow
@each_store
def test_finds_queue_in_backup_under_any_prefix(newest, tmp_path, source):
    newest.begin()
    for prefix, name in (("{app}", "billing"), ("one", "twice"), ("other", "twice")):
        opened = f"new library.Queue('{name}', {{ connection, prefix: '{prefix}' }})"
        newest.run(
            f"const one = {opened}; await one.add('job', {{ number: 1 }}); await one.close()"
        )
    with backed_up(newest, tmp_path, source) as backup:
        since = backup.catch_up()
        newest.live.call("FLUSHALL")
        unknown = backup.restore("--queue", "biling", status=19).stderr
        assert "did you mean {app}:billing" in unknown
        assert re.search(
            r"no queue biling at any time since its oldest restore point \(\d{4}-\d\d-\d\d", unknown
        )
        assert "one:twice" in backup.restore("--queue", "twice", status=2).stderr
        backup.restore("--queue", "billing", "--to", since)
    assert list_waiting(newest.live, "{app}:billing") == [1]
    assert not newest.live.call("EXISTS", "one:twice:wait")


@pytest.mark.slow
@each_store
def test_restores_queues_of_the_last_flush_once_and_no_others(newest, tmp_path, source):
    newest.begin()
    mails, reports = (f"bull:{queue_name}{newest.number}" for queue_name in ("mails", "reports"))
    newest.run(build_add_script(*range(20)))
    with backed_up(newest, tmp_path, source) as backup:
        backup.catch_up()
        newest.live.call("FLUSHALL")
        newest.run(build_add_script(21) + build_add_script(22, queue="reports"))
        backup.catch_up()
        newest.live.call("FLUSHALL")
        newest.run(build_add_script(23))
        result = json.loads(backup.restore("--all-queues", "--json").stdout)
        assert list_waiting(newest.live, mails) == [21, 23]
        assert list_waiting(newest.live, reports) == [22]
        assert json.loads(backup.restore("--all-queues", "--json").stdout)["jobs"] == 0
        (earlier,) = result["other_accidents"]
        backup.restore("--all-queues", "--to", earlier["to"], "--only")
    assert sorted(list_waiting(newest.live, mails)) == [*range(20), 21, 23]


@pytest.mark.slow
def test_restores_all_queues_after_server_and_backup_process_crash(newest, tmp_path):
    newest.begin()
    newest.run(build_add_script(1, 2) + build_add_script(3, queue="reports"))
    with backed_up(newest, tmp_path, "stream") as backup:
        backup.catch_up()
    newest.restart_empty()
    newest.run(build_add_script(4))
    notes = " ".join(backup.restore("--all-queues").stderr.split())
    assert "Jobs that finished during a gap may be restored and run again" in notes
    assert list_waiting(newest.live, f"bull:mails{newest.number}") == [1, 2, 4]
    assert list_waiting(newest.live, f"bull:reports{newest.number}") == [3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "cure", "state"),
    [
        ("exports", "retry", "waiting-children"),
        ("exports", "fail", "failed"),
        ("stream", "release", "waiting"),
    ],
)
def test_reports_parent_whose_active_child_is_restored_as_failed(
    newest, tmp_path, source, cure, state
):
    newest.begin()
    mails, reports = (f"{queue_name}{newest.number}" for queue_name in ("mails", "reports"))
    newest.run(
        "await queue(mails).getJobCounts();"  # unlike a FlowProducer, a Queue records its release
        "const children = [{ name: 'job', queueName: mails, opts: { jobId: 'kid' } }];"
        "await flows.add({ name: 'job', queueName: reports, opts: { jobId: 'top' }, children });"
        "const worker = new library.Worker(mails, null, { connection });"
        "await worker.getNextJob('token'); await worker.close(true);"
    )
    with backed_up(newest, tmp_path, source) as backup:
        backup.catch_up()
        newest.live.call("FLUSHALL")
        result = backup.restore("--all-queues")
    retry = f"sturdis queues retry {newest.url} bull:{mails} kid"
    for output in (result.stderr, result.stdout):
        assert f"1 parent (bull:{reports}:top)" in output
        assert retry in output
    assert (
        "flow.child_failed" in run_checked("queues", "check", newest.url, "--json", status=1).stdout
    )
    if cure == "retry":
        run_checked(*shlex.split(retry)[1:], "--yes")
    else:
        undo = ("--export", str(tmp_path / "undo.jsonl"))
        run_checked(
            "queues", "repair", newest.url, reports, "--stuck-parents", cure, "--yes", *undo
        )
    assert newest.run("return queue(reports).getJobState('top')") == state
    run_checked("queues", "check", newest.url)


@pytest.mark.slow
def test_plan_notes_a_time_before_the_first_export(newest, tmp_path):
    newest.begin()
    mails = ("--queue", f"mails{newest.number}", "--dry-run")
    newest.run(build_add_script(1))
    with backed_up(newest, tmp_path, "exports") as backup:
        since = backup.catch_up()
        newest.run("await queue(mails).drain();")
        early = backup.restore(*mails, "--to", "1h ago").stdout
        assert "The backup starts at" in early
        assert "deleted before that cannot be restored" in early
        assert "starts at" not in backup.restore(*mails, "--to", since).stdout


@pytest.mark.slow
def test_each_suggested_command_for_multiple_losses_works(newest, tmp_path):
    newest.begin()
    mails = ("--queue", f"mails{newest.number}")
    newest.run(build_add_script(1, 2))
    with backed_up(newest, tmp_path, "exports") as backup:
        backup.catch_up()
        newest.run("await queue(mails).drain();" + build_add_script(3))
        backup.catch_up()
        newest.run("await queue(mails).drain();")
        backup.catch_up()
        stderr = backup.restore(*mails, "--to", "before:drain", "--only", status=19).stderr
        second, first = map(str.split, re.findall(r"--to \S+ --only$", stderr, re.MULTILINE))
        backup.restore(*mails, *first)
        assert list_waiting(newest.live, f"bull:{mails[1]}") == [1, 2]
        backup.restore(*mails, *second)
        assert sorted(list_waiting(newest.live, f"bull:{mails[1]}")) == [1, 2, 3]
