"""Warnings about a later restore, given when archiving starts."""

from collections.abc import Callable, Iterator, Sequence

from sturdis import servers
from sturdis.archive.notices import Followed, Notice, RestoreLimited, SnapshotBegun
from sturdis.local import binaries
from sturdis.servers import Release


def limits(archived: Release, installed: Sequence[Release]) -> Iterator[RestoreLimited]:
    """Yield the reasons why an exact restore of a release is not possible on this machine."""
    if not any(servers.can_follow(server, archived) for server in installed):
        here = ", ".join(map(str, installed)) or "none"
        yield RestoreLimited(
            f"no server on this machine is known to load an archive of {archived}",
            f"a restore loads it into a scratch server first; installed: {here}",
            f"put {archived} or newer on PATH, or restore with --server PATH",
        )
    if archived.too_old:
        yield RestoreLimited(
            f"keys of {archived} may expire later after a restore than they would have",
            "it replicates a time to live, not a time of expiry, so the time starts again",
            "move to Redis 7.0 or newer if that matters",
        )


def with_limits(notify: Callable[[Notice], None]) -> Callable[[Notice], None]:
    """Return `notify`, extended to report the limits once for each release that is archived."""
    reported: set[str] = set()

    def extended(notice: Notice) -> None:
        if isinstance(notice, SnapshotBegun | Followed) and notice.server not in reported:
            reported.add(notice.server)
            if archived := servers.parse_release(notice.server):
                for limit in limits(archived, binaries.installed()):
                    notify(limit)
        notify(notice)

    return extended
