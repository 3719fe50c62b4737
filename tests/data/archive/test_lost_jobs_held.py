"""Lost jobs raise an alert and are not pruned until restored or acknowledged."""

import json
import os
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.notices import DataLossDetected
from sturdis.data.archive.records import segments
from sturdis.data.archive.stream.loss import snapshot_keys
from sturdis.data.archive.stream.prune import remove_expired
from tests.support.backup_sites import (
    HOUR_MS,
    ExportsEnv,
    StreamEnv,
    build_add_script,
    build_finish_script,
)
from tests.support.running import error_code, run_printed_command, sturdis
from tests.support.servers import wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture(params=[StreamEnv, ExportsEnv])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


only_stream = pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
only_exports = pytest.mark.parametrize("backup_env", [ExportsEnv], indirect=True)


@pytest.mark.slow
def test_advised_restore_clears_the_alert_even_after_jobs_ran(backup_env):
    with backup_env.backed_up():
        backup_env.app(
            build_add_script("mails", 30) + build_add_script("small", 1) + "await fill('mixed');"
        )
    mixed = backup_env.unfinished("mixed")
    backup_env.restart()
    backup_env.app(
        build_add_script("mails", 40) + build_add_script("other", 100)
    )  # with the same ids, and more keys than before
    with backup_env.backed_up():
        (problem,) = backup_env.status()["problems"]
        assert f"--into {backup_env.url} --loss " in problem
        doctor = json.loads(
            sturdis("doctor", backup_env.url, "--archive", backup_env.address, "--json").stdout
        )
        (advice,) = (finding["do"] for finding in doctor["findings"] if finding["id"] == "archive")
        assert re.findall(r"sturdis .*", advice) == re.findall(r"sturdis .*", problem)
        backup_env.follow_advice(problem)
        assert [backup_env.unfinished(name) for name in ("mails", "small", "mixed")] == [
            70,
            1,
            mixed,
        ]
        backup_env.app(build_finish_script("mails", 70) + build_finish_script("small", 1))
        assert backup_env.status()["problems"] == []
    assert backup_env.losses() == []
    assert backup_env.prune() == 0


@pytest.mark.slow
def test_tracks_each_queue_and_loss_separately(backup_env):
    with backup_env.backed_up():
        backup_env.plant("large", 300)
        backup_env.plant("small", 2)
        backup_env.plant("spam", 50)
    backup_env.restart()
    with backup_env.backed_up():
        backup_env.plant("small", 400)
    backup_env.restart()
    with backup_env.backed_up():
        backup_env.plant("other", 1000)
    assert backup_env.prune()
    assert backup_env.losses() == [
        ({"large": 300, "small": 2, "spam": 50}, False),
        ({"small": 400}, False),
    ]

    result = sturdis("archive", "accept", backup_env.address, "--queue", "spam", "--queue", "typo")
    assert error_code(result) == "usage"
    assert "spam" in backup_env.losses()[0][0]
    backup_env.accept("--queue", "spam")
    with backup_env.backed_up():
        status = backup_env.status()
        _first, second = status["problems"]
        backup_env.follow_advice(second)
        point = status["open_losses"][0]["to"]
        only_large = f"--queue large --into {backup_env.url} --to {point} --only"
        backup_env.follow_advice(f"sturdis restore {backup_env.address} {only_large}")
    assert [backup_env.unfinished(name) for name in ("large", "small", "spam")] == [300, 400, 0]
    assert backup_env.prune()
    assert backup_env.losses() == [({"small": 2}, False)]
    backup_env.accept()
    assert backup_env.losses() == []
    assert backup_env.prune() == 0


def test_advice_to_accept_one_loss_keeps_the_other(backup_env):
    for name, jobs in (("orders", 100), ("scratch", 5)):
        with backup_env.backed_up():
            backup_env.plant(name, jobs)
        backup_env.restart()
    with backup_env.backed_up():
        backup_env.plant("other", 1000)
        _orders, scratch = backup_env.status()["problems"]
    assert error_code(sturdis("archive", "accept", backup_env.address, "--to", "14:02")) == "usage"
    run_printed_command(re.search(r"sturdis archive accept .*", scratch)[0])
    assert backup_env.prune()
    assert backup_env.losses() == [({"orders": 100}, False)]


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bullmq", "bull"])
def test_restart_with_older_data_is_a_loss_but_same_data_is_not(backup_env, package):
    delayed = f"{{ delay: {HOUR_MS} }}"
    with backup_env.backed_up():
        backup_env.app(build_add_script("large", 60) + build_add_script("mails", 5), package)
    backup_env.restart(backup_env.save())
    backup_env.app(
        build_finish_script("large", 20)
        + build_finish_script("mails", 5)
        + build_add_script("mails", 2),
        package,
    )  # unseen
    older = backup_env.save()
    with backup_env.backed_up():
        backup_env.app(build_add_script("small", 3, delayed), package)
    assert backup_env.losses() == []

    backup_env.restart(older)
    backup_env.app(build_finish_script("large", 5) + build_add_script("small", 9, delayed), package)
    with backup_env.backed_up():
        pass
    assert backup_env.prune()
    # In Bull, newer survivors show that the five missing jobs ran after the rollback.
    assert backup_env.losses() == [({"small": 3}, False)]


