"""Each part of `protect` keeps running, and reports it, when another part fails."""

import base64
import os
import signal
import socket
import subprocess

import pytest

from sturdis.access.local import ports
from tests.support.archives import SETTINGS
from tests.support.buckets import BUCKET, s3_server
from tests.support.faults import url_of
from tests.support.protecting import Instance
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue, hook

BACKING_UP = "every write is now backed up"


@pytest.fixture
def receiver():
    with hook() as started:
        yield started


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "redis", *SETTINGS) as started:
        yield started


@pytest.fixture
def variables(tmp_path, server, receiver):
    return {
        "REDIS_URL": url_of(server),
        "STURDIS_BACKUP": str(tmp_path / "backup"),
        "STURDIS_NOTIFY": receiver.url,
        "STURDIS_HEARTBEAT": receiver.url,
    }


def select_notices(receiver, kind, finding_id):
    return [
        notice
        for notice in receiver.notices
        if (notice["kind"], notice["id"]) == (kind, finding_id)
    ]


def wait_for_notice(instance, receiver, *notice):
    instance.wait_for(lambda: select_notices(receiver, *notice), f"{notice} was sent")


def test_waits_for_redis_and_saves_the_last_write_at_exit(tmp_path, server, variables):
    server.kill()
    with Instance(tmp_path, variables | {"STURDIS_THRIFTY": "true"}) as instance:
        instance.wait_for_log("will be retried")
        instance.wait_for(lambda: instance.get("/healthz")[0] == 200, "it is healthy")
        with start_server(tmp_path / "redis", *SETTINGS, port=server.port) as restarted:
            instance.wait_for_log(BACKING_UP)
            restarted.call("SET", "the-first-write", 1)
            instance.wait_for_checks(1)
            restarted.call("SET", "the-last-write", 1)
            instance.wait_for_checks(1)
            os.killpg(instance.process.pid, signal.SIGTERM)  # as systemd and Heroku do
            instance.stop()
        assert "kept for 30 days" in instance.log
        assert (
            "the-last-write" in instance.run_inside('sturdis archive log "$STURDIS_BACKUP"').stdout
        )


@pytest.mark.slow
@pytest.mark.parametrize("password", ["", "letmein"])
def test_only_the_health_check_is_public(tmp_path, variables, password):
    port = ports.free_port()
    variables |= {
        "STURDIS_BACKUP": "",
        "STURDIS_LISTEN": "",
        "PORT": str(port),
        "STURDIS_WATCH_PASSWORD": password,
    }
    login = "Basic " + base64.b64encode(f"me:{password}".encode()).decode()
    with Instance(tmp_path, variables) as instance:
        instance.port = port
        instance.wait_for_checks(1)
        for host in (LOOPBACK, *(["::1"] if has_ipv6_loopback() else [])):
            assert instance.get("/healthz", host) == (200, "OK\n")
            for path in ("/", "/metrics"):
                assert instance.get(path, host)[0] == (401 if password else 403)
                assert instance.get(path, host, Authorization=login)[0] == (
                    200 if password else 403
                )
        instance.stop()


def has_ipv6_loopback():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.slow
def test_alerts_report_a_backup_that_cannot_start(tmp_path, server, receiver, variables):
    server.call("ACL", "SETUSER", "default", "-@write")
    with Instance(tmp_path, variables | {"STURDIS_AUTO_RESTORE": "1"}) as instance:
        wait_for_notice(instance, receiver, "problem", "archive")
        assert receiver.beats == 0
        server.call("ACL", "SETUSER", "default", "+@all")
        wait_for_notice(instance, receiver, "resolved", "archive")
        instance.wait_for(lambda: receiver.beats, "the heartbeat starts")
    (alert,) = select_notices(receiver, "problem", "archive")
    assert "may write the queues" in alert["summary"]


@pytest.mark.slow
def test_backup_continues_while_the_watcher_fails(tmp_path, receiver, variables):
    blocker = tmp_path / "state"
    blocker.write_text("a file where the directory should be")
    with Instance(tmp_path, variables | {"STURDIS_STATE": str(blocker)}) as instance:
        wait_for_notice(instance, receiver, "problem", "watch.failed")
        instance.wait_for_log(BACKING_UP)
        assert instance.run_inside("sturdis archive status").returncode == 0
        assert receiver.beats == 0
        blocker.unlink()
        wait_for_notice(instance, receiver, "resolved", "watch.failed")
    assert len(select_notices(receiver, "problem", "watch.failed")) == 1


