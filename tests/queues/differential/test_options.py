"""Every option in the libraries' type definitions is generated, or known to be irrelevant."""

import re

import pytest

from tests import tiers
from tests.queues.differential.copies import PACKAGES, open_copies

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node"), pytest.mark.slow]

ROOTS = {
    "job": "JobOptions JobsOptions JobSchedulerJobOptions",
    "queue": "QueueOptions",
    "worker": "WorkerOptions",
}

IRRELEVANT = {
    "only concerns the connection": (
        r"(queue|worker)\.(connection|redis|createClient|blockingConnection|skipVersionCheck"
        r"|skipWaitingForReady)"
    ),
    "only concerns the worker's process": (
        r"worker\.(concurrency|useWorkerThreads|workerForkOptions|workerThreadsOptions)"
        r"|job\.preventParsingData"
    ),
    "only sets a timer in the worker": (
        r"(worker|queue\.settings)\.(drainDelay|guardInterval|retryProcessDelay|runRetryDelay"
        r"|maximumRateLimitDelay)"
    ),
    "only concerns active jobs, which no command changes": (
        r"(worker|queue\.settings)\.(lockRenewTime|skipLockRenewal|stalledInterval"
        r"|maxStalledCount)"
    ),
    "is code that computes a delay, an ID or a trace": (
        r"(queue|worker)\.(telemetry|settings\.(backoffStrateg\w+|repeatStrategy"
        r"|repeatKeyHashAlgorithm))|worker\.settings|job\.backoff\.options"
    ),
    "is merged into each job's options": r"queue\.defaultJobOptions",
    "is set by the library": r"job\.(repeatJobKey|prevMillis|repeat\.(count|prevMillis|jobId))",
    "is for clients that only read a queue": r"queue\.skipMetasUpdate",
}
"""Patterns of option paths, by the reason why they need not be generated."""


def read_declarations(package):
    """Return the text of each interface and type, by name."""
    project = "examples" if package == "bullmq" else "tests"
    folder = tiers.ROOT / project / "bullmq/node_modules" / package.removesuffix("-6.3")
    patterns = ("index.d.ts", "dist/esm/interfaces/*.d.ts", "dist/esm/types/*.d.ts")
    text = "\n".join(file.read_text() for pattern in patterns for file in folder.glob(pattern))
    text = re.sub(r"(?ms)/\*.*?\*/|//.*?$|^import .*?;|^export (\*|\{).*?;", "", text)
    parts = re.split(r"(?m)^ *(?:export |declare )*(?:interface|type|enum|const|class) (\w+)", text)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def iter_options(declarations, path, text):
    """Yield the paths of a type's relevant members, including inherited and nested ones."""
    position = 0
    while token := re.compile(r"(\w+)(\??[:(])?").search(text, position):
        position = token.end()
        if not token[2]:
            yield from iter_options(declarations, path, declarations.get(token[1], ""))
            continue
        depth = 0
        while text[position] != ";" or depth:
            depth += {"{": 1, "}": -1}.get(text[position], 0)
            position += 1
        member = f"{path}.{token[1]}"
        if not any(re.fullmatch(pattern, member) for pattern in IRRELEVANT.values()):
            yield member
            yield from iter_options(declarations, member, text[token.end() : position])


@pytest.fixture(scope="module")
def generated():
    options = set()
    for package in ("bull-4", "bullmq-5"):  # BullMQ 5 has the options of both 4 and 6
        with open_copies(package) as copies:
            for seed in range(25):
                copies.start(seed)
            options.update(copies.call("usedOptions"))
    return options


@pytest.mark.parametrize("package", PACKAGES[2:])  # Bull 3 has no type definitions
def test_generates_every_relevant_option(generated, package):
    declarations = read_declarations(package)
    # In BullMQ 6, a generic parameter refers to the options of ioredis.
    declarations.pop("ConnectionOptions", None)
    declared = {
        option
        for path, types in ROOTS.items()
        for option in iter_options(declarations, path, types)
    }

    assert {"job.backoff.type", "job.repeat.limit", "queue.prefix"} <= declared
    assert sorted(declared - generated) == []