@pytest.mark.slow
def test_jobs_that_a_rollback_has_kept_or_run_are_not_missing(backup_env):
    backup_env.app(build_add_script("mails", 10))
    older = backup_env.save()
    with backup_env.backed_up():
        backup_env.app(build_add_script("mails", 4))
    backup_env.restart(older)
    backup_env.app(build_finish_script("mails", 3))
    with backup_env.backed_up():
        assert backup_env.losses() == [({"mails": 4}, False)]
        backup_env.follow_advice(backup_env.status()["problems"][0])
        waiting = backup_env.server.call("LRANGE", "bull:mails:wait", 0, -1)
        waiting += backup_env.server.call("LRANGE", "bull:mails:paused", 0, -1)
        assert sorted(map(int, waiting)) == [*range(4, 15)]
        assert backup_env.status()["problems"] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flush", "lost"), [("FLUSHDB", {"small": 2}), ("flushall", {"large": 100, "small": 2})]
)
def test_flush_is_a_loss(backup_env, flush, lost):
    with backup_env.backed_up():
        backup_env.plant("large", 100)
        backup_env.plant("small", 2, db=3)
    with backup_env.backed_up():
        backup_env.server.call_all([("SELECT", 3), (flush,)])
        backup_env.plant("small", 200, db=3)
        if isinstance(backup_env, StreamEnv):
            assert flush.upper() in backup_env.archiver.next(DataLossDetected).what
            assert not backup_env.archiver.is_healthy
    assert backup_env.prune()
    assert backup_env.losses() == [(lost, False)]
    with backup_env.backed_up():
        backup_env.follow_advice(backup_env.status()["problems"][0])
        assert backup_env.unfinished("small", db=3) == 202
        if isinstance(backup_env, StreamEnv):
            wait_until(lambda: backup_env.archiver.is_healthy, "the archiver has seen the jobs")
    assert backup_env.unfinished("large") == 100
    assert backup_env.losses() == []


@pytest.mark.slow
@only_stream
def test_reports_only_real_losses_with_an_event_stream_too_large_to_load(backup_env):
    backup_env.plant("mails", 5)
    backup_env.plant("reports", 2)
    event = ("XADD", "bull:reports:events", "*", "event", "progress", "data")
    backup_env.server.call(*event, os.urandom(snapshot_keys.MAX_KEY_BYTES + (8 << 20)))
    with backup_env.backed_up():
        backup_env.plant("reports", 1)
    backup_env.server.call("DEBUG", "CHANGE-REPL-ID")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    assert backup_env.losses() == [({"mails": 5, "reports": 3}, False)]


@only_stream
def test_reports_deleted_jobs_of_an_idle_queue_with_a_custom_prefix(backup_env):
    backup_env.plant("mails", 5, prefix="shop")
    with backup_env.backed_up():
        backup_env.server.call_all([("DEL", f"shop:mails:{job}") for job in (1, 2, 3)])
        backup_env.catch_up()
        backup_env.archiver.next(DataLossDetected)
    assert backup_env.losses() == [({"mails": 3}, False)]
    with backup_env.backed_up():
        backup_env.follow_advice(backup_env.status()["problems"][0])
    assert backup_env.losses() == []


@only_stream
def test_keeps_the_snapshot_from_before_a_flush(backup_env):
    with backup_env.backed_up():
        backup_env.plant("mails", 5)
        backup_env.server.call("FLUSHALL")
    (chain,) = segments.load_chains(backup_env.store)
    assert sturdis("archive", "snapshot", backup_env.address).returncode == 0
    assert remove_expired(backup_env.store, clock.now_ms() + HOUR_MS, print).held_by
    assert segments.load_chains(backup_env.store)[0].snapshots[0] == chain.snapshots[0]


