"""Diagnoses all members of a local Sentinel deployment together."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from sturdis.access.local import data_folder, members, replication_position
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.notes import Note
from sturdis.health.verify.checks.advice import introduce_steps
from sturdis.model.aof import election
from sturdis.model.aof.election import MemberDataState
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.steps import Precaution, keep_together, make_step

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
        Diagnosis.create(
            id="member.stopped",
            severity=Severity.SERIOUS,
            title=f"{name} is not running",
            summary=f"no process is using {group / name}",
            impact="The other members are still running, "
            "but one more failure takes the deployment down.",
            steps="fix the error that the local server printed. It restarts the member "
            "automatically",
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
            yield Diagnosis.create(
                id="member.unsaved",
                severity=Severity.SERIOUS,
                title=f"{name} is running, but its append-only file was deleted",
                summary=f"{deleted_path} is missing",
                impact="This server's data exists only in memory, and is lost when the server "
                "stops.",
                steps=make_step(
                    "rewrite its append-only file from memory", rewrite_command
                ).with_precautions(Precaution("do not stop the server")),
            )


def _is_running(group: Path) -> bool:
    return any(
        data_folder.is_locked(group / name / data_folder.UP_LOCK_FILENAME)
        for name in members.SERVERS
    )


def _diagnose_stopped_group(
    group: Path, contents: Sequence[MemberDataState]
) -> Iterator[Diagnosis]:
    listing = members.describe(contents).splitlines()
    if election.elect(contents, None) is None:
        yield Diagnosis.create(
            id="member.undecided",
            severity=Severity.CRITICAL,
            title="cannot determine which server has the newest data",
            summary=summarize_members(contents),
            listing=listing,
            impact=(
                "A server whose files are damaged or unreadable may have had newer data than the "
                "others."
            ),
            steps=keep_together(members.ambiguous_master_error(group, contents).do),
        )
        return
    yield from _diagnose_missing_data(group, contents, listing)
    for name, member_data in zip(members.SERVERS, contents, strict=True):
        if member_data.state == "damaged":
            yield Diagnosis.create(
                id="member.damaged",
                severity=Severity.SERIOUS,
                title=f"the files of {name} are damaged",
                summary=summarize_members(contents),
                listing=listing,
                impact=(
                    "You do not need to repair them. Another server becomes the master, and the "
                    "damaged files are kept."
                ),
                steps=data_folder.sentinel_start_advice(group),
            )


def _diagnose_missing_data(
    group: Path, contents: Sequence[MemberDataState], listing: Sequence[str]
) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each member that has none of a stopped deployment's data."""
    start = data_folder.sentinel_start_advice(group)
    for number in election.find_foreign_members(contents):
        yield Diagnosis.create(
            id="member.foreign",
            severity=Severity.SERIOUS,
            title=f"{members.SERVERS[number]} has data from a different deployment",
            summary=summarize_members(contents),
            listing=listing,
            impact="One of the other two servers becomes the master. This server's files are kept.",
            steps=start,
        )
    empty = [
        name
        for name, member_data in zip(members.SERVERS, contents, strict=True)
        if member_data.state == "empty"
    ]
    if 0 < len(empty) < len(contents):
        yield Diagnosis.create(
            id="member.empty",
            severity=Severity.SERIOUS,
            title=f"there is no data in {' and '.join(empty)}",
            summary=summarize_members(contents),
            listing=listing,
            impact=(
                "At the next start, the remaining data is copied to the empty servers. Any newer "
                "writes that were only in the missing files are then lost."
            ),
            steps=keep_together(
                "if the files were moved or are not mounted, put them back first",
                introduce_steps("then", start),
            ),
        )


def _describe_saved_copies(
    group: Path, commands: Commands, *, is_running: bool = True
) -> Iterator[Note]:
    copies = members.list_backups(group)
    if copies:
        first = "list" if is_running else "start the local server. Then list"
        yield Note.create(
            "saved_copies",
            summary=describe_copy(copies[0]),
            listing=map(describe_copy, copies[1:]),
            steps=make_step(
                f"{first} the jobs that only the saved copies have. The command also offers to "
                "delete copies that are no longer needed",
                commands.sturdis("doctor", "--copies", str(group)),
            ),
            is_urgent=True,
        )


def summarize_members(contents: Sequence[MemberDataState]) -> str:
    """Describe how many servers have data that can be loaded."""
    count = sum(member.state in ("whole", "repaired") for member in contents)
    return f"readable data was found on {count} of {len(contents)} servers"


def describe_copy(path: str) -> str:
    """Describe an old AOF that was saved before its server resynced."""
    return (
        f"{path} is a copy saved during a failover. It may contain jobs that the master does not "
        f"have (see {RECOVER_JOBS_DOC})"
    )
