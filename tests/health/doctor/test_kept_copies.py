"""`doctor --copies` removes a kept copy only if the master has all of it."""

import json
import shlex
import shutil

import pytest

from sturdis.access.local import binaries
from sturdis.access.temp_server import run_temporary_server
from sturdis.health.doctor.diagnosis import Diagnoses
from sturdis.health.doctor.fixes import copies
from sturdis.health.doctor.pod_members import PodMember, add_member_findings
from sturdis.model.aof.election import MemberDataState
from sturdis.model.commands import Commands
from tests.support.examining import advised_commands
from tests.support.running import sturdis
from tests.support.sentinels import deployment

pytestmark = pytest.mark.tier("embedded")


def build_job_commands(number):
    fields = ("name", "a", "data", "{}", "opts", "{}", "timestamp", 1)
    return [
        ("HSET", f"bull:mails:{number}", *fields),
        ("LPUSH", "bull:mails:wait", number),
        ("SET", "bull:mails:id", number),
    ]


SHARED = [
    ("HSET", "bull:mails:meta", "version", "bullmq:5.0.0"),
    *build_job_commands(1),
    ("SET", "text", "a"),
    ("SADD", "set", "a"),
    ("ZADD", "zset", 1.5, "a"),
    ("RPUSH", "list", "a"),
]
MOVED_ON = [
    build_job_commands(4)[0],  # in no state, so that no worker takes it
    *build_job_commands(3),
    ("LREM", "bull:mails:wait", 0, 1),
    ("ZADD", "bull:mails:completed", 5, 1),
    ("HSET", "bull:mails:1", "finishedOn", 5),
    ("SADD", "set", "b"),
    ("RPUSH", "list", "b"),
]


def run_server(folder):
    folder.mkdir(parents=True)
    return run_temporary_server(
        binaries.find_embedded(), folder, ("--appendonly", "yes", "--save", "")
    )


def write_copy(folder, more=()):
    with run_server(folder) as (conn, _address):
        conn.call_all([*SHARED, *more])
    (folder / "log").unlink()
    return folder


def compare_copy(copy, folder):
    (folder / "work").mkdir()
    with run_server(folder / "master") as (master, _address):
        master.call_all([*SHARED, *MOVED_ON])
        return copies.compare_copy(copy, master, folder / "work")


def test_copy_is_redundant_when_the_master_is_ahead(tmp_path):
    copy = write_copy(tmp_path / "copy")
    assert compare_copy(copy, tmp_path) == copies.CopyComparison(copy, [], [])


def test_finds_jobs_and_values_only_in_the_copy(tmp_path):
    more = [
        *build_job_commands(2), *build_job_commands(4), ("HSET", "bull:mails:1", "progress", 5),
        ("RPUSH", "bull:mails:1:logs", "a"),
        ("SET", "text", "b"), ("SADD", "set", "c"), ("ZADD", "zset", 2, "a"),
        ("RPUSH", "list", "c"), ("XADD", "stream", "*", "a", "b"), ("SET", "session", 1, "EX", 999),
        ("SELECT", 1), ("SADD", "set", "a"),
    ]  # fmt: skip
    comparison = compare_copy(write_copy(tmp_path / "copy", more), tmp_path)
    assert {entry.id: entry.state for entry in comparison.jobs} == {"2": "waiting", "4": "waiting"}
    assert b" ".join(sorted(comparison.keys)) == (
        b"bull:mails:1 bull:mails:1:logs bull:mails:2 list session set set stream text zset"
    )


@pytest.mark.parametrize(
    ("name", "why"),
    [("dump.rdb", "dump.rdb was not compared"), ("appendonlydir/*.incr.aof", "can load the copy")],
)
def test_partly_read_copy_is_not_redundant(name, why, tmp_path):
    copy = write_copy(tmp_path / "copy")
    with next(copy.glob(name), copy / name).open("ab") as file:
        file.write(b"*3\r\n$3\r\nSET\r\n")
    comparison = compare_copy(copy, tmp_path)
    assert why in comparison.unknown
    assert not comparison.is_redundant


@pytest.mark.parametrize(
    ("third", "title"),
    [
        (PodMember(MemberDataState("damaged"), "waiting"), "no server is the master"),
        (PodMember(MemberDataState("unseen")), "no server that responds is the master"),
    ],
)
def test_does_not_rule_out_unresponsive_pod_as_master(third, title):
    replica = PodMember(MemberDataState("whole"), "slave")
    pods = {"redis-0": replica, "redis-1": replica, "redis-2": third}
    (finding,) = add_member_findings(Diagnoses("", (), ()), pods, Commands()).found
    assert finding.title == title


def test_copy_of_a_pod_is_fetched_and_compared_as_advised():
    pod = PodMember(MemberDataState("unseen"), "master", ["/data/kept/7"], "redis")
    commands = Commands(context="prod", namespace="jobs", spec_namespace="jobs")
    (note,) = add_member_findings(Diagnoses("", (), ()), {"redis-1": pod}, commands).notes
    (command,) = advised_commands(note)
    assert command == (
        "kubectl --context prod -n jobs cp -c redis redis-1:/data/kept/7 redis-1-copy-7 && "
        "sturdis doctor --context prod --copies redis-1-copy-7"
    )


@pytest.mark.slow
def test_only_redundant_copies_of_the_running_deployment_are_removed(tmp_path):
    data = tmp_path / "data"
    fetched = write_copy(tmp_path / "fetched")

    def doctor(folder, *args):
        result = sturdis("doctor", "--copies", str(folder), *args)
        return result.returncode, result.stdout

    with deployment(data, "--server", "embedded") as deployed:
        for command in SHARED:
            deployed.call(*command)
        same = shutil.copytree(fetched, data / "server-2/kept/1")
        more = write_copy(data / "server-3/kept/1", build_job_commands(2))
        notes = json.loads(sturdis("doctor", "--json").stdout)["notes"]
        (advice,) = (shlex.split(*advised_commands(note)) for note in notes if "--copies" in note)
        result = sturdis(*advice[1:], "--dry-run", "--yes")
        status = result.returncode
        printed = result.stdout
        assert status == 1
        assert same.exists() is True
        assert "has 1 job that the master does not have" in " ".join(printed.split())
        assert ["bull:mails", "2", "waiting"] in map(str.split, printed.splitlines())
        assert "This copy will not be deleted" in printed
        assert doctor(fetched, "--yes")[0] == 0
        assert fetched.exists() is True
        status, printed = doctor(data, "--yes", "--json")
    assert [entry["removed"] for entry in json.loads(printed)["copies"]] == [True, False]
    assert status == 1
    assert [*same.parent.iterdir()] == []
    assert more.exists() is True
