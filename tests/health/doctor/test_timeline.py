"""Causes that follow from the order of events, on real servers and workers."""

import json
import subprocess
import threading
from contextlib import ExitStack, contextmanager

import pytest

from sturdis.health.doctor.logs import run as logs_run
from sturdis.text.pasteable import format_advice_lines
from tests import tiers
from tests.support import SUPPORT
from tests.support.answers import GOOD_NEWS, render_output, require_nothing_hidden
from tests.support.examining import SETTINGS, diagnose_target, get_finding, list_finding_ids
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import link_unlisted_binary, start_server, wait_until
from tests.support.worker_connections import wait_for_disconnects

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]
pytestmark.append(pytest.mark.slow)

RESTART_DELAY_SECONDS = 0.2
"""Without a delay, a fast machine restarts workers often enough to also cause `clients.churn`."""


def build_command(server, scene):
    return [tiers.program("node"), str(SUPPORT / "timelines.mjs"), str(server.port), scene]


@contextmanager
def run_application(server, scene):
    with subprocess.Popen(build_command(server, scene)) as process:
        try:
            yield
        finally:
            process.kill()


@contextmanager
def restart_on_exit(server, scene, log):
    """Start a process again whenever it exits, as a container's restart policy does."""
    is_over = threading.Event()

    def supervise():
        with log.open("ab") as file:
            while not is_over.is_set():
                subprocess.run(build_command(server, scene), stderr=file, check=False, timeout=120)
                is_over.wait(RESTART_DELAY_SECONDS)

    supervisor = threading.Thread(target=supervise)
    supervisor.start()
    try:
        yield
    finally:
        is_over.set()
        supervisor.join()


def examine_with_log(server, path):
    with path.open("rb") as file:
        result = logs_run.examine_logs([(path.name, file)], "the log", url_of(server))
    require_nothing_hidden(result)
    return result


@contextmanager
def crash_in_jobs(server, log):
    with restart_on_exit(server, "crash-in-job", log):
        wait_until(lambda: log.read_text().count("Node.js v") >= 4, "four crashes")
        wait_until(lambda: server.call("LLEN", "bull:mails:active") >= 4, "four unfinished jobs")
        yield


@contextmanager
def crash_at_start(server, log):
    """Log real crashes, then let one worker after another connect and disconnect.

    These workers take no job, so the server only shows them while they are connected. They share
    a process, because starting Node on a busy machine can take longer than a run of doctor.
    """
    with log.open("ab") as file:
        for _crash in range(4):
            subprocess.run(build_command(server, "crash-at-start"), stderr=file, check=False)
    with run_application(server, "disconnect-at-start"):
        wait_for_disconnects(server, "mails", 2)
        yield


@pytest.mark.parametrize("crash_loop", [crash_in_jobs, crash_at_start])
@pytest.mark.every_other
def test_does_not_advise_starting_workers_in_crash_loop(tmp_path, crash_loop):
    log = tmp_path / "worker.log"
    log.touch()
    binary = link_unlisted_binary(tmp_path)  # more connections would be reported as churn
    with start_server(tmp_path / "data", *SETTINGS, server=binary) as server:
        subprocess.run(build_command(server, "fill"), check=True)
        with crash_loop(server, log):
            result = diagnose_target(server)
            logged = examine_with_log(server, log)
    assert list_finding_ids(result) == {"workers.crashing"}
    assert "start the workers" not in get_finding(result, "workers.crashing").do
    assert "--logs worker.log" in render_output(result)
    screen = render_output(logged)
    assert "crash of a process" in screen
    assert "cannot read the template" in screen
    assert "--logs" not in screen


def test_workers_that_finish_their_job_and_leave_are_no_crash_loop(tmp_path):
    with start_server(tmp_path / "data", *SETTINGS) as server:
        subprocess.run(build_command(server, "fill"), check=True)
        with restart_on_exit(server, "one-job", tmp_path / "worker.log"):
            wait_until(lambda: server.call("ZCARD", "bull:mails:completed") >= 4, "four workers")
            assert "workers.crashing" not in list_finding_ids(diagnose_target(server))


@contextmanager
def restart_empty(folder, scene):
    with ExitStack() as stack:
        server = stack.enter_context(start_server(folder / "old", *SETTINGS))
        stack.enter_context(run_application(server, scene))
        wait_until(lambda: server.call("ZCARD", "bull:mails:completed") >= 1, "a job")
        assert render_output(diagnose_target(server)).startswith(GOOD_NEWS[0])
        server.process.kill()
        server.process.wait()
        server = stack.enter_context(start_server(folder / "new", *SETTINGS, port=server.port))
        wait_until(lambda: b"cmd=bzpopmin" in server.call("CLIENT", "LIST"), "the worker")
        yield server


