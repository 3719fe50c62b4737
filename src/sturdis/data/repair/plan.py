"""Repair plans, results and candidate repairs."""

import functools
import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from sturdis.data.repair import filesets, increment_repair, regions, snapshots
from sturdis.data.repair.filesets import FileSet
from sturdis.data.repair.increment_repair import CommandNote, IncrementalFile, RepairedFiles
from sturdis.data.repair.readable import ExpectedState, iter_snapshot_keys
from sturdis.data.repair.regions import DamagedRange, GapKind
from sturdis.data.repair.snapshots import BaseState, RepairedSnapshot
from sturdis.data.shared import job_states
from sturdis.data.shared.job_states import (
    REMOVED_STATE,
    CorrectiveCommand,
    InferredJobState,
    JobIdentity,
    QueueScan,
)
from sturdis.model.aof import guard
from sturdis.model.aof.manifest import FileKind, Manifest, ManifestEntry
from sturdis.model.aof.resp import Span
from sturdis.model.bullmq.keys import MAX_NUMERIC_ID_DIGITS
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.rdb import databases
from sturdis.model.rdb.placement import DatabaseEvidence, KeySegment, key_prefix
from sturdis.text.units import make_printable

JobCountsByQueue = Mapping[str, Mapping[str, int]]
"""Job counts by queue and state."""


@dataclass(frozen=True)
class FilePlan:
    """The planned changes to a single file."""

    name: str
    becomes: str
    """The filename after the repair."""
    gaps: tuple[DamagedRange, ...]
    kept: int
    """Bytes kept."""
    units: int
    """Number of commands or transactions kept after the first damage in this or an earlier file."""
    added: int
    """Bytes added."""
    corrected: int = 0
    """Bytes corrected."""


@dataclass(frozen=True)
class UnplacedKeys:
    """A run of readable keys in the base file whose database number is unknown."""

    keys: int
    by_prefix: Mapping[str, int]
    """Key counts by prefix (the queue, for BullMQ), most frequent first."""
    lowest_database: int
    highest_database: int | None
    """The highest database that the keys could belong to, or None if unbounded."""


@dataclass(frozen=True)
class RepairLosses:
    """The lost jobs and keys that can be identified from the readable data."""

    jobs: Mapping[str, int] = field(default_factory=dict)
    """Per-queue count of jobs whose data is lost but whose ID is still readable."""
    keys: Mapping[int, int] = field(default_factory=dict)
    """Per-database count of unreadable keys in the base file."""
    names: tuple[str, ...] = ()
    """Key names that are still readable in damaged regions of the base file."""
    possible_fields: int = 0
    """Number of base file records dropped because they might be hash fields."""
    unplaced: tuple[UnplacedKeys, ...] = ()
    """Parts of the base file dropped because their database is unknown."""

    @property
    def unplaced_keys(self) -> int:
        """The total number of keys whose database is unknown."""
        return sum(part.keys for part in self.unplaced)


