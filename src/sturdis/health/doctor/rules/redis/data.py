"""Diagnoses a data directory: a damaged append-only file, ignored snapshots and leftover files.

A running server still has all data in memory, so a rewrite repairs the file without loss. After
the server stops, only the damaged file is left.
"""

from collections.abc import Collection, Iterator, Sequence

from msgspec import Struct

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.verify.checks.advice import introduce_steps
from sturdis.model.aof import guard, legacy_formats
from sturdis.model.aof.legacy_formats import FolderScan
from sturdis.model.aof.scan import AofScanResult, TailKind
from sturdis.model.commands import DEFAULT_COMMANDS, Commands, shell_command
from sturdis.model.facts import OldSnapshot
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, Steps, keep_together, make_step
from sturdis.text.units import capitalize, human_bytes, pluralize

IN_PROGRESS_TAILS = (TailKind.TORN_COMMAND, TailKind.OPEN_TRANSACTION)
"""Kinds of incomplete tail that are expected while a server is appending to the file."""


class AofLoadProblem(Struct, frozen=True):
    """An error that would cause the startup AOF check to fail."""

    code: str
    what: str
    why: str


class DataFiles(Struct, frozen=True):
    """The result of inspecting a data directory."""

    folder: str
    is_live: bool
    """Whether a running server is using the directory."""
    problems: Sequence[AofLoadProblem] = ()
    torn: str = ""
    """Description of the incomplete tail that would be truncated at the next startup. Empty if
    there is none or the server is running."""
    unread: int = 0
    """Number of AOF bytes skipped because of the time limit."""
    stale: Sequence[str] = ()
    """Paths of temporary files left by interrupted rewrites."""
    stale_bytes: int = 0
    wrong_bytes: Sequence[str] = ()
    """For each file, the position of the first corrupt byte that Redis skips when loading."""
    conversion: str = ""
    """Command to convert an RDB or Redis 6 file to a multi-part AOF. Empty if not needed."""
    unsaved: FolderScan | None = None
    """The directory contents if the running server has AOF disabled, otherwise None."""
    passed_over: FolderScan | None = None
    """The directory contents if the server ignored an RDB file and started empty, otherwise None.
    """
    notes: Sequence[str] = ()
    """One-line notes about the checks performed and their limitations."""


AOF_PARSED_NOTE = (
    "every command in the incremental AOF files was parsed. These files have no checksum, so a "
    "corrupt byte inside a value cannot be detected"
)
CHECKSUM_OK_NOTE = "the base file's checksum is correct"
NO_CHECKSUM_NOTE = (
    "the base file has no checksum (rdbchecksum is off, or the RDB version is below 5), so only "
    "its record structure was checked"
)


def format_conversion_note(name: str, steps: str) -> str:
    """Return the note for data that is an RDB or a Redis 6 AOF instead of a multi-part AOF.

    Args:
        name: The data file name.
        steps: The conversion commands, or an empty string if the file is in use.
    """
    form = "a Redis 6 append-only file"
    if name.endswith(".rdb"):
        form = (
            "a snapshot without an append-only file. A server with appendonly yes would start empty"
        )
    convert = (
        f". `{DEFAULT_COMMANDS.sturdis('up')}` cannot use this file until it is converted\n"
        f"{capitalize(steps)}"
    )
    return f"{name} is {form}{convert if steps else ''}"


def explain_invalid_data_dir(
    folder: str, names: Collection[str], manifests: Collection[str]
) -> str:
    """Explain why a path is not a valid data directory.

    Args:
        folder: The directory path.
        names: Names of the directory entries.
        manifests: Relative paths of the AOF manifests in the directory.
    """
    if guard.MANIFEST_FILENAME in names:
        parent = folder.rpartition("/")[0] or "/"
        return (
            f"{folder} is a subdirectory of a data directory. Pass its parent instead: "
            f"{DEFAULT_COMMANDS.sturdis('doctor', '--data', parent)}"
        )
    if manifests:
        return (
            f"{folder} has its append-only file in a custom location "
            f"({', '.join(sorted(manifests))}), set by appenddirname or appendfilename. This "
            f"command only reads {guard.AOF_DIRNAME}/{guard.MANIFEST_FILENAME}"
        )
    examples = ", ".join(sorted(names)[:3]) or "nothing"
    return (
        f"{folder} contains no Redis or Valkey data (found {examples}). "
        "Pass the directory from the "
        f"server's `dir` setting: {DEFAULT_COMMANDS.sturdis('doctor', '--data', 'DIR')}"
    )


def is_damaged(scan: AofScanResult, *, is_live: bool, is_last: bool) -> bool:
    """Return whether a file's tail is damaged, ignoring any write in progress.

    Args:
        scan: The result of parsing the file up to its size when opened.
        is_live: Whether a running server is using the file.
        is_last: Whether this is the last AOF part, which receives new writes.
    """
    if scan.tail is TailKind.NONE:
        return False
    return not (is_live and is_last and scan.tail in IN_PROGRESS_TAILS)


def diagnose(files: DataFiles, commands: Commands) -> Iterator[Diagnosis]:
    """Yield diagnoses for corruption, incomplete tails, unsaved data and leftover files."""
    if files.unsaved is not None:
        yield _diagnose_unsaved_data(files.unsaved)
    else:
        for problem in files.problems:
            yield _diagnose_damaged_aof(files, problem, commands)
    if files.passed_over is not None:
        yield from _diagnose_ignored_snapshot(files.passed_over)
    yield from _diagnose_torn_write(files)
    yield from _diagnose_corrupt_bytes(files, commands)
    yield from _diagnose_stale_files(files, commands)


