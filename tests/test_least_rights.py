"""Tests that the ACL permissions in docs/security.md are sufficient."""

import json
import os
import re

import pytest

from sturdis.model.replies import decode_strings
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server
from tests.support.watching import build_waiting_queue
from tests.targets import STORED, TargetEnv
from tests.tiers import ROOT

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path, "--repl-diskless-sync-delay", "0") as started:
        result = (
            "XADD",
            "bull:mails:events",
            "*",
            "event",
            "completed",
            "returnvalue",
            "x" * 10**6,
        )
        of_bull = [
            *build_waiting_queue("legacy", 3),
            ("DEL", "bull:legacy:meta", "bull:legacy:events", "bull:legacy:marker"),
        ]
        started.call_all(
            [*build_waiting_queue("mails", 3), *[result] * 10, ("SELECT", 1), *of_bull]
        )
        yield started


def create_user_url(server, *rules):
    assert server.call("ACL", "SETUSER", "reader", "reset", "on", ">secret", *rules) == b"OK"
    return f"redis://reader:secret@{LOOPBACK}:{server.port}"


def read_documented_rules(purpose):
    row = re.search(rf"\| {purpose} \| `(.*)` \|", (ROOT / "docs/security.md").read_text())
    return row[1].replace("\\|", "|").split()


def list_acl_denials(server):
    return [
        decode_strings(entry)[decode_strings(entry).index("object") + 1]
        for entry in server.call("ACL", "LOG", 99)
    ]


def run_doctor(url):
    result = json.loads(sturdis("doctor", url, "--json").stdout)
    return {(finding["id"], finding["queue"]) for finding in result["findings"]}, result["unseen"]


@pytest.mark.slow
def test_doctor_and_watch_see_all_with_the_documented_permissions(server):
    with_all_rights = run_doctor(create_user_url(server, "~*", "&*", "+@all"))
    url = create_user_url(server, *read_documented_rules("`doctor` and `watch`"))
    assert run_doctor(url) == with_all_rights
    assert sturdis("watch", url, "--once").returncode == 0
    assert list_acl_denials(server) == []


@pytest.mark.parametrize(
    ("purpose", "words"),
    [("Backup in export mode", ["--exports"]), ("Backup in replication mode", [])],
)
def test_backup_with_the_documented_permissions_undoes_a_flush(server, purpose, words, home):
    target_env = TargetEnv(
        [create_user_url(server, *read_documented_rules(purpose))], {}, os.environ, home
    )
    with target_env.started("archive run", "store", *words) as notices:
        outcome = next(notice for notice in notices if notice["event"] in STORED)
        assert (outcome["event"] == "archive-exported") == bool(words)
        assert sturdis("archive", "test", *target_env.words, "store").returncode == 0
        assert list_acl_denials(server) == []
        server.call("FLUSHALL")
        into = f"redis://{LOOPBACK}:{server.port}"
        result = sturdis("restore", "store", "--all-queues", "--into", into, "--yes", "--no-pause")
    lengths = server.call_all(
        [("LLEN", "bull:mails:wait"), ("SELECT", 1), ("LLEN", "bull:legacy:wait")]
    )
    assert lengths == (3, b"OK", 3), result.stderr


@pytest.mark.slow
def test_own_acl_denials_are_not_reported_as_findings(server):
    url = create_user_url(server, "~*", "+@all", "-@scripting", "-xread", "-bzpopmin", "-client")
    for args in (("watch", "--once"), ("verify", "--write"), ("queues", "pause", "mails")):
        sturdis(*args, "--target", url)
    assert {"xread", "evalsha"} <= {*list_acl_denials(server)}
    assert ("clients.denied", None) not in run_doctor(f"redis://{LOOPBACK}:{server.port}")[0]