@dataclass(frozen=True)
class RepairPlan:
    """The changes that a repair will make, verified by loading the result."""

    folder: str
    server: str
    """The server used to verify the repair."""
    keep: str
    """The path of the backup."""
    manifest: str
    """Description of the manifest problem, or an empty string if there is none."""
    base: BaseState
    files: tuple[FilePlan, ...]
    resolutions: tuple[CorrectiveCommand, ...]
    explicit: int
    """The number of pop commands that were rewritten to use an explicit job ID."""
    duplicates: int
    """The number of duplicate commands or transactions that were dropped."""
    notes: tuple[CommandNote, ...]
    """Commands that were dropped because their effect depends on lost data."""
    unnoted: int
    """Number of additional dropped commands not listed in `notes`."""
    undecided: tuple[str, ...]
    """Notes about jobs and files that need a manual decision."""
    signs: tuple[str, ...]
    """Job inconsistencies that remain after applying all intact writes."""
    refused: tuple[str, ...]
    """The server's log messages about commands that it rejected while loading."""
    before: JobCountsByQueue
    """Job counts after truncating at the first damage."""
    after: JobCountsByQueue
    keys_before: Mapping[int, int]
    keys_after: Mapping[int, int]
    """Key count per database after the repair."""
    losses: RepairLosses = RepairLosses()
    newer: str = ""
    """Warning about newer data found next to the AOF, or an empty string."""
    unread: str = ""
    """Why a base file from a newer server could not be fully read, or an empty string."""
    original: str = ""
    """The `dump.rdb` or legacy AOF that the base file was copied from, if any."""
    repairs_original: bool = False
    """Whether the original file is also repaired, so that its server can start from it."""
    unknown_jobs: tuple[JobIdentity, ...] = ()
    """Jobs that stay in no state, because nothing shows which state they were in."""

    @property
    def is_needed(self) -> bool:
        """Whether a repair is needed."""
        return bool(
            self.manifest
            or not self.base.is_whole
            or self.resolutions
            or self.duplicates
            or any(file.gaps or file.corrected for file in self.files)
        )


@dataclass(frozen=True)
class RepairResult:
    """The result of a repair."""

    plan: RepairPlan
    is_applied: bool
    finished: bool = False
    """Whether this run completed an earlier repair that was interrupted during cleanup."""


_LOADABLE_STATES = (BaseState.NONE, BaseState.WHOLE, BaseState.MENDED)
"""Base file states that a server might be able to load without a repair."""

ChunkSource = Callable[[], Iterator[bytes]]


@dataclass(frozen=True)
class FileSetContents:
    """A candidate file set and its contents."""

    files: FileSet
    texts: Mapping[bytes, bytes]
    """The content of each file, by name."""
    snapshot: RepairedSnapshot | None
    """The RDB at the start of the base file, or None if the file is missing or not an RDB."""
    correcting: bool = True
    """Whether to fix single-byte corruption in commands."""
    database: int | None = None
    """User-specified database for base file keys whose database is unknown."""


@dataclass(frozen=True)
class RepairDraft:
    """A candidate repair, not yet tested."""

    parts: FileSetContents
    base: BaseState
    snapshot: RepairedSnapshot | None
    """The RDB after the repair."""
    mending: RepairedFiles
    manifest: Manifest
    """The manifest after the repair."""
    contents: Mapping[bytes, ChunkSource | bytes]
    """Maps each new filename to its content, or to the old filename if unchanged."""
    former: Mapping[bytes, bytes]
    """Maps new filenames to old filenames."""

    @property
    def new(self) -> tuple[bytes, ...]:
        """The names of the files that the repair creates."""
        return tuple(name for name, old in self.former.items() if name != old)

    @property
    def is_intact(self) -> bool:
        """Whether the data directory is undamaged."""
        return not self.parts.files.problem and self.base.is_whole and not self.mending.damaged

    @property
    def is_complete(self) -> bool:
        """Whether all writes are preserved, possibly after byte corrections."""
        files = self.parts.files
        is_certain = not files.gap_before and not files.undecided and not self.mending.duplicates
        return is_certain and not self.base.lacks_records and not self.lost_bytes

    @property
    def may_load_unmodified(self) -> bool:
        """Whether a server might load the unmodified files without data loss.

        Servers ignore whatever follows the number in a count or length line.
        """
        kinds = {gap.kind for file in self.mending.files for gap in file.gaps}
        can_start_loading = not self.parts.files.problem and self.base in _LOADABLE_STATES
        return can_start_loading and GapKind.CORRUPT in kinds and GapKind.DUPLICATE not in kinds

    @property
    def lost_bytes(self) -> int:
        """The number of bytes that cannot be read."""
        salvaged = self.snapshot.found if self.snapshot else None
        losses = salvaged.losses if salvaged else ()
        gaps = itertools.chain.from_iterable(file.gaps for file in self.mending.files)
        return sum(gap.size for gap in gaps) + sum(loss.end - loss.start for loss in losses)


