"""Takes one export of all queues, and stores it only if it is complete."""

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from msgspec.structs import replace

from sturdis import units
from sturdis.archive.layout import EXPORTS_MARKER
from sturdis.archive.primary import lost_master
from sturdis.archive.store import Store
from sturdis.bullmq.queues import Queue
from sturdis.errors import ArchiveError, OutputError, TargetError, UsageError
from sturdis.exports import live, losses, retention, storage
from sturdis.exports.records import Listing, Loss, QueueState, Record
from sturdis.facts import Unseen
from sturdis.jobs import scripts
from sturdis.local import clock
from sturdis.queues import export_run
from sturdis.reach.reached import Reached
from sturdis.redis import client, queues
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters
from sturdis.restore.run import temporary_folder

ATTEMPTS = 3
"""An export starts again if a queue is deleted while it is read."""

CHUNK = 1 << 20

Checkpoint = Callable[[], None]
"""Called between two steps of long work; raises to cancel it."""


def take(
    server: Reached,
    store: Store,
    every_ms: int,
    checkpoint: Checkpoint = lambda: None,
    *,
    adopt: bool = False,
    previous: Record | None = None,
) -> Record:
    """Store an export of all queues, and return its record.

    With `previous`, the record that the last call returned, a large store need not be listed.

    Raises:
        ArchiveError: `archive.not_ours`: the last export is of another server, and `adopt` is not
            set; as for `storage.require_usable`.
        TargetError: Not all queues could be read.
        OutputError: `output.file`.
    """
    if not (previous and (listing := storage.listing_for(store, previous))):
        listing = storage.require_usable(store)
        previous = next(storage.newest_first(store, listing.times), None)
    with temporary_folder("export") as folder:
        path = folder / "export.jsonl"
        with server.link() as link, scripts.allowed(link, f"{server.name} cannot be exported"):
            with Masters(link) as masters:
                sources, count = live.sources(server, masters), masters.count
                run_ids = losses.run_ids(masters)
            if previous and not adopt:
                _require_same_server(store, previous, sources)
            # After a step of the clock, the newest name must still be the newest export.
            began = max(clock.now_ms(), max(listing.times, default=0) + 1)
            previous = previous and _with_returns(store, listing, previous, link, checkpoint)
            states = losses.with_witnesses(_export(link, server.name, path, checkpoint), path)
            lost = previous and _losses(
                store, listing, previous, link, states, checkpoint=checkpoint
            )
        if EXPORTS_MARKER not in listing.sizes:
            storage.mark(store)
        size, sha256 = storage.upload(store, began, _chunks(path, checkpoint))
    record = Record(
        time_ms=began, took_ms=max(0, clock.now_ms() - began), every_ms=every_ms, sources=sources,
        masters=count, size=size, sha256=sha256, queues=states,
        losses=lost or (), run_ids=run_ids,
    )  # fmt: skip
    storage.complete(store, record)
    return record


def _with_returns(
    store: Store, listing: Listing, previous: Record, link: Link, checkpoint: Checkpoint
) -> Record:
    """Return the last record with the queues that are back by now.

    This comes before the next export, so that an export is released only once a later one has
    its jobs.
    """
    if not any(one.is_major for one in retention.held(previous, listing)):
        return previous
    with Masters(link) as masters:
        states = [*live.survey(masters).values()]
        found = losses.find(store, listing, previous, masters, states, checkpoint=checkpoint)
    return replace(previous, losses=tuple(one for one in found if one.export_ms < previous.time_ms))


def _losses(
    store: Store,
    listing: Listing,
    previous: Record,
    link: Link,
    states: tuple[QueueState, ...],
    *,
    checkpoint: Checkpoint,
) -> tuple[Loss, ...]:
    """Return the losses of the last record, and the one since."""
    with Masters(link) as masters:
        return losses.find(
            store, listing, previous, masters, states, checkpoint=checkpoint, is_checked=True
        )


def _require_same_server(store: Store, previous: Record, sources: tuple[str, ...]) -> None:
    if not {*sources} & {*previous.sources}:
        raise ArchiveError(
            "archive.not_ours",
            f"the exports at {store} are of another server",
            why=f"the last one is of {units.listed(previous.sources, 3)}, and this is {sources[0]}",
            do="name an empty folder or prefix; if this server has replaced that one, add --adopt",
        )


def _export(link: Link, name: str, path: Path, checkpoint: Checkpoint) -> tuple[QueueState, ...]:
    for attempts_left in reversed(range(ATTEMPTS)):
        path.unlink(missing_ok=True)
        with Masters(link) as masters:
            _require_current(link)
            before = live.survey(masters)
            live.require_complete([*live.moving(masters, [*before])])
            try:
                done = export_run.export(
                    link, path, [*before], server=name, progress=lambda _jobs: checkpoint()
                )
            except UsageError as error:  # a queue is gone
                cause = error.what
                continue
            except OutputError as error:
                raise storage.no_room(error.why) from error
            live.require_complete([*done.coverage.gaps, *live.moving(masters, [*before])])
            after = _exported_states(masters, before, done)
            changed = {*done.queues} ^ {*after}
            if changed and not attempts_left:  # some applications delete queues all the time
                changed &= {*live.survey(masters)}
        if not changed:
            return tuple(after.values())
        cause = f"{min(map(str, changed))} was deleted or created meanwhile"
    raise TargetError(
        "target.refused",
        f"the queues of {name} changed during each of {ATTEMPTS} attempts to export them",
        why=cause,
        do="run the command again",
    )


def _require_current(link: Link) -> None:
    info = client.info(link, "replication")
    if not isinstance(info, Unseen) and (cause := lost_master(info)):
        raise TargetError(
            "target.replica", "an export would hold old data", why=cause, do="name the master"
        )


def _exported_states(
    masters: Masters, before: Mapping[Queue, QueueState], done: export_run.Exported
) -> dict[Queue, QueueState]:
    """Return the queues with their counts in the file, without those deleted during the export."""
    counts: dict[Queue, dict[str, int]] = {}
    for (queue, state), number in done.tally.jobs.items():
        counts.setdefault(queue, {})[state] = number
    found = {}
    for queue, old in before.items():
        with queues.selected(link := masters.link_of(queue), queue.db):
            now = live.progress(link, queue)
        if not retention.was_deleted(old.progress, now):
            found[queue] = replace(old, counts=counts.get(queue, {}), progress=now)
    return found


def _chunks(path: Path, checkpoint: Checkpoint) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(CHUNK):
            checkpoint()
            yield chunk
