"""Under random faults, a flush loses no more than `archive status` has just said.

STURDIS_FAULT_SEEDS=100 runs more seeds.
"""

import os
import random
import threading
from contextlib import ExitStack, suppress

import pytest

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import unavailable_error
from sturdis.errors import SturdisError
from tests.support.archives import SETTINGS, archiving
from tests.support.journals import JournalBackup, node_application
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, TcpProxy, start_server

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node"), pytest.mark.slow]

SEEDS = int(os.environ.get("STURDIS_FAULT_SEEDS", "6"))

STEPS = 3

TOMORROW = "{ delay: 86400000 }"

NUMBERS = """
    local numbers = {}
    for _, key in ipairs(redis.call('KEYS', 'bull:*:delayed')) do
      for _, id in ipairs(redis.call('ZRANGE', key, 0, -1)) do
        local data = redis.call('HGET', string.sub(key, 1, -8) .. id, 'data')
        table.insert(numbers, cjson.decode(data).number)
      end
    end
    return numbers"""


class FaultyStore(FolderStore):
    """The archiver's view of a folder, in which writes can fail or hang."""

    def __init__(self, folder):
        super().__init__(str(folder))
        self.is_failing = False
        self.answers = threading.Event()
        self.answers.set()

    def _admit(self):
        self.answers.wait()
        if self.is_failing:
            raise unavailable_error(str(self), "it does not answer")

    def create(self, name, content):
        self._admit()
        super().create(name, content)

    def upload(self, name, chunks):
        self._admit()
        super().upload(name, chunks)


class FaultyNetwork(TcpProxy):
    """The archiver's way to the server, which can hold back all replies."""

    def __init__(self, target):
        super().__init__(target)
        self.is_open = threading.Event()
        self.is_open.set()

    def answers(self, _sent):
        self.is_open.wait()


class Site:
    """A server, its application and its archiver. `added` has when each job was acknowledged."""

    def __init__(self, folder, stack, kind, package):
        self.kind = kind
        self.address = str(folder / "store")
        self.added = {}
        self.server = stack.enter_context(start_server(folder / "live", *SETTINGS))
        self.url = f"redis://{LOOPBACK}:{self.server.port}"
        self.app = stack.enter_context(node_application(self.server.port, package))
        self.network = stack.enter_context(FaultyNetwork(self.server.port))
        self.server.call("ACL", "SETUSER", "backup", "on", ">pw", "~*", "&*", "+@all")
        self.archiver, self.store = ExitStack(), FaultyStore(self.address)
        stack.callback(self.archiver_is_killed)

    def start_archiver(self):
        self.archiver_is_killed()
        self.server.call("ACL", "SETUSER", "backup", "+@all")
        self.store = FaultyStore(self.address)
        if self.kind == "stream":
            running = archiving(self.network.port, self.store, known=True, every=1)
            self.archiver.enter_context(running).next(InSync)
        else:
            url = f"redis://backup:pw@{LOOPBACK}:{self.network.port}"
            self.archiver.enter_context(JournalBackup(0, self.address, url).running(self.store))

    def add(self, name, jobs=3, before=""):
        script = (
            f"{before} const added = {{}}; for (let n = 0; n < {jobs}; n++) {{"
            f" await add('{name}', {TOMORROW}); added[serial] = Date.now(); }} return added;"
        )
        self.added |= {int(number): time_ms for number, time_ms in self.app(script).items()}

    # What the application does

    def adds_jobs(self):
        self.add("mails")

    def adds_a_queue(self):
        self.add(f"queue-{len(self.added)}")

    def adds_jobs_without_events(self):
        options = "{ connection, streams: { events: { maxLen: 0 } } }"
        opening = f"if (!isBull) opened.silent ??= new library.Queue('silent', {options});"
        self.add("silent", before=opening)

    def trims_its_events(self):
        self.add("mails")
        self.app("await queue('mails').trimEvents?.(0)")

    # Faults

    def nothing_fails(self):
        pass

    def archiver_is_stopped(self):
        self.store.answers.set()
        self.network.is_open.set()
        self.archiver.close()

    def archiver_is_killed(self):
        self.store.is_failing = True  # so it stores no last words
        with suppress(SturdisError):
            self.archiver_is_stopped()

    def store_fails(self):
        self.store.is_failing = True

    def store_hangs(self):
        self.store.answers.clear()

    def server_is_silent(self):
        self.network.is_open.clear()

    def connections_are_cut(self):
        self.server.call("CLIENT", "KILL", "USER", "backup")
        self.server.call("CLIENT", "KILL", "TYPE", "replica")

    def events_are_refused(self):
        self.server.call("ACL", "SETUSER", "backup", "-xread")

    def jobs_are_refused(self):
        self.server.call("ACL", "SETUSER", "backup", "-@hash")


