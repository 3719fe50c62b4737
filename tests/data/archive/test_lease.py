"""The archiver's record."""

import pytest

from sturdis.data.archive.process.lease import Lease, read
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import exists, unavailable_error

pytestmark = pytest.mark.pure


class NoReplacing(FolderStore):
    """A stand-in for a bucket of Google Cloud Storage without the right to delete."""

    def upload(self, name, chunks):
        if exists(self, name):
            raise unavailable_error(str(self), "access is denied", "check the credentials")
        super().upload(name, chunks)


@pytest.mark.parametrize("is_on", [True, False])
def test_only_backup_owner_can_change_auto_restore_setting(tmp_path, is_on):
    store = FolderStore(tmp_path)
    for before, auto_restore in ((None, is_on), (is_on, not is_on)):
        lease = Lease(store, auto_restore=auto_restore)
        lease.claim()
        assert read(store).auto_restore is before
        lease.publish_schedule("chain", 1, None, None)
        assert read(store).auto_restore is auto_restore


def test_warns_once_if_the_record_cannot_be_replaced(tmp_path):
    warnings = []
    lease = Lease(NoReplacing(tmp_path), warn=warnings.append)
    lease.claim()
    assert not warnings
    for chain in ("first", "second"):
        lease.publish_schedule(chain, 1, None, None)
    (warning,) = warnings
    assert "access is denied" in warning.why
    assert "storage.objects.delete" in warning.do


def test_retries_an_update_that_was_not_stored(tmp_path):
    folder = tmp_path / "backup"
    store = FolderStore(folder)
    lease = Lease(store)
    lease.claim()
    folder.rename(tmp_path / "away")
    folder.touch()
    lease.publish_schedule("", 60, 3600, None)
    folder.unlink()
    (tmp_path / "away").rename(folder)
    assert read(store).proofs is None
    lease.publish_schedule("", 60, 3600, None)
    assert read(store).proofs is not None
