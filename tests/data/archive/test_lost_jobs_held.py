"""Lost jobs raise an alert and are not pruned until restored or acknowledged."""

import json
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from sturdis.access.local import clock
from sturdis.data.archive import layout, run, segments
from sturdis.data.archive.notices import Shrunk
from tests.support.backup_sites import HOUR_MS, Exports, Stream, add, finish
from tests.support.running import error_code, sturdis, type_line
from tests.support.servers import wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture(params=[Stream, Exports])
def site(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


only_stream = pytest.mark.parametrize("site", [Stream], indirect=True)
only_exports = pytest.mark.parametrize("site", [Exports], indirect=True)


@pytest.mark.slow
def test_advised_restore_clears_the_alarm_even_after_jobs_ran(site):
    with site.backed_up():
        site.app(add("mails", 30) + add("small", 1) + "await fill('mixed');")
    mixed = site.unfinished("mixed")
    site.restart()
    site.app(add("mails", 40) + add("other", 100))  # with the same ids, and more keys than before
    with site.backed_up():
        (problem,) = site.status()["problems"]
        assert f"--into {site.url} --loss " in problem
        doctor = json.loads(sturdis("doctor", site.url, "--archive", site.address, "--json").stdout)
        (told,) = (one["do"] for one in doctor["findings"] if one["id"] == "archive")
        assert problem.partition(": sturdis ")[2] in told
        site.follow_advice(problem)
        assert [site.unfinished(one) for one in ("mails", "small", "mixed")] == [70, 1, mixed]
        site.app(finish("mails", 70) + finish("small", 1))
        assert site.status()["problems"] == []
    assert (site.losses(), site.prune()) == ([], 0)


@pytest.mark.slow
def test_each_queue_and_loss_is_decided_separately(site):
    with site.backed_up():
        site.plant("large", 300)
        site.plant("small", 2)
        site.plant("spam", 50)
    site.restart()
    with site.backed_up():
        site.plant("small", 400)
    site.restart()
    with site.backed_up():
        site.plant("other", 1000)
    assert site.prune()
    assert site.losses() == [
        ({"large": 300, "small": 2, "spam": 50}, False),
        ({"small": 400}, False),
    ]

    refused = sturdis("archive", "accept", site.address, "--queue", "spam", "--queue", "typo")
    assert error_code(refused) == "usage"
    assert "spam" in site.losses()[0][0]
    site.accept("--queue", "spam")
    with site.backed_up():
        status = site.status()
        _first, second = status["problems"]
        site.follow_advice(second)
        point = status["open_losses"][0]["to"]
        only_large = f"--queue large --into {site.url} --to {point} --only"
        site.follow_advice(f"sturdis restore {site.address} {only_large}")
    assert [site.unfinished(one) for one in ("large", "small", "spam")] == [300, 400, 0]
    assert site.prune()
    assert site.losses() == [({"small": 2}, False)]
    site.accept()
    assert (site.losses(), site.prune()) == ([], 0)


def test_the_advice_to_accept_one_loss_keeps_the_other(site):
    for name, jobs in (("orders", 100), ("scratch", 5)):
        with site.backed_up():
            site.plant(name, jobs)
        site.restart()
    with site.backed_up():
        site.plant("other", 1000)
        _orders, scratch = site.status()["problems"]
    assert error_code(sturdis("archive", "accept", site.address, "--to", "14:02")) == "usage"
    type_line(re.search(r"sturdis archive accept .*", scratch)[0])
    assert site.prune()
    assert site.losses() == [({"orders": 100}, False)]


@pytest.mark.slow
@pytest.mark.parametrize("package", ["bullmq", "bull"])
def test_older_data_is_a_loss_and_identical_data_is_not(site, package):
    delayed = f"{{ delay: {HOUR_MS} }}"
    with site.backed_up():
        site.app(add("large", 60) + add("mails", 5), package)
    site.restart(site.save())
    site.app(finish("large", 20) + finish("mails", 5) + add("mails", 2), package)  # unseen
    older = site.save()
    with site.backed_up():
        site.app(add("small", 3, delayed), package)
    assert site.losses() == []

    site.restart(older)
    site.app(finish("large", 5) + add("small", 9, delayed), package)
    with site.backed_up():
        pass
    assert site.prune()
    # In Bull, newer survivors show that the five missing jobs ran after the rollback.
    assert site.losses() == [({"small": 3}, False)]


@pytest.mark.slow
def test_jobs_that_a_rollback_has_kept_or_run_are_not_missing(site):
    site.app(add("mails", 10))
    older = site.save()
    with site.backed_up():
        site.app(add("mails", 4))
    site.restart(older)
    site.app(finish("mails", 3))
    with site.backed_up():
        assert site.losses() == [({"mails": 4}, False)]
        site.follow_advice(site.status()["problems"][0])
        waiting = site.server.call("LRANGE", "bull:mails:wait", 0, -1)
        waiting += site.server.call("LRANGE", "bull:mails:paused", 0, -1)
        assert sorted(map(int, waiting)) == [*range(4, 15)]
        assert site.status()["problems"] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flush", "lost"), [("FLUSHDB", {"small": 2}), ("flushall", {"large": 100, "small": 2})]
)
def test_a_flush_is_a_loss(site, flush, lost):
    with site.backed_up():
        site.plant("large", 100)
        site.plant("small", 2, db=3)
    with site.backed_up():
        site.server.call_all([("SELECT", 3), (flush,)])
        site.plant("small", 200, db=3)
        if isinstance(site, Stream):
            assert flush.upper() in site.archiver.next(Shrunk).what
            assert not site.archiver.is_healthy
    assert site.prune()
    assert site.losses() == [(lost, False)]
    with site.backed_up():
        site.follow_advice(site.status()["problems"][0])
        assert site.unfinished("small", db=3) == 202
        if isinstance(site, Stream):
            wait_until(lambda: site.archiver.is_healthy, "the archiver has seen the jobs")
    assert (site.unfinished("large"), site.losses()) == (100, [])


