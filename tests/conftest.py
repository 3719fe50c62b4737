"""Shared pytest setup: worker count, test order, tiers and isolated home directories."""

import contextlib
import gc
import os
import signal
import tempfile
import zlib
from pathlib import Path
from typing import Any

import hypothesis
import pytest
import trustme
from hypothesis.internal.conjecture import providers

from sturdis.__main__ import GC_THRESHOLD
from tests import tiers
from tests.cluster.machine.processes import LOW_CPU_GO_ENV
from tests.support import preloaded

pytest_plugins = ["tests.selection", "tests.summary"]

# Background shells ignore SIGINT and nohup ignores SIGHUP. Restore the defaults, or child processes
# would inherit this.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Objects created during test collection stay alive, so garbage collection would waste seconds.
gc.disable()

# Disable deadlines, which depend on machine speed. Seed the examples for reproducible results.
hypothesis.settings.register_profile("sturdis", deadline=None, derandomize=True)
hypothesis.settings.load_profile("sturdis")

# Hypothesis also draws constants from every module that a process has imported. Examples would then
# depend on which tests ran before, and parsing those modules takes seconds. There is no setting.
providers.is_local_module_file = lambda _path: False

SLOW_FILES = tuple(
    f"tests/{path}"
    for path in (
        "drill/test_process_faults.py", "health/doctor/test_advice.py",
        "model/render/test_alerts_exporter.py", "data/archive/", "data/restore/queues/",
        "deploy/connect/test_contract.py", "data/migrate/test_migrate.py",
        "model/aof/test_manifest_damage.py", "deploy/up/test_sentinel.py",
        "health/verify/test_verify.py", "health/verify/test_sentinel.py",
        "health/verify/test_targets.py", "drill/test_kill9.py", "data/repair/test_corpus.py",
        "access/redis/test_releases.py", "access/connect/test_targets.py", "test_accounting.py",
        "test_docs.py", "promises/", "health/watch/test_weeks.py", "test_reading_harms_nothing.py",
        "cluster/drills/", "cluster/test_archive.py", "cluster/test_doctor.py",
        "cluster/test_migrate.py", "cluster/test_node_failure.py", "cluster/test_rights.py",
        "cluster/test_sentinel.py", "cluster/test_verify.py",
    )
)  # fmt: skip
"""Test files that take a minute or more, mostly spent waiting."""

SLOWEST_FILES = tuple(
    f"tests/cluster/test_{name}.py" for name in ("gitops", "monitoring", "topology")
)
"""The files that dominate the run time of the cluster tests."""


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the number of processes for `-n auto`: docs/decisions/tests.md#processes."""
    per_core = 2.5 if config.getoption("quick") else 3
    return max(4, int(per_core * (os.cpu_count() or 1)))


def pytest_configure(config: pytest.Config) -> None:
    """Load `sturdis` once, for all processes of the run."""
    if "PYTEST_XDIST_WORKER" not in os.environ and not config.getoption("collectonly"):
        ending = contextlib.ExitStack()
        config.add_cleanup(ending.close)
        ending.enter_context(preloaded.fork_server())


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keep the tests of a file in one process, since they share servers; begin with long files.

    The rest are shuffled deterministically to mix I/O-bound and CPU-bound tests.
    """
    for item in items:
        if item.get_closest_marker("xdist_group") is None:
            item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
    items.sort(key=compute_sort_key)


def pytest_collection_finish() -> None:
    """Re-enable garbage collection, excluding objects created during test collection."""
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    gc.enable()


def compute_sort_key(item: pytest.Item) -> float:
    """Return a sort key that starts slow tests early, so that workers finish together."""
    if item.get_closest_marker("alone"):  # later it would wait for long ones to end
        return -1
    group = repr(item.get_closest_marker("xdist_group")).encode()
    if item.nodeid.startswith(SLOWEST_FILES):
        return 0
    share = zlib.crc32(group) / 2**32
    if item.get_closest_marker("pure"):  # short, and never waits
        return share
    return share * (0.15 if item.nodeid.startswith(SLOW_FILES) else 0.75)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    tiers.running_test = item
    for mark in item.iter_markers("tier"):
        tiers.need(*mark.args)


@pytest.hookimpl(wrapper=True)
def pytest_report_to_serializable():
    """Escape output that is not UTF-8, which xdist cannot send between processes."""
    return escape_surrogates((yield))


def escape_surrogates(value: Any) -> Any:
    match value:
        case str():
            return value.encode(errors="backslashreplace").decode()
        case dict():
            return {escape_surrogates(key): escape_surrogates(item) for key, item in value.items()}
        case list() | tuple():
            return type(value)(map(escape_surrogates, value))
    return value


CLEARED_ENV_VARS = (
    "ARGS",
    "MAKEFLAGS",
    "MAKELEVEL",
    "NODE_EXTRA_CA_CERTS",  # doubles what a start of Node costs
    "NO_COLOR",
    "NO_PROXY",
    "REDISCLI_AUTH",
    "REDIS_URL",
    "STURDIS_BACKUP",
    "STURDIS_DEBUG",
    "STURDIS_DRILL_HOOKS",
    "STURDIS_KEY",
    "STURDIS_KEY_FILE",
    "STURDIS_RECIPIENTS",
    "STURDIS_SPEC",
    "STURDIS_TARGET",
    "TESTS",
    "THOROUGH",
    "XDG_DATA_HOME",
    "XDG_STATE_HOME",
    "http_proxy",
)


@pytest.fixture(autouse=True, scope="session")
def common_home(tmp_path_factory: pytest.TempPathFactory):
    """Provide a temporary home directory for fixtures that outlive a single test."""
    with isolated_environment(tmp_path_factory.mktemp("common-home")):
        os.environ.update(LOW_CPU_GO_ENV)
        # No test calls a public server, and each TLS client would parse all public authorities.
        trusted = tmp_path_factory.mktemp("trusted")
        trustme.CA().cert_pem.write_to_path(trusted / "ca.pem")
        os.environ.update(SSL_CERT_FILE=str(trusted / "ca.pem"), SSL_CERT_DIR=str(trusted))
        yield


@pytest.fixture(scope="session")
def homes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a parent for the home directories, avoiding pytest's scan on each mktemp."""
    return tmp_path_factory.mktemp("homes")


@pytest.fixture(autouse=True)
def home(common_home: None, homes: Path):
    """Give each test an isolated home directory."""
    home = Path(tempfile.mkdtemp(dir=homes))
    with isolated_environment(home):
        yield home


@contextlib.contextmanager
def isolated_environment(home: Path):
    before = dict(os.environ)
    for name in CLEARED_ENV_VARS:
        os.environ.pop(name, None)
    os.environ["HOME"] = str(home)
    os.environ["STURDIS_COMMAND"] = "sturdis"  # advice is the same, whether or not that is on PATH
    folder = Path.cwd()
    os.chdir(home)  # no sturdis.yaml of the user's is read
    try:
        yield
    finally:
        os.chdir(folder)
        for name in os.environ.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before.items() - os.environ.items())
