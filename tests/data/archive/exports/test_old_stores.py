"""Detection of data loss in exports from Sturdis 0.2.0, which recorded no losses."""

import json
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from sturdis.data.archive.layout import format_time_ms
from sturdis.data.restore.queues.legacy import MAX_COMPARED_EXPORTS
from tests.support.backup_sites import HOUR_MS, ExportsEnv, build_add_script, build_finish_script
from tests.support.running import sturdis

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]

LATER = f"{{ delay: {HOUR_MS} }}"

DRAIN = "await queue('mails').drain(true);"


@pytest.fixture
def backup_env(tmp_path):
    with ExitStack() as stack:
        yield ExportsEnv(tmp_path, stack)


def restore_as_old(backup_env, *options):
    """Restore from a copy of the backup, stripped of everything 0.2.0 did not write."""
    old = shutil.copytree(backup_env.address, backup_env.folder / "old", dirs_exist_ok=True)
    for path in Path(old).glob("exports/*.gone.*"):
        path.unlink()
    for path in Path(old).glob("exports/*.json"):
        record = json.loads(path.read_text()) | {"losses": []}
        for field in ("flushes", "evictions", "journal_ms", "compared_since_ms", "missed"):
            del record[field]
        path.write_text(json.dumps(record))
    result = sturdis("restore", str(old), "--into", backup_env.url, "--yes", "--json", *options)
    assert result.returncode == 0, result.stdout + result.stderr
    return json.loads(result.stdout)


@pytest.mark.slow
def test_finds_drain_in_legacy_backup(backup_env):
    backup_env.app(build_add_script("mails", 3, LATER))
    record = backup_env.export()
    backup_env.app(DRAIN)
    for _export in range(MAX_COMPARED_EXPORTS + 5):
        record = backup_env.export(record)
    assert restore_as_old(backup_env, "--all-queues")["jobs"] == 3


@pytest.mark.slow
def test_drain_is_found_although_the_events_are_trimmed(backup_env):
    backup_env.app(build_add_script("mails", 12, LATER))
    before = backup_env.export()
    backup_env.app(DRAIN + build_add_script("mails", 20) + build_finish_script("mails", 19))
    backup_env.export()
    backup_env.app(build_finish_script("mails", 1))
    backup_env.server.call("XTRIM", "bull:mails:events", "MAXLEN", 1)
    backup_env.export()
    summary = restore_as_old(backup_env, "--all-queues", "--to", format_time_ms(before.time_ms))
    assert summary["jobs"] == 12
    assert backup_env.unfinished("mails") == 12
    assert summary["may_have_run"] == []


@pytest.mark.slow
def test_rollback_is_found_although_more_jobs_were_added(backup_env):
    backup_env.app(build_add_script("mails", 4, LATER))
    saved = backup_env.save()
    backup_env.app(build_add_script("mails", 3, LATER))
    backup_env.export()
    backup_env.restart(saved)
    backup_env.app(build_add_script("mails", 5, LATER))
    backup_env.export()
    assert restore_as_old(backup_env, "--all-queues")["accidents"][0]["accident"] == "rollback"
    assert backup_env.unfinished("mails") == 12
