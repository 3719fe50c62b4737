"""Rounds on real servers. The tests make the rounds themselves, so that each can be counted."""

import json
import os
import re
import subprocess
from contextlib import nullcontext

import pytest

from sturdis.access.bullmq import known_queues
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.stores.keys import using_keys
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.status import count_archivers
from sturdis.data.restore.queues.from_stream import wait_for_archiver
from sturdis.health.doctor.observe.key_check import MAX_SMALL_SERVER_KEYS
from sturdis.health.watch.history import HOUR
from sturdis.health.watch.notify.message import AlertMessage
from sturdis.health.watch.notify.silence import request_silence
from sturdis.model.address import parse
from tests.health.watch.watchers import make_watcher
from tests.support import archives
from tests.support.examining import SETTINGS
from tests.support.export_sites import (
    ExportBackupEnv,
    application,
    build_add_script,
    build_finish_script,
)
from tests.support.faults import url_of
from tests.support.keys import Key
from tests.support.running import STURDIS, extract_commands, run_printed_command
from tests.support.sentinels import sentinel
from tests.support.servers import start_server, wait_until
from tests.support.watching import build_waiting_queue, hook

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data", *SETTINGS, *archives.SETTINGS) as started:
        yield started


def poll_notices(watching, rounds=1):
    notices = [notice for _round in range(rounds) for notice in watching.run_check().notices]
    return [
        (notice.kind, notice.finding.id, notice.finding.queue)
        for notice in notices
        if notice.kind != "risk"
    ]


@pytest.mark.slow
def test_message_is_delivered_once_despite_refusal_and_restart(server, tmp_path):
    server.call_all([*build_waiting_queue("mails", 3), *build_waiting_queue("dead", 3)])
    with hook() as flaky, hook() as steady:
        urls = {"notify": [flaky.url, steady.url], "heartbeat": steady.url}
        flaky.status = 503
        with make_watcher(server, tmp_path, ["workers.none:dead"], **urls) as watching:
            assert poll_notices(watching, 2) == [("problem", "workers.none", "mails")]
        assert len(flaky.bodies) == 0
        assert len(steady.bodies) == 1
        assert steady.beats == 1
        flaky.status = 200
        with make_watcher(server, tmp_path, ["workers.none:dead"], **urls) as watching:
            assert poll_notices(watching) == []
            figures = watching.history.queue("bull:mails", HOUR, watching.view.at)[-1][1]
        assert flaky.bodies == steady.bodies
        assert steady.beats == 2
    assert figures.waiting == 3
    assert figures.workers == 0
    assert figures.throughput == 0
    assert figures.oldest >= HOUR
    assert not [path for path in (tmp_path / "state").iterdir() if b"s3cret" in path.read_bytes()]


@pytest.mark.slow
def test_short_alert_for_missing_workers_has_its_first_step_and_points_to_doctor(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 3))
    with make_watcher(server, tmp_path) as watching:
        assert poll_notices(watching, 2) == [("problem", "workers.none", "mails")]
        (notice,) = (notice for notice in watching.view.notices if notice.kind == "problem")
    summary = AlertMessage("server", [notice]).summary()
    assert f"Fix: {notice.finding.steps[0].text}" in summary
    assert extract_commands(summary) == [f"sturdis doctor {url_of(server)}"]
    full_text = AlertMessage("server", [notice]).body
    assert notice.finding.why in full_text
    assert extract_commands(full_text) == extract_commands(notice.finding.do) != []


@pytest.mark.slow
def test_alert_after_a_silence_has_the_command_for_details(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 3))
    with make_watcher(server, tmp_path) as watching:
        request_silence(tmp_path / "state", clock.now_ms() / 1000 + HOUR)
        assert poll_notices(watching, 2) == []
        request_silence(tmp_path / "state", 0)
        summary = AlertMessage("server", watching.run_check().notices).summary()
    assert f"sturdis doctor {url_of(server)}" in extract_commands(summary)


