"""With Sentinel, one damaged member never causes data loss on the other members."""

import json
import os
import re
import shlex
import shutil
import signal
import socket
import sys
from pathlib import Path

import pytest

from sturdis.access.local import binaries, replication_position
from sturdis.deploy.up.sentinel.cold_start import ElectedData
from sturdis.errors import AccessError
from sturdis.model.address import Address
from tests.documents import ROOT
from tests.promises import jobs
from tests.support import damaged
from tests.support.examining import advised_commands
from tests.support.running import error_code, extract_commands, sturdis, write_executable
from tests.support.sentinels import deployment, shell
from tests.support.servers import LOOPBACK, wait_until

pytestmark = pytest.mark.tier("embedded")

KEYS = 30


def fill(deployed, numbers):
    for number in numbers:
        key = f"job-{number:02}"
        wait_until(lambda key=key: deployed.call("SET", key, "v") == "OK", "a replica follows")


def find_last_increment(data, server):
    return max((data / server / "appendonlydir").glob("*.incr.aof"))


def corrupt(file):
    file.write_bytes(file.read_bytes().replace(b"*3\r\n$3\r\nSET\r\n$6\r\njob-20", b"?" * 23))


@pytest.fixture
def data(tmp_path):
    """A stopped deployment whose servers all have the same keys; `older` has the first ten."""
    with deployment(tmp_path / "data", "--server", "embedded") as deployed:
        fill(deployed, range(10))
        shutil.copytree(deployed.data / "server-1/appendonlydir", tmp_path / "older")
        fill(deployed, range(10, KEYS))
    return tmp_path / "data"


def put_older_back(data):
    shutil.rmtree(data / "server-1/appendonlydir")
    (data.parent / "older").rename(data / "server-1/appendonlydir")


def leave_only_a_snapshot(data):
    """As on a server that was once a replica, whose append-only file is then removed."""
    shutil.rmtree(data / "server-1/appendonlydir")
    shutil.copy(max(data.glob("server-2/appendonlydir/*.base.rdb")), data / "server-1/dump.rdb")


