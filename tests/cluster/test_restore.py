"""Point-in-time restore with --context: the runbook of docs/restore.md, and a Sentinel group."""

import contextlib
import json
import os
import pty
import re
import shlex
import subprocess
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.model.replies import as_text, parse
from tests.cluster.archiving import (
    PODS,
    add_jobs,
    await_archiver,
    call,
    deploy_with_backup,
    run_restore_test,
    write,
)
from tests.support.running import STURDIS, sturdis
from tests.support.servers import wait_until
from tests.support.terminals import COLOR
from tests.tiers import ROOT

pytestmark = [pytest.mark.tier("s3"), pytest.mark.xdist_group("archive")]


def obliterate(queue, *ids):
    """Yield what BullMQ's script replicates."""
    key = f"bull:{queue}:"
    yield "HSET", f"{key}meta", "paused", 1
    yield ("MULTI",)
    for job in ids:
        yield "DEL", f"{key}{job}", f"{key}{job}:logs", f"{key}{job}:dependencies"
    yield "LTRIM", f"{key}wait", len(ids), -1
    yield "DEL", *(key + part for part in ("events", "delay", "stalled-check", "id", "meta"))
    yield ("EXEC",)


def count_waiting(deployed):
    return [call(deployed, ("LLEN", f"bull:{queue}:wait")) for queue in ("mails", "other")]


def runbook(deployed):
    """Yield the words of each command in the runbook, for this deployment."""
    section = (ROOT / "docs/restore.md").read_text().partition("## In a cluster")[2]
    target_args = f"--context {deployed.cluster.context} --spec {deployed.file}"
    for line in re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1].splitlines():
        yield shlex.split(line.replace("--context prod", target_args), comments=True)[1:]


def run_interactive(words, reply=b""):
    """Run a command on a terminal, answer its question, and return what it showed."""
    leader, follower = pty.openpty()
    output = b""
    ends = dict.fromkeys(("stdin", "stdout", "stderr"), follower)
    with subprocess.Popen([*STURDIS, *words], **ends) as process:
        os.close(follower)
        with contextlib.suppress(OSError):  # how Linux tells that the other side is closed
            while part := os.read(leader, 4096):
                output += part
                if reply and b"[y/N]" in output:
                    os.write(leader, reply)
                    reply = b""
    os.close(leader)
    assert process.returncode == 0, output.decode()
    return output.decode()


def run_piped(words):
    result = sturdis(*words, timeout=300)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_runbook_restores_queue_and_server_and_undoes_restore(cluster, bucket, tmp_path):
    # The image of Sturdis has no server that reads the data of the deployment's Redis 8.0.
    with deploy_with_backup(cluster, bucket, folder=tmp_path, more="", pods=PODS[:1]) as deployed:
        status, log, one_queue, timed, plan, full_restore, resume = runbook(deployed)
        await_archiver(deployed)
        write(deployed, *add_jobs("mails", 1, 2, 3), *add_jobs("other", 1))
        write(deployed, *obliterate("mails", 1, 2, 3), *add_jobs("other", 2))
        assert "  obliterate  " in sturdis(*status, timeout=300).stdout
        assert "obliterate" in run_piped(log)
        run_piped([*one_queue, "--yes"])
        assert "Last write" in run_piped(status)
        assert count_waiting(deployed) == [3, 2]

        write(deployed)
        now = datetime.now(ZoneInfo("Asia/Kolkata"))  # the pod's own zone is UTC
        args = [f"{now:%H:%M:%S.%f}"[:-3] if word == "14:00" else word for word in timed]
        environ = os.environ | {"TZ": "Asia/Kolkata"}  # a preloaded process would not read it
        output = subprocess.check_output([*STURDIS, *args], env=environ, text=True)
        assert f"({now:%Y-%m-%d %H:%M:%S} IST)" in output

        write(deployed, ("FLUSHALL",), *add_jobs("other", 9))
        assert re.search(r"WAITING\n(.*\n)*bull:mails +3\n", run_piped(plan))
        assert count_waiting(deployed) == [0, 1]
        output = run_interactive(full_restore, b"y\r")
        assert count_waiting(deployed) == [3, 2]
        assert call(deployed, ("HEXISTS", "bull:mails:meta", "paused")) == 1
        run_piped(resume)
        assert call(deployed, ("HEXISTS", "bull:mails:meta", "paused")) == 0

        undo = re.findall(r"To undo this, run:\s+sturdis (restore .*)", COLOR.sub("", output))[-1]
        run_piped([*shlex.split(undo), "--yes"])
        assert count_waiting(deployed) == [0, 1]
        assert "db15" not in as_text(call(deployed, ("INFO", "keyspace")))
        assert "Restore test passed" in run_piped(["archive", "test", *status[2:]])
        assert not json.loads(run_piped(["archive", "missing", "--json", *status[2:]]))
        job = ("data", "{}", "opts", "{}", "timestamp", 1, "returnvalue", 1, "finishedOn", 2)
        write(deployed, ("HSET", "bull:other:past", *job), ("DEL", "bull:other:past"))
        retry = ("queues", "retry", "other", "past", "--history", "--bullmq-version", "5")
        assert "Queued 1 job again" in run_piped([*retry, "--yes", *status[2:]])
        tasks = ("get", "pods", "-l", "app.kubernetes.io/name=redis-archive-task", "-o", "name")
        wait_until(lambda: not deployed.kubectl(*tasks), "no pod is left", every=1)


@pytest.mark.sentinels
@pytest.mark.thorough
def test_sentinel_backup_survives_failover_and_restores_all_volumes(cluster, bucket, tmp_path):
    lines = "topology: sentinel\nproxy: {image: null}\n"
    with deploy_with_backup(cluster, bucket, folder=tmp_path, more=lines, pods=PODS) as deployed:
        store = open_store(deployed.spec.archive.store)
        await_archiver(deployed)
        write(deployed, *add_jobs("mails", 1, 2))
        before = parse(as_text(call(deployed, ("INFO", "replication"))))
        assert before["connected_slaves"] == "2", "the archiver is not among them"
        sentinel = ("exec", "redis-1", "-c", "sentinel", "--", "sh", "-c")
        cli = "REDISCLI_AUTH=$STURDIS_PASSWORD redis-cli -p 26379 --user sturdis sentinel"
        name = deployed.kubectl(*sentinel, f"{cli} masters").split()[1]
        wait_until(
            lambda: "OK" in deployed.kubectl(*sentinel, f"{cli} failover {name}"),
            "a failover",
            every=1,
        )
        cluster.wait_ready(deployed.namespace, *PODS)

        def has_new_master():
            now = parse(as_text(call(deployed, ("INFO", "replication"))))
            return now["master_replid2"] == before["master_replid"] and now["role"] == "master"

        wait_until(has_new_master, "another server is master", every=1)
        write(deployed, *add_jobs("mails", 3))
        write(deployed, ("FLUSHALL",))
        result = deployed.sturdis("restore", "--to", "before:flushall", "--yes", "--json")
        assert json.loads(result.stdout)["jobs"] == {"bull:mails": {"waiting": 3}}, result.stderr
        write(deployed, *add_jobs("other", 1))
        run_restore_test(deployed)
        assert segments.last_restore_test(store).differences == ()

        deployed.kubectl("scale", "statefulset", "redis", "--replicas=0")
        deployed.kubectl("delete", "pvc", "--all")
        deployed.kubectl("scale", "statefulset", "redis", "--replicas=3")
        cluster.wait_ready(deployed.namespace, *PODS)
        assert count_waiting(deployed) == [3, 1]
        write(deployed, *add_jobs("other", 2))
