"""Elects the one watcher that sends alerts while deployments overlap.

A standby writes a token, and takes over unless the holder answers by rewriting the lease. So no
clocks are compared, and a watcher without a standby only reads, which costs a tenth of writing.
"""

import secrets
from collections.abc import Callable
from enum import Enum

from msgspec import Struct

from sturdis.health.watch.remote.storage import LEASE_OBJECT, STANDBY_OBJECT, StateStorage
from sturdis.model import formats

HOLDER_POLL_SECONDS = 3.0
STANDBY_POLL_SECONDS = 1.0

ANSWER_SECONDS = 8.0
"""How long the holder has to answer a standby."""

ANSWER_AFTER_OUTAGE_SECONDS = 25.0
"""After an outage, the holder may still be waiting for a request to time out."""

TOKEN_INTERVAL_SECONDS = 5.0
"""The pause between an answer and the standby's next token."""

MIN_MISMATCHES = 2
"""One answer with another run ID can also mean that the server has just restarted."""


class WatcherLease(Struct, frozen=True):
    """The content of `LEASE_OBJECT`."""

    holder: str
    target: str
    is_running: bool = True
    answered_token: str = ""
    run_id: str = ""
    """The server at the time of the answer. `redis://redis:6379` exists in many networks."""
    format: int = formats.FIRST_VERSION


class StandbyToken(Struct, frozen=True):
    """The content of `STANDBY_OBJECT`."""

    token: str
    format: int = formats.FIRST_VERSION


class LeaseStatus(Enum):
    """What a watcher knows about the lease."""

    UNKNOWN = "unknown"
    HELD_BY_OTHER = "held by other"
    CLAIMED = "claimed"
    """Written, but another watcher that started at the same time may still overwrite it."""
    HELD = "held"
    FOREIGN = "foreign"
    """The lease and the state belong to another server, even if its watcher has exited."""


class LeaseElection:
    """One watcher's side of the election. Its methods raise the errors of `StateStorage`.

    Args:
        storage: The location of the lease.
        target: The name of the monitored server.
        read_run_id: Returns the server's run ID, or an empty string if it is unknown.
        may_adopt: Returns whether the server has replaced the one in the lease.
    """

    def __init__(
        self,
        storage: StateStorage,
        target: str,
        read_run_id: Callable[[], str],
        may_adopt: Callable[[], bool],
    ) -> None:
        self._read_run_id = read_run_id
        self._may_adopt = may_adopt
        self._mismatches = 0
        self._unconfirmed_answers = 0
        """Like `_mismatches`, but also counts a holder that cannot reach its server."""
        self._storage = storage
        self._target = target
        self._id = secrets.token_hex(8)
        self._answered: StandbyToken | None = None
        self._other_lease: WatcherLease | None = None
        self._answer_deadline: float | None = None
        self._answer_seconds = ANSWER_SECONDS
        self._next_token_at = 0.0
        self.status = LeaseStatus.UNKNOWN
        self.other_target = ""
        """The address in the lease if it is for another server, or an empty string."""

    def advance(self, now: float, *, is_owner: bool = False) -> None:
        """Take the next step at the monotonic time `now`.

        The backup's owner takes the lease from the watcher of another server.
        """
        if self.status is LeaseStatus.HELD:
            self._answer_standby()
            return
        lease = self._storage.poll_record(LEASE_OBJECT, WatcherLease)
        self.other_target = ""
        if lease and (lease.target != self._target or self._mismatches >= MIN_MISMATCHES):
            self.other_target = lease.target
        is_held_by_copy = is_owner and self._unconfirmed_answers >= MIN_MISMATCHES
        if self.other_target and not self._may_adopt():
            self.status = LeaseStatus.FOREIGN
            self._answer_deadline = None
        elif lease is None or not lease.is_running or is_held_by_copy:
            self._claim()
        elif lease.holder == self._id:
            self.status = LeaseStatus.HELD
        else:
            self._wait_for_holder(lease, now)

    def withdraw(self) -> None:
        """Leave the lease to another deployment."""
        if self.status in (LeaseStatus.HELD, LeaseStatus.CLAIMED):
            self.release()
        self.status = LeaseStatus.FOREIGN
        self.other_target = self._target
        self._answer_deadline = None

    def record_failure(self) -> None:
        """Give the holder another chance, because it could not have answered during an outage."""
        self._answer_deadline = None
        if self.status is LeaseStatus.HELD_BY_OTHER:
            self._answer_seconds = ANSWER_AFTER_OUTAGE_SECONDS

    def confirm(self) -> bool:
        """Reread the lease, and return whether this watcher still holds it."""
        lease = self._storage.read_record(LEASE_OBJECT, WatcherLease)
        if self.status is LeaseStatus.HELD and lease and lease.holder != self._id:
            self.status = LeaseStatus.HELD_BY_OTHER
        return self.status is LeaseStatus.HELD

    def release(self) -> None:
        """Let a standby take over at once."""
        lease = self._storage.read_record(LEASE_OBJECT, WatcherLease)
        if lease and lease.holder == self._id:
            released = WatcherLease(self._id, self._target, is_running=False)
            self._storage.write_record(LEASE_OBJECT, released)

    def _claim(self) -> None:
        self._storage.write_record(LEASE_OBJECT, WatcherLease(self._id, self._target))
        self._other_lease = None
        self._mismatches = self._unconfirmed_answers = 0
        self._answer_deadline = None
        self.status = LeaseStatus.CLAIMED

    def _answer_standby(self) -> None:
        standby = self._storage.poll_record(STANDBY_OBJECT, StandbyToken)
        if standby and standby != self._answered and self.confirm():
            answer = WatcherLease(
                self._id, self._target, answered_token=standby.token, run_id=self._read_run_id()
            )
            self._storage.write_record(LEASE_OBJECT, answer)
            self._answered = standby

    def _wait_for_holder(self, lease: WatcherLease, now: float) -> None:
        # Any change shows that the holder is running, even an answer to another standby.
        if self._other_lease and lease != self._other_lease:
            self.status = LeaseStatus.HELD_BY_OTHER
            self._answer_deadline = None
            self._answer_seconds = ANSWER_SECONDS
            self._next_token_at = now + TOKEN_INTERVAL_SECONDS
            run_id = self._read_run_id()
            if run_id and run_id == lease.run_id:
                self._mismatches = self._unconfirmed_answers = 0
            elif run_id:
                self._mismatches += bool(lease.run_id)
                self._unconfirmed_answers += 1
        self._other_lease = lease
        if self._answer_deadline is not None:
            if now >= self._answer_deadline:
                self._claim()
        elif now >= self._next_token_at:
            self._storage.write_record(STANDBY_OBJECT, StandbyToken(secrets.token_hex(8)))
            self._answer_deadline = now + self._answer_seconds