WORK = (Site.adds_jobs, Site.adds_a_queue, Site.adds_jobs_without_events, Site.trims_its_events)

FAULTS = (
    Site.nothing_fails,
    Site.archiver_is_killed,
    Site.store_hangs,
    Site.jobs_are_refused,
    Site.server_is_silent,
    Site.events_are_refused,
    Site.connections_are_cut,
    Site.store_fails,
    Site.archiver_is_stopped,
)

BACKUPS = [("exports", "bullmq", 1), ("exports", "bull", 3), ("stream", "bullmq", 3)]
"""The kind, the library, and of how many seeds one is run."""

CASES = [
    pytest.param(
        kind,
        package,
        seed,
        marks=[
            pytest.mark.xdist_group(f"faults-{kind}-{package}-{seed}"),
            *([pytest.mark.tier("older-bullmq")] if package == "bull" else []),
        ],
    )
    for kind, package, share in BACKUPS
    for seed in range(SEEDS // share)
]


@pytest.mark.parametrize(("kind", "package", "seed"), CASES)
@pytest.mark.each_value
def test_flush_loses_no_more_than_status_reported(kind, package, seed, tmp_path):
    rng = random.Random(seed)  # noqa: S311
    last_fault = FAULTS[seed % len(FAULTS)]
    earlier = [rng.choice(WORK), rng.choice(FAULTS), rng.choice(WORK), Site.start_archiver]
    story = [*earlier * rng.randrange(2), last_fault, *rng.choices(WORK, k=STEPS)]
    with ExitStack() as stack:
        backup_env = Site(tmp_path, stack, kind, package)
        backup_env.adds_jobs()
        backup_env.adds_jobs_without_events()
        backup_env.start_archiver()
        for step in story:
            step(backup_env)
        status = open_backup(backup_env.address).status(at_address(backup_env.url))
        backup_env.archiver_is_killed()
        backup_env.server.call("FLUSHALL")
        sturdis("restore", backup_env.address, "--all-queues", "--into", backup_env.url, "--yes")
        back = set(backup_env.server.call("EVAL", NUMBERS, 0))
    names = [step.__name__ for step in story]
    if last_fault is Site.nothing_fails:
        assert not status.problems, names
    assert status.problems or status.stored_until_ms, names
    until_ms = status.stored_until_ms or 0
    promised = {number for number, time_ms in backup_env.added.items() if time_ms < until_ms}
    assert promised <= back, (names, status.summary)


@pytest.mark.parametrize(
    ("fault", "code"),
    [(Site.archiver_is_killed, "behind"), (Site.archiver_is_stopped, "no_archiver")],
)
def test_status_fails_as_soon_as_a_job_is_not_stored(fault, code, tmp_path):
    with ExitStack() as stack:
        backup_env = Site(tmp_path, stack, "exports", "bullmq")
        backup_env.adds_jobs()
        backup_env.start_archiver()
        backup_env.adds_jobs()
        before_ms = clock.now_ms()
        healthy = open_backup(backup_env.address).status(at_address(backup_env.url))
        fault(backup_env)
        backup_env.adds_jobs()
        failing = open_backup(backup_env.address).status(at_address(backup_env.url))
    assert healthy.faults == ()
    assert healthy.stored_until_ms >= before_ms
    assert [fault.code for fault in failing.faults] == [code]
    assert failing.stored_until_ms < max(backup_env.added.values())
