"""The diagnosis `archive`: the server's backup is not current, or not restorable."""

from msgspec.structs import replace

from sturdis import replies
from sturdis.archive import status
from sturdis.archive.primary import lost_master
from sturdis.archive.store import open_store
from sturdis.commands import PLAIN
from sturdis.doctor.diagnosis import Diagnoses, Diagnosis, ranked
from sturdis.errors import ArchiveError, SturdisError
from sturdis.facts import Unseen
from sturdis.reach.reached import Reached
from sturdis.redis import client
from sturdis.redis.client import Link
from sturdis.report import Severity


def with_archive(found: Diagnoses, server: Reached, store: str | None = None) -> Diagnoses:
    """Add what `archive status` finds in `store`, or in that of `up`, or else what INFO shows."""
    address = store or (server.running.archive if server.running else "")
    try:
        with Link(server.address) as link:
            problems = _check_store(address, link) if address else _check_server(link)
    except SturdisError as error:
        return replace(found, unseen=(*found.unseen, Unseen(f"the archive: {error.why}")))
    if problems is None:
        return found
    ask = PLAIN.sturdis("archive", "status", server.name, address or "STORE")
    if not problems:
        note = f"an archiver follows the server; its store was not checked: {ask}"
        return found if address else replace(found, notes=(*found.notes, note))
    diagnosis = Diagnosis(
        "archive",
        Severity.SERIOUS,
        "the backup is not current, or not restorable",
        "; ".join(problems),
        "If the server's data were lost now, a restore would not bring all of it back.",
        f"read the archiver's messages, then {ask}",
    )
    return replace(found, found=ranked([*found.found, diagnosis]))


def _check_store(address: str, link: Link) -> tuple[str, ...]:
    try:
        return status.status_of(open_store(address), link).problems
    except ArchiveError as error:
        if error.code == "archive.store" and address.startswith("s3:"):
            raise  # this shell may lack the archiver's credentials
        return (f"{error.what}: {error.why}",)


def _check_server(link: Link) -> tuple[str, ...] | None:
    """Return the problems that INFO shows; None if no archiver follows the server."""
    info = client.info(link, "replication")
    if isinstance(info, Unseen) or not replies.archivers(info):
        return None
    if cause := lost_master(info):
        return (cause,)
    end = replies.number(info, "master_repl_offset")
    stored = status.await_stored(link, end, status.STORED_WITHIN)
    if stored is None or stored >= end:
        return ()
    return (f"{end - stored} bytes are not stored after {status.STORED_WITHIN:.0f} s",)
