"""Checks that the old server can store the new server's data before a rollback."""

from sturdis.data.migrate import compatibility, inventory
from sturdis.data.migrate.compatibility import DataTransfer
from sturdis.data.migrate.plan import (
    FLUSH_COMMANDS_TEXT,
    ON_OLD_SERVER_HINT,
    MigrationRole,
    MigrationState,
    Side,
)
from sturdis.data.migrate.server import MigrationServer
from sturdis.data.shared import functions
from sturdis.errors import MigrateError
from sturdis.text.units import format_list


def check_rollback(
    old: MigrationServer, new: MigrationServer, seen: MigrationState
) -> tuple[str, ...]:
    """Reject a rollback that would lose data.

    This must run before the user is advised to empty the old server.

    Returns:
        Warnings to show the user.

    Raises:
        MigrateError: `migrate.not_suited`.
    """
    marker = seen.target.note
    if (
        marker is None
        or seen.writer is not Side.TARGET
        or seen.source.role is MigrationRole.FOLLOWER
    ):
        return ()
    sender = new.inspect()
    receiver = old.inspect()
    transfer = DataTransfer(
        sender,
        receiver,
        copies=not (seen.source.can_load or seen.source.can_resume),
        inventory=new.take_inventory(),
        databases=inventory.count_databases(old.conn, sender.highest_database + 1),
        libraries=functions.read_libraries(new.conn),
        names=("new server", "old server"),
    )
    if problems := tuple(compatibility.find_incompatibilities(transfer)):
        confirm_advice = (
            "Or stay on the new server, "
            f"and confirm the migration:\n  {marker.format_command('--confirm')}"
        )
        raise MigrateError(
            "migrate.not_suited",
            "the old server cannot store the new server's current data, so nothing was changed",
            why="\n".join(why for why, _advice in problems),
            do=compatibility.join_advice(advice for _why, advice in problems)
            + f"\n{confirm_advice}",
        )
    source = seen.source
    can_reload = source.can_replace and (source.can_load or source.may_overwrite)
    if not (source.is_empty or can_reload) and (unsupported := find_unsupported_writes(old, new)):
        advice = (
            "copy all keys instead, once clients are stopped:\n  "
            f"{marker.format_command('--abort', '--copy')}"
        )
        if not source.can_replace:
            advice = (
                f"empty the old server by running {FLUSH_COMMANDS_TEXT} "
                f"{ON_OLD_SERVER_HINT}\nThen {advice}"
            )
        raise MigrateError(
            "migrate.not_suited",
            "the old server would drop writes that it does not support, so nothing was changed",
            why=f"since the migration, clients have used commands that {receiver.product} does "
            f"not support: {format_list(unsupported, 5)}",
            do=advice,
        )
    return tuple(compatibility.iter_warnings(transfer)) if transfer.copies else ()


def find_unsupported_writes(old: MigrationServer, new: MigrationServer) -> list[str]:
    """Return write commands used since the switch that the old server does not support."""
    marker = new.inspect().note
    baseline = {} if marker is None else marker.unknown_writes
    current = inventory.count_unsupported_writes(new.conn, old.conn)
    return sorted(name.upper() for name, calls in current.items() if calls != baseline.get(name, 0))