@pytest.mark.slow
@pytest.mark.tier("proc")
def test_backup_process_is_restarted_and_never_orphaned(tmp_path, server, variables):
    def count_replicas():
        return int(server.info("replication")["connected_slaves"])

    with Instance(tmp_path, variables) as instance:
        instance.wait_for_log(BACKING_UP)
        listing = subprocess.check_output(
            ["pgrep", "-P", str(instance.process.pid), "-f", "backup_child"]
        )
        os.kill(int(listing), signal.SIGKILL)
        instance.wait_for_log("killed by signal 9")
        instance.wait_for(lambda: server.info("stats")["sync_partial_ok"] != "0", "it has resumed")
        instance.process.kill()
        instance.process.wait()
        wait_until(lambda: not count_replicas(), "the backup process has exited")


@pytest.mark.slow
@pytest.mark.tier("s3")
def test_hanging_bucket_does_not_block_alerts_during_deployment(
    tmp_path, server, receiver, variables
):
    with s3_server(tmp_path / "s3") as bucket:
        variables |= bucket.environ(STURDIS_BACKUP=f"s3://{BUCKET}/production")
        with Instance(tmp_path, variables) as instance:
            wait_for_notice(instance, receiver, "risk", "persistence.appendonly")
            instance.wait_for_checks(2)
            bucket.process.send_signal(signal.SIGSTOP)
            instance.stop(has_bucket_failed=True)
        server.call_all(build_waiting_queue("mails", 30))
        with Instance(tmp_path, variables) as instance:
            wait_for_notice(instance, receiver, "problem", "workers.none")
            wait_for_notice(instance, receiver, "problem", "unseen.archive")
            bucket.process.send_signal(signal.SIGCONT)
            wait_for_notice(instance, receiver, "resolved", "unseen.archive")
            instance.wait_for(
                lambda: not instance.read_state()["is_partial"], "the state is merged"
            )
            instance.wait_for_checks(3)
    sent = [(notice["kind"], notice["key"]) for notice in receiver.notices]
    assert len(sent) == len(set(sent))
    assert not select_notices(receiver, "resolved", "persistence.appendonly")


@pytest.mark.slow
@pytest.mark.tier("s3")
def test_exits_with_an_error_if_the_last_upload_fails(tmp_path, server, variables):
    with s3_server(tmp_path / "s3") as bucket:
        variables |= bucket.environ(STURDIS_BACKUP=f"s3://{BUCKET}/production")
        with Instance(tmp_path, variables) as instance:
            instance.wait_for_log(BACKING_UP)
            bucket.stop()
            server.call_all(build_waiting_queue("mails", 30))
            instance.wait_for_log("falling behind")
            instance.stop(has_bucket_failed=True)
            assert instance.process.returncode == 19


@pytest.mark.slow
def test_alert_state_moves_to_promoted_replica_but_not_to_staging(
    tmp_path, server, receiver, variables
):
    variables |= {"STURDIS_EXPORTS": "true"}
    with (
        start_server(
            tmp_path / "replica", *SETTINGS, "--replicaof", LOOPBACK, str(server.port)
        ) as replica,
        start_server(tmp_path / "staging", *SETTINGS) as staging,
    ):
        wait_until(
            lambda: replica.info("replication")["master_link_status"] == "up", "it is synced"
        )
        with Instance(tmp_path, variables) as instance:
            wait_for_notice(instance, receiver, "risk", "persistence.appendonly")
            wait_for_notice(instance, receiver, "ready", "protect.ready")
            instance.stop()
        state_files = {
            path: path.read_bytes() for path in tmp_path.glob("backup/watch-state/**/*.zst")
        }
        assert state_files
        with Instance(tmp_path, variables | {"REDIS_URL": url_of(staging)}) as stranger:
            stranger.wait_for_checks(2)
            assert {path: path.read_bytes() for path in state_files} == state_files
            assert not select_notices(receiver, "event", "server.failover")
            replica.call("REPLICAOF", "NO", "ONE")
            server.kill()
            with Instance(tmp_path, variables | {"REDIS_URL": url_of(replica)}) as instance:
                wait_for_notice(instance, receiver, "event", "server.failover")
                instance.wait_for_checks(3)
    assert len(select_notices(receiver, "risk", "persistence.appendonly")) == 1
    assert len(select_notices(receiver, "ready", "protect.ready")) == 1