@pytest.mark.slow
def test_outage_resolves_nothing_and_empty_restart_is_reported(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 3))
    with make_watcher(server, tmp_path) as watching:
        poll_notices(watching, 2)
        server.kill()
        assert poll_notices(watching, 5) == [("problem", "server.unreachable", "")]
        assert "sturdis up" not in watching.view.findings[0].do + watching.view.findings[1].do
        assert "workers.none" in {finding.id for finding in watching.view.unconfirmed}
        with start_server(tmp_path / "empty", *SETTINGS, port=server.port):
            assert poll_notices(watching) == [
                ("event", "server.restarted", ""),
                ("resolved", "server.unreachable", ""),
            ]
        assert "3 in bull:mails" in watching.view.notices[0].finding.seen


@pytest.mark.slow
def test_failover_is_reported_without_a_loss(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 3))
    follows = ("--replicaof", "127.0.0.1", str(server.port))
    with (
        start_server(tmp_path / "replica", *SETTINGS, *follows) as replica,
        sentinel(tmp_path / "sentinel", jobs=server.port) as front,
        make_watcher(front, tmp_path, ["workers.none", "replicas", "role"]) as watching,
    ):
        wait_until(lambda: replica.call("LLEN", "bull:mails:wait") == 3, "the replica has the jobs")
        poll_notices(watching)

        def has_failed_over():
            master = front.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "jobs")
            return int(master[1]) == replica.port or not front.call("SENTINEL", "FAILOVER", "jobs")

        wait_until(has_failed_over, "the replica is master")
        assert ("event", "server.failover", "") in poll_notices(watching)
        assert watching.view.notices[0].finding.what == "Redis failed over"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("accident", "event"),
    [
        (("FLUSHALL",), ("event", "server.flushed", "")),
        (("DEL", "bull:mails:wait"), ("event", "jobs.lost", "mails")),
    ],
)
def test_command_in_alert_restores_deleted_jobs(server, tmp_path, accident, event):
    server.call_all(build_waiting_queue("mails", 20))
    store = str(tmp_path / "store")
    with (
        archives.archiving(server, open_store(store)),
        make_watcher(
            server, tmp_path, ["workers.none"], archive=os.path.relpath(store)
        ) as watching,
    ):
        archives.wait_until_stored(server)
        poll_notices(watching)
        server.call_all(
            [*build_waiting_queue("mails", 21)[1:2], build_waiting_queue("mails", 21)[22]]
        )
        server.call_all([("LPUSH", "bull:mails:wait", 21), accident])
        archives.wait_until_stored(server)
        assert poll_notices(watching) == [event]
        do = watching.view.notices[0].finding.do
        assert watching.view.archive.chains
        assert re.search("sturdis restore (file://)?/", do.partition(" --")[0])
        assert ("problem", "archive", "") not in poll_notices(watching, 2), "the loss is sent once"
        assert event[2] or "archive" in {finding.id for finding in watching.view.findings}
        run_printed_command(do.splitlines()[1] + " --yes")
    assert server.call("LLEN", "bull:mails:wait") == 21


@pytest.mark.slow
def test_undo_command_includes_the_backup_key(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 20))
    key = Key(tmp_path / "key")
    store = str(tmp_path / "store")
    with using_keys(key):
        encrypted = open_store(store)
    with hook() as team, archives.archiving(server, encrypted):
        archives.wait_until_stored(server)
        args = ("watch", url_of(server), "--archive", store, *key.option, "--every", "1s")
        urls = ("--notify", team.url, "--heartbeat", team.url, "--state", str(tmp_path / "state"))
        with subprocess.Popen([*STURDIS, *args, *urls], stdout=subprocess.DEVNULL) as process:
            try:
                wait_until(lambda: team.beats, "the first round")
                server.call("FLUSHALL")
                wait_until(lambda: "server.flushed" in "".join(team.bodies), "the message")
            finally:
                process.terminate()
        (event,) = (notice for notice in team.notices if notice["id"] == "server.flushed")
        run_printed_command(event["do"].splitlines()[1] + " --yes")
    assert server.call("LLEN", "bull:mails:wait") == 20
    assert key.secret not in "".join(team.bodies)


