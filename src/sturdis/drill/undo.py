"""Undo steps for drills, and their encoding in the undo journal.

Steps are safe to run when there is nothing to undo. For example, an unrelated process that reuses a
PID is not affected.
"""

import msgspec

from sturdis.model import formats


class _Step(msgspec.Struct, frozen=True, tag_field="step", forbid_unknown_fields=True):
    """Base class for undo steps."""

    def __str__(self) -> str:
        """Format the step, e.g. `end process 4711`."""
        fields = msgspec.structs.asdict(self)
        values = (value for name, value in fields.items() if name != "started")
        return " ".join(map(str, (self.__struct_config__.tag, *values)))


class KillProcess(_Step, frozen=True, tag="end process"):
    """SIGKILL a process that the drill started."""

    pid: int
    started: str
    """The start time from `journal.get_process_start_time`, which guards against pid reuse."""


class ResumeProcess(_Step, frozen=True, tag="resume process"):
    """SIGCONT a process that the drill stopped."""

    pid: int
    started: str


class Unmount(_Step, frozen=True, tag="unmount"):
    """Unmount a disk that the drill mounted."""

    path: str


class RemoveFolder(_Step, frozen=True, tag="remove folder"):
    """Recursively remove a directory created by the drill."""

    path: str


class RemoveTable(_Step, frozen=True, tag="remove table"):
    """Remove an nftables table and its packet-dropping rules."""

    family: str
    name: str


class RemoveCgroup(_Step, frozen=True, tag="remove cgroup"):
    """Remove a cgroup that the drill created, after its processes have exited."""

    path: str


class SetConfiguration(_Step, frozen=True, tag="set configuration"):
    """Restore a setting with CONFIG SET."""

    address: str
    """The server address without its password, which is read from REDISCLI_AUTH if needed."""
    name: str
    value: str


class RunHookCommand(_Step, frozen=True, tag="run command"):
    """Run one of the user's hooks, without a shell."""

    arguments: tuple[str, ...]

    def __str__(self) -> str:
        """Describe the step without its arguments, which may include a password."""
        return f"run the hook {self.arguments[0]}"


class DeleteObject(_Step, frozen=True, tag="delete object"):
    """Delete a Kubernetes object created by the drill."""

    context: str
    kind: str
    """`Pod` or `ConfigMap`."""
    name: str
    namespace: str


class RemoveTaint(_Step, frozen=True, tag="take off taint"):
    """Remove the drill's out-of-service taint from a node once it is back online."""

    context: str
    node: str


class SetPodConfiguration(_Step, frozen=True, tag="set pod configuration"):
    """Restore a setting on a Kubernetes server with CONFIG SET."""

    context: str
    namespace: str
    pod: str
    secret: str
    """The Secret containing the `sturdis` user's password, or an empty string for no password."""
    name: str
    value: str


ClusterUndoStep = DeleteObject | RemoveTaint | SetPodConfiguration

UndoStep = (
    KillProcess
    | ResumeProcess
    | Unmount
    | RemoveFolder
    | RemoveTable
    | RemoveCgroup
    | SetConfiguration
    | RunHookCommand
    | ClusterUndoStep
)


class StepRecorded(msgspec.Struct, frozen=True, tag_field="entry", tag="noted"):
    """A journal entry that records an undo step."""

    number: int
    step: UndoStep
    format: int = formats.FIRST_VERSION


class StepUndone(msgspec.Struct, frozen=True, tag_field="entry", tag="undone"):
    """A journal entry that marks an undo step as done."""

    number: int
    format: int = formats.FIRST_VERSION


UndoJournalEntry = StepRecorded | StepUndone

_DECODER: msgspec.json.Decoder[UndoJournalEntry] = msgspec.json.Decoder(UndoJournalEntry)


def encode(entry: UndoJournalEntry) -> bytes:
    """Encode an entry as a newline-terminated journal line."""
    return msgspec.json.encode(entry) + b"\n"


def get_format_version(journal: bytes) -> int:
    """Return the highest format version in a journal. Check this before decoding it."""
    return max(map(formats.version_of, journal.split(b"\n")))


def find_pending_steps(journal: bytes) -> list[StepRecorded]:
    """Return the steps that have not been undone, newest first.

    An incomplete last line is ignored: it was never fsynced, so its change was never made. Invalid
    lines are skipped here and reported by `find_damaged_lines`.
    """
    pending: dict[int, StepRecorded] = {}
    for entry in map(_decode_entry, _split_complete_lines(journal)):
        if isinstance(entry, StepRecorded):
            pending[entry.number] = entry
        elif entry is not None:
            pending.pop(entry.number, None)
    return [pending[number] for number in sorted(pending, reverse=True)]


def find_damaged_lines(journal: bytes) -> list[int]:
    """Return the line numbers of complete lines that cannot be parsed."""
    lines = enumerate(_split_complete_lines(journal), start=1)
    return [number for number, line in lines if _decode_entry(line) is None]


def _split_complete_lines(journal: bytes) -> list[bytes]:
    return journal.split(b"\n")[:-1]


def _decode_entry(line: bytes) -> UndoJournalEntry | None:
    try:
        return _DECODER.decode(line)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