def make_draft(
    parts: FileSetContents, arities: Mapping[bytes, int], *, deep: bool = False
) -> RepairDraft:
    """Build the candidate repair for one file set.

    Args:
        parts: The file set and its contents.
        arities: Known command arities. See `model/aof/scan.scan_valid_commands`.
        deep: Also look for damage that still parses, such as duplicated writes.
    """
    files = _ensure_increment(parts.files)
    texts = list(_iter_increments(files, parts))
    repaired_files = increment_repair.repair_increments(
        texts, arities, deep=deep, base_keys=_iter_base_keys(parts)
    )
    snapshot = parts.snapshot
    changed = {to_bytes(file.name) for file in repaired_files.files if file.changed}
    rdbs: set[bytes] = set()
    if snapshot is not None and files.base is not None:
        rdbs.add(files.base.name)
        snapshot = _resolve_databases(parts.texts[files.base.name], snapshot, parts, repaired_files)
        if snapshot.state is not BaseState.WHOLE:
            changed.add(files.base.name)
    elif _is_misnamed(files.base):
        changed.add(to_bytes(repaired_files.files[0].name))
    used_names = {*parts.texts, *(entry.name for entry in files.loaded)}
    entries = filesets.plan_renames(files, changed | {files.increments[-1].name}, used_names, rdbs)
    contents: dict[bytes, ChunkSource | bytes] = {}
    for file, text in zip(repaired_files.files, texts, strict=True):
        name = to_bytes(file.name)
        head = snapshot if name in rdbs else None
        is_unchanged = name not in changed and name in parts.texts
        content = name if is_unchanged else functools.partial(_iter_chunks, head, file, text.text)
        contents[entries[name].name] = content
    old_names = {entry.name: old for old, entry in entries.items()}
    base = _determine_base_state(files, snapshot, repaired_files)
    manifest = Manifest(tuple(entries.values()))
    return RepairDraft(
        parts=parts,
        base=base,
        snapshot=snapshot,
        mending=repaired_files,
        manifest=manifest,
        contents=contents,
        former=old_names,
    )


def _iter_base_keys(parts: FileSetContents) -> Iterator[tuple[int, bytes]]:
    if parts.files.base is not None and parts.snapshot is not None:
        for db, record in iter_snapshot_keys(parts.texts[parts.files.base.name], parts.snapshot):
            yield db, record.key or b""


def _resolve_databases(
    base: bytes, snapshot: RepairedSnapshot, parts: FileSetContents, repaired_files: RepairedFiles
) -> RepairedSnapshot:
    """Use the incremental files to infer the database of ambiguous keys in the base file."""
    if snapshot.found is None or not snapshot.found.doubtful:
        return snapshot
    increments = ExpectedState()
    for file in repaired_files.files:
        increments.read(parts.texts.get(to_bytes(file.name), b""), file.kept)
    evidence = DatabaseEvidence(increments.keys, parts.database)
    return snapshots.assign_databases(
        base, snapshot, repaired_files.databases.seen, evidence=evidence
    )


def _iter_chunks(
    head: RepairedSnapshot | None, file: increment_repair.RepairedFile, text: bytes
) -> Iterator[bytes]:
    if head is not None:
        yield from head.iter_chunks(text)
    yield from file.iter_chunks(text)


def _iter_increments(files: FileSet, parts: FileSetContents) -> Iterator[IncrementalFile]:
    """Yield the commands of each file, in order."""
    lost = files.base_lost
    if files.base is not None:
        snapshot = parts.snapshot
        start = snapshot.end if snapshot else 0
        lost = snapshot is not None and snapshot.state.lacks_records
        text = parts.texts[files.base.name]
        yield IncrementalFile(
            name=to_text(files.base.name),
            text=text,
            lost_before=lost,
            start=start,
            correcting=parts.correcting,
        )
    for number, entry in enumerate(files.increments):
        follows_loss = (lost and number == 0) or entry.name in files.gap_before
        text = parts.texts.get(entry.name, b"")
        yield IncrementalFile(to_text(entry.name), text, follows_loss, correcting=parts.correcting)


