"""Diagnoses all members of a local Sentinel deployment together."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from sturdis.access.local import data_folder, members, replication_position
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.model.aof import election
from sturdis.model.aof.election import MemberDataState
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity

RECOVER_JOBS_DOC = "docs/repair.md#jobs-that-only-a-copy-has"


def diagnose_group(group: Path) -> Diagnoses:
    """Report each server's data and any problems for the deployment in `group`."""
    contents = [replication_position.read(group / name) for name in members.SERVERS]
    notes = members.describe(contents).splitlines()
    unavailable = [
        Unavailable(member_data.problem, ("files",))
        for member_data in contents
        if member_data.state == "unseen"
    ]
    diagnoses = Diagnoses(str(group), (), unavailable, notes)
    if _is_running(group):  # files that are being replaced may look damaged, and no election is due
        return add_runtime_findings(diagnoses, group)
    copies = _describe_saved_copies(group, DEFAULT_COMMANDS, is_running=False)
    return diagnoses.with_findings(*_diagnose_stopped_group(group, contents), notes=copies)


def add_runtime_findings(
    found: Diagnoses, group: Path, commands: Commands = DEFAULT_COMMANDS
) -> Diagnoses:
    """Add findings for stopped members and deleted AOFs, and notes about pre-sync backups."""
    stopped = [
        Diagnosis(
            id="member.stopped",
            severity=Severity.SERIOUS,
            what=f"{name} is not running",
            seen=f"no process is using {group / name}",
            why="The other members are still running, "
            "but one more failure takes the deployment down.",
            do="fix the error that the local server printed. It restarts the member automatically",
        )
        for name in members.list_stopped(group)
    ]
    return found.with_findings(
        *stopped, *_diagnose_deleted_aofs(group), notes=_describe_saved_copies(group, commands)
    )


def _diagnose_deleted_aofs(group: Path) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each running server whose AOF was deleted."""
    for name in members.SERVERS:
        if data_folder.has_running_server(group / name) and (
            deleted_path := replication_position.find_missing_aof_file(group / name)
        ):
            port = members.read_port(group / name)
            rewrite_command = DEFAULT_COMMANDS.sturdis(
                "cli", "--target", f"redis://127.0.0.1:{port}", "bgrewriteaof"
            )
            yield Diagnosis(
                id="member.unsaved",
                severity=Severity.SERIOUS,
                what=f"{name} is running, but its append-only file was deleted",
                seen=f"{deleted_path} is missing",
                why="This server's data exists only in memory, and is lost when the server stops.",
                do="do not stop the server. Rewrite its append-only file from "
                f"memory:\n  {rewrite_command}",
            )


def _is_running(group: Path) -> bool:
    return any(
        data_folder.is_locked(group / name / data_folder.UP_LOCK_FILENAME)
        for name in members.SERVERS
    )


def _diagnose_stopped_group(
    group: Path, contents: Sequence[MemberDataState]
) -> Iterator[Diagnosis]:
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
            do=members.ambiguous_master_error(group, contents).do,
        )
        return
    yield from _diagnose_missing_data(group, contents, evidence)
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
                do=data_folder.sentinel_start_advice(group),
            )


def _diagnose_missing_data(
    group: Path, contents: Sequence[MemberDataState], evidence: str
) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each member that has none of a stopped deployment's data."""
    start = data_folder.sentinel_start_advice(group)
    for number in election.find_foreign_members(contents):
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


def _describe_saved_copies(
    group: Path, commands: Commands, *, is_running: bool = True
) -> Iterator[str]:
    copies = members.list_backups(group)
    yield from map(describe_copy, copies)
    if copies:
        first = "list" if is_running else "start the local server. Then list"
        yield (
            f"{first} the jobs that only the saved copies have. The command also offers to delete "
            "copies that are no longer needed:\n"
            f"  {commands.sturdis('doctor', '--copies', str(group))}"
        )


def describe_copy(path: str) -> str:
    """Describe an old AOF that was saved before its server resynced."""
    return (
        f"{path} is a copy saved during a failover. It may contain jobs that the master does not "
        f"have (see {RECOVER_JOBS_DOC})"
    )