@pytest.mark.slow
def test_message_and_restore_say_to_start_a_stopped_backup_process_first(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 20))
    store = str(tmp_path / "store")
    warnings = []
    with make_watcher(server, tmp_path, ["workers.none"], archive=store) as watching:
        with archives.archiving(server, open_store(store)):
            archives.wait_until_stored(server)
            poll_notices(watching)
        with RedisConnection(parse(url_of(server))) as conn:
            wait_until(lambda: not count_archivers(conn), "the archiver's end")
            assert not wait_for_archiver(open_store(store), conn, warnings.append)
        server.call("DEL", "bull:mails:wait")
        assert poll_notices(watching) == [("event", "jobs.lost", "mails")]
        first, _heading, restore, *_rest = watching.view.notices[0].finding.do.splitlines()
    assert first.startswith("first start the backup process")
    assert "If the backup process is stopped, start it" in warnings[0]
    with archives.archiving(server, open_store(store)):
        archives.wait_until_stored(server)
        run_printed_command(restore + " --yes")
    assert server.call("LLEN", "bull:mails:wait") == 20


def test_command_in_alert_restores_jobs_after_empty_restart(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 20))
    store = str(tmp_path / "store")
    with make_watcher(server, tmp_path, ["workers.none"], archive=store) as watching:
        with archives.archiving(server, open_store(store)):
            archives.wait_until_stored(server)
            poll_notices(watching)
        server.kill()
        with start_server(tmp_path / "empty", *SETTINGS, port=server.port) as empty:
            assert poll_notices(watching)[0] == ("event", "server.restarted", "")
            run_printed_command(watching.view.notices[0].finding.do.splitlines()[1] + " --yes")
            assert empty.call("LLEN", "bull:mails:wait") == 20


@pytest.mark.slow
def test_processed_jobs_count_as_throughput_and_not_loss(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 20))
    with make_watcher(server, tmp_path) as watching:
        poll_notices(watching)
        completions = [
            ("XADD", "bull:mails:events", "*", "event", "completed", "jobId", n) for n in range(20)
        ]
        server.call_all(
            [*completions, ("DEL", "bull:mails:wait", *(f"bull:mails:{n}" for n in range(21)))]
        )
        assert poll_notices(watching) == []
        assert watching.view.queues["bull:mails"].throughput > 0


@pytest.mark.slow
@pytest.mark.parametrize("error_texts", [False, True])
def test_errors_of_jobs_are_quoted_only_on_request(server, tmp_path, error_texts):
    now = clock.now_ms()
    failed = []
    for job in range(1, 21):
        fields = ("failedReason", "no mailbox ann@example.com", "finishedOn", now)
        failed += [("HSET", f"bull:mails:{job}", *fields), ("ZADD", "bull:mails:failed", now, job)]
    server.call_all([*build_waiting_queue("mails", 20), ("DEL", "bull:mails:wait"), *failed])
    reason = ("failedReason", "no mailbox ann@example.com")
    server.call_all([(*event, *reason) for event in build_event_commands("failed", range(1, 21))])
    with make_watcher(server, tmp_path, error_texts=error_texts) as watching:
        watching.run_check()
        assert "jobs.failing" in [finding.id for finding in watching.run_check().findings]
    kept = json.dumps(json.loads((tmp_path / "state/state.json").read_text()))
    assert ("ann@example.com" in kept) is error_texts


def build_event_commands(kind, jobs, event_id="*"):
    return [("XADD", "bull:mails:events", event_id, "event", kind, "jobId", job) for job in jobs]


def fail_all(server):
    now = clock.now_ms()
    jobs = range(1, 21)
    failed = [("ZADD", "bull:mails:failed", now, job) for job in jobs]
    server.call_all([*build_waiting_queue("mails", 20), ("DEL", "bull:mails:wait"), *failed])
    server.call_all(build_event_commands("failed", jobs))


@pytest.mark.slow
def test_failing_resolves_on_new_completions_and_lists_leftovers(server, tmp_path):
    fail_all(server)
    with make_watcher(server, tmp_path) as watching:
        assert poll_notices(watching, 2) == [("problem", "jobs.failing", "mails")]
        server.call_all(build_event_commands("completed", range(21, 25)))
        assert poll_notices(watching, 2) == [("resolved", "jobs.failing", "mails")]
        (end,) = watching.view.notices
    assert end.effective_outcome == "Over, but failed jobs are left"
    assert "The queue has 20 failed jobs." in end.note
    run_printed_command(end.to_dict()["retry"].partition("    ")[0] + " --yes")
    assert server.call("ZCARD", "bull:mails:failed") == 0
    assert server.call("LLEN", "bull:mails:wait") == 20