def _diagnose_unsaved_data(contents: FolderScan) -> Diagnosis:
    return Diagnosis.create(
        id="persistence.appendonly",
        severity=Severity.SERIOUS,
        title="do not stop the server that uses this directory: "
        "it has data that exists only in memory",
        summary=legacy_formats.describe_server(contents),
        impact="The server does not write an append-only file. Any data that has not been saved "
        "to a file is lost when the server stops.",
        steps=keep_together(legacy_formats.build_persist_advice(contents)),
        now=True,
    )


def _diagnose_ignored_snapshot(contents: FolderScan) -> Iterator[Diagnosis]:
    snapshot = legacy_formats.find_ignored_snapshot(contents)
    if snapshot is None:
        return
    path = f"{contents.folder.rstrip('/')}/{snapshot.name}"
    precondition = "no server is using the directory"
    if contents.server:
        precondition = f"process {contents.server.pid} has exited"
    yield Diagnosis.create(
        id="persistence.appendonly",
        severity=Severity.SERIOUS,
        title="a server started empty and ignored an existing snapshot",
        summary=f"{path} has {snapshot.keys} keys, but {guard.AOF_DIRNAME} was created later "
        "with no keys",
        impact="With appendonly yes, the server does not load snapshots. "
        "If it has save rules, its next "
        "snapshot will overwrite this file.",
        steps=(
            make_step(
                "keep a copy of the snapshot now",
                OldSnapshot(path, contents.find_unused_copy_path(snapshot.name)).backup_command,
            ),
            make_step(
                f"to go back to the snapshot, make sure that {precondition}, then run",
                legacy_formats.build_use_snapshot_command(contents, snapshot),
            ),
            f"data that was written after the snapshot is then kept in {contents.copy}",
        ),
        now=True,
    )


def _diagnose_damaged_aof(
    files: DataFiles, problem: AofLoadProblem, commands: Commands
) -> Diagnosis:
    repair = DEFAULT_COMMANDS.sturdis("repair", files.folder, "--dry-run")
    if files.conversion:
        repair = f"{files.conversion} && {repair}"
    evidence = [f"{problem.why} ({problem.code})"]
    if files.is_live:
        return Diagnosis.create(
            id="aof.damaged",
            severity=Severity.SERIOUS,
            title="do not restart: the running server's append-only file is damaged",
            summary=problem.what,
            evidence=evidence,
            impact="The server does not read this file while it runs, "
            "so the data in memory is intact. "
            "But the next start would fail, and later writes would exist only in the part of the "
            "file after the damage. Zero bytes in the middle of the file are typical of a disk "
            "that filled up and then had space again.",
            steps=(
                make_step(
                    "rewrite the append-only file from memory now, before any restart. No data is "
                    "lost",
                    commands.redis("bgrewriteaof"),
                    effect=Effect.REWRITES_AOF,
                ),
                make_step("if the server has already stopped, see what can be recovered", repair),
            ),
        )
    return Diagnosis.create(
        id="aof.damaged",
        severity=Severity.CRITICAL,
        title="the append-only file is damaged",
        summary=problem.what,
        evidence=evidence,
        impact="A server will either refuse to load this file, or start and lose data. Running "
        "redis-check-aof --fix would discard everything after the damage.",
        steps=make_step("see what can be recovered and what is lost", repair),
    )


def _diagnose_torn_write(files: DataFiles) -> Iterator[Diagnosis]:
    if files.torn:
        yield Diagnosis.create(
            id="aof.torn",
            severity=Severity.MINOR,
            title="the append-only file ends in the middle of a write",
            summary=files.torn,
            impact="The server was killed or lost power during a write. "
            "The incomplete write was never "
            "fully acknowledged. The next start truncates it and saves the removed bytes in cut/.",
            steps=make_step(
                "start the server, which truncates the incomplete write",
                DEFAULT_COMMANDS.sturdis("up", "--data", files.folder),
            ),
        )


def _diagnose_corrupt_bytes(files: DataFiles, commands: Commands) -> Iterator[Diagnosis]:
    if files.wrong_bytes:
        rewrite = make_step(
            "rewrite the append-only file",
            commands.redis("bgrewriteaof"),
            effect=Effect.REWRITES_AOF,
        )
        steps: Steps = (rewrite,)
        if not files.is_live:
            start = DEFAULT_COMMANDS.sturdis("up", "--data", files.folder)
            steps = keep_together(
                make_step("start the server", start),
                introduce_steps("then, in another terminal,", rewrite),
            )
        yield Diagnosis.create(
            id="aof.wrong_byte",
            severity=Severity.MINOR,
            title="the append-only file has a corrupt byte between two values",
            summary=", ".join(files.wrong_bytes),
            impact="Servers skip this byte and load all the data. "
            "But the corruption points to a faulty "
            "disk, cable or memory, and a corrupt byte inside a value would not be detected.",
            steps=(steps, "check the machine's system log for disk errors"),
        )


def _diagnose_stale_files(files: DataFiles, commands: Commands) -> Iterator[Diagnosis]:
    if files.stale:
        paths = files.stale[:3]
        remove = shell_command("rm", *paths)
        steps: Steps = (make_step("run", remove),)
        if files.is_live:
            steps = keep_together(
                make_step(
                    "first check that no rewrite is in progress",
                    commands.redis("info", "persistence"),
                ),
                make_step("then run", remove),
            )
        yield Diagnosis.create(
            id="aof.stale",
            severity=Severity.MINOR,
            title="interrupted rewrites left temporary files behind",
            summary=f"{pluralize(len(files.stale), 'file')} ({human_bytes(files.stale_bytes)}): "
            + ", ".join(paths),
            impact="Redis does not remove these files, "
            "and they take up disk space that the next rewrite "
            "needs.",
            steps=introduce_steps("the next start removes these files. To remove them now,", steps),
        )
