"""Keeps the owner's record current while its backup process runs."""

import secrets
import time
from collections.abc import Iterator
from concurrent import futures
from contextlib import contextmanager, suppress
from functools import partial
from threading import Event, Thread

from msgspec.structs import replace

from sturdis.access import deadline
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.ownership import decision, observing, records, rendezvous
from sturdis.data.archive.ownership.decision import DeploymentIdentity
from sturdis.data.archive.ownership.records import DeploymentRecord, DeploymentRecords, merge_ids
from sturdis.data.archive.stores.store import Store
from sturdis.errors import SturdisError

REQUEST_SECONDS = 2.0
"""A request that takes longer must not keep the owner from answering."""

MAX_STUCK_POLLS = 16

RELEASE_TIMEOUT_SECONDS = 1.0


class OwnerKeeper:
    """Answers tokens, follows restarts of the server, and notices if the backup is taken away.

    Args:
        server: The server being backed up.
        store: The backup location.
        deployment: This deployment, as it was admitted.
        stop: Stops the backup. The keeper sets it if another deployment has become the owner.
    """

    def __init__(
        self, server: ConnectedServer, store: Store, deployment: DeploymentIdentity, stop: Event
    ) -> None:
        self._server = server
        self._records = DeploymentRecords(store)
        self._deployment = deployment
        self._recorded = deployment
        self._stop = stop
        self._process_id = secrets.token_hex(8)
        self._answered_token = ""
        self._published_token = ""
        self._polls: list[futures.Future[str]] = []
        self._is_active = False
        self._is_outdated = False
        self._wake = Event()
        self._refresh_ms = 0
        self._has_synced = False
        self.is_displaced = False
        self.record = DeploymentRecord(deployment)
        """The owner's record, as this process last wrote it."""
        self.has_reclaimed = False
        """Whether the newest restore point may be a copy's, which has to be adopted."""
        self._reclaimed_at: float | None = None

    def claim(self, unrecorded_owner: DeploymentIdentity | None) -> None:
        """Become the owner of an existing backup.

        Raises:
            ArchiveError: `archive.store`.
        """
        stored = self._records.read_owner()
        if stored is None and unrecorded_owner:
            stored = DeploymentRecord(unrecorded_owner)
        self._write(stored, self._answered_token, is_server_up=True)
        self._is_active = True

    def wait_for_displaced_copy(self) -> bool:
        """After a reclaim, give the copy's process time to stop writing, and return True once."""
        reclaimed_at, self._reclaimed_at = self._reclaimed_at, None
        if reclaimed_at is None:
            return False
        self._stop.wait(reclaimed_at + records.ANSWER_SECONDS - time.monotonic())
        return True

    def on_notice(self, notice: object) -> None:
        """Record the server once it is backed up. A new backup has no owner before that."""
        # This avoids importing export mode, whose notice has the export's record.
        export = getattr(notice, "record", None)
        has_changed = export and {*export.run_ids} != {*self._recorded.run_ids}
        if isinstance(notice, InSync) or has_changed or (export and not self._has_synced):
            self._has_synced = self._is_active = self._is_outdated = True
            self._wake.set()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Keep the record current during the block, and then record this process's exit."""
        has_ended = Event()
        thread = Thread(target=self._run, args=(has_ended,), name="owner", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            self._wake.set()
            thread.join(RELEASE_TIMEOUT_SECONDS)

    def _run(self, has_ended: Event) -> None:
        is_last = False
        while not (is_last or self.is_displaced):
            self._wake.wait(records.POLL_SECONDS)
            self._wake.clear()
            is_last = has_ended.is_set()
            if not self._is_active or (token := self._poll_token()) is None:
                continue
            is_due = self._is_outdated or clock.now_ms() >= self._refresh_ms
            if is_due or is_last or token != self._answered_token:
                self._is_outdated = False
                try:
                    self._update(token, is_last=is_last)
                except SturdisError:  # the backup process reports storage errors
                    self._is_outdated = True

    def _poll_token(self) -> str | None:
        if len(self._polls) < MAX_STUCK_POLLS:
            self._polls.append(deadline.start_call(self._records.read_token))
        finished = futures.wait(self._polls, REQUEST_SECONDS, futures.FIRST_COMPLETED).done
        tokens = [
            poll.result() for poll in self._polls if poll in finished and not poll.exception()
        ]
        self._polls = [poll for poll in self._polls if poll not in finished]
        return tokens[-1] if tokens else None

    def _update(self, token: str, *, is_last: bool) -> None:
        stored = self._records.read_owner()
        is_server_up = False
        with suppress(SturdisError, TimeoutError):
            self._deployment = deadline.call_within(
                REQUEST_SECONDS, lambda: observing.observe(self._server, self._deployment)
            )
            is_server_up = True
            if not self._deployment.run_ids and token != self._answered_token:
                publish = partial(rendezvous.publish, self._server, token)
                is_published = deadline.call_within(REQUEST_SECONDS, publish)
                self._published_token = token if is_published else ""
        is_ours = stored is None or self._is_ours(stored.deployment)
        if is_ours or (is_server_up and stored and self._is_ours(stored.predecessor)):
            self._write(stored, token, is_server_up=is_server_up, is_last=is_last)
        elif is_server_up and not is_last:
            self.is_displaced = True
            self._stop.set()
        else:  # an overlapping process may have recorded our server's restart
            self._is_outdated = True

    def _is_ours(self, other: DeploymentIdentity | None) -> bool:
        if other is None:
            return False
        if not (other.run_ids or self._deployment.run_ids):  # a proxy hides the IDs
            return True
        return other.has_server_of(self._deployment) or other.has_server_of(self._recorded)

    def _write(
        self,
        stored: DeploymentRecord | None,
        token: str,
        *,
        is_server_up: bool,
        is_last: bool = False,
    ) -> None:
        deployment = self._deployment
        previous_owner = None
        if stored and not self._is_ours(stored.deployment):
            previous_owner = stored.deployment
            stored = self._take_over(stored)
        elif stored is None:
            stored = DeploymentRecord(deployment)
        if deployment.run_ids != self._recorded.run_ids or previous_owner or not stored.processes:
            self._records.remove_copy(deployment)
        others = tuple(process for process in stored.processes if process != self._process_id)
        # A process that only waits for the lease must not relabel the deployment.
        labels = deployment if self._has_synced else stored.deployment
        environments = labels.environments and merge_ids(
            stored.deployment.environments, labels.environments
        )
        if not deployment.run_ids and labels.name != stored.deployment.name:
            stored = replace(stored, predecessor=stored.deployment)  # only its name identifies it
        record = replace(
            stored,
            deployment=replace(deployment, name=labels.name, environments=environments),
            answered_token=token,
            published_token=self._published_token,
            is_server_up=is_server_up,
            processes=others if is_last else merge_ids(others, (self._process_id,)),
        )
        self._records.write_owner(record)
        self.record = record
        self._recorded = deployment
        self._answered_token = token
        self._refresh_ms = clock.now_ms() + records.REFRESH_MS
        if previous_owner:
            self._records.write_token()  # makes it reread the record, if it is still running

    def _take_over(self, stored: DeploymentRecord) -> DeploymentRecord:
        """Return the record that replaces another server's."""
        if self._is_ours(stored.predecessor):
            self.has_reclaimed = True
            self._reclaimed_at = time.monotonic()
            self._records.add_copy(stored.deployment)
            return DeploymentRecord(
                self._deployment, copy_since_ms=stored.succeeded_ms, reclaimed_ms=clock.now_ms()
            )
        record = DeploymentRecord(self._deployment)
        has_labels = stored.deployment.seen_ms > 0  # older versions recorded none
        if has_labels and decision.may_be_named_copy(stored.deployment, self._deployment):
            record = replace(record, doubtful_run_ids=self._deployment.run_ids)
        if not decision.may_return(stored.deployment, self._deployment):
            return record
        # A copy can restart several times before the owner returns.
        earlier = stored.predecessor or DeploymentIdentity()
        owner = stored.deployment
        predecessor = DeploymentIdentity(
            run_ids=merge_ids(earlier.run_ids, owner.run_ids),
            # Older versions did not store a run ID in replication mode.
            replication_ids=earlier.replication_ids if owner.run_ids else owner.replication_ids,
        )
        return replace(record, predecessor=predecessor, succeeded_ms=clock.now_ms())
