"""An append-only file that is damaged, whether a server runs on it or not; and what lies beside it.

While a server runs, its memory is whole, and a rewrite writes all of it anew: nothing is lost. Once
it has ended only the file is left.
"""

from collections.abc import Collection, Iterator, Sequence

from msgspec import Struct

from sturdis.aof import forms, guard
from sturdis.aof.forms import FolderSurvey
from sturdis.aof.scan import Scan, Tail
from sturdis.commands import PLAIN, Commands, shell_command
from sturdis.doctor.diagnosis import Diagnosis
from sturdis.facts import OldSnapshot
from sturdis.invocation import sturdis
from sturdis.report import Severity
from sturdis.units import human_bytes

MID_WRITE = (Tail.TORN_COMMAND, Tail.OPEN_TRANSACTION)
"""How the last file of a running server may end at any moment."""


class LoadRefusal(Struct, frozen=True):
    """Why no server would start on it, in the words of the guard."""

    code: str
    what: str
    why: str


class DataFiles(Struct, frozen=True):
    """What was found in a data folder."""

    folder: str
    is_live: bool
    """Whether a server runs on it."""
    problems: Sequence[LoadRefusal] = ()
    torn: str = ""
    """What the next start would cut, in words; empty: nothing. Nothing of a running server's."""
    unread: int = 0
    """Bytes of increments that were not read, for want of time."""
    stale: Sequence[str] = ()
    """Files of rewrites that ended long ago."""
    stale_bytes: int = 0
    wrong_bytes: Sequence[str] = ()
    """Damaged bytes that no server reads, the first of each file."""
    conversion: str = ""
    """Command that makes an append-only file of data in another form; empty: it is one."""
    unsaved: FolderSurvey | None = None
    """What is known of the folder, if a server on it keeps its data in memory alone."""
    passed_over: FolderSurvey | None = None
    """What is known of the folder, if a server started empty beside a snapshot in it."""
    notes: Sequence[str] = ()
    """What was read and what that cannot show, each in one line."""


FRAMES_READ = (
    "each command of the increments was read; they have no checksum, and a wrong byte inside a "
    "value is not seen"
)
BASE_READ = "the base is whole by its checksum"
BASE_WITHOUT_CHECKSUM = (
    "the base has no checksum (rdbchecksum no, or a format below 5); its records follow one another"
)


def other_form(name: str, steps: str) -> str:
    """Return the note on data that is no append-only file of Redis 7 or newer.

    Args:
        name: Of the file that holds it.
        steps: How to make one of it; empty: not now.
    """
    form = "an append-only file of Redis 6"
    if name.endswith(".rdb"):
        form = "a snapshot alone: a server started with appendonly yes would come up empty"
    return f"{name} is {form}" + (f"; {sturdis()} up does not take it;\n{steps}" if steps else "")


def no_data_folder(folder: str, names: Collection[str], manifests: Collection[str]) -> str:
    """Return why a folder is none that a server keeps its data in.

    Args:
        folder: Its path.
        names: What is in it.
        manifests: Paths in it of manifests that servers wrote.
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
    """Return whether what follows the last complete unit has to be judged.

    Args:
        scan: What a file was found to be, up to a size that was known before.
        is_live: Whether a server writes to it.
        is_last: Whether it is the file that is written to.
    """
    if scan.tail is Tail.NONE:
        return False
    return not (is_live and is_last and scan.tail in MID_WRITE)


def diagnose(files: DataFiles, commands: Commands) -> Iterator[Diagnosis]:
    """Yield damage, what a start would cut, and files that nobody needs."""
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


def _unsaved(found: FolderSurvey) -> Diagnosis:
    return Diagnosis(
        "persistence.appendonly",
        Severity.SERIOUS,
        "do not end the server on the folder: it has data in memory alone",
        forms.describe(found),
        "It writes no append-only file. What its memory holds and no file does ends with it.",
        forms.save_first(found),
        now=True,
    )


def _passed_over(found: FolderSurvey) -> Iterator[Diagnosis]:
    snapshot = forms.passed_over(found)
    if snapshot is None:
        return
    path = f"{found.folder.rstrip('/')}/{snapshot.name}"
    ended = f"process {found.server.pid} has ended" if found.server else "no server runs on it"
    yield Diagnosis(
        "persistence.appendonly",
        Severity.SERIOUS,
        "a server started empty beside a snapshot",
        f"{path} has {snapshot.keys} keys, and {guard.FOLDER} began later without any",
        "With appendonly yes a server loads no snapshot. One with save rules overwrites it by its "
        "next.",
        f"{OldSnapshot(path, found.free_copy(snapshot.name)).keep}    keeps it, now\n"
        f"{forms.take_snapshot(found, snapshot)}    goes back to it when {ended}; what was written "
        f"since is then in {found.copy}",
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
        look = commands.redis("info", "persistence")
        after = f"; `{look}` says that none is under way" if files.is_live else ""
        yield Diagnosis(
            "aof.stale",
            Severity.MINOR,
            "rewrites that were broken off left files behind",
            f"{len(files.stale)} files, {human_bytes(files.stale_bytes)}: "
            + ", ".join(files.stale[:3]),
            f"No server removes them, and they take the room of the next rewrite{after}.",
            f"the next start removes them; or {shell_command('rm', *files.stale[:3])}",
        )
