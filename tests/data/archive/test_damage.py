"""Once damage is detected, all checks fail until the backup chain is replaced."""

from types import SimpleNamespace

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.notices import BackupInterrupted, InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import unavailable_error
from sturdis.data.archive.stream import damage, inventory
from sturdis.data.archive.stream.prune import prune
from sturdis.data.archive.stream.status import status
from sturdis.data.archive.stream.writer.integrity import ChainMonitor
from sturdis.data.restore import snapshot
from sturdis.data.restore.restore_testing import run_restore_test
from sturdis.errors import ArchiveError
from sturdis.model.target import TargetRequest
from tests.support.archives import SETTINGS, archiving, digest, restored, wait_until_stored
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def backup_env(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        folder = tmp_path / "archive"
        url = f"redis://{LOOPBACK}:{server.port}"
        yield SimpleNamespace(server=server, url=url, folder=folder, store=open_store(str(folder)))


def write(backup_env, *keys):
    for key in keys:
        backup_env.server.call("SET", key, 1)
        wait_until_stored(backup_env.server)


def corrupt(backup_env, kind=layout.SEGMENT_SUFFIX, index=0):
    """Damage an object, and return a function that repairs it."""
    path = sorted(backup_env.folder.glob(f"2*/*{kind}"))[index]
    content = path.read_bytes()
    path.write_bytes(content[:-4] + bytes(byte ^ 1 for byte in content[-4:]))
    return lambda: path.write_bytes(content)


def get_problems(backup_env, *, with_server=True):
    target = TargetRequest(backup_env.url) if with_server else None
    return "\n".join(status(str(backup_env.store), target).problems)


def verify(backup_env):
    return [*inventory.verify(str(backup_env.store), lambda *_: None)]


@pytest.mark.slow
def test_failed_restore_test_is_recorded_and_restart_takes_a_snapshot(backup_env):
    with archiving(backup_env.server, backup_env.store) as archiver:
        archiver.next(InSync)
        write(backup_env, "a", "b")
        corrupt(backup_env, index=-1)
        for key in ("c", "d"):  # the damaged segment is the last, and then the last but one
            with pytest.raises(ArchiveError) as exc_info:
                run_restore_test(TargetRequest(backup_env.url), str(backup_env.store), None)
            assert "is damaged" in exc_info.value.why
            assert damage.RECORDED_HINT in exc_info.value.do
            assert "is damaged" in segments.last_restore_test(backup_env.store).differences[0]
            write(backup_env, key)
            assert "is damaged" in get_problems(backup_env)
    with archiving(backup_env.server, backup_env.store, known=True) as archiver:
        followed = archiver.next(InSync)
        assert followed.anew
        assert get_problems(backup_env) == ""
        assert not segments.last_restore_test(backup_env.store).has_failed_for(followed.chain)


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", [layout.SEGMENT_SUFFIX, layout.SNAPSHOT_SUFFIX, layout.RECORD_SUFFIX]
)
def test_running_backup_process_replaces_the_chain_that_verify_found_damaged(
    backup_env, kind, tmp_path
):
    with archiving(backup_env.server, backup_env.store, watch=0.05) as archiver:
        archiver.next(InSync)
        write(backup_env, "a", "b", "c")
        corrupt(backup_env, kind)
        assert verify(backup_env)[0].advice == damage.RECORDED_HINT
        assert "is damaged" in archiver.next(BackupInterrupted).what
        assert archiver.next(InSync).anew
        write(backup_env, "d")
        assert get_problems(backup_env) == ""
    with restored(backup_env.store, "latest", tmp_path / "back") as restored_server:
        assert digest(restored_server) == digest(backup_env.server)
    prune(str(backup_env.store), 1e-9, print)
    # Without its record, the chain may be that of another server.
    assert any(backup_env.folder.glob(f"*/{layout.DAMAGE_FILENAME}")) == (
        kind == layout.RECORD_SUFFIX
    )


@pytest.mark.slow
def test_damage_is_reported_only_if_it_affects_latest_restore_point(backup_env):
    with archiving(backup_env.server, backup_env.store) as archiver:
        archiver.next(InSync)
        write(backup_env, "a", "b")
    repair = corrupt(backup_env)
    verify(backup_env)
    assert "is damaged" in get_problems(backup_env, with_server=False)
    repair()
    assert not verify(backup_env)[0].chain.problems
    corrupt(backup_env)
    verify(backup_env)
    repair()
    snapshot.create_snapshot(str(backup_env.store), None)
    assert get_problems(backup_env, with_server=False) == ""
    corrupt(backup_env)
    (report,) = verify(backup_env)
    assert len(report.damage) == 1
    assert report.advice == ""
    assert get_problems(backup_env, with_server=False) == ""


class Limited(FolderStore):
    """A stand-in for a store that refuses uploads, and does not say whether an object exists."""

    def upload(self, _name, _chunks):
        raise unavailable_error(str(self), "refused")

    def exists(self, _name):
        raise unavailable_error(str(self), "no answer")


def test_status_does_not_pass_if_storage_is_unavailable(backup_env):
    with archiving(backup_env.server, backup_env.store) as archiver:
        archiver.next(InSync)
        write(backup_env, "a")
    limited = Limited(str(backup_env.folder))
    (chain,) = segments.load_chains(backup_env.store)
    with pytest.raises(ArchiveError, match="cannot access the backup"):
        ChainMonitor(limited, chain, 1).require_snapshot()
    corrupt(backup_env)
    assert damage.recheck(limited).advice == damage.NOT_RECORDED_HINT


def test_time_like_number_is_an_offset_only_at_a_command_boundary(backup_env):
    with archiving(backup_env.server, backup_env.store) as archiver:
        archiver.next(InSync)
        end = 0
        while end < 1000 or end % 100 not in range(1, 60):
            backup_env.server.call("SET", "key", "x" * 300)
            end = wait_until_stored(backup_env.server)
    dry_run_args = ("restore", str(backup_env.store), "--dry-run", "--to")
    assert f":{end}" in sturdis(*dry_run_args, str(end)).stdout
    result = sturdis(*dry_run_args, str(end - 1))
    assert error_code(result) == "usage.moment"
    assert f"--to {(end - 1) // 100}:{(end - 1) % 100:02}. " in result.stderr


def test_resume_hint_shows_replaced_server(backup_env):
    with archiving(backup_env.server, backup_env.store) as archiver:
        archiver.next(InSync)
        backup_env.server.call("HSET", "bull:mails:meta", "opts.maxLenEvents", 10000)
        write(backup_env, "bull:mails:id")
        plan = sturdis(
            "restore", str(backup_env.store), "--into", backup_env.url, "--replace", "--dry-run"
        )
    assert f"sturdis queues resume --restored --target {backup_env.url}" in plan.stdout


UP = ("up", "--port", "0", "--metrics-port", "0")


@pytest.mark.slow
@pytest.mark.parametrize(("archive", "is_pruned"), [("keep: 30d", True), ("prove: true", False)])
def test_up_applies_a_retention_that_the_config_sets(archive, is_pruned, tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text(f"archive:\n  {archive}\n")
    path_args = ("--data", str(tmp_path / "data"), "--archive", str(tmp_path / "archive"))
    result = sturdis(*UP, *path_args, "--spec", str(spec), "--", "true")
    assert result.returncode == 0, result.stderr
    assert ("Restore points older than 30" in result.stderr) is is_pruned
