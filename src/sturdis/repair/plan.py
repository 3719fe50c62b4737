"""The plan of a repair, and what came of it."""

import functools
import itertools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from sturdis.aof import guard
from sturdis.aof.manifest import FileKind, Manifest, ManifestEntry
from sturdis.aof.resp import Span
from sturdis.bullmq.keys import LONGEST_ID, is_marker
from sturdis.repair import filesets, jobs, mending, regions, snapshots
from sturdis.repair.filesets import FileSet
from sturdis.repair.jobs import REMOVED, Job, JobLastSeen, QueueSurvey, Resolution
from sturdis.repair.mending import Increment, MendedFiles, Note
from sturdis.repair.regions import Gap, GapKind
from sturdis.repair.snapshots import BaseState, Snapshot

Counts = Mapping[str, Mapping[str, int]]
"""Queue to state to jobs."""


@dataclass(frozen=True)
class FilePlan:
    """What happens to one file."""

    name: str
    becomes: str
    """Its name from then on."""
    gaps: tuple[Gap, ...]
    kept: int
    """Bytes of it that stay."""
    units: int
    """Complete units that are kept behind its first gap, or behind a loss before it."""
    added: int
    """Bytes that are written beside them."""
    corrected: int = 0
    """Wrong bytes of commands that are put right."""


@dataclass(frozen=True)
class Losses:
    """What is lost, as far as anything that can be read says."""

    jobs: Mapping[str, int] = field(default_factory=dict)
    """Jobs of each queue that a state or lost bytes name, and whose data is nowhere."""
    keys: Mapping[int, int] = field(default_factory=dict)
    """Keys of each database that the base had, and that cannot be read."""
    names: tuple[str, ...] = ()
    """Keys that stood in lost parts of the base, where their names can be read."""


@dataclass(frozen=True)
class Plan:
    """What a repair does, proven by loading its result."""

    folder: str
    server: str
    """What it was proven with."""
    keep: str
    """Where the copy of the folder goes."""
    manifest: str
    """What was found wrong with the manifest; empty: nothing."""
    base: BaseState
    files: tuple[FilePlan, ...]
    resolutions: tuple[Resolution, ...]
    explicit: int
    """Commands written as what they did, because they took what stood first in a list."""
    duplicates: int
    """Units that stood there twice."""
    notes: tuple[Note, ...]
    """Commands that are not applied: what they do depends on what is lost."""
    unnoted: int
    undecided: tuple[str, ...]
    """Jobs, and files, that are left to people."""
    signs: tuple[str, ...]
    """What the jobs show of damage, where all that is whole is kept."""
    refused: tuple[str, ...]
    """What the server said of commands that it did not take when it loaded them."""
    before: Counts
    """Jobs after a plain safe cut."""
    after: Counts
    keys_before: Mapping[int, int]
    keys_after: Mapping[int, int]
    """Keys in each database."""
    losses: Losses = Losses()
    newer: str = ""
    """Which data beside the append-only file is newer; empty: none."""
    unread: str = ""
    """Why the base, which a newer server wrote, was not read to its end; empty: it was."""

    @property
    def is_needed(self) -> bool:
        """Whether anything is to be repaired."""
        return bool(
            self.manifest
            or not self.base.is_whole
            or self.resolutions
            or self.duplicates
            or any(file.gaps or file.corrected for file in self.files)
        )


@dataclass(frozen=True)
class Repaired:
    """What came of it."""

    plan: Plan
    done: bool
    finished: bool = False
    """Whether an earlier repair was finished, which had been cut short behind its last change."""


_LOADED = (BaseState.NONE, BaseState.WHOLE, BaseState.MENDED)
"""What a server may load as it is."""

Chunks = Callable[[], Iterator[bytes]]


@dataclass(frozen=True)
class FolderParts:
    """One reading of a folder, with what a draft needs of its files."""

    files: FileSet
    texts: Mapping[bytes, bytes]
    """Name of each file to its bytes."""
    snapshot: Snapshot | None
    """The RDB that the base begins with; None: there is no base, or it is no RDB."""
    correcting: bool = True
    """Whether single wrong bytes of commands are put right."""