def test_empty_restart_under_idle_workers_is_reported_as_possible_loss(tmp_path):
    with restart_empty(tmp_path, "scheduled") as server:
        result = diagnose_target(server)
    assert list_finding_ids(result) == {"server.emptied"}
    assert result.job_health == "trouble"
    first_step, *later_steps = get_finding(result, "server.emptied").do.split("\n")
    assert "restore" in first_step
    assert any("restart the application" in step for step in later_steps)


def test_first_line_mentions_lost_schedulers_although_other_jobs_run(tmp_path):
    with restart_empty(tmp_path, "scheduled-and-busy") as server:
        wait_until(lambda: server.call("ZCARD", "bull:mails:completed") >= 3, "new jobs")
        assert server.call("ZCARD", "bull:mails:repeat") == 0
        result = diagnose_target(server)
    assert "may have lost jobs and schedulers" in render_output(result).split("\n")[0]


def test_steady_completions_rule_out_a_blocked_event_loop(tmp_path):
    with start_server(tmp_path, *SETTINGS) as server, run_application(server, "unknown-backoff"):
        wait_until(lambda: server.call("ZCARD", "bull:mails:failed") >= 2, "stalled jobs")
        result = diagnose_target(server)
    stalling = get_finding(result, "jobs.stalling")
    assert "Likely cause: the worker does not define the jobs' backoff" in stalling.why
    assert "blocks the event loop" not in stalling.why
    assert "lockDuration" not in stalling.do


def test_blocked_event_loop_is_neither_blamed_nor_ruled_out(tmp_path):
    with start_server(tmp_path, *SETTINGS) as server, run_application(server, "blocked-loop"):
        wait_until(lambda: server.call("ZCARD", "bull:mails:failed") >= 1, "a stalled job")
        result = diagnose_target(server)
    assert "is not confirmed" in get_finding(result, "jobs.stalling").summarize().why
    assert "not blocked" not in render_output(result)


@pytest.mark.parametrize("is_killed", [True, False])
def test_server_log_shows_a_crash_loop_but_not_planned_restarts(tmp_path, is_killed):
    log = tmp_path / "redis.log"
    options = (*SETTINGS, "--logfile", str(log))
    for _restart in range(4):
        with start_server(tmp_path / "data", *options) as server:
            if is_killed:
                server.process.kill()
            else:
                server.process.terminate()
            server.process.wait()
    with start_server(tmp_path / "data", *options) as server:
        result = examine_with_log(server, log)
    assert ("logs.server_restarts" in list_finding_ids(result)) == is_killed
    assert (
        "first start without a shutdown in redis.log (4 in total)" in render_output(result)
    ) == is_killed


def test_server_log_does_not_replace_the_advice_that_saves_the_jobs(tmp_path):
    log = tmp_path / "redis.log"
    data = tmp_path / "data"
    with start_server(data, "--save", "3600 1", "--logfile", str(log)) as server:
        subprocess.run(build_command(server, "fill"), check=True)
        subprocess.run(["rm", "-r", str(data)], check=True)
        server.call("BGSAVE")
        wait_until(lambda: server.info("persistence")["rdb_last_bgsave_status"] == "err", "MISCONF")
        alone = diagnose_target(server)
        logged = examine_with_log(server, log)
    screen = render_output(logged)
    assert screen.startswith("The server's data directory was deleted")
    problems = [finding for finding in alone.found if finding.is_active_problem]
    steps = (step for finding in problems for step in format_advice_lines(finding.do))
    assert all(line in screen for line, is_command in steps if is_command)
    assert "queues export" in screen
    assert {finding.do for finding in problems} <= {finding.do for finding in logged.found}
    assert "chown" not in screen


def test_queue_option_limits_the_report_and_the_exit_code(tmp_path):
    with start_server(tmp_path, *SETTINGS) as server:
        subprocess.run(build_command(server, "fill"), check=True)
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
        subprocess.run(build_command(server, "fill"), check=True)
        server.call("SET", "bull:mails:1:lock", "token", "EX", 600)
        server.call("RPUSH", "bull:mails:1:logs", "line")
        assert "mails" in sturdis("doctor", url_of(server), "--now").stdout
        assert "errorstat_WRONGTYPE" not in server.info("errorstats")
