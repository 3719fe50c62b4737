"""Causes that follow from the order of events, on real servers and workers."""

import json
import subprocess
import threading
from contextlib import ExitStack, contextmanager

import pytest

from sturdis.health.doctor.logs import run as logs_run
from sturdis.text.pasteable import advice_lines
from tests import tiers
from tests.support import SUPPORT
from tests.support.answers import GOOD_NEWS, require_nothing_hidden, screen_of
from tests.support.examining import SETTINGS, examined, ids, told
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server, wait_until
from tests.support.worker_connections import wait_for_disconnects

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]
pytestmark.append(pytest.mark.slow)


def command(server, scene):
    return [tiers.program("node"), str(SUPPORT / "timelines.mjs"), str(server.port), scene]


@contextmanager
def application(server, scene):
    with subprocess.Popen(command(server, scene)) as process:
        try:
            yield
        finally:
            process.kill()


@contextmanager
def restarted_forever(server, scene, log):
    """Start a process again whenever it exits, as a container's restart policy does."""
    is_over = threading.Event()

    def supervise():
        with log.open("ab") as file:
            while not is_over.is_set():
                subprocess.run(command(server, scene), stderr=file, check=False, timeout=120)

    supervisor = threading.Thread(target=supervise)
    supervisor.start()
    try:
        yield
    finally:
        is_over.set()
        supervisor.join()


def with_log(server, path):
    with path.open("rb") as file:
        result = logs_run.examine([(path.name, file)], "the log", url_of(server))
    require_nothing_hidden(result)
    return result


@contextmanager
def crashing_in_jobs(server, log):
    with restarted_forever(server, "crash-in-job", log):
        wait_until(lambda: log.read_text().count("Node.js v") >= 4, "four crashes")
        wait_until(lambda: server.call("LLEN", "bull:mails:active") >= 4, "four unfinished jobs")
        yield


@contextmanager
def crashing_at_start(server, log):
    """Log real crashes, then let one worker after another connect and disconnect.

    These workers take no job, so the server only shows them while they are connected. They share
    a process, because starting Node on a busy machine can take longer than a run of doctor.
    """
    with log.open("ab") as file:
        for _crash in range(4):
            subprocess.run(command(server, "crash-at-start"), stderr=file, check=False)
    with application(server, "disconnect-at-start"):
        wait_for_disconnects(server, "mails", 2)
        yield


@pytest.mark.parametrize("crash_loop", [crashing_in_jobs, crashing_at_start])
def test_crash_loop_is_not_answered_with_start_the_workers(tmp_path, crash_loop):
    log = tmp_path / "worker.log"
    log.touch()
    with start_server(tmp_path / "data", *SETTINGS) as server:
        subprocess.run(command(server, "fill"), check=True)
        with crash_loop(server, log):
            result = examined(server)
            logged = with_log(server, log)
    assert ids(result) == {"workers.crashing"}
    assert "start the workers" not in told(result, "workers.crashing").do
    assert "--logs worker.log" in screen_of(result)
    screen = screen_of(logged)
    assert "crash of a process" in screen
    assert "cannot read the template" in screen
    assert "--logs" not in screen


def test_workers_that_finish_their_job_and_leave_are_no_crash_loop(tmp_path):
    with start_server(tmp_path / "data", *SETTINGS) as server:
        subprocess.run(command(server, "fill"), check=True)
        with restarted_forever(server, "one-job", tmp_path / "worker.log"):
            wait_until(lambda: server.call("ZCARD", "bull:mails:completed") >= 4, "four workers")
            assert "workers.crashing" not in ids(examined(server))


@contextmanager
def restarted_empty(folder, scene):
    with ExitStack() as stack:
        server = stack.enter_context(start_server(folder / "old", *SETTINGS))
        stack.enter_context(application(server, scene))
        wait_until(lambda: server.call("ZCARD", "bull:mails:completed") >= 1, "a job")
        assert screen_of(examined(server)).startswith(GOOD_NEWS[0])
        server.process.kill()
        server.process.wait()
        server = stack.enter_context(start_server(folder / "new", *SETTINGS, port=server.port))
        wait_until(lambda: b"cmd=bzpopmin" in server.call("CLIENT", "LIST"), "the worker")
        yield server