@dataclass(frozen=True)
class Draft:
    """One way to keep what is there."""

    parts: FolderParts
    base: BaseState
    snapshot: Snapshot | None
    """As it will be."""
    mending: MendedFiles
    manifest: Manifest
    """What leads it."""
    contents: Mapping[bytes, Chunks | bytes]
    """New name of each file to what it holds, or to the name of the file that it stays."""
    former: Mapping[bytes, bytes]
    """New name of each file to its old one."""

    @property
    def new(self) -> tuple[bytes, ...]:
        """Names that the folder does not have yet."""
        return tuple(name for name, old in self.former.items() if name != old)

    @property
    def is_whole(self) -> bool:
        """Whether the folder is well as it is."""
        return not self.parts.files.problem and self.base.is_whole and not self.mending.damaged

    @property
    def is_complete(self) -> bool:
        """Whether nothing that was written is missing, though some of it was wrong."""
        files = self.parts.files
        is_certain = not files.gap_before and not files.undecided and not self.mending.duplicates
        return is_certain and not self.base.lacks_records and not self.lost

    @property
    def may_be_read_over(self) -> bool:
        """Whether a server may load the files as they are, and lose nothing.

        Servers pass over whatever follows a number in its line.
        """
        kinds = {gap.kind for file in self.mending.files for gap in file.gaps}
        is_led = not self.parts.files.problem and self.base in _LOADED
        return is_led and GapKind.CORRUPT in kinds and GapKind.DUPLICATE not in kinds

    @property
    def lost(self) -> int:
        """Bytes that cannot be read."""
        found = self.snapshot.found if self.snapshot else None
        losses = found.losses if found else ()
        gaps = itertools.chain.from_iterable(file.gaps for file in self.mending.files)
        return sum(gap.size for gap in gaps) + sum(loss.end - loss.start for loss in losses)


def make_draft(parts: FolderParts, arities: Mapping[bytes, int], *, deep: bool = False) -> Draft:
    """Decide what is kept.

    Args:
        parts: What there is.
        arities: Commands that the server knows, as for `aof/scan.run`.
        deep: Look at every unit: for damage that breaks none.
    """
    files = _with_one(parts.files)
    texts = list(_texts(files, parts))
    mended = mending.mend(texts, arities, deep=deep)
    snapshot = parts.snapshot
    changed = {_encoded(file.name) for file in mended.files if file.changed}
    rdbs: set[bytes] = set()
    if snapshot is not None and files.base is not None:
        rdbs.add(files.base.name)
        snapshot = snapshots.settled(parts.texts[files.base.name], snapshot, mended.databases.seen)
        if snapshot.state is not BaseState.WHOLE:
            changed.add(files.base.name)
    elif _is_misnamed(files.base):
        changed.add(_encoded(mended.files[0].name))
    taken = {*parts.texts, *(entry.name for entry in files.loaded)}
    entries = filesets.renamed(files, changed | {files.increments[-1].name}, taken, rdbs)
    contents: dict[bytes, Chunks | bytes] = {}
    for file, text in zip(mended.files, texts, strict=True):
        name = _encoded(file.name)
        head = snapshot if name in rdbs else None
        stays = name not in changed and name in parts.texts
        content = name if stays else functools.partial(_chunks, head, file, text.text)
        contents[entries[name].name] = content
    former = {entry.name: old for old, entry in entries.items()}
    base = _base(files, snapshot, mended)
    manifest = Manifest(tuple(entries.values()))
    return Draft(parts, base, snapshot, mended, manifest, contents, former)


def _chunks(head: Snapshot | None, file: mending.MendedFile, text: bytes) -> Iterator[bytes]:
    if head is not None:
        yield from head.chunks(text)
    yield from file.chunks(text)


def _texts(files: FileSet, parts: FolderParts) -> Iterator[Increment]:
    """Yield the commands of each file, in order."""
    lost = files.base_lost
    if files.base is not None:
        snapshot = parts.snapshot
        start = snapshot.end if snapshot else 0
        lost = snapshot is not None and snapshot.state.lacks_records
        text = parts.texts[files.base.name]
        yield Increment(_text(files.base.name), text, lost, start, parts.correcting)
    for number, entry in enumerate(files.increments):
        is_behind = (lost and number == 0) or entry.name in files.gap_before
        text = parts.texts.get(entry.name, b"")
        yield Increment(_text(entry.name), text, is_behind, correcting=parts.correcting)


def _base(files: FileSet, snapshot: Snapshot | None, mended: MendedFiles) -> BaseState:
    if files.base is None:
        return BaseState.LOST if files.base_lost else BaseState.NONE
    if snapshot is not None and snapshot.state is not BaseState.WHOLE:
        return snapshot.state
    is_mended = mended.files[0].changed or (snapshot is None and _is_misnamed(files.base))
    return BaseState.MENDED if is_mended else BaseState.WHOLE


def _is_misnamed(base: ManifestEntry | None) -> bool:
    """Return whether a base of commands is named as an RDB, which the guard refuses."""
    return base is not None and base.name.endswith(b".rdb")


def _with_one(files: FileSet) -> FileSet:
    """Return a set that has an increment: an empty one, where none is left."""
    if files.increments:
        return files
    number = files.base.sequence if files.base else 1
    name = f"{guard.SINGLE_FILE}.{number}.incr.aof".encode()
    return replace(files, increments=(ManifestEntry(name, number, FileKind.INCREMENT),))


