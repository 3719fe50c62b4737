"""A registry of `verify` runs, used to clean up keys left by interrupted runs.

See docs/decisions/checks.md#own-keys.
"""

import re
from collections.abc import Collection, Iterable
from itertools import count
from uuid import uuid4

from msgspec import Struct

from sturdis.model.slots import SlotMap

VERIFY_KEY_PREFIX = "sturdis:verify"
"""Each run only writes and deletes keys under this prefix followed by a run UUID."""

REGISTRY_KEY = f"{VERIFY_KEY_PREFIX}:runs"
"""Key of the hash that maps the UUID of each write test run to its client ID and start time."""

MAX_RUN_SECONDS = 300
"""Upper bound on a run's duration in seconds. All of its timeouts are shorter."""

_UUID_PATTERN = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class VerifyRun(Struct, frozen=True):
    """A `verify` run that has started writing test keys."""

    uuid: str
    client: int
    """The CLIENT ID of the run's connection."""
    began: int
    """Start time in Unix seconds, according to the server's clock."""

    @property
    def key_prefix(self) -> str:
        """The key prefix for this run. Includes a hash tag to keep all keys in one slot."""
        return build_key_prefix(self.uuid)

    @property
    def entry(self) -> str:
        """This run's value in the `REGISTRY_KEY` hash."""
        return f"{self.client} {self.began}"


def build_key_prefix(uuid: str) -> str:
    """Return the key prefix for a run."""
    return f"{VERIFY_KEY_PREFIX}:{{{uuid}}}"


def new_uuid(slots: SlotMap | None) -> str:
    """Generate a run UUID. In a Redis Cluster, pick one that hashes to the connected node."""
    uuid = str(uuid4())
    while (
        slots is not None and slots.local_slots and not slots.is_local_key(build_key_prefix(uuid))
    ):
        uuid = str(uuid4())
    return uuid


def get_registry_key(slots: SlotMap | None) -> str:
    """Return the registry key. In a cluster, a suffix makes it hash to this node."""
    return make_local_key(REGISTRY_KEY, slots)


def make_local_key(key: str, slots: SlotMap | None) -> str:
    """Return a key without a hash tag, with a suffix if it would hash to another cluster node."""
    if slots is None or not slots.local_slots or slots.is_local_key(key):
        return key
    names = (f"{key}:{number}" for number in count())
    return next(name for name in names if slots.is_local_key(name))


def parse_runs(entries: Iterable[tuple[str, str]]) -> tuple[VerifyRun, ...]:
    """Parse registry entries, skipping any that are malformed."""
    runs = []
    for uuid, entry in entries:
        numbers = re.fullmatch(r"(\d{1,19}) (\d{1,19})", entry, re.ASCII)
        if numbers and _UUID_PATTERN.fullmatch(uuid):
            runs.append(VerifyRun(uuid, int(numbers[1]), int(numbers[2])))
    return tuple(runs)


def find_finished_runs(
    runs: Iterable[VerifyRun], *, now: int, connected: Collection[int] | None
) -> tuple[VerifyRun, ...]:
    """Return the runs that have disconnected or exceeded the maximum duration.

    Args:
        runs: The registered runs.
        now: The server's current Unix time.
        connected: The IDs of open connections, or None if unknown.
    """
    return tuple(
        run
        for run in runs
        if abs(now - run.began) > MAX_RUN_SECONDS  # abs: the clock may have been set back
        or (connected is not None and run.client not in connected)
    )
