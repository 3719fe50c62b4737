"""Collects the keys that the server names as changed, which shows what to read again.

A name says nothing about what happened, or in which database. See
docs/decisions/archive.md#key-tracking.
"""

import math
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import islice

from sturdis.access.redis import budget, tracking
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.access.redis.masters import Masters
from sturdis.access.redis.tracking import KeySubscription
from sturdis.data.archive.exports.records import TrackingState
from sturdis.data.archive.records.losses import RESTORE_MARKERS_SUFFIX
from sturdis.errors import TargetError
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.keys import STATES, KeyRole
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes

DEFAULT_PREFIX = b"bull:"

MAX_NAMES = 200_000
"""The most names per read. After more changes, a full export is cheaper."""

MAX_MESSAGES = 50_000
"""The most messages per read, so that a flood of names cannot hold up the events."""

RETRY_SECONDS = 30.0
"""The pause after a connection has failed, as it does if the server has too many clients."""

SILENT_REFUSAL = "the server accepted CLIENT TRACKING, but does not name the keys that change"

_STATE_SUFFIXES = tuple(f":{state.part}".encode() for state in STATES)

_POLLED_SUFFIXES = (b"meta", b"meta-paused", b"repeat", b"waiting-children")
"""The keys whose changes `ChangeReader.poll` reads."""


class Company(IntEnum):
    """Which other keys of its queue have changed at the same moment as a key."""

    NONE = 0
    TRAFFIC = 1
    """A state, but a producer or a worker may have changed it."""
    STATE = 2


@dataclass
class NamedKeys:
    """The keys of one queue that have changed."""

    jobs: dict[bytes, Company] = field(default_factory=dict)
    logs: set[bytes] = field(default_factory=set)
    """The jobs whose logs have changed. They are in `jobs` too."""
    deduplication: set[bytes] = field(default_factory=set)
    reused: set[bytes] = field(default_factory=set)
    """The deduplication keys that have changed more often than one deletion explains."""
    needs_poll: bool = False
    has_counter: bool = False
    has_unscheduled: bool = False
    """Whether the schedulers have changed together with a state, as in `removeRepeatable`."""
    has_markers: bool = False
    """Whether a restore or a repair has written to the queue."""

    def __bool__(self) -> bool:
        return bool(self.jobs or self.deduplication or self.needs_poll or self.has_counter)

    def add(self, suffix: bytes, company: Company, *, is_repeat: bool) -> None:
        """Note a changed key, unless events report all its changes."""
        if suffix.isdigit():  # most names are a generated ID or its lock
            self.jobs[suffix] = company
            return
        if suffix.removesuffix(b":lock").isdigit():
            return
        self.needs_poll |= suffix in _POLLED_SUFFIXES
        self.has_counter |= suffix == b"id"
        self.has_unscheduled |= suffix == b"repeat" and bool(company)
        self.has_markers |= suffix == RESTORE_MARKERS_SUFFIX
        kind = layout.classify(suffix)
        if kind.role is KeyRole.JOB_PART and suffix.endswith(b":logs"):
            self.logs.add(kind.owner)
            self.jobs.setdefault(kind.owner, Company.NONE)
        elif suffix.startswith(b"de:"):
            self.deduplication.add(kind.owner)
            if is_repeat:
                self.reused.add(kind.owner)
        elif kind.role in (KeyRole.JOB, KeyRole.UNKNOWN) or (
            kind.role is KeyRole.SCHEDULER and layout.extract_scheduler_id(suffix)
        ):
            self.jobs[suffix] = company

    def update(self, later: "NamedKeys") -> None:
        """Add the keys that were named later."""
        self.jobs |= later.jobs
        self.logs |= later.logs
        self.deduplication |= later.deduplication
        self.needs_poll |= later.needs_poll
        self.has_counter |= later.has_counter
        self.has_unscheduled |= later.has_unscheduled
        self.has_markers |= later.has_markers


