"""`archive status` leaves present jobs out of the ledger, and still finds every loss."""

import random
import tempfile
from contextlib import ExitStack, contextmanager

import pytest

from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.connect.server import at_address
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import live, storage
from sturdis.data.archive.exports.review import run as review
from sturdis.data.archive.exports.review import screening
from sturdis.data.archive.exports.review.period import Period
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.ledger import table
from tests.selection import THOROUGH
from tests.support.backup_sites import ExportsEnv, build_add_script, build_finish_script
from tests.support.journals import node_application

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

ORDINARY_USE = (
    build_add_script("mails", 3),
    build_add_script("mails", 3, "{ delay: 36e5 }"),
    build_finish_script("mails", 2),
    build_finish_script("mails", 9),
    "await (await queue('mails').getWaiting(7, 7))[0]?.remove();",
    "await (await queue('mails').getCompleted(0, 0))[0]?.remove();",
    "await (await queue('mails').getDelayed(0, 0))[0]?.promote();",
)
DELETIONS = (
    "",
    "await queue('mails').drain();",
    "await queue('mails').clean(0, 20, 'delayed');",
    *(("DEL", f"bull:mails:{key}") for key in ("wait", "delayed", "555")),
)


def build_bulk_script(number, options="{}"):
    """The data makes an export larger than `screening.WINDOW_BYTES`."""
    job = f"{{ name: 'job', data: {{ text: 'x'.repeat(2500) }}, opts: {options} }}"
    return f"await queue('mails').addBulk(Array({number}).fill({job}));"


@pytest.fixture
def env(tmp_path):
    with ExitStack() as stack:
        env = ExportsEnv(tmp_path, stack)
        env.run = stack.enter_context(node_application(env.server.port))
        env.run(build_bulk_script(3000) + build_bulk_script(1500, "{ delay: 36e5 }"))
        env.run(build_finish_script("mails", 12))
        env.record = env.export()
        yield env


@contextmanager
def pairing_server(env):
    with at_address(env.url).link() as conn, Masters(conn) as masters:
        yield live.pair_server(masters, None, env.record)


def read_losses(env, *, is_screened):
    scratch = FolderStore(tempfile.mkdtemp(dir=env.folder))
    with pairing_server(env) as server:
        request = review.Review(env.store, server, scratch, is_check=is_screened)
        findings = review.compare_with_server(request, env.record)
    lags = [(lag.queue, lag.cause) for lag in findings.coverage.lags]
    return [(loss.kind, loss.counts) for loss in findings.losses], lags


@pytest.mark.parametrize("seed", range((2 if THOROUGH else 1) * len(DELETIONS)))
def test_result_is_the_same_as_with_all_jobs(env, seed):
    generator = random.Random(seed)  # noqa: S311  no secret
    deletion = DELETIONS[seed % len(DELETIONS)]
    for step in (*generator.choices(ORDINARY_USE, k=3), deletion, ORDINARY_USE[0]):
        env.run(step) if isinstance(step, str) else env.server.call(*step)

    screened = read_losses(env, is_screened=True)
    assert screened == read_losses(env, is_screened=False)
    assert deletion or not screened[0]


def test_ordinary_use_leaves_most_jobs_out(env):
    env.run("".join(ORDINARY_USE))
    with pairing_server(env) as server, temporary_database(table.SCHEMA) as database:
        export = storage.read(env.store, env.record)
        states = server.read_states(env.record.queue_names)
        needed = screening.omit_present_jobs(export, Period(database, env.record), server, states)
        assert 0 < b"".join(needed).count(b"\n") < env.record.jobs / 3
    assert read_losses(env, is_screened=True)[0] == []


def test_omitted_jobs_that_new_ones_overwrite_are_lost(env):
    env.server.call("DEL", "bull:mails:id")
    env.run(build_bulk_script(4600))
    screened = read_losses(env, is_screened=True)
    assert screened[0]
    assert screened == read_losses(env, is_screened=False)