def safe_cut(draft: Draft) -> tuple[Manifest, Mapping[bytes, Chunks | bytes]] | None:
    """Return what is left when all behind the first damage is cut off; None: nothing loads."""
    files, texts = draft.parts.files, draft.parts.texts
    if files.problem or draft.base.lacks_records or draft.base is BaseState.CORRECTED:
        return None
    contents: dict[bytes, Chunks | bytes] = {}
    for file in draft.mending.files:
        name = _encoded(file.name)
        contents[name] = name
        if file.gaps:
            beginning = Span(0, file.gaps[0].start)
            contents[name] = functools.partial(regions.slices, texts[name], beginning)
            break
    entries = tuple(item for item in files.loaded if item.name in contents)
    return Manifest(entries), contents


def file_plans(draft: Draft, sizes: Mapping[bytes, int]) -> Iterator[FilePlan]:
    """Yield what happens to each file; `sizes` are those of the new files in bytes."""
    new = {old: name for name, old in draft.former.items()}
    for file in draft.mending.files:
        becomes = new[_encoded(file.name)]
        kept = file.pieces.kept
        added = max(0, sizes.get(becomes, kept) - kept)
        yield FilePlan(
            file.name, _text(becomes), file.gaps, kept, file.units, added, len(file.corrections)
        )


def but_torn_ends(draft: Draft) -> Mapping[bytes, Chunks | bytes]:
    """Return the files as they are, without what an interrupted write left at the end of one."""
    contents: dict[bytes, Chunks | bytes] = {}
    for file in draft.mending.files:
        name = _encoded(file.name)
        text = draft.parts.texts.get(name, b"")
        last = file.gaps[-1] if file.gaps else None
        is_torn = last and last.end == len(text) and last.kind is not GapKind.CORRUPT
        end = last.start if last and is_torn else len(text)
        whole = functools.partial(regions.slices, text, Span(0, end))
        contents[name] = whole if file.changed else name
    return contents


def read_over(file: mending.MendedFile, becomes: str) -> FilePlan:
    """Return what happens to a file whose wrong bytes a server passes over."""
    cut = tuple(gap for gap in file.gaps if gap.kind is not GapKind.CORRUPT)
    wrong = len(file.gaps) - len(cut) + len(file.corrections)
    return FilePlan(file.name, becomes, cut, file.size - sum(gap.size for gap in cut), 0, 0, wrong)


_JOB_ID = re.compile(rb":([0-9]{1,%d})(?=\r\n|[:\"])" % LONGEST_ID)
"""A number that ends as an id does: many a UUID begins with digits."""


def named_ids(lost: Sequence[bytes], bases: Sequence[bytes]) -> dict[bytes, set[bytes]]:
    """Return the job ids that lost bytes name, by the beginning of the queue's keys."""
    found: dict[bytes, set[bytes]] = {base: set() for base in bases}
    lengths = {len(base) for base in bases}
    for some in lost:
        for job in _JOB_ID.finditer(some):
            for length in lengths:
                base = some[max(0, job.start() - length) : job.start()]
                if base in found:
                    found[base].add(job[1])
    return found


NAMES = 1_000
"""So many lost keys are named at most."""


def losses(
    draft: Draft,
    now: QueueSurvey,
    named: Mapping[bytes, set[bytes]],
    told: Mapping[Job, JobLastSeen],
) -> Losses:
    """Return what is lost.

    Args:
        draft: What is kept.
        now: The jobs that it gives.
        named: As `named_ids` returns them.
        told: The last that kept units say about each job.
    """
    found = draft.snapshot.found if draft.snapshot else None
    unread = snapshots.lost_keys(found.losses) if found else {}
    by_queue: dict[tuple[int, bytes], set[bytes]] = {}
    for db, key in unread:
        base, part = jobs.split(key)
        by_queue.setdefault((db, base), set()).add(part)
    lost: dict[str, int] = {}
    for queue in now.queues:
        placed = set().union(*queue.states.values()) - {b""}
        without = {job for job in placed if job not in queue.hashes or job in queue.without_data}
        others = (named.get(queue.base, set()) | by_queue.get((queue.db, queue.base), set())) - {
            *queue.hashes, *jobs.PARTS,
        }  # fmt: skip
        without |= {
            job
            for job in others
            if (last := told.get(Job(queue.db, queue.base, job))) is None or last.state != REMOVED
        }
        count = sum(not is_marker(job) for job in without)
        if count:
            lost[jobs.key_name(queue.db, queue.base)] = count
    names = tuple(jobs.key_name(*place) for place in itertools.islice(unread, NAMES))
    return Losses(lost, draft.snapshot.missing if draft.snapshot else {}, names)


def _encoded(name: str) -> bytes:
    return name.encode(errors="surrogateescape")


def _text(name: bytes) -> str:
    return name.decode(errors="surrogateescape")