@only_stream
def test_keeps_the_snapshot_from_before_a_flush(site):
    with site.backed_up():
        site.plant("mails", 5)
        site.server.call("FLUSHALL")
    (chain,) = segments.chains(site.store)
    assert sturdis("archive", "snapshot", site.address).returncode == 0
    assert run.remove_expired(site.store, clock.now_ms() + HOUR_MS, print).held_by
    assert segments.chains(site.store)[0].snapshots[0] == chain.snapshots[0]


@only_stream
def test_full_restore_clears_the_alarm(site):
    with site.backed_up():
        site.plant("mails", 5)
        site.server.call("FLUSHALL")
        site.plant("newer", 3)
        site.archiver.next(Shrunk)
        options = ("--to", "before:flushall", "--into", site.url, "--replace", "--yes")
        done = sturdis("restore", site.address, *options)
        assert done.returncode == 0, done.stderr
    assert (site.unfinished("mails"), site.losses()) == (5, [])


@pytest.mark.slow
@only_stream
def test_bull_jobs_that_may_have_run_are_kept_without_alarm(site):
    with site.backed_up():
        site.app(add("mails", 3), "bull")
    site.restart(site.save())
    site.app(finish("mails", 3), "bull")
    with site.backed_up():
        answer = sturdis("archive", "status", site.url, site.address)
    assert (answer.returncode, "\nPossible losses" in answer.stdout) == (0, True)
    assert (site.prune(), site.losses()) == (1, [({"mails": 3}, True)])
    site.accept()
    assert site.prune() == 0


@only_exports
def test_deleting_one_queue_is_a_loss(site):
    with site.backed_up():
        site.plant("large", 100)
        site.plant("small", 2)
    site.server.call("DEL", *site.server.call("KEYS", "bull:small:*"))
    assert (site.prune(), site.losses()) == (1, [({"small": 2}, False)])
    assert "an obliterate" in site.status()["problems"][0]


@pytest.mark.slow
@only_stream
@pytest.mark.parametrize(("added", "left"), [(100, [({"mails": 50}, False)]), (0, [])])
def test_loss_auto_accepted_by_an_earlier_release_still_counts(site, added, left):
    """Older versions wrote the same marker for manual and automatic acknowledgments."""
    site.plant("mails", 50)
    with site.backed_up():
        pass
    site.restart()
    with site.backed_up():
        site.plant("other", added)

        def archived_keys():
            site.server.call("INCR", "tick")
            end = segments.end_of(site.store, segments.chains(site.store)[-1])[0]
            return getattr(end, "keys", 0) or 0  # unset until the archiver has counted them

        wait_until(lambda: archived_keys() >= added, "a key count")
    site.store.remove(layout.REVIEW)
    assert site.losses() == [({"mails": 50}, False)]
    site.store.create(f"{segments.chains(site.store)[-1].name}/{layout.ACCEPTED}", b"")
    assert (site.losses(), bool(site.prune())) == (left, bool(left))


@only_stream
def test_damaged_review_is_rebuilt(site):
    with site.backed_up():
        site.plant("mails", 5)
        site.server.call("FLUSHDB")
        site.archiver.next(Shrunk)
    site.store.upload(layout.REVIEW, (b"damage",))
    assert site.losses() == [({"mails": 5}, False)]


@only_exports
def test_loss_dismissed_by_an_earlier_release_raises_the_alarm(site):
    site.plant("mails", 20)
    with site.backed_up():
        site.server.call("FLUSHALL")
        site.plant("mails", 20)
    path = max(Path(site.address).glob("exports/*.json"))
    record = json.loads(path.read_text())
    fields = ("export_ms", "queues", "jobs", "is_major")
    record["losses"] = [{one: record["losses"][0][one] for one in fields} | {"is_made_up": True}]
    del record["run_ids"]
    path.write_text(json.dumps(record))
    assert "has lost mails" in site.status()["problems"][0]


@only_exports
def test_running_exporter_respects_an_accepted_loss(site):
    site.plant("mails", 20)
    record = site.export()
    site.server.call("FLUSHALL")
    record = site.export(record)
    assert not record.losses[0].is_made_up
    site.accept("--queue", "mails")
    for _export in range(3):
        record = site.export(record)
        assert record.losses[0].is_made_up
