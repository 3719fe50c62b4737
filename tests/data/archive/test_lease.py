"""The archiver's record in a store that cannot replace objects."""

import pytest

from sturdis.data.archive.lease import Lease
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import exists, unavailable_error

pytestmark = pytest.mark.pure


class NoReplacing(FolderStore):
    """A stand-in for a bucket of Google Cloud Storage without the right to delete."""

    def upload(self, name, chunks):
        if exists(self, name):
            raise unavailable_error(str(self), "access is denied", "check the credentials")
        super().upload(name, chunks)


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