@only_stream
def test_full_restore_clears_the_alert(backup_env):
    with backup_env.backed_up():
        backup_env.plant("mails", 5)
        backup_env.server.call("FLUSHALL")
        backup_env.plant("newer", 3)
        backup_env.archiver.next(DataLossDetected)
        options = ("--to", "before:flushall", "--into", backup_env.url, "--replace", "--yes")
        result = sturdis("restore", backup_env.address, *options)
        assert result.returncode == 0, result.stderr
    assert backup_env.unfinished("mails") == 5
    assert backup_env.losses() == []


@pytest.mark.slow
@only_stream
def test_bull_jobs_that_may_have_run_are_kept_without_alert(backup_env):
    with backup_env.backed_up():
        backup_env.app(build_add_script("mails", 3), "bull")
    backup_env.restart(backup_env.save())
    backup_env.app(build_finish_script("mails", 3), "bull")
    with backup_env.backed_up():
        result = sturdis("archive", "status", backup_env.url, backup_env.address)
    assert result.returncode == 0
    assert "\nPossible losses" in result.stdout
    assert backup_env.prune() == 1
    assert backup_env.losses() == [({"mails": 3}, True)]
    backup_env.accept()
    assert backup_env.prune() == 0


@only_exports
def test_deleting_one_queue_is_a_loss(backup_env):
    with backup_env.backed_up():
        backup_env.plant("large", 100)
        backup_env.plant("small", 2)
    backup_env.server.call("DEL", *backup_env.server.call("KEYS", "bull:small:*"))
    assert backup_env.prune() == 1
    assert backup_env.losses() == [({"small": 2}, False)]
    assert "an obliterate" in backup_env.status()["problems"][0]


@pytest.mark.slow
@only_stream
@pytest.mark.parametrize(("added", "left"), [(100, [({"mails": 50}, False)]), (0, [])])
def test_loss_auto_accepted_by_an_earlier_version_still_counts(backup_env, added, left):
    """Older versions wrote the same marker for manual and automatic acknowledgments."""
    backup_env.plant("mails", 50)
    with backup_env.backed_up():
        pass
    backup_env.restart()
    with backup_env.backed_up():
        backup_env.plant("other", added)

        def archived_keys():
            backup_env.server.call("INCR", "tick")
            end = segments.read_chain_end(
                backup_env.store, segments.load_chains(backup_env.store)[-1]
            )[0]
            return getattr(end, "keys", 0) or 0  # unset until the archiver has counted them

        wait_until(lambda: archived_keys() >= added, "a key count")
    backup_env.store.remove(layout.LOST_JOBS_FILENAME)
    assert backup_env.losses() == [({"mails": 50}, False)]
    backup_env.store.create(
        f"{segments.load_chains(backup_env.store)[-1].name}/{layout.ACCEPTED_MARKER}", b""
    )
    assert backup_env.losses() == left
    assert bool(backup_env.prune()) == bool(left)


@only_stream
def test_rebuilds_damaged_loss_record(backup_env):
    with backup_env.backed_up():
        backup_env.plant("mails", 5)
        backup_env.server.call("FLUSHDB")
        backup_env.archiver.next(DataLossDetected)
    backup_env.store.upload(layout.LOST_JOBS_FILENAME, (b"damage",))
    assert backup_env.losses() == [({"mails": 5}, False)]


@only_exports
def test_loss_dismissed_by_an_earlier_version_raises_the_alert(backup_env):
    backup_env.plant("mails", 20)
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        backup_env.plant("mails", 20)
    path = max(Path(backup_env.address).glob("exports/*.json"))
    record = json.loads(path.read_text())
    fields = ("export_ms", "queues", "jobs", "is_major")
    record["losses"] = [{name: record["losses"][0][name] for name in fields} | {"is_made_up": True}]
    del record["run_ids"]
    path.write_text(json.dumps(record))
    assert "has lost mails" in backup_env.status()["problems"][0]


@only_exports
def test_running_exporter_respects_an_accepted_loss(backup_env):
    backup_env.plant("mails", 20)
    record = backup_env.export()
    backup_env.server.call("FLUSHALL")
    record = backup_env.export(record)
    assert not record.losses[0].is_made_up
    backup_env.accept("--queue", "mails")
    for _export in range(3):
        record = backup_env.export(record)
        assert record.losses[0].is_made_up