def _determine_base_state(
    files: FileSet, snapshot: RepairedSnapshot | None, repaired_files: RepairedFiles
) -> BaseState:
    if files.base is None:
        return BaseState.LOST if files.base_lost else BaseState.NONE
    if snapshot is not None and snapshot.state is not BaseState.WHOLE:
        return snapshot.state
    is_repaired = repaired_files.files[0].changed or (snapshot is None and _is_misnamed(files.base))
    return BaseState.MENDED if is_repaired else BaseState.WHOLE


def _is_misnamed(base: ManifestEntry | None) -> bool:
    """Return whether a non-RDB base file ends in `.rdb`, which the startup check rejects."""
    return base is not None and base.name.endswith(b".rdb")


def _ensure_increment(files: FileSet) -> FileSet:
    """Add an empty incremental file to the set if it has none."""
    if files.increments:
        return files
    number = files.base.sequence if files.base else 1
    name = f"{guard.LEGACY_AOF_FILENAME}.{number}.incr.aof".encode()
    return replace(files, increments=(ManifestEntry(name, number, FileKind.INCREMENT),))


def truncate_at_first_damage(
    draft: RepairDraft,
) -> tuple[Manifest, Mapping[bytes, ChunkSource | bytes]] | None:
    """Return the files truncated at the first damage, or None if they would not load."""
    files = draft.parts.files
    texts = draft.parts.texts
    if files.problem or draft.base.lacks_records or draft.base is BaseState.CORRECTED:
        return None
    contents: dict[bytes, ChunkSource | bytes] = {}
    for file in draft.mending.files:
        name = to_bytes(file.name)
        contents[name] = name
        if file.gaps:
            intact_prefix = Span(0, file.gaps[0].start)
            contents[name] = functools.partial(regions.iter_slices, texts[name], intact_prefix)
            break
    entries = tuple(entry for entry in files.loaded if entry.name in contents)
    return Manifest(entries), contents


def build_file_plans(draft: RepairDraft, sizes: Mapping[bytes, int]) -> Iterator[FilePlan]:
    """Yield a plan for each file, given the sizes of the new files in bytes."""
    new = {old: name for name, old in draft.former.items()}
    for file in draft.mending.files:
        new_name = new[to_bytes(file.name)]
        kept_bytes = file.pieces.kept_bytes
        added_bytes = max(0, sizes.get(new_name, kept_bytes) - kept_bytes)
        yield FilePlan(
            name=file.name,
            becomes=to_text(new_name),
            gaps=file.gaps,
            kept=kept_bytes,
            units=file.units,
            added=added_bytes,
            corrected=len(file.corrections),
        )


def trim_incomplete_tails(draft: RepairDraft) -> Mapping[bytes, ChunkSource | bytes]:
    """Return the original files, without the incomplete tail of an interrupted write."""
    contents: dict[bytes, ChunkSource | bytes] = {}
    for file in draft.mending.files:
        name = to_bytes(file.name)
        text = draft.parts.texts.get(name, b"")
        last = file.gaps[-1] if file.gaps else None
        is_torn = last and last.end == len(text) and last.kind is not GapKind.CORRUPT
        end = last.start if last and is_torn else len(text)
        read_intact = functools.partial(regions.iter_slices, text, Span(0, end))
        contents[name] = read_intact if file.changed else name
    return contents


def build_rewrite_plan(file: increment_repair.RepairedFile, becomes: str) -> FilePlan:
    """Build the plan for a file whose corrupt bytes are ignored by the server."""
    dropped = tuple(gap for gap in file.gaps if gap.kind is not GapKind.CORRUPT)
    corrected = len(file.gaps) - len(dropped) + len(file.corrections)
    return FilePlan(
        name=file.name,
        becomes=becomes,
        gaps=dropped,
        kept=file.size - sum(gap.size for gap in dropped),
        units=0,
        added=0,
        corrected=corrected,
    )