def drop_last_writes(data):
    file = find_last_increment(data, "server-1")
    os.truncate(file, file.read_bytes().index(b"job-28"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("harm", "copies"),
    [
        (drop_last_writes, []),
        (put_older_back, []),
        (leave_only_a_snapshot, ["server-1"]),
        (lambda data: corrupt(find_last_increment(data, "server-1")), ["server-1"]),
    ],
    ids=["cut", "backup", "wiped", "damaged"],
)
def test_stale_master_does_not_overwrite_its_replicas(data, harm, copies):
    harm(data)
    with deployment(data) as restarted:
        assert restarted.call("DBSIZE") == str(KEYS)
        (elected,) = (event for event in restarted.up.before if event["event"] == "elected")
        assert elected["master"] != "server-1"
        (status,) = json.loads(sturdis("status", "--json").stdout)
    assert {path.split("/")[-3] for path in status["kept"]} >= set(copies)
    assert not list(data.glob("server-[23]/kept")), "a copy of data that the master has"


@pytest.mark.slow
@pytest.mark.parametrize(
    "harm",
    [
        "rm -r appendonlydir",
        "truncate -s -300 appendonlydir/*.incr.aof",
        "rm -r appendonlydir; mv ../../older appendonlydir",
    ],
    ids=["wiped", "cut", "backup"],
)
def test_replicas_do_not_sync_from_a_master_changed_after_election(data, tmp_path, harm):
    once = tmp_path / "once"
    once.touch()
    hook = f'case "$1" in */server-1/*) if rm {once}; then {harm}; fi ;; esac'
    server = write_executable(tmp_path / "server", f'{hook}\nexec {binaries.find_embedded()} "$@"')
    with deployment(data, "--server", server) as restarted:
        assert restarted.call("DBSIZE") == str(KEYS)
        (elected,) = (event for event in restarted.up.before if event["event"] == "elected")
        assert (
            elected["why"] == "server-1 was elected master, but started without the expected data"
        )


@pytest.mark.slow
def test_replaced_base_invalidates_the_election(data):
    folder = data / "server-1"
    elected = ElectedData(
        replication_position.read(folder), replication_position.fingerprint_closed_files(folder)
    )
    assert elected.is_in(folder)
    (base,) = folder.glob("appendonlydir/*.base.rdb")
    shutil.copy(max(data.glob("server-2/appendonlydir/*.base.rdb")), base)
    assert not elected.is_in(folder)


@pytest.mark.slow
def test_ambiguous_election_requires_manual_promotion(data):
    corrupt(find_last_increment(data, "server-1"))
    shutil.rmtree(data / "server-2")
    os.truncate(file := find_last_increment(data, "server-3"), file.read_bytes().index(b"job-25"))
    before = [damaged.read_files(path) for path in data.glob("server-?/appendonlydir")]
    result = sturdis("up", "--spec", str(data.with_suffix(".yaml")), "--data", str(data))
    assert error_code(result) == "data.undecided"
    assert [damaged.read_files(path) for path in data.glob("server-?/appendonlydir")] == before
    (finding,) = json.loads(sturdis("doctor", "--json", "--data", f"{data}/server-1").stdout)[
        "findings"
    ]
    assert all(
        f"server-{state}" in finding["seen"] for state in ("1: damaged", "2: empty", "3: whole")
    )
    advised = shlex.split(extract_commands(finding["do"])[0])
    assert advised[:4] == ["sturdis", "up", "--data", str(data)]
    with deployment(data, *advised[4:]) as chosen:
        assert chosen.call("DBSIZE") == "25"
    assert b"job-29" in b"".join(map(type(data).read_bytes, data.glob("server-1/kept/*/*/*.aof")))


def run_doctor(data):
    findings = json.loads(sturdis("doctor", "--json", "--data", str(data)).stdout)["findings"]
    return {finding["id"]: finding for finding in findings}


def put_back_as_the_manual_says(copy, folder):
    lines = re.findall(r"(?m)^sturdis .*copy\.jsonl.*", (ROOT / "docs/repair.md").read_text())
    script = "\n".join(lines).replace("COPY", str(copy)).replace("--dry-run", "--yes")
    result = shell(f"set -e; cd {folder}; PATH={Path(sys.executable).parent}:$PATH\n{script}")
    assert result.returncode == 0, result.stderr


@pytest.mark.slow
def test_files_of_another_deployment_do_not_win_election(data, tmp_path):
    with deployment(tmp_path / "other", "--server", "embedded") as other:
        fill(other, [99])
        jobs.add(f"redis://:{other.password}@{LOOPBACK}:{other.master.port}")
    shutil.rmtree(data / "server-1/appendonlydir")
    shutil.copytree(other.data / "server-1/appendonlydir", data / "server-1/appendonlydir")
    assert list(run_doctor(data)) == ["member.foreign"]
    with deployment(data) as restarted:
        assert restarted.call("DBSIZE") == str(KEYS)
        (copy,) = data.glob("server-1/kept/*")
        put_back_as_the_manual_says(copy, tmp_path)
        assert restarted.call("ZCARD", f"bull:{jobs.QUEUE}:failed") == "2"


def is_rewriting(deployed, member):
    persistence = deployed.info("persistence", member)
    return "1" in (persistence["aof_rewrite_scheduled"], persistence["aof_rewrite_in_progress"])


@pytest.mark.slow
def test_reports_missing_files_of_stopped_and_running_members(data):
    shutil.rmtree(data / "server-1/appendonlydir")
    shutil.rmtree(data / "server-2")
    assert "server-1 and server-2" in json.dumps(run_doctor(data)["member.empty"])
    with deployment(data) as restarted:
        (elected,) = (event for event in restarted.up.before if event["event"] == "elected")
        assert "no other server has data" in json.dumps(elected)
        shutil.rmtree(data / "server-3/appendonlydir")
        advised = shlex.split(advised_commands(run_doctor(data)["member.unsaved"]["do"])[0])
        assert sturdis(*advised[1:]).returncode == 0
        port = json.loads((data / "sentinel.json").read_text())["servers"][2]
        member = restarted.with_password(Address(LOOPBACK, port))
        wait_until(lambda: not is_rewriting(restarted, member), "the files are written again")
        assert "member.unsaved" not in run_doctor(data)


@pytest.mark.slow
def test_failed_members_are_reported_and_join_later(data):
    port = json.loads((data / "sentinel.json").read_text())["servers"][0]
    (data / "sentinel-2/sentinel.conf").write_text("")
    stranger = socket.create_server((LOOPBACK, port))
    with stranger, deployment(data) as restarted:
        (failed,) = (event for event in restarted.up.before if event["event"] == "failed")
        assert failed["member"] == "server-1"
        assert failed["code"] == "port.taken"
        assert restarted.call("DBSIZE") == str(KEYS)
        assert json.loads(sturdis("status", "--json").stdout)[0]["stopped"] == ["server-1"]
        with pytest.raises(AccessError):
            restarted.call("PING", at=restarted.sentinels.addresses[1])
        stranger.close()
        assert restarted.up.next_event("serving")["member"] == "server-1"
        first = restarted.with_password(Address(LOOPBACK, port))
        pid = int(restarted.info("server", first)["process_id"])
        shutil.rmtree(data / "server-1")
        os.kill(pid, signal.SIGKILL)
        restarted.up.next_event("serving")
        wait_until(
            lambda: restarted.call("DBSIZE", at=first) == str(KEYS), "it has copied the master"
        )


@pytest.mark.slow
def test_stale_running_replica_loses_to_restarted_servers(tmp_path):
    with deployment(tmp_path / "data", "--server", "embedded") as deployed:
        ports = json.loads((deployed.data / "sentinel.json").read_text())["servers"]
        servers = [deployed.with_password(Address(LOOPBACK, port)) for port in ports]
        pids = [int(deployed.info("server", address)["process_id"]) for address in servers]
        deployed.call("CONFIG", "SET", "masterauth", "wrong", at=servers[2])
        deployed.call("CLIENT", "KILL", "TYPE", "master", at=servers[2])
        stamps = deployed.info("commandstats")["cmdstat_function|load"]
        fill(deployed, range(KEYS))
        wait_until(
            lambda: deployed.info("commandstats")["cmdstat_function|load"] != stamps, "a stamp"
        )
        deployed.wait_for_replicas(1)
        for pid in pids[1::-1]:
            os.kill(pid, signal.SIGKILL)
        deployed.wait_for_promotion()
        assert deployed.call("DBSIZE") == str(KEYS)