@pytest.mark.slow
def test_ignores_failures_from_before_the_watch(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 20))
    server.call("DEL", "bull:mails:wait")
    then = clock.now_ms() - 480_000
    server.call_all([("ZADD", "bull:mails:failed", then, job) for job in range(1, 21)])
    server.call_all(build_event_commands("completed", range(21, 25)))
    with make_watcher(server, tmp_path) as watching:
        assert poll_notices(watching, 4) == []


@pytest.mark.slow
@pytest.mark.tier("node")
def test_resolution_counts_jobs_in_backoff_and_promotes_them(server, tmp_path):
    in_backoff = "{ attempts: 3, backoff: 3600000 }"
    with (
        application(ExportBackupEnv(server, tmp_path / "store")) as app,
        make_watcher(server, tmp_path, ["workers.*"], every=0.2) as watching,
    ):
        app(build_add_script(7, DELAYED) + build_add_script(460, in_backoff))
        poll_notices(watching)
        app(build_finish_script(460, how="moveToFailed(Error('down'), 'token', false)"))
        wait_until(
            lambda: poll_notices(watching) == [("problem", "jobs.retrying", "mails")], "the alarm"
        )
        assert "queues promote" in extract_commands(watching.view.notices[0].finding.do)[-1]
        app(build_add_script(1) + build_finish_script(1))
        assert poll_notices(watching, 2) == [("resolved", "jobs.retrying", "mails")]
        (end,) = watching.view.notices
    assert end.note == "460 jobs are still waiting for another attempt."
    assert end.retry.startswith("skip the backoff")
    (promote,) = extract_commands(end.retry)
    run_printed_command(f"{promote} --yes")
    assert server.call("LLEN", "bull:mails:wait") == 460
    assert server.call("ZCARD", "bull:mails:delayed") == 7


@pytest.mark.slow
def test_retry_does_not_end_failing_before_a_job_completes(server, tmp_path):
    fail_all(server)
    with make_watcher(server, tmp_path, ["workers.none"]) as watching:
        poll_notices(watching, 2)
        jobs = range(1, 21)
        retry = [("DEL", "bull:mails:failed"), ("LPUSH", "bull:mails:wait", *jobs)]
        server.call_all([*retry, *build_event_commands("waiting", jobs)])
        assert poll_notices(watching, 2) == []
        server.call_all(build_event_commands("completed", [1]))
        assert poll_notices(watching, 2) == [("resolved", "jobs.failing", "mails")]
        assert watching.view.notices[0].effective_outcome == "Resolved"


@pytest.mark.slow
def test_detects_drain_beyond_the_event_read_limit(server, tmp_path):
    def completed(count):
        # A job that ends as a round begins counts for the next round too, which lowers the loss.
        return build_event_commands("completed", range(count), f"{clock.now_ms() - 1000}-*")

    server.call_all(
        [*build_waiting_queue("mails", 4000), ("DEL", "bull:mails:events"), *completed(1000)]
    )
    with make_watcher(server, tmp_path, ["workers.none"]) as watching:
        poll_notices(watching)
        server.call_all([("LTRIM", "bull:mails:wait", 0, 2799), *completed(1200)])
        assert "jobs.lost" not in [name for _kind, name, _queue in poll_notices(watching)]
        server.call_all([("LTRIM", "bull:mails:wait", 0, 99), *completed(1200)])
        assert ("event", "jobs.lost", "mails") in poll_notices(watching)
        assert "at least 1,500 of the 2,800 jobs" in watching.view.notices[0].finding.seen


