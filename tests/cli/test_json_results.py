"""A command's JSON has the same fields on empty, dry-run and damaged input as on normal input."""

import json
import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.backup_sites import ExportsEnv, StreamEnv
from tests.support.running import run_local_server, sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]

CHANGES = {
    # The exit codes of a dry run, the change, and both again with nothing left to do.
    "queues repair URL": (1, 0, 0, 0),
    "queues clean URL": (0, 0, 0, 0),
    "queues retry URL mails": (0, 0, 0, 0),
    "queues promote URL mails": (0, 0, 0, 0),
    "queues remove URL mails --state waiting": (0, 0, 0, 0),
    "queues restore URL saved": (0, 0, 0, 0),
    "doctor URL --append-only": (0, 0, 0, 0),
    "doctor URL --heal": (0, 0, 0, 0),
    "doctor URL --free-memory": (0, 0, 0, 0),
    "render --as compose -o .": (1, 0, 0, 0),
    "migrate --copy --from URL --to OTHER": (0, 0, 0, 0),
}

SERVER_READS = {
    # The exit codes for an empty server, one with jobs, and one with a damaged queue.
    "queues URL": (0, 0, 0),
    "queues check URL": (0, 0, 1),
    "queues find URL": (0, 0, 0),
    "queues memory URL": (0, 0, 0),
    "queues export URL --output NEW": (0, 0, 0),
    "queues resume URL --restored": (0, 0, 0),
    "verify URL": (1, 1, 1),
    "connect URL": (0, 0, 0),
    "doctor URL": (1, 1, 1),
    "probe URL mails --seconds 1": (0, 1, 1),
    "advise URL --seconds 1": (0, 0, 0),
}

BACKUP_READS = {
    # The exit codes for an intact backup, and for a damaged one.
    "archive status URL store": (0, 1),
    "archive list store": (0, 0),
    "archive verify store": (0, 1),
    "archive prune store --keep 1d --dry-run": (0, 0),
}

UNREADABLE_CODES = ("archive.damaged", "archive.moment", "archive.none")

LOSS_SEARCHES = (
    "restore",
    "restore --dry-run",
    "restore store --into URL --dry-run",
    "restore --loss all --yes",
    "restore --loss abc123 --yes",
    "restore --queue mails --yes",
    "restore --all-queues --dry-run",
    "archive missing",
    "archive accept",
    "archive accept --loss all",
)


@pytest.fixture
def site(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", StreamEnv)(tmp_path, stack)


def run(site, typed, env=None):
    """Return a command's exit code and JSON."""
    names = {"URL": site.url, "NEW": f"new{len([*site.folder.iterdir()])}"}
    words = [names.get(word, word) for word in typed.split()]
    result = sturdis(*words, "--json", cwd=site.folder, env=env)
    values = json.loads(result.stdout)
    if "error" in values:
        assert {*values["error"]} == {"code", "what", "why", "do", "exit"}
    return result.returncode, values


def assert_same_fields(results, codes):
    assert tuple(code for code, _values in results) == codes, results
    entries = [
        entry
        for _code, values in results
        for entry in (values if isinstance(values, list) else [values])
    ]
    for entry in entries:
        assert {*entry} == {*entries[0]}


def assert_consistent_change(site, typed, codes):
    results = [run(site, f"{typed} {flag}") for flag in ("--dry-run", "--yes") * 2]
    assert_same_fields(results, codes)
    assert [values["dry_run"] for _code, values in results] == [True, False] * 2


def add_jobs(site):
    site.plant("mails", 3)
    site.server.call("HSET", "bull:mails:meta", "version", "bullmq:5.56.0")
    for state, score in (("completed", 2), ("failed", 2), ("delayed", 2**53)):
        fields = ("name", "job", "data", "{}", "opts", "{}", "timestamp", 1)
        site.server.call("HSET", f"bull:mails:is-{state}", *fields)
        site.server.call("ZADD", f"bull:mails:{state}", score, f"is-{state}")


def damage_queue(site):
    site.server.call("LPUSH", "bull:mails:wait", "gone")


def delete_snapshots(site):
    files = [path for path in Path(site.address).rglob("*") if path.is_file()]
    snapshots = [path for path in files if ".rdb" in path.name or ".jsonl" in path.name]
    assert snapshots, files
    for path in snapshots:
        path.unlink()


@pytest.mark.parametrize("typed", CHANGES)
def test_change_has_the_same_fields_if_nothing_changes(site, typed):
    add_jobs(site)
    if "repair" in typed:
        damage_queue(site)
    if "saved" in typed:
        run(site, "queues export URL --output saved")
        site.server.call("FLUSHALL")
    with start_server(site.folder / "other") as other:
        command = typed.replace("OTHER", f"redis://{LOOPBACK}:{other.port}")
        assert_consistent_change(site, command, CHANGES[typed])


@pytest.mark.parametrize("typed", SERVER_READS)
def test_read_has_the_same_fields_for_an_empty_or_damaged_server(site, typed):
    results = [run(site, typed)]
    for change in (add_jobs, damage_queue):
        change(site)
        results.append(run(site, typed))
    assert_same_fields(results, SERVER_READS[typed])


def test_copy_and_repair_have_the_same_fields_for_intact_and_damaged_files(site):
    run(site, "doctor URL --append-only --yes")
    empty = run(site, "copy URL NEW")
    add_jobs(site)
    assert_same_fields([empty, run(site, "copy URL data")], (0, 0))
    (file,) = site.folder.glob("data/*/*.incr.aof")
    write = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nb\r\n"
    file.write_bytes(write + b"damage\r\n" + write)
    assert_consistent_change(site, "repair data", (0, 0, 0, 0))
    assert_consistent_change(site, "repair data --undo", (0, 0, 0, 0))


@pytest.mark.parametrize("site", [StreamEnv, ExportsEnv], indirect=True)
def test_restore_has_the_same_fields_if_nothing_is_lost(site):
    for queue in ("mails", "orders", "reports"):
        with site.backed_up():
            site.plant(queue, 3)
            site.server.call("HSET", f"bull:{queue}:meta", "version", "bullmq:5.56.0")
        site.server.call("FLUSHALL")
        if queue == "mails":
            with site.backed_up():
                assert_consistent_change(site, "restore store --into URL --queue mails", (0,) * 4)
    with site.backed_up():
        assert_consistent_change(site, "restore store --into URL --loss all", (0, 0, 0, 0))


@pytest.mark.parametrize("site", [StreamEnv, ExportsEnv], indirect=True)
def test_unreadable_backup_is_never_reported_as_having_no_losses(site):
    with site.backed_up():
        add_jobs(site)
    with site.backed_up():
        intact = {typed: run(site, typed) for typed in BACKUP_READS}
    delete_snapshots(site)
    env = os.environ | {"REDIS_URL": site.url, "STURDIS_BACKUP": site.address}
    for typed in LOSS_SEARCHES:
        code, values = run(site, typed, env)
        assert code, (typed, values)
        assert values["error"]["code"] in UNREADABLE_CODES, (typed, values)
    for typed, codes in BACKUP_READS.items():
        assert_same_fields([intact[typed], run(site, typed)], codes)


def test_planned_restart_has_the_fields_of_a_report(site):
    with run_local_server("--data", str(site.folder / "data")) as local:
        report = run(site, f"verify {local.url}")
        plan = run(site, f"verify {local.url} --restart --dry-run")
    assert_same_fields([report, plan], (0, 0))
    assert plan[1]["dry_run"]
    assert plan[1]["plan"]
