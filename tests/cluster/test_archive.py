"""The archive of a deployment: a pod beside the server, and a bucket that outlives both."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.keys import using_keys
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.log import log
from sturdis.errors import ArchiveError
from sturdis.model.render import metadata
from tests.cluster import deployments
from tests.cluster.archiving import SPEC, run_restore_test
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import POD, RunningDeployment
from tests.support.backup_calls import list_chains
from tests.support.buckets import S3Server
from tests.support.keys import Key
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier("s3"), pytest.mark.xdist_group("archive")]

REDIS_CLI = ("exec", POD, "-c", "redis", "--", "redis-cli")


@pytest.fixture(params=[False, True], ids=["open", "password-and-key"])
def archived(
    cluster: Cluster, bucket: S3Server, request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[RunningDeployment]:
    """Give a deployment that is archived; the one with a password has an encrypted archive."""
    prefix = f"redis-{request.param}"
    lines = SPEC % prefix
    keys = [Key(tmp_path / "key")] if request.param else []
    if keys:
        lines = lines.replace("secret:", "keySecret: archive-key, secret:")
    how = {"lines": lines, "password": request.param}
    with (
        deployments.temporary_deployment(cluster, tmp_path, **how, ready=False) as deployment,
        using_keys(*keys),
    ):
        for key in keys:
            deployment.kubectl(
                "create", "secret", "generic", "archive-key", f"--from-file=key={key.path}"
            )
        literals = [f"--from-literal={name}={value}" for name, value in bucket.environ().items()]
        deployment.kubectl("create", "secret", "generic", "bucket", *literals)
        cluster.wait_ready(deployment.namespace, POD)
        yield deployment


@pytest.mark.every_other
def test_restores_jobs_after_the_claim_is_deleted(archived: RunningDeployment):
    store = archived.spec.archive.store
    assert store

    def is_followed() -> bool:
        with contextlib.suppress(ArchiveError):  # until the archiver has begun one
            return any(chain.server for chain in list_chains(store))
        return False

    def is_stored(word: bytes) -> bool:
        return any(log(store, lambda command: word in command.words))

    wait_until(is_followed, "the first snapshot is stored")
    assert archived.kubectl(*REDIS_CLI, "set", "greeting", "hello") == "OK\n"
    wait_until(lambda: is_stored(b"hello"), "the archive has it")
    claim = metadata.claim_name(archived.spec)
    uid = archived.get("pvc", claim)["metadata"]["uid"]
    if archived.spec.archive.key_secret:
        _replace_damaged_claim(archived, claim)
    else:
        archived.kubectl("delete", "pvc", claim, "--wait=false")
        archived.delete_pods(POD)
    archived.cluster.wait_ready(archived.namespace, POD)
    assert archived.get("pvc", claim)["metadata"]["uid"] != uid
    assert archived.kubectl(*REDIS_CLI, "get", "greeting") == "hello\n"
    assert "the data is back" in archived.kubectl("logs", POD, "-c", "restore")
    # without a write since, the next snapshot would be the same as the last
    assert archived.kubectl(*REDIS_CLI, "set", "greeting", "again") == "OK\n"
    wait_until(lambda: is_stored(b"again"), "the archive has that, too")
    _prove(archived, store)
    if archived.spec.archive.key_secret:
        assert "encrypted for age1" in _archive(archived, "status").stdout


def _archive(archived: RunningDeployment, task: str):
    target_args = ("--context", archived.cluster.context, "--spec", str(archived.file))
    return sturdis("archive", task, *target_args, timeout=300)


def _replace_damaged_claim(archived: RunningDeployment, claim: str) -> None:
    """Take the steps of docs/failures.md, which check the backup while the server is stopped."""
    archived.kubectl("scale", "statefulset", "redis", "--replicas", "0")
    archived.kubectl("wait", "--for=delete", f"pod/{POD}", "--timeout", "120s")
    verified = _archive(archived, "verify")
    assert verified.returncode == 0, verified.stdout + verified.stderr
    archived.kubectl("delete", "pvc", claim)
    archived.kubectl("scale", "statefulset", "redis", "--replicas", "1")


def _prove(archived: RunningDeployment, store: str) -> None:
    run_restore_test(archived)
    proof = segments.last_restore_test(open_store(store))
    assert proof is not None
    assert proof.keys == 1
    assert proof.differences == ()
    newest = segments.load_chains(open_store(store))[-1]
    assert newest.snapshots[-1].number > 1, "the proven server gave a new snapshot"