DELAYED = "{ delay: 3600000 }"


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("package", ["bullmq-4", "bullmq"])
def test_short_lived_jobs_hide_no_drain_and_count_once(server, tmp_path, package):
    with (
        application(ExportBackupEnv(server, tmp_path / "store"), package) as app,
        make_watcher(server, tmp_path, ["workers.*"]) as watching,
    ):
        app(build_add_script(50, DELAYED) + build_add_script(30))
        poll_notices(watching)
        app(build_add_script(60) + build_finish_script(90))
        assert "jobs.lost" not in [name for _kind, name, _queue in poll_notices(watching)]
        app(build_add_script(60) + build_finish_script(60) + "await queue('mails').drain(true);")
        assert ("event", "jobs.lost", "mails") in poll_notices(watching)
        assert " of the 50 jobs" in watching.view.notices[0].finding.seen
        poll_notices(watching)
        assert watching.history.count_finished(0) == {"bull:mails": (150, 0)}


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("by_exports", [False, True], ids=["stream", "exports"])
def test_alert_commands_restore_every_deletion_in_one_check(server, tmp_path, by_exports):
    backup_env = ExportBackupEnv(server, tmp_path / "store")
    store = backup_env.export if by_exports else lambda: archives.wait_until_stored(server)
    with (
        nullcontext() if by_exports else archives.archiving(server, backup_env.store),
        application(backup_env) as app,
        make_watcher(server, tmp_path, ["workers.*"], archive=backup_env.address) as watching,
    ):
        app(
            build_add_script(5, "{}")
            + build_finish_script(5)
            + build_add_script(75, DELAYED)
            + build_add_script(20).replace("mails", "other")
        )
        store()
        poll_notices(watching)
        for call in ("clean(0, 0, 'completed')", "clean(0, 30, 'delayed')", "drain(true)"):
            app(f"await queue('mails').{call};")
            store()
        app("await queue('other').drain();")
        store()
        poll_notices(watching)
        body = AlertMessage("", watching.view.notices).summary()
        for command in re.findall(r"sturdis restore .*", body):
            run_printed_command(f"{command} --yes")
    assert server.call("ZCARD", "bull:mails:delayed") == 75, body
    assert server.call("LLEN", "bull:other:wait") == 20, body


@pytest.mark.slow
def test_deleting_the_stuck_jobs_is_not_reported_as_resolved(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 3))
    with make_watcher(server, tmp_path) as watching:
        poll_notices(watching, 2)
        server.call("DEL", *server.call("KEYS", "bull:mails:*"))
        assert poll_notices(watching, 2) == [("resolved", "workers.none", "mails")]
        assert watching.view.notices[0].effective_outcome == "Ended by a loss of jobs"


@pytest.mark.slow
def test_sampled_finding_resolves_only_after_a_full_check(server, tmp_path):
    server.call_all([*build_waiting_queue("mails", 3), ("RPOP", "bull:mails:wait")])
    with make_watcher(server, tmp_path, ["workers.none"]) as watching:
        assert poll_notices(watching, 2) == [("problem", "jobs.orphaned", "mails")]
        server.call("DEBUG", "POPULATE", 2 * MAX_SMALL_SERVER_KEYS)
        server.call("RPUSH", "bull:mails:wait", 1)
        assert poll_notices(watching, 2) == []
        assert poll_notices(watching) == [("resolved", "jobs.orphaned", "mails")]


@pytest.mark.slow
def test_incremental_scan_finds_new_queue(server, tmp_path):
    keys = 5 * known_queues.SCAN_SLICE_SIZE
    server.call_all([("DEBUG", "POPULATE", keys), *build_waiting_queue("old", 1)])

    def scans():
        stats = server.info("commandstats")["cmdstat_scan"]
        server.call("CONFIG", "RESETSTAT")
        return int(stats.partition(",")[0].removeprefix("calls="))

    with make_watcher(server, tmp_path) as watching:
        # On a busy machine the first search runs out of time, and later rounds complete it.
        wait_until(lambda: watching.run_check().coverage.is_complete, "all keys were searched")
        assert watching.view.coverage.keys_searched >= keys
        server.call("CONFIG", "RESETSTAT")
        server.call_all(build_waiting_queue("new", 1))
        # Its keys may be anywhere, and the walk's last slice may be a short one.
        for _round in range(keys // known_queues.SCAN_SLICE_SIZE + 2):
            view = watching.run_check()
            assert "bull:old" in view.queues
            assert scans() <= 30
            assert not [reason for reason in view.unseen if "searched" in reason]
            if "bull:new" in view.queues:
                break
        assert "bull:new" in view.queues
