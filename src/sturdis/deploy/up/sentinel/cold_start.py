"""Elect the master of a stopped local deployment by comparing the servers' data files."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from sturdis.access.local import members, replication_position
from sturdis.access.local.data_folder import AOF_FOLDER
from sturdis.deploy.up.sentinel import layout
from sturdis.deploy.up.sentinel.layout import GroupLayout
from sturdis.errors import UsageError
from sturdis.model.aof import election
from sturdis.model.aof.election import MemberDataState
from sturdis.model.render import sentinel_conf


@dataclass(frozen=True)
class ElectedData:
    """A fingerprint of the elected server's data, to be verified after startup."""

    holding: MemberDataState
    closed_files: Mapping[str, tuple[int, bytes]]
    """Fingerprints of the closed AOF files, since replacing one leaves the position unchanged."""

    def is_in(self, folder: Path) -> bool:
        """Return whether a directory still holds the elected data, possibly with later writes."""
        if self.holding.state == "empty":
            return True
        if replication_position.fingerprint_closed_files(folder) != self.closed_files:
            return False
        return (
            replication_position.read_unverified_position(folder / AOF_FOLDER).position
            >= self.holding.position
        )


@dataclass(frozen=True)
class ElectionResult:
    """The result of an election. Server indexes are zero-based."""

    holdings: Sequence[MemberDataState]
    source: int
    """The server with the most recent data, which all others will replicate."""
    master: int
    """The initial master. Same as `source`, unless it cannot run and another gets its data."""
    surprise: str
    """The reason for a forced or changed master, or empty if the previous one continues."""
    data: ElectedData | None = None

    def covers(self, number: int) -> bool:
        """Return whether the elected data is known to include all data of server `number`."""
        source = self.holdings[self.source]
        stamp = source.stamp if source.state == "whole" else None
        return number == self.source or election.contains_all_writes(stamp, self.holdings[number])


def elect(
    path: Path,
    parts: GroupLayout,
    absent: Collection[str],
    unloadable: Mapping[str, str],
    promote: str | None,
) -> ElectionResult:
    """Decide which server starts as master, without modifying anything.

    Args:
        path: The deployment directory.
        parts: The deployment's ports and master name.
        absent: Members that currently cannot run.
        unloadable: Data loading errors, keyed by server name.
        promote: The server that the user chose to promote, if any.

    Raises:
        DataError: `data.undecided`.
        UsageError: The chosen server has no usable data.
    """
    closed_files = [
        replication_position.fingerprint_closed_files(path / name) for name in members.SERVERS
    ]
    data_states = [replication_position.read(path / name) for name in members.SERVERS]
    for name, problem in unloadable.items():
        number = members.SERVERS.index(name)
        data_states[number] = election.mark_damaged(data_states[number], problem)
    recorded_master = _last_recorded_master(path, parts)
    source = (
        election.elect(data_states, recorded_master)
        if promote is None
        else _chosen_index(promote, data_states)
    )
    if source is None:
        raise members.ambiguous_master_error(path, data_states)
    runnable = [number for number, name in enumerate(members.SERVERS) if name not in absent]
    master = source if source in runnable else runnable[0]
    is_replaced = recorded_master is not None and recorded_master != source
    last_master = data_states[recorded_master or 0]
    reasons = {
        "it was selected with --promote": promote is not None,
        f"{members.SERVERS[source]} cannot start, so its data was copied": master != source,
        (
            "no other server has data; any later writes that were stored only on the other servers "
            "are lost"
        ): is_replaced
        and [data_state.state for data_state in data_states].count("empty") == len(data_states) - 1,
        "the previous master contains data from a different deployment": is_replaced
        and recorded_master in election.find_foreign_members(data_states),
        f"the previous master's data is {last_master.state}": is_replaced
        and last_master.state != "whole",
        "it has newer data than the previous master": is_replaced,
    }
    change_reason = next((reason for reason, applies in reasons.items() if applies), "")
    return ElectionResult(
        holdings=data_states,
        source=source,
        master=master,
        surprise=change_reason,
        data=ElectedData(data_states[source], closed_files[source]),
    )


def _chosen_index(name: str, holdings: Sequence[MemberDataState]) -> int:
    holding = dict(zip(members.SERVERS, holdings, strict=True)).get(name)
    if holding is None or holding.state not in ("whole", "repaired"):
        raise UsageError(
            "usage",
            f"cannot promote {name} because it has no usable data",
            why=members.describe(holdings),
            do="pass another server to --promote, or repair this server's data first",
        )
    return members.SERVERS.index(name)


def _last_recorded_master(path: Path, parts: GroupLayout) -> int | None:
    """Return the master's index after the latest failover recorded in a sentinel.conf."""
    recorded_masters = []
    for name in members.SENTINELS:
        with suppress(OSError):
            text = (path / name / layout.SENTINEL_CONF_FILENAME).read_text(errors="replace")
            recorded_masters.append(sentinel_conf.parse_known_master(text, parts.master_name))
    group_masters = [
        master for master in recorded_masters if master and master.port in parts.servers
    ]
    return election.pick_reported_master(
        [(master.epoch, parts.servers.index(master.port)) for master in group_masters]
    )
