"""`up --archive` with sentinels: the archive follows failovers, and no master counts it."""

import contextlib
import shutil
import signal
from dataclasses import replace

import pytest

from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.log import log
from sturdis.errors import ArchiveError
from sturdis.model import replies
from tests.support.running import error_code, sturdis
from tests.support.sentinels import deployment
from tests.support.servers import wait_until


def write(group, store, key):
    """Set a key in database 3, and return when the archive has it."""

    def is_stored():
        with contextlib.suppress(ArchiveError):
            if any(chain.snapshots for chain in segments.load_chains(open_store(store))):
                group.call("SET", key, 1, at=replace(group.master, db=3))
                return any(log(store, lambda command: key.encode() in command.words))
        return False

    wait_until(is_stored, f"the archive has {key}", every=0.2)


def find_archived_replica(group):
    """Return the replica that the archiver follows."""
    listed = (
        replica for name, replica in group.info("replication").items() if name.startswith("slave")
    )
    addresses = [
        replace(group.master, port=int(replies.parse_subfields(replica)["port"]))
        for replica in listed
    ]
    assert all(replica.port for replica in addresses), "the master counts the archiver"
    return next(
        replica
        for replica in addresses
        if replies.find_archivers(group.info("replication", at=replica))
    )


@pytest.mark.slow
def test_backup_survives_failover_and_total_data_loss(tmp_path):
    data = tmp_path / "data"
    store = (tmp_path / "archive").as_uri()
    with deployment(data, "--archive", store) as group:
        write(group, store, "before")
        replica = find_archived_replica(group)
        wait_until(lambda: group.info("replication", at=replica)["slave_priority"] != "0", "sync")
        group.call("CONFIG", "SET", "replica-priority", 1, at=replica)
        group.signal(signal.SIGKILL)
        group.wait_for_promotion()
        write(group, store, "after")
        assert find_archived_replica(group) != group.master
        environ = group.environ | {"REDISCLI_AUTH": group.password}
        sentinel = str(group.sentinels.addresses[0])
        checked = sturdis("archive", "status", sentinel, store, env=environ)
        assert checked.returncode == 0, checked.stdout + checked.stderr
        group.call("SET", "last", 1, at=replace(group.master, db=3))
    shutil.rmtree(data)
    with deployment(data, "--archive", store) as group:
        assert (
            group.call("EXISTS", "before", "after", "last", at=replace(group.master, db=3)) == "3"
        )
        write(group, store, "again")


def test_rejects_max_loss_with_sentinels(tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text("topology: sentinel\narchive: {maxLoss: 10s}\n")
    args = ("--spec", spec, "--data", tmp_path / "data", "--archive", tmp_path / "archive")
    result = sturdis("up", *map(str, args))
    assert error_code(result) == "usage"
    assert "archive.maxLoss" in result.stderr