_JOB_ID_PATTERN = re.compile(rb":([0-9]{1,%d})(?=\r\n|[:\"])" % MAX_NUMERIC_ID_DIGITS)
"""Matches a numeric job ID. The delimiter prevents matching a UUID's leading digits."""


def extract_job_ids(lost: Sequence[bytes], bases: Sequence[bytes]) -> dict[bytes, set[bytes]]:
    """Return the job IDs found in damaged data, grouped by queue prefix."""
    ids_by_queue: dict[bytes, set[bytes]] = {base: set() for base in bases}
    lengths = {len(base) for base in bases}
    for chunk in lost:
        for match in _JOB_ID_PATTERN.finditer(chunk):
            for length in lengths:
                base = chunk[max(0, match.start() - length) : match.start()]
                if base in ids_by_queue:
                    ids_by_queue[base].add(match[1])
    return ids_by_queue


MAX_NAMES_LISTED = 1_000
"""Maximum number of lost keys that are listed by name."""


def count_losses(
    draft: RepairDraft,
    now: QueueScan,
    named: Mapping[bytes, set[bytes]],
    observed_states: Mapping[JobIdentity, InferredJobState],
) -> RepairLosses:
    """Count the lost jobs and keys.

    Args:
        draft: The candidate repair.
        now: The queues after loading the candidate.
        named: Job IDs found in the damaged data, by queue prefix.
        observed_states: Each job's last state according to the surviving writes.
    """
    salvaged = draft.snapshot.found if draft.snapshot else None
    lost_keys = snapshots.collect_lost_keys(salvaged.losses) if salvaged else {}
    by_queue: dict[tuple[int, bytes], set[bytes]] = {}
    for db, key in lost_keys:
        base, part = job_states.split_queue_key(key)
        by_queue.setdefault((db, base), set()).add(part)
    lost: dict[str, int] = {}
    for queue in now.queues:
        listed_ids = set().union(*queue.states.values()) - {b""}
        lost_ids = {
            job for job in listed_ids if job not in queue.hashes or job in queue.without_data
        }
        in_lost_bytes = named.get(queue.base, set())
        in_lost_keys = by_queue.get((queue.db, queue.base), set())
        for job in (in_lost_bytes | in_lost_keys) - {*queue.hashes, *job_states.QUEUE_KEY_SUFFIXES}:
            last_seen = observed_states.get(JobIdentity(queue.db, queue.base, job))
            if last_seen is None or last_seen.state != REMOVED_STATE:
                lost_ids.add(job)
        count = sum(not queue.is_marker(job) for job in lost_ids)
        if count:
            lost[job_states.format_key_name(queue.db, queue.base)] = count
    names = tuple(
        job_states.format_key_name(*db_key)
        for db_key in itertools.islice(lost_keys, MAX_NAMES_LISTED)
    )
    if draft.snapshot is None or salvaged is None:
        return RepairLosses(lost)
    base_file = draft.parts.files.base
    text = draft.parts.texts[base_file.name] if base_file else b""
    unplaced = tuple(_summarize_unplaced_keys(text, stretch) for stretch in salvaged.unplaced)
    return RepairLosses(
        jobs=lost,
        keys=draft.snapshot.missing_key_counts,
        names=names,
        possible_fields=salvaged.possible_fields,
        unplaced=unplaced,
    )


def _summarize_unplaced_keys(base: bytes, stretch: KeySegment) -> UnplacedKeys:
    prefixes = Counter(
        make_printable(to_text(key_prefix(record.key or b"")))
        for run in stretch.runs
        for record in databases.iter_key_records(base, run)
    )
    highest = None if stretch.below is None else stretch.below - 1
    return UnplacedKeys(
        stretch.keys, dict(prefixes.most_common(MAX_NAMES_LISTED)), stretch.lowest, highest
    )
