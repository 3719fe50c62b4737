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
from sturdis.access.redis.client import RefusedError
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.ownership import decision, fingerprints, records, rendezvous
from sturdis.data.archive.ownership.decision import DeploymentIdentity, OwnershipVerdict
from sturdis.data.archive.ownership.records import DeploymentRecord, DeploymentRecords, merge_ids
from sturdis.data.archive.status import observing
from sturdis.data.archive.stores.store import Store
from sturdis.errors import SturdisError

REQUEST_SECONDS = 2.0
"""A request that takes longer must not keep the owner from answering."""

MAX_STUCK_POLLS = 16

RELEASE_TIMEOUT_SECONDS = 1.0

SAMPLE_SECONDS = 60.0
"""How often the jobs are sampled. A busy queue soon removes the sampled ones."""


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
        self._sample: tuple[decision.Fingerprint, ...] = ()
        self.is_displaced = False
        self.record = DeploymentRecord(deployment)
        """The owner's record, as this process last wrote it."""
        self.has_reclaimed = False
        """Whether the newest restore point may be a copy's, which has to be adopted."""
        self._reclaimed_at: float | None = None

    def claim(self, verdict: OwnershipVerdict, unrecorded_owner: DeploymentIdentity | None) -> None:
        """Become the owner of an existing backup.

        Raises:
            ArchiveError: `archive.store`.
        """
        stored = self._records.read_owner()
        if stored is None and unrecorded_owner:
            stored = DeploymentRecord(unrecorded_owner)
        self._write(stored, self._answered_token, verdict, is_server_up=True)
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
        Thread(target=self._sample_jobs, args=(has_ended,), name="sample", daemon=True).start()
        try:
            yield
        finally:
            has_ended.set()
            self._wake.set()
            thread.join(RELEASE_TIMEOUT_SECONDS)

    def _sample_jobs(self, has_ended: Event) -> None:
        """Keep a recent sample. This has its own thread, since finding the queues can be slow."""
        retry_seconds = records.POLL_SECONDS
        while True:
            sample: tuple[decision.Fingerprint, ...] = ()
            with suppress(SturdisError, RefusedError):
                known_queues = dict.fromkeys(fingerprint.queue for fingerprint in self._sample)
                sample = fingerprints.take_sample(self._server, known_queues)
            if sample:
                self._is_outdated |= not self._sample
                self._sample = sample
            retry_seconds = min(2 * retry_seconds, records.REFRESH_MS / 1000)
            if has_ended.wait(SAMPLE_SECONDS if sample else retry_seconds):
                return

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
            verdict = decision.ADMIT if is_ours else decision.RECLAIM
            self._write(stored, token, verdict, is_server_up=is_server_up, is_last=is_last)
        elif is_server_up and not is_last:
            self.is_displaced = True
            self._stop.set()
        else:  # an overlapping process may have recorded our server's restart
            self._is_outdated = True

    def _is_ours(self, other: DeploymentIdentity | None) -> bool:
        if other is None:
            return False
        if not (other.run_ids or self._deployment.run_ids):  # a proxy hides the IDs
            are_known = other.installations and self._deployment.installations
            return not are_known or other.has_installation_of(self._deployment)
        return other.has_server_of(self._deployment) or other.has_server_of(self._recorded)

    def _write(
        self,
        stored: DeploymentRecord | None,
        token: str,
        verdict: OwnershipVerdict,
        *,
        is_server_up: bool,
        is_last: bool = False,
    ) -> None:
        deployment = self._deployment
        stored = stored or DeploymentRecord(deployment)
        has_other_server = bool(deployment.run_ids) and not self._is_ours(stored.deployment)
        is_takeover = has_other_server or verdict != decision.ADMIT
        if verdict == decision.RECLAIM:
            self.has_reclaimed = True
            self._reclaimed_at = time.monotonic()
            self._records.add_copy(stored.deployment)
        is_confirmed = deployment.adopts and not stored.deployment.adopts
        if is_takeover:
            stored = records.build_successor_record(stored, deployment, verdict, clock.now_ms())
        if is_confirmed:
            stored = replace(stored, trusted_owner=None, provisional_ms=0)
        if deployment.run_ids != self._recorded.run_ids or is_takeover or not stored.processes:
            self._records.remove_copy(deployment)
        others = tuple(process for process in stored.processes if process != self._process_id)
        record = replace(
            stored,
            deployment=self._merge_identity(stored),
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
        if is_takeover:
            self._records.write_token()  # makes the previous owner reread the record

    def _merge_identity(self, stored: DeploymentRecord) -> DeploymentIdentity:
        """Return this deployment, with what other processes on its server have recorded."""
        recorded = stored.deployment
        # A process that only waits for the lease must not relabel the deployment.
        labels = self._deployment if self._has_synced else recorded
        # A provisional owner can share older jobs with the trusted one, so they identify neither.
        sample = [item for item in self._sample if item.time_ms > stored.provisional_ms]
        return replace(
            self._deployment,
            name=labels.name,
            environments=labels.environments
            and merge_ids(recorded.environments, labels.environments),
            installations=merge_ids(recorded.installations, self._deployment.installations),
            fingerprints=tuple(sample) or recorded.fingerprints,
        )
