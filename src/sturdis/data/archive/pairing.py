"""Determines whether a server is a backup's source and maps databases between them."""

from msgspec import Struct


class ServerIdentity(Struct, frozen=True):
    """The identity of a server, taken from a backup or a live connection."""

    names: frozenset[str] = frozenset()
    """The server's run IDs, plus its addresses and Sentinel names, which survive a restart."""
    db: int | None = None
    """The database number in the server's address, or None for all databases."""


class DatabasePairing(Struct, frozen=True):
    """A mapping between backed-up databases and server databases."""

    is_source: bool
    from_db: int | None
    into_db: int | None
    """The database that `from_db` is restored into. If both are None, numbers are preserved."""
    is_ambiguous: bool = False
    """Whether the source database is ambiguous, in which case nothing is restored."""

    def should_restore(self, db: int) -> bool:
        """Return whether a restore covers a stored database."""
        return self.from_db in (None, db)

    def get_comparison_db(self, db: int) -> int:
        """Return the live database to compare a backed-up database against."""
        if self.is_source or self.into_db is None or db != self.from_db:
            return db
        return self.into_db


def pair_databases(
    stored: ServerIdentity, databases: set[int], server: ServerIdentity
) -> DatabasePairing:
    """Map the backed-up `databases` to a server. See docs/restore.md#databases."""
    is_source = not stored.names.isdisjoint(server.names)
    has_backup = server.db in databases or (is_source and stored.db in (None, server.db))
    if server.db is None or has_backup:
        return DatabasePairing(is_source, server.db, server.db)
    if len(databases) == 1:  # the user must intend to restore into a different database
        return DatabasePairing(is_source, min(databases), server.db)
    return DatabasePairing(is_source, server.db, server.db, is_ambiguous=bool(databases))
