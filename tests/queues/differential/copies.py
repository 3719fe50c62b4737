"""Two copies of a generated program's queues. Sturdis changes one, and the library the other."""

import json
import random
import subprocess
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from itertools import zip_longest
from pathlib import Path

from sturdis.access.redis.client import RedisConnection
from sturdis.model import address
from tests import tiers
from tests.queues.differential import intended
from tests.queues.differential.keys import PREFIX, iter_differences, read_keys
from tests.support.servers import LOOPBACK, start_server

PACKAGES = (
    "bull-3.11",
    "bull",
    "bull-4",
    "bullmq-4",
    "bullmq-5.40",
    "bullmq-5.58.1",
    "bullmq-5.58.2",
    "bullmq-5",
    "bullmq-6.3",
    "bullmq",
)
"""Aliases in tests/bullmq, except that its `bullmq` is `bullmq-6.3`. The last is the examples'."""

OURS, REFERENCE = 0, 1
"""The copies' databases."""

BEFORE, MEANWHILE, AFTERWARDS = range(40), range(40, 52), range(52, 56)
"""The application's steps."""

AGE_MS = 600_000


class MismatchError(AssertionError):
    """Sturdis did not do what the reference did."""


def require(condition, message):
    if not condition:
        raise MismatchError(message)


class Copies:
    def __init__(self, package, stack):
        self.package = package
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.file = self.folder / "jobs.jsonl"
        port = stack.enter_context(start_server(self.folder / "server")).port
        urls = [f"redis://{LOOPBACK}:{port}/{db}" for db in (OURS, REFERENCE)]
        self.url = urls[OURS]
        self.ours, self.reference = (
            stack.enter_context(RedisConnection(address.parse(url))) for url in urls
        )
        command = [
            tiers.program("node"),
            Path(__file__).with_name("application.mjs"),
            package,
            str(port),
        ]
        self._node = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        self.is_bull = not package.startswith("bullmq")
        self.version = tuple(map(int, self.call("version").split(".")))
        self.counts = Counter()

    def call(self, *args):
        """Call a command of application.mjs."""
        print(json.dumps(args), file=self._node.stdin, flush=True)
        return json.loads(self._node.stdout.readline())

    def start(self, seed, omitted=()):
        """Build a program's queues, without the omitted steps."""
        seed = f"{self.package}/{seed}"
        self.random = random.Random(seed)  # noqa: S311  no secret
        self.omitted = omitted
        self.log = []
        self.file.unlink(missing_ok=True)
        self.ours.call("FLUSHALL")
        self.call("open", seed, time.time_ns() // 1_000_000 - AGE_MS)
        self.play(BEFORE, databases=[OURS])
        self.copy_to_reference()

    def copy_to_reference(self):
        self.reference.call("FLUSHDB")
        script = (
            "for _, k in ipairs(redis.call('KEYS', '*')) do redis.call('COPY', k, k, 'DB', 1) end"
        )
        assert self.ours.call("EVAL", script, 0) is None
        self.original = self.read()

    def play(self, steps, actions=(), databases=(OURS, REFERENCE)):
        for db in databases:
            self.call("play", db, [step for step in steps if step not in self.omitted], actions)

    def read(self):
        return read_keys(self.ours)

    def compare_keys(self, command):
        ours, reference = self.read(), read_keys(self.reference)
        context = intended.Context(
            command, self.is_bull, self.version, self.original, ours, reference
        )
        rules = [
            (difference, intended.find_rule(context, difference))
            for difference in iter_differences(ours, reference)
        ]
        unintended = [str(difference) for difference, rule in rules if not rule]
        require(not unintended, "\n".join([f"after {command}:", *unintended[:12]]))
        self.counts.update({f"intended: {rule.__name__}" for _difference, rule in rules})
        for key in {
            PREFIX + difference.key.removesuffix(" expires")
            for difference, rule in rules
            if rule in intended.AFFECTING_RUNS
        }:
            self.reference.call("DEL", key)
            self.ours.call("COPY", key, key, "DB", REFERENCE)

    def compare_runs(self):
        """Let the application go on, and its workers finish both copies."""
        if self.read() == read_keys(self.reference):  # the workers depend on nothing else
            self.counts["programs with identical keys"] += 1
            return
        self.play(AFTERWARDS, ["add", "add", "deduplicate"])
        for ours, reference in zip_longest(
            self.call("finish", OURS), self.call("finish", REFERENCE)
        ):
            require(ours == reference, f"a worker ran {ours}\nexpected {reference}")
            self.counts["runs compared"] += 1


@contextmanager
def open_copies(package):
    with ExitStack() as stack:
        yield Copies(package, stack)
