"""Once damage is detected, all checks fail until the backup chain is replaced."""

from types import SimpleNamespace

import pytest

from sturdis.data.archive import layout, run, segments
from sturdis.data.archive.notices import Followed, Interrupted
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import unavailable
from sturdis.data.archive.stream import damage
from sturdis.data.archive.stream.writer.integrity import ChainWatch
from sturdis.data.restore import snapshot
from sturdis.data.restore.prove import prove
from sturdis.errors import ArchiveError
from sturdis.model.target import TargetRequest
from tests.support.archives import SETTINGS, archiving, digest, restored, wait_until_stored
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def site(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        folder, url = tmp_path / "archive", f"redis://{LOOPBACK}:{server.port}"
        yield SimpleNamespace(server=server, url=url, folder=folder, store=open_store(str(folder)))


def write(site, *keys):
    for key in keys:
        site.server.call("SET", key, 1)
        wait_until_stored(site.server)


def corrupt(site, kind=layout.SEGMENT, index=0):
    """Damage an object, and return a function that repairs it."""
    path = sorted(site.folder.glob(f"2*/*{kind}"))[index]
    content = path.read_bytes()
    path.write_bytes(content[:-4] + bytes(byte ^ 1 for byte in content[-4:]))
    return lambda: path.write_bytes(content)


def problems(site, *, with_server=True):
    target = TargetRequest(site.url) if with_server else None
    return "\n".join(run.status(str(site.store), target).problems)


def verify(site):
    return [*run.verify(str(site.store), lambda *_: None)]


@pytest.mark.slow
def test_failed_proof_is_recorded_and_restart_takes_a_snapshot(site):
    with archiving(site.server, site.store) as archiver:
        archiver.next(Followed)
        write(site, "a", "b")
        corrupt(site, index=-1)
        for key in ("c", "d"):  # the damaged segment is the last, and then the last but one
            with pytest.raises(ArchiveError) as caught:
                prove(TargetRequest(site.url), str(site.store), None)
            assert "is damaged" in caught.value.why
            assert damage.RECORDED in caught.value.do
            assert "is damaged" in segments.last_proof(site.store).differences[0]
            write(site, key)
            assert "is damaged" in problems(site)
    with archiving(site.server, site.store, known=True) as archiver:
        followed = archiver.next(Followed)
        assert followed.anew
        assert problems(site) == ""
        assert not segments.last_proof(site.store).fails(followed.chain)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [layout.SEGMENT, layout.SNAPSHOT, layout.RECORD])
def test_a_running_archiver_replaces_the_chain_that_verify_found_damaged(site, kind, tmp_path):
    with archiving(site.server, site.store, watch=0.05) as archiver:
        archiver.next(Followed)
        write(site, "a", "b", "c")
        corrupt(site, kind)
        assert verify(site)[0].advice == damage.RECORDED
        assert "is damaged" in archiver.next(Interrupted).what
        assert archiver.next(Followed).anew
        write(site, "d")
        assert problems(site) == ""
    with restored(site.store, "latest", tmp_path / "back") as again:
        assert digest(again) == digest(site.server)
    run.prune(str(site.store), 1e-9, print)
    # Without its record, the chain may be that of another server.
    assert any(site.folder.glob(f"*/{layout.DAMAGED}")) == (kind == layout.RECORD)


@pytest.mark.slow
def test_damage_counts_only_while_the_latest_point_needs_the_object(site):
    with archiving(site.server, site.store) as archiver:
        archiver.next(Followed)
        write(site, "a", "b")
    repair = corrupt(site)
    verify(site)
    assert "is damaged" in problems(site, with_server=False)
    repair()
    assert not verify(site)[0].chain.problems
    corrupt(site)
    verify(site)
    repair()
    snapshot.make(str(site.store), None)
    assert problems(site, with_server=False) == ""
    corrupt(site)
    (found,) = verify(site)
    assert (len(found.damage), found.advice, problems(site, with_server=False)) == (1, "", "")


class Limited(FolderStore):
    """A stand-in for a store that refuses uploads, and does not say whether an object exists."""

    def upload(self, _name, _chunks):
        raise unavailable(str(self), "refused")

    def exists(self, _name):
        raise unavailable(str(self), "no answer")


def test_a_store_that_refuses_or_is_silent_gives_no_pass(site):
    with archiving(site.server, site.store) as archiver:
        archiver.next(Followed)
        write(site, "a")
    limited, (chain,) = Limited(str(site.folder)), segments.chains(site.store)
    with pytest.raises(ArchiveError, match="cannot access the backup"):
        ChainWatch(limited, chain, 1).require_snapshot()
    corrupt(site)
    assert damage.recheck(limited).advice == damage.NOT_RECORDED


def test_time_like_number_is_an_offset_only_at_a_command_boundary(site):
    with archiving(site.server, site.store) as archiver:
        archiver.next(Followed)
        end = 0
        while end < 1000 or end % 100 not in range(1, 60):
            site.server.call("SET", "key", "x" * 300)
            end = wait_until_stored(site.server)
    look = ("restore", str(site.store), "--dry-run", "--to")
    assert f":{end}" in sturdis(*look, str(end)).stdout
    refused = sturdis(*look, str(end - 1))
    assert error_code(refused) == "usage.moment"
    assert f"--to {(end - 1) // 100}:{(end - 1) % 100:02}. " in refused.stderr


def test_resume_hint_names_the_replaced_server(site):
    with archiving(site.server, site.store) as archiver:
        archiver.next(Followed)
        site.server.call("HSET", "bull:mails:meta", "opts.maxLenEvents", 10000)
        write(site, "bull:mails:id")
        plan = sturdis("restore", str(site.store), "--into", site.url, "--replace", "--dry-run")
    assert f"sturdis queues resume --restored --target {site.url}" in plan.stdout


UP = ("up", "--port", "0", "--metrics-port", "0")


@pytest.mark.slow
@pytest.mark.parametrize(("archive", "is_pruned"), [("keep: 30d", True), ("prove: true", False)])
def test_up_applies_a_retention_that_the_spec_sets(archive, is_pruned, tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text(f"archive:\n  {archive}\n")
    places = ("--data", str(tmp_path / "data"), "--archive", str(tmp_path / "archive"))
    answer = sturdis(*UP, *places, "--spec", str(spec), "--", "true")
    assert answer.returncode == 0, answer.stderr
    assert ("Restore points older than 30" in answer.stderr) is is_pruned
