"""Detection of data loss in exports from Sturdis 0.2.0, which recorded no losses."""

import json
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from sturdis.data.archive.layout import shown_time
from sturdis.data.restore.queues.choice import SEARCHED_EXPORTS
from tests.support.backup_sites import HOUR_MS, Exports, add, finish
from tests.support.running import sturdis

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]

LATER = f"{{ delay: {HOUR_MS} }}"

DRAIN = "await queue('mails').drain(true);"


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Exports(tmp_path, stack)


def restore_as_old(site, *options):
    """Restore from a copy of the backup, stripped of everything 0.2.0 did not write."""
    old = shutil.copytree(site.address, site.folder / "old", dirs_exist_ok=True)
    for path in Path(old).glob("exports/*.gone.*"):
        path.unlink()
    for path in Path(old).glob("exports/*.json"):
        record = json.loads(path.read_text()) | {"losses": []}
        for field in ("flushes", "evictions", "journal_ms", "compared_since_ms", "missed"):
            del record[field]
        path.write_text(json.dumps(record))
    answer = sturdis("restore", str(old), "--into", site.url, "--yes", "--json", *options)
    assert answer.returncode == 0, answer.stdout + answer.stderr
    return json.loads(answer.stdout)


@pytest.mark.slow
def test_an_old_drain_is_found(site):
    site.app(add("mails", 3, LATER))
    record = site.export()
    site.app(DRAIN)
    for _export in range(SEARCHED_EXPORTS + 5):
        record = site.export(record)
    assert restore_as_old(site, "--all-queues")["jobs"] == 3


@pytest.mark.slow
def test_a_drain_is_found_although_the_events_are_trimmed(site):
    site.app(add("mails", 12, LATER))
    before = site.export()
    site.app(DRAIN + add("mails", 20) + finish("mails", 19))
    site.export()
    site.app(finish("mails", 1))
    site.server.call("XTRIM", "bull:mails:events", "MAXLEN", 1)
    site.export()
    done = restore_as_old(site, "--all-queues", "--to", shown_time(before.time_ms))
    assert (done["jobs"], site.unfinished("mails"), done["may_have_run"]) == (12, 12, [])


@pytest.mark.slow
def test_a_rollback_is_found_although_more_jobs_were_added(site):
    site.app(add("mails", 4, LATER))
    saved = site.save()
    site.app(add("mails", 3, LATER))
    site.export()
    site.restart(saved)
    site.app(add("mails", 5, LATER))
    site.export()
    assert restore_as_old(site, "--all-queues")["accidents"][0]["accident"] == "rollback"
    assert site.unfinished("mails") == 12
