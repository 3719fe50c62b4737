"""Diagnoses a data folder: a damaged append-only file, ignored snapshots and leftover files.

A running server still has all data in memory, so a rewrite repairs the file without loss. After
the server stops, only the damaged file is left.
"""

from collections.abc import Collection, Iterator, Sequence

from msgspec import Struct

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.model.aof import forms, guard
from sturdis.model.aof.forms import FolderSurvey
from sturdis.model.aof.scan import Scan, Tail
from sturdis.model.commands import PLAIN, Commands, shell_command
from sturdis.model.facts import OldSnapshot
from sturdis.model.report import Severity
from sturdis.text.invocation import sturdis
from sturdis.text.units import human_bytes

MID_WRITE = (Tail.TORN_COMMAND, Tail.OPEN_TRANSACTION)
"""Incomplete endings that are normal for the file that a running server appends to."""


class LoadRefusal(Struct, frozen=True):
    """The error with which the pre-start check would reject an append-only file."""

    code: str
    what: str
    why: str


class DataFiles(Struct, frozen=True):
    """The result of reading a data folder."""

    folder: str
    is_live: bool
    """Whether a running server uses the folder."""
    problems: Sequence[LoadRefusal] = ()
    torn: str = ""
    """Describes the incomplete tail that the next start would truncate; empty if there is none, or
    if the server is running."""
    unread: int = 0
    """Bytes of the append-only file that were skipped for lack of time."""
    stale: Sequence[str] = ()
    """Paths of temporary files left by interrupted rewrites."""
    stale_bytes: int = 0
    wrong_bytes: Sequence[str] = ()
    """For each file, the position of the first corrupt byte that Redis skips when loading."""
    conversion: str = ""
    """The command that converts an RDB or Redis 6 file to a multi-part AOF; empty if not needed."""
    unsaved: FolderSurvey | None = None
    """The folder's contents if its running server has the AOF disabled; otherwise None."""
    passed_over: FolderSurvey | None = None
    """The folder's contents if a server started empty and ignored an RDB there; otherwise None."""
    notes: Sequence[str] = ()
    """One-line remarks on the checks that were made, and their limits."""


FRAMES_READ = (
    "each command of the increments was read; they have no checksum, and a wrong byte inside a "
    "value is not seen"
)
BASE_READ = "the base is whole by its checksum"
BASE_WITHOUT_CHECKSUM = (
    "the base has no checksum (rdbchecksum no, or a format below 5); its records follow one another"
)


def other_form(name: str, steps: str) -> str:
    """Return the note for data that is an RDB or a Redis 6 AOF instead of a multi-part AOF.

    Args:
        name: The data file's name.
        steps: The commands that convert the file; empty while a server uses it.
    """
    form = "an append-only file of Redis 6"
    if name.endswith(".rdb"):
        form = "a snapshot alone: a server started with appendonly yes would come up empty"
    return f"{name} is {form}" + (f"; {sturdis()} up does not take it;\n{steps}" if steps else "")


def no_data_folder(folder: str, names: Collection[str], manifests: Collection[str]) -> str:
    """Return the message that explains why a folder cannot be read as a data folder.

    Args:
        folder: Its path.
        names: The names of the folder's entries.
        manifests: The relative paths of AOF manifests in the folder.
    """
    if guard.MANIFEST in names:
        parent = folder.rpartition("/")[0] or "/"
        return f"{folder} is a part of a data folder: {PLAIN.sturdis('doctor', '--data', parent)}"
    if manifests:
        return (
            f"{folder} has its append-only file elsewhere, by a server's appenddirname or "
            f"appendfilename: {', '.join(sorted(manifests))}; only {guard.FOLDER}/{guard.MANIFEST} "
            "is read here"
        )
    shown = ", ".join(sorted(names)[:3]) or "nothing"
    return (
        f"{folder} holds no data of Redis or Valkey, found {shown}: {sturdis()} doctor --data DIR, "
        "with the folder that the server's `dir` names"
    )


def is_damage(scan: Scan, *, is_live: bool, is_last: bool) -> bool:
    """Return whether a file ends abnormally; a running server's write in progress is normal.

    Args:
        scan: The result of parsing the file, up to its size when it was opened.
        is_live: Whether a server writes to it.
        is_last: Whether this is the AOF's last part, to which a server appends.
    """
    if scan.tail is Tail.NONE:
        return False
    return not (is_live and is_last and scan.tail in MID_WRITE)


