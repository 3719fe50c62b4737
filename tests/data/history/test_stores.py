"""`--history` with an encrypted backup in a bucket."""

import json

import pytest

from sturdis.data.archive.stores import keys
from sturdis.data.archive.stores.opening import open_store
from tests.data.history.sites import MARKS, application, query, replay
from tests.support.buckets import BUCKET, s3_server
from tests.support.keys import Key
from tests.support.running import sturdis

pytestmark = [*MARKS, pytest.mark.tier("s3")]


def test_finds_and_replays_a_job_only_with_the_key(env, tmp_path):
    key = Key(tmp_path / "key")
    with s3_server(tmp_path / "s3"):
        env.address = f"s3://{BUCKET}/backup"
        with keys.using_keys(str(key.path)):
            env.store = open_store(env.address)
            with application(env) as app, env.backed_up():
                app.add("order-1", {"removeOnComplete": True})
                app.work()

        refusal = sturdis("queues", "find", "--history", "--archive", env.address, "--json")
        assert json.loads(refusal.stdout)["error"]["code"] == "archive.key"
        assert len(query(env, "find", "--contains", "order-1", *key.option)["jobs"]) == 1
        assert replay(env, "1", *key.option)["changed_jobs"] == 1
        env.server.call("FLUSHALL")
        assert (
            replay(env, "--state", "completed", "--name", "job", *key.option)["changed_jobs"] == 0
        )
