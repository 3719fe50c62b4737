"""Collects the evidence about a backup's owner, and waits until a deployment is admitted."""

import time
from collections.abc import Callable
from contextlib import suppress
from threading import Event

from msgspec.structs import replace

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis.client import RefusedError
from sturdis.data.archive.ownership import decision, fingerprints, records, rendezvous
from sturdis.data.archive.ownership.decision import (
    DeploymentIdentity,
    OwnerAnswer,
    OwnershipEvidence,
    OwnershipVerdict,
)
from sturdis.data.archive.ownership.records import DeploymentRecord, DeploymentRecords
from sturdis.data.archive.status import observing
from sturdis.data.archive.stores import listing_cache, listings
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, TargetError, suppress_codes

ANSWER_POLL_SECONDS = 0.5

MAX_RECHECK_SECONDS = 300.0


class OtherDeploymentError(ArchiveError):
    """The backup belongs, or may belong, to another deployment."""


class Admission:
    """One deployment's request to use a backup.

    Its methods raise `SturdisError` if the server or the location cannot be read, or if the backup
    is of another address.
    """

    def __init__(
        self, server: ConnectedServer, store: Store, labels: DeploymentIdentity, stop: Event
    ) -> None:
        self._server = server
        self._store = store
        self._records = DeploymentRecords(store)
        self._labels = labels
        self._stop = stop
        self._started_at = time.monotonic()
        self._candidate = labels
        self._owner = DeploymentIdentity()
        self._copy: DeploymentIdentity | None = None
        """Set once this deployment is known to be a copy, which it stays if its server restarts."""
        self._is_other_server = False
        self.has_owner = False
        """Whether the location has an owner's record that an admitted deployment must update."""
        self.unrecorded_owner: DeploymentIdentity | None = None
        """The server that an older version backed up, if it is only assumed to be gone."""

    @listings.reusing_listings(listing_cache.MAX_AGE_SECONDS)
    def wait(
        self, on_wait: Callable[[ArchiveError | None], None], patience: float
    ) -> tuple[DeploymentIdentity, OwnershipVerdict] | None:
        """Return the deployment and its verdict once it is admitted, or None if stopped first.

        `on_wait` is called once with None if a handover is pending, and once with a refusal. The
        refusal is raised after `patience` seconds.
        """
        reported: set[bool] = set()
        while not self._stop.is_set():
            verdict = self.check()
            if verdict.is_admitted:
                return None if self._stop.is_set() else (self._candidate, verdict)
            is_refused = verdict.action != "wait"
            waited = time.monotonic() - self._started_at
            if waited >= patience:
                raise self.build_error(verdict)
            if is_refused not in reported and not self._stop.is_set():
                reported.add(is_refused)
                on_wait(self.build_error(verdict) if is_refused else None)
            if verdict.action == "copy":
                self._copy = self._candidate
                self._records.add_copy(self._candidate)
            pause = waited if is_refused else waited / 10
            self._wait_for_change(min(pause, MAX_RECHECK_SECONDS, patience - waited))
        return None

    @listings.reusing_listings()
    def check(self, *, may_ask: bool = True) -> OwnershipVerdict:
        """Decide once. Without `may_ask`, nothing is written and the verdict may be to wait."""
        stored = self._records.read_owner()
        self.has_owner = stored is not None
        candidate = self._observe()
        if stored and candidate.has_server_of(stored.deployment):
            return decision.ADMIT
        source = observing.read_source(self._store)
        if source is None or (stored is None and candidate.has_server_of(source)):
            return decision.ADMIT
        if stored:
            candidate = self._compare_jobs(stored)
        evidence = self._read_evidence(stored, source, tokens=set(), is_final=False)
        verdict = decision.decide(candidate, evidence)
        if verdict.action == "reclaim":
            return verdict
        is_at_owners_address = stored and candidate.address == stored.deployment.address
        if not (
            is_at_owners_address or candidate.adopts or decision.is_descendant(candidate, evidence)
        ):
            self._require_same_address()
        if verdict.action != "wait" or not may_ask:
            return verdict
        if stored is None:
            return self._ask_older_version(evidence)
        if candidate.run_ids:
            return self._ask(source, None)
        with rendezvous.subscribe(self._server) as subscription:
            return self._ask(source, subscription)

    def build_error(self, verdict: OwnershipVerdict) -> ArchiveError:
        """Explain a refusal."""
        adoption = "start it once with STURDIS_ADOPT=true (--adopt for `archive run`)"
        if self._owner.adopts or self._labels.adopts:
            adoption = f"delete {records.PREFIX} in the backup location, and {adoption}"
        separation = "give this deployment its own backup location (STURDIS_BACKUP)"
        belongs = "may belong"
        fix = f"if this is the deployment that was backed up, {adoption}. Otherwise, {separation}"
        if verdict.action == "copy":
            belongs = "belongs"
            fix = f"{separation}. Only if it replaces the other deployment, {adoption}"
        return OtherDeploymentError(
            "archive.other_writer",
            f"the backup at {self._store} {belongs} to another deployment",
            why=verdict.reason or decision.STILL_IN_USE_REASON,
            do=fix,
        )

    def _require_same_address(self) -> None:
        from sturdis.data.archive.startup import preflight
        from sturdis.data.archive.stream.primary import ReplicationConnection

        try:
            preflight.require_own_backup(self._server, self._store)
        except ArchiveError as error:
            # Low memory comes first in replication mode, because --adopt would fail on it.
            if error.code == "archive.other_writer":
                with ReplicationConnection(self._server.address, self._stop) as conn:
                    conn.require_backlog_headroom()
            raise

    def _compare_jobs(self, stored: DeploymentRecord) -> DeploymentIdentity:
        """Observe the server again, with the jobs of any recorded owner that it holds."""
        owners = filter(None, (stored.deployment, stored.predecessor, stored.trusted_owner))
        sample = {fingerprint for owner in owners for fingerprint in owner.fingerprints}
        held: tuple[decision.Fingerprint, ...] = ()
        with suppress(RefusedError, TargetError):  # a server that is down fails the next read too
            held = fingerprints.find_held(self._server, sample) if sample else ()
        self._labels = replace(self._labels, fingerprints=held)
        return self._observe()

    def _observe(self) -> DeploymentIdentity:
        try:
            self._candidate = observing.observe(self._server, self._labels)
        except TargetError:
            if self._copy is None:
                raise
        if self._copy:
            self._copy = self._candidate
        return self._candidate

    def _read_evidence(
        self,
        stored: DeploymentRecord | None,
        source: DeploymentIdentity,
        *,
        tokens: set[str],
        is_final: bool,
    ) -> OwnershipEvidence:
        answer: OwnerAnswer = "none" if is_final or (stored and not stored.processes) else "pending"
        if stored and stored.answered_token in tokens:
            answer = "server up" if stored.is_server_up else "server down"
        self._owner = stored.deployment if stored else source
        copies = self._records.read_copies().values()
        return OwnershipEvidence(
            owner=self._owner,
            answer=answer,
            predecessor=stored.predecessor if stored else None,
            trusted_owner=stored.trusted_owner if stored else None,
            source=source,
            copies=[*(copy.deployment for copy in copies), *filter(None, [self._copy])],
            waited_seconds=time.monotonic() - self._started_at,
            is_other_server=self._is_other_server,
        )

    def _ask(
        self, source: DeploymentIdentity, subscription: rendezvous.TokenSubscription | None
    ) -> OwnershipVerdict:
        """Ask who is running. An answer only counts if our server was up before and after it."""
        run_ids = self._candidate.run_ids
        tokens = {self._records.write_token()}
        end = time.monotonic() + records.ANSWER_SECONDS
        while not self._stop.wait(ANSWER_POLL_SECONDS):
            is_final = time.monotonic() >= end
            stored = self._records.read_owner()
            if subscription and stored and stored.published_token in tokens:
                self._is_other_server = subscription.has_missed(stored.published_token)
                subscription = None
            evidence = self._read_evidence(stored, source, tokens=tokens, is_final=is_final)
            if self._observe().run_ids != run_ids:
                break
            verdict = decision.decide(self._candidate, evidence)
            if verdict.action != "wait" or is_final or evidence.answer == "server up":
                return verdict
            if token := self._records.read_token():  # another process may be asking too
                tokens.add(token)
        return decision.WAIT

    def _ask_older_version(self, evidence: OwnershipEvidence) -> OwnershipVerdict:
        """Decide for a backup that does not record its owner, and so has no labels to compare."""
        candidate = self._candidate
        # The backup process has its own handover for these.
        is_promoted = candidate.was_replica and decision.is_descendant(candidate, evidence)
        if candidate.adopts or is_promoted or not candidate.run_ids:
            return decision.ADMIT
        if not observing.is_older_version_running(self._store, self._server, self._stop):
            self.unrecorded_owner = replace(evidence.source, address=candidate.address)
            return (
                decision.ADMIT if candidate.has_jobs_of(evidence.source) else decision.PROVISIONAL
            )
        source = observing.read_source(self._store)
        has_caught_up = source is None or self._observe().has_server_of(source)
        return decision.ADMIT if has_caught_up else decision.RAN_ALONGSIDE

    def _wait_for_change(self, seconds: float) -> None:
        """Wait until the owner's record changes. Meanwhile, a copy records its restarts."""
        end = time.monotonic() + seconds
        owner = self._records.read_owner()
        while not self._stop.wait(records.POLL_SECONDS):
            with suppress_codes("archive.store"):
                if self._copy:
                    self._update_copy(self._copy)
                if time.monotonic() >= end or self._records.read_owner() != owner:
                    return

    def _update_copy(self, before: DeploymentIdentity) -> None:
        if (copy := self._observe()).run_ids != before.run_ids:
            self._records.add_copy(copy)


def reject_copy(
    server: ConnectedServer, store: Store, labels: DeploymentIdentity, *, may_ask: bool
) -> bool:
    """Raise `OtherDeploymentError` if the backup process would be refused.

    Otherwise, return whether it would be admitted without waiting for another process.
    Without `may_ask`, only a certain copy is rejected, since a shell may lack the service's labels.
    """
    admission = Admission(server, store, labels, Event())
    verdict = admission.check(may_ask=may_ask)
    if verdict.action == "copy" or (may_ask and verdict.action == "unknown"):
        raise admission.build_error(verdict)
    return verdict.action != "wait"