class KeyTracker:
    """Holds a subscription on each master. A failure of one never interrupts the change log."""

    def __init__(self) -> None:
        self.refusal = ""
        """Why keys are not tracked, or an empty string."""
        self.has_missed_names = False
        """Whether keys can have changed without being named. The caller resets it."""
        self.was_flushed = False
        """Whether any database was flushed. The caller resets it."""
        self._is_confirmed = False
        self._retry_at = 0.0
        self._subscriptions: dict[str, KeySubscription] = {}
        self._is_complete = False
        self._queues: dict[bytes, list[Queue]] = {}
        self._owners = layout.KeyOwnerIndex(())
        self._names: dict[bytes, Mapping[bytes, Company]] = {}
        """For each name, what changed at the same moment in each queue."""
        self._repeats: set[bytes] = set()
        """The names that have arrived more than once."""
        self._read_queues: set[Queue] = set()

    @property
    def state(self) -> TrackingState:
        """Whether every master is subscribed to, and whether any has reported a key since."""
        if not self._is_complete:
            return ""
        return "confirmed" if self._is_confirmed else "accepted"

    @property
    def connections(self) -> list[RedisConnection]:
        """The connections on which names arrive."""
        return [subscription.conn for subscription in self._subscriptions.values()]

    def close(self) -> None:
        """End all subscriptions. The next call of `renew` starts them again."""
        self.has_missed_names |= self._is_complete
        self._is_complete, self._is_confirmed, self._read_queues = False, False, set()
        while self._subscriptions:
            self._subscriptions.popitem()[1].conn.close()

    def allow_retry(self) -> None:
        """Ask a server that has refused again. Each refusal adds to its error counts."""
        self._retry_at = 0.0

    def renew(self, masters: Masters, queues: Collection[Queue], *, has_bull: bool) -> None:
        """Subscribe to the keys of these queues, on each master that has enough free memory."""
        self._queues = defaultdict(list)
        for queue in queues:
            self._queues[queue.base_bytes].append(queue)
        self._owners = layout.KeyOwnerIndex(queues)
        if time.monotonic() < self._retry_at:
            return
        prefixes = {DEFAULT_PREFIX, *(to_bytes(f"{queue.prefix}:") for queue in queues)}
        try:
            self._subscribe(masters, prefixes, has_bull=has_bull)
        except RefusedError as error:
            is_final = error.server_text and not error.is_temporary
            self._refuse(str(error), math.inf if is_final else 0)
        except TargetError as error:  # some proxies disconnect
            masters.entry.call("PING")  # raises if the server is down, which is no refusal
            self._refuse(error.why, RETRY_SECONDS)
        else:
            self._is_complete, self.refusal = True, ""

    def _refuse(self, reason: str, retry_seconds: float) -> None:
        self.close()
        self.refusal, self._retry_at = reason, time.monotonic() + retry_seconds

    def _subscribe(self, masters: Masters, prefixes: Collection[bytes], *, has_bull: bool) -> None:
        # A slot can have moved to a node that was no master when the connection was opened.
        nodes = {
            str(node.address): node
            for conn in masters.conns.values()
            for node in (conn, *getattr(conn, "other_nodes", ()))
        }
        for address, node in nodes.items():
            info = budget.get_info(node)
            if obstacle := tracking.find_memory_obstacle(
                info, is_on=self._is_complete, has_bull=has_bull
            ):
                raise RefusedError(obstacle)
            old = self._subscriptions.get(address)
            if old and all(prefix.startswith((*old.prefixes,)) for prefix in prefixes):
                continue
            self._subscriptions[address] = KeySubscription(node.address, prefixes)
            self.has_missed_names |= old is None
            if old:  # the two overlap, so no change is missed
                with old.conn:
                    self._collect(old.receive(wait=True))

    def confirm(self, changed: Collection[Queue]) -> None:
        """Check that keys are named, given the queues in which a complete read has found events."""
        # The first read of a queue can return events from before the subscription.
        if self.state == "accepted" and self._read_queues.intersection(changed):
            self._receive(wait=True)
            if self.state == "accepted":
                self._refuse(SILENT_REFUSAL, math.inf)
        if self.state == "accepted":
            self._read_queues = {queue for queues in self._queues.values() for queue in queues}

    def take_names(self, *, wait: bool = False) -> Mapping[Queue, NamedKeys]:
        """Return the keys that were named since the last call. See `KeySubscription.receive`."""
        self._receive(wait=wait)
        names, repeats, self._names, self._repeats = self._names, self._repeats, {}, set()
        named: dict[Queue, NamedKeys] = defaultdict(NamedKeys)
        for key, companies in names.items():
            if owner := self._owners.locate(key):
                base, suffix = owner[0].base_bytes, owner[1]
                company = companies.get(base, Company.NONE)
                for queue in self._queues[base]:
                    named[queue].add(suffix, company, is_repeat=key in repeats)
        return named

    def _receive(self, *, wait: bool) -> None:
        try:
            for subscription in self._subscriptions.values():
                self._collect(
                    islice(subscription.receive(wait=wait), None if wait else MAX_MESSAGES)
                )
        except (RefusedError, TargetError):
            self.close()

    def _collect(self, messages: Iterable[list[bytes] | None]) -> None:
        for keys in messages:
            self._is_confirmed = True
            if keys is None:
                self.was_flushed = True
                continue
            companies = _find_companies(keys)
            # A repeatable job that is added must not hide the removal of another one.
            schedulers = {
                key: {**self._names.get(key, {}), **companies}
                for key in keys
                if key.endswith(b":repeat")
            }
            self._repeats.update(filter(self._names.__contains__, keys))
            self._names |= dict.fromkeys(keys, companies) | schedulers
            if len(self._names) > MAX_NAMES:
                self._names = {}
                raise RefusedError("too many keys have changed at once")


def _find_companies(keys: Collection[bytes]) -> dict[bytes, Company]:
    """Return the queues in which a state has changed, among the keys of one message."""

    def select_queues(*suffixes: bytes) -> set[bytes]:
        return {key.rpartition(b":")[0] for key in keys if key.endswith(suffixes)}

    # The last step of Bull's obliterate deletes its pause.
    moved = select_queues(*_STATE_SUFFIXES) - select_queues(b":meta-paused")
    busy = select_queues(b":id", b":active")
    return {base: Company.TRAFFIC if base in busy else Company.STATE for base in moved}
