"""Inspects the members of a local Sentinel deployment through their directories."""

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from sturdis.access.local import data_folder, presync_backups
from sturdis.errors import DataError
from sturdis.model.aof import election
from sturdis.model.aof.election import MemberDataState
from sturdis.model.commands import DEFAULT_COMMANDS

REPLICA_SET_SIZE = 3

SERVERS = tuple(f"server-{number + 1}" for number in range(REPLICA_SET_SIZE))
SENTINELS = tuple(f"sentinel-{number + 1}" for number in range(REPLICA_SET_SIZE))


def list_backups(group: Path) -> list[str]:
    """List the pre-resync backups for all servers in the group."""
    return [str(path) for name in SERVERS for path in presync_backups.list_backups(group / name)]


def list_stopped(group: Path) -> list[str]:
    """Return the members that are not running."""
    return [
        name for name in (*SERVERS, *SENTINELS) if not data_folder.has_running_server(group / name)
    ]


def read_port(server: Path) -> str:
    """Return the port in a server's redis.conf, or a placeholder."""
    with suppress(OSError):
        if match := re.search(r"(?m)^port (\d+)", (server / data_folder.CONF_FILENAME).read_text()):
            return match[1]
    return "PORT"


def describe(holdings: Sequence[MemberDataState]) -> str:
    """Describe each server's data, one line per server."""
    lines = zip(SERVERS, election.describe(holdings), strict=True)
    return "\n".join(f"{name}: {line}" for name, line in lines)


def ambiguous_master_error(group: Path, holdings: Sequence[MemberDataState]) -> DataError:
    """Build the error raised when it is unclear which server has the newest data."""
    loadable = [
        index for index, holding in enumerate(holdings) if holding.state in ("whole", "repaired")
    ]
    steps = [
        (
            f"see how much of the data of {name} can be recovered:\n"
            f"  {DEFAULT_COMMANDS.sturdis('repair', str(group / name))}"
        )
        for name, holding in zip(SERVERS, holdings, strict=True)
        if holding.state == "damaged"
    ]
    if loadable:
        name = SERVERS[max(loadable, key=lambda number: holdings[number].position)]
        promote = DEFAULT_COMMANDS.sturdis("up", "--data", str(group), "--promote", name)
        steps.insert(
            0, (f"choose a master, such as {name}. The other servers' data is kept:\n  {promote}")
        )
    return DataError(
        "data.undecided",
        f"cannot determine which server in {group} has the newest data, so nothing was overwritten",
        why=describe(holdings),
        do="\nOr ".join(steps) or "make the server directories readable, then try again",
    )