def diagnose(files: DataFiles, commands: Commands) -> Iterator[Diagnosis]:
    """Yield diagnoses for corruption, incomplete tails, unsaved data and leftover files."""
    if files.unsaved is not None:
        yield _unsaved(files.unsaved)
    else:
        for problem in files.problems:
            yield _damaged(files, problem, commands)
    if files.passed_over is not None:
        yield from _passed_over(files.passed_over)
    yield from _torn(files)
    yield from _wrong_bytes(files, commands)
    yield from _stale(files, commands)


def _unsaved(survey: FolderSurvey) -> Diagnosis:
    return Diagnosis(
        "persistence.appendonly",
        Severity.SERIOUS,
        "do not end the server on the folder: it has data in memory alone",
        forms.describe(survey),
        "It writes no append-only file. What its memory holds and no file does ends with it.",
        forms.save_first(survey),
        now=True,
    )


def _passed_over(survey: FolderSurvey) -> Iterator[Diagnosis]:
    snapshot = forms.passed_over(survey)
    if snapshot is None:
        return
    path = f"{survey.folder.rstrip('/')}/{snapshot.name}"
    ended = f"process {survey.server.pid} has ended" if survey.server else "no server runs on it"
    yield Diagnosis(
        "persistence.appendonly",
        Severity.SERIOUS,
        "a server started empty beside a snapshot",
        f"{path} has {snapshot.keys} keys, and {guard.FOLDER} began later without any",
        "With appendonly yes a server loads no snapshot. One with save rules overwrites it by its "
        "next.",
        f"{OldSnapshot(path, survey.free_copy(snapshot.name)).keep}    keeps it, now\n"
        f"{forms.take_snapshot(survey, snapshot)}    goes back to it when {ended}; what was "
        f"written since is then in {survey.copy}",
        now=True,
    )


def _damaged(files: DataFiles, problem: LoadRefusal, commands: Commands) -> Diagnosis:
    repair = PLAIN.sturdis("repair", files.folder, "--dry-run")
    if files.conversion:
        repair = f"{files.conversion} && {repair}"
    if files.is_live:
        return Diagnosis(
            "aof.damaged", Severity.SERIOUS,
            "urgent: the append-only file is damaged under the running server; do not restart",
            f"{problem.what}; {problem.why} ({problem.code})",
            "The server does not read it while it runs, and its memory is whole. The next start "
            "would be refused, and what follows the damage would be all there is of later writes. "
            "Zeros in the middle are what a full disk leaves, once there is room again.",
            f"{commands.redis('bgrewriteaof')}    at once, before any restart: it writes "
            f"everything anew from memory, and nothing is lost. Ended already: {repair}",
        )  # fmt: skip
    return Diagnosis(
        "aof.damaged", Severity.CRITICAL,
        "the append-only file is damaged",
        f"{problem.what}; {problem.why} ({problem.code})",
        "A server refuses it, or starts and loses data. redis-check-aof --fix would cut everything "
        "behind the damage.",
        f"{repair}    shows what can be kept and what is lost",
    )  # fmt: skip


def _torn(files: DataFiles) -> Iterator[Diagnosis]:
    if files.torn:
        yield Diagnosis(
            "aof.torn",
            Severity.MINOR,
            "the append-only file ends in the middle of a write",
            files.torn,
            "A kill or a power cut left it so. It was never acknowledged as a whole; the next "
            "start cuts it off and keeps it in cut/.",
            f"{PLAIN.sturdis('up', '--data', files.folder)}    does that",
        )


def _wrong_bytes(files: DataFiles, commands: Commands) -> Iterator[Diagnosis]:
    if files.wrong_bytes:
        rewrite = f"{commands.redis('bgrewriteaof')}    writes the file anew"
        if not files.is_live:
            rewrite = f"{PLAIN.sturdis('up', '--data', files.folder)}    and beside it {rewrite}"
        yield Diagnosis(
            "aof.wrong_byte",
            Severity.MINOR,
            "a byte between two values of the append-only file is wrong",
            ", ".join(files.wrong_bytes),
            "Servers pass over it and load everything. But something changed it: the disk, its "
            "cable, or memory, and a wrong byte inside a value is not seen.",
            f"{rewrite}; look into the machine's log for errors of the disk",
        )


def _stale(files: DataFiles, commands: Commands) -> Iterator[Diagnosis]:
    if files.stale:
        info_command = commands.redis("info", "persistence")
        after = f"; `{info_command}` says that none is under way" if files.is_live else ""
        yield Diagnosis(
            "aof.stale",
            Severity.MINOR,
            "rewrites that were broken off left files behind",
            f"{len(files.stale)} files, {human_bytes(files.stale_bytes)}: "
            + ", ".join(files.stale[:3]),
            f"No server removes them, and they take the room of the next rewrite{after}.",
            f"the next start removes them; or {shell_command('rm', *files.stale[:3])}",
        )
