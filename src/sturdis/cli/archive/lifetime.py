"""Admits the backup process to its location, and limits how long it takes to stop."""

import math
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Event

from sturdis.access import deadline
from sturdis.access.connect.server import at_address
from sturdis.access.local import signals
from sturdis.cli.archive.notices import make_notice_printer
from sturdis.cli.shared.output import Output
from sturdis.data.archive import notices
from sturdis.data.archive.ownership import decision
from sturdis.data.archive.process import lease
from sturdis.data.archive.startup.admission import Admission
from sturdis.data.archive.startup.keeper import OwnerKeeper
from sturdis.data.archive.status import observing
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.opening import open_store
from sturdis.errors import OK, ArchiveError, suppress_codes
from sturdis.model.provisional import CONFIRMATION_HINT, PROVISIONAL_REASON
from sturdis.model.target import TargetRequest

EXIT_SECONDS = 3.0
"""How long the process may take to clean up after it has abandoned a request."""


@contextmanager
def own_backup(
    output: Output,
    target: TargetRequest,
    address: str,
    stop: Event,
    *,
    adopt: bool,
    supervisor: Callable[[object], None] | None,
) -> Iterator[OwnerKeeper | None]:
    """Own the backup during the block. Yield None if the process is stopped before that.

    A process with a supervisor passes a refusal to it, and keeps waiting.

    Raises:
        ArchiveError: `archive.other_writer`.
    """
    store = open_store(address)
    server = at_address(target, reads_only=True)
    labels = observing.read_labels(os.environ, None, adopt=adopt)
    admission = Admission(server, store, labels, stop)
    keeper: OwnerKeeper | None = None

    def report_wait(refusal: ArchiveError | None) -> None:
        if refusal and supervisor:
            supervisor(refusal)
            return
        if refusal:
            output.warning(refusal.what, why=refusal.why, do=refusal.do)
        notice = notices.WaitingForLease(decision.MAX_OVERLAP_SECONDS)
        make_notice_printer(output)(notice)

    def admit() -> None:
        nonlocal keeper
        encryption.require_stored_key(store)
        encryption.require_current_key(store)
        patience = math.inf if supervisor else decision.MAX_OVERLAP_SECONDS
        if admitted := admission.wait(report_wait, patience):
            deployment, verdict = admitted
            keeper = OwnerKeeper(server, store, deployment, stop)
            if admission.has_owner or admission.unrecorded_owner:
                keeper.claim(verdict, admission.unrecorded_owner)
            if keeper.has_reclaimed:
                output.warning(
                    "another deployment has used this backup, and is now refused",
                    why="it started while this one was down, and looked like its restart. "
                    "A restore may have given it this server's jobs",
                    do="check the other deployment's queues, and give it its own STURDIS_BACKUP",
                )
            if keeper.record.provisional_ms:
                output.warning(
                    "nothing is pruned, and earlier jobs are restored into paused queues",
                    why=PROVISIONAL_REASON,
                    do=CONFIRMATION_HINT,
                )

    with signals.stop_on_signal(stop):
        if not deadline.call_until_stopped(admit, stop, grace_seconds=1.0):
            deadline.exit_within(EXIT_SECONDS, OK)
        if keeper is None or stop.is_set():
            yield None
            return
        with keeper.running():
            keeper.wait_for_displaced_copy()
            yield keeper
    if keeper.is_displaced:
        raise admission.build_error(decision.RAN_ALONGSIDE)


def read_retention(address: str) -> float | None:
    """Return the backup's current retention in seconds, or None if it keeps everything.

    Raises:
        ArchiveError: `archive.store`.
    """
    with suppress_codes("archive.key"):
        if (stored := lease.read(open_store(address))) and stored.proofs:
            return stored.proofs.keep_ms / 1000 or None
    return None


def run_until_stopped(
    backup: Callable[[], None],
    stop: Event,
    *,
    grace_seconds: float,
    store: str,
    has_unstored_writes: Callable[[], bool],
) -> None:
    """Run the backup, and abandon it if a request still hangs after a stop signal.

    Raises:
        ArchiveError: `archive.store` if writes were left in memory.
    """
    has_finished = deadline.call_until_stopped(backup, stop, grace_seconds)
    error = None
    if has_unstored_writes():
        error = ArchiveError(
            "archive.store",
            "the last writes may not have been backed up",
            why=f"{store} did not accept them before the backup process had to stop",
            do="keep the server running until the next backup process has caught up",
        )
    if not has_finished:
        deadline.exit_within(EXIT_SECONDS, error.exit_status if error else OK)
    if error:
        raise error
