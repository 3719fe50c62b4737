"""Diagnoses all members of a local Sentinel deployment together."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from sturdis.access.local import data_folder, members, replication_position
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.model.aof import election
from sturdis.model.aof.election import Holding
from sturdis.model.commands import PLAIN, Commands
from sturdis.model.facts import Unseen
from sturdis.model.report import Severity

PUT_BACK = "docs/repair.md#jobs-that-only-a-copy-has"


def examine(group: Path) -> Diagnoses:
    """Report each server's data and any problems for the deployment in `group`."""
    contents = [replication_position.read(group / name) for name in members.SERVERS]
    notes = members.describe(contents).splitlines()
    unavailable = [
        Unseen(member_data.problem, ("files",))
        for member_data in contents
        if member_data.state == "unseen"
    ]
    diagnoses = Diagnoses(str(group), (), unavailable, notes)
    if _runs(group):  # files that are being replaced may look damaged, and no election is due
        return with_running(diagnoses, group)
    copies = _copies(group, PLAIN, is_running=False)
    return diagnoses.with_findings(*_of_stopped(group, contents), notes=copies)


def with_running(found: Diagnoses, group: Path, commands: Commands = PLAIN) -> Diagnoses:
    """Add findings on stopped members and deleted AOFs, and notes on AOFs kept before a resync."""
    stopped = [
        Diagnosis(
            id="member.stopped",
            severity=Severity.SERIOUS,
            what=f"{name} is not running",
            seen=f"no process is using {group / name}",
            why="The other members are still running, but one more failure takes the deployment down.",
            do="fix the error that the local server printed. It restarts the member automatically",
        )
        for name in members.stopped(group)
    ]
    return found.with_findings(*stopped, *_without_files(group), notes=_copies(group, commands))


def _without_files(group: Path) -> Iterator[Diagnosis]:
    """Yield the running servers whose append-only file was deleted."""
    for name in members.SERVERS:
        if data_folder.is_served(group / name) and (
            deleted_path := replication_position.deleted_file(group / name)
        ):
            port = members.port_of(group / name)
            rewrite_command = PLAIN.sturdis(
                "cli", "--target", f"redis://127.0.0.1:{port}", "bgrewriteaof"
            )
            yield Diagnosis(
                id="member.unsaved",
                severity=Severity.SERIOUS,
                what=f"{name} is running, but its append-only file was deleted",
                seen=f"{deleted_path} is missing",
                why="This server's data exists only in memory, and is lost when the server stops.",
                do=f"do not stop the server. Rewrite its append-only file from memory:\n  {rewrite_command}",
            )


def _runs(group: Path) -> bool:
    return any(data_folder.is_held(group / name / data_folder.UP_LOCK) for name in members.SERVERS)


def _of_stopped(group: Path, contents: Sequence[Holding]) -> Iterator[Diagnosis]:
    evidence = members.describe(contents)
    if election.elect(contents, None) is None:
        yield Diagnosis(
            id="member.undecided",
            severity=Severity.CRITICAL,
            what="cannot determine which server has the newest data",
            seen=evidence,
            why=(
                "A server whose files are damaged or unreadable may have had newer data than the "
                "others."
            ),
            do=members.undecided(group, contents).do,
        )
        return
    yield from _lacking(group, contents, evidence)
    for name, member_data in zip(members.SERVERS, contents, strict=True):
        if member_data.state == "damaged":
            yield Diagnosis(
                id="member.damaged",
                severity=Severity.SERIOUS,
                what=f"the files of {name} are damaged",
                seen=evidence,
                why=(
                    "You do not need to repair them. Another server becomes the master, and the "
                    "damaged files are kept."
                ),
                do=data_folder.group_start(group),
            )


def _lacking(group: Path, contents: Sequence[Holding], evidence: str) -> Iterator[Diagnosis]:
    """Yield the members of a stopped deployment that have none of its data."""
    start = data_folder.group_start(group)
    for number in election.foreign(contents):
        yield Diagnosis(
            id="member.foreign",
            severity=Severity.SERIOUS,
            what=f"{members.SERVERS[number]} has data from a different deployment",
            seen=evidence,
            why="One of the other two servers becomes the master. This server's files are kept.",
            do=start,
        )
    empty = [
        name
        for name, member_data in zip(members.SERVERS, contents, strict=True)
        if member_data.state == "empty"
    ]
    if 0 < len(empty) < len(contents):
        yield Diagnosis(
            id="member.empty",
            severity=Severity.SERIOUS,
            what=f"there is no data in {' and '.join(empty)}",
            seen=evidence,
            why=(
                "At the next start, the remaining data is copied to the empty servers. Any newer "
                "writes that were only in the missing files are then lost."
            ),
            do=f"if the files were moved or are not mounted, put them back first\nThen {start}",
        )


def _copies(group: Path, commands: Commands, *, is_running: bool = True) -> Iterator[str]:
    copies = members.copies(group)
    yield from map(describe_copy, copies)
    if copies:
        first = "list" if is_running else "start the local server. Then list"
        yield (
            f"{first} the jobs that only the saved copies have. The command also offers to delete "
            "copies that are no longer needed:\n"
            f"  {commands.sturdis('doctor', '--copies', str(group))}"
        )


def describe_copy(path: str) -> str:
    """Return the note on an old AOF that was set aside before its server resynced."""
    return (
        f"{path} is a copy saved during a failover. It may contain jobs that the master does not "
        f"have (see {PUT_BACK})"
    )