def test_empty_restart_under_idle_workers_is_reported_as_possible_loss(tmp_path):
    with restarted_empty(tmp_path, "scheduled") as server:
        result = examined(server)
    assert (ids(result), result.job_health) == ({"server.emptied"}, "trouble")
    first_step, *later_steps = told(result, "server.emptied").do.split("\n")
    assert "restore" in first_step
    assert any("restart the application" in step for step in later_steps)


def test_first_line_mentions_lost_schedulers_although_other_jobs_run(tmp_path):
    with restarted_empty(tmp_path, "scheduled-and-busy") as server:
        wait_until(lambda: server.call("ZCARD", "bull:mails:completed") >= 3, "new jobs")
        assert server.call("ZCARD", "bull:mails:repeat") == 0
        result = examined(server)
    assert "may have lost jobs and schedulers" in screen_of(result).split("\n")[0]


def test_steady_completions_rule_out_a_blocked_event_loop(tmp_path):
    with start_server(tmp_path, *SETTINGS) as server, application(server, "unknown-backoff"):
        wait_until(lambda: server.call("ZCARD", "bull:mails:failed") >= 2, "stalled jobs")
        result = examined(server)
    stalling = told(result, "jobs.stalling")
    assert "Likely cause: the worker does not define the jobs' backoff" in stalling.why
    assert "blocks the event loop" not in stalling.why
    assert "lockDuration" not in stalling.do


def test_a_blocked_event_loop_stays_among_the_causes(tmp_path):
    with start_server(tmp_path, *SETTINGS) as server, application(server, "blocked-loop"):
        wait_until(lambda: server.call("ZCARD", "bull:mails:failed") >= 1, "a stalled job")
        result = examined(server)
    assert "event loop" in told(result, "jobs.stalling").summarize().why
    assert "not blocked" not in screen_of(result)


@pytest.mark.parametrize("is_killed", [True, False])
def test_server_log_shows_a_crash_loop_but_not_planned_restarts(tmp_path, is_killed):
    log = tmp_path / "redis.log"
    options = (*SETTINGS, "--logfile", str(log))
    for _restart in range(4):
        with start_server(tmp_path / "data", *options) as server:
            server.process.kill() if is_killed else server.process.terminate()
            server.process.wait()
    with start_server(tmp_path / "data", *options) as server:
        result = with_log(server, log)
    assert ("logs.server_restarts" in ids(result)) == is_killed
    assert (
        "first start without a shutdown in redis.log (4 in total)" in screen_of(result)
    ) == is_killed


def test_server_log_does_not_replace_the_advice_that_saves_the_jobs(tmp_path):
    log, data = tmp_path / "redis.log", tmp_path / "data"
    with start_server(data, "--save", "3600 1", "--logfile", str(log)) as server:
        subprocess.run(command(server, "fill"), check=True)
        subprocess.run(["rm", "-r", str(data)], check=True)
        server.call("BGSAVE")
        wait_until(lambda: server.info("persistence")["rdb_last_bgsave_status"] == "err", "MISCONF")
        alone, logged = examined(server), with_log(server, log)
    screen = screen_of(logged)
    assert screen.startswith("The server's data directory was deleted")
    steps = (step for finding in alone.found for step in advice_lines(finding.do))
    assert all(line in screen for line, is_command in steps if is_command)
    assert "chown" not in screen


def test_queue_option_limits_the_report_and_the_exit_code(tmp_path):
    with start_server(tmp_path, *SETTINGS) as server:
        subprocess.run(command(server, "fill"), check=True)
        server.call("HSET", "bull:idle:meta", "version", "bullmq:6.7.0")
        server.call("SET", "bull:idle:id", 1)
        stuck, idle, typo, changing = (
            sturdis("doctor", url_of(server), "--json", "--now", "--queue", *args)
            for args in (["bull:mails"], ["idle"], ["mials"], ["mails", "--free-memory"])
        )
    assert [result.returncode for result in (stuck, idle, typo, changing)] == [1, 0, 2, 2]
    assert [queue["waiting"] for queue in json.loads(stuck.stdout)["queues"]] == [500]
    assert "mails" not in idle.stdout
    assert 'Did you mean \\"mails\\"' in typo.stdout
    assert "--queue cannot be combined with --free-memory" in changing.stdout


def test_reading_waiting_jobs_causes_no_wrongtype_errors(tmp_path):
    with start_server(tmp_path, *SETTINGS) as server:
        subprocess.run(command(server, "fill"), check=True)
        assert "mails" in sturdis("doctor", url_of(server), "--now").stdout
        assert "errorstat_WRONGTYPE" not in server.info("errorstats")
