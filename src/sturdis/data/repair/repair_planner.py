"""Plans a repair by finding a candidate that loads, fixing its jobs, and verifying it."""

import os
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from sturdis.access.temp_server import ServerExitedError
from sturdis.data.repair import conflicts, filesets, frames, readable, regions, snapshots, units
from sturdis.data.repair import plan as repair_plan
from sturdis.data.repair.conflicts import ConflictResolutions
from sturdis.data.repair.filesets import FileSet
from sturdis.data.repair.folder import FolderContents, RepairFolder
from sturdis.data.repair.plan import (
    ChunkSource,
    FileSetContents,
    RepairDraft,
    RepairLosses,
    RepairPlan,
)
from sturdis.data.repair.readable import ExpectedState
from sturdis.data.shared.job_states import QueueScan
from sturdis.data.shared.scratch_server import (
    LoadedTempServer,
    TemporaryDataDir,
    TemporaryWorkspace,
)
from sturdis.errors import DataError, suppress_codes
from sturdis.model.aof import guard
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.aof.manifest import Manifest
from sturdis.model.bullmq.keys import HighestJobIds
from sturdis.model.bullmq.text import to_text
from sturdis.model.rdb import checksum
from sturdis.model.rdb.checksum import ChecksumStatus
from sturdis.model.running_command import suggest_again

ProgressCallback = Callable[[CopyProgress], None]

MAX_TIED_CANDIDATES = 3
"""Maximum number of equally ranked file sets to compare by unreadable byte count."""

_LOG_PREFIX = re.compile(r"[0-9]+:[A-Z] [0-9]{1,2} [A-Z][a-z]{2} [0-9]{4} [0-9:.]{12} [#*.-] ")
"""Matches the prefix of a server log line."""

_UNKNOWN_COMMAND = "Unknown command"


@dataclass(frozen=True)
class VerifiedPlan:
    """A repair plan, together with the verified files to install."""

    plan: RepairPlan
    manifest: Manifest
    new: Mapping[bytes, Path]
    """Maps each new filename to the path of its verified contents."""


class _RepairOutcome(NamedTuple):
    """The job fixes, losses and inconsistencies resulting from a repair."""

    resolved: ConflictResolutions = ConflictResolutions((), ())
    losses: RepairLosses = RepairLosses()
    signs: tuple[str, ...] = ()


class RepairPlanner:
    """Finds a candidate repair that loads, and the commands to make its queues consistent.

    Args:
        folder: The data directory to repair.
        contents: The files in that directory.
        scratch: Runs temporary servers to test each candidate.
        on_progress: Progress callback.
        database: The database to assume for base file keys whose database is unknown.
    """

    def __init__(
        self,
        folder: RepairFolder,
        contents: FolderContents,
        scratch: TemporaryWorkspace,
        on_progress: ProgressCallback,
        database: int | None = None,
    ) -> None:
        self._database = database
        self._folder = folder
        self._contents = contents
        self._scratch = scratch
        self._arities = units.KNOWN_COMMANDS | scratch.read_command_arities()
        self._progress = on_progress
        self._snapshots: dict[bytes, snapshots.RepairedSnapshot] = {}
        self._corrections: dict[bytes, tuple[frames.FrameCorrection, ...]] = {}
        """Byte corrections by filename."""
        self._newer_format_cache: dict[bytes, str] = {}
        """The cached result of `checksum.detect_newer_format` for each base."""
        self._rejected_commands: tuple[str, ...] = ()
        """Server log messages about commands rejected while loading the last candidate."""

    def plan(self) -> VerifiedPlan:
        """Return the plan for the first candidate repair that passes verification.

        Raises:
            DataError: `data.not_proven`, `data.newer_server` or `data.no_room`.
        """
        self._report_step("reading the files")
        failures: list[DataError] = []
        fallback_plan: VerifiedPlan | None = None
        for draft in self._iter_drafts():
            try:
                verified_plan = self._verify_best_variant(draft)
            except DataError as error:
                if error.code != "data.not_proven":
                    raise
                failures.append(error)
                continue
            if not (verified_plan.plan.signs and draft.parts.files.undecided):
                return verified_plan
            fallback_plan = fallback_plan or verified_plan
        if fallback_plan is not None:
            return fallback_plan
        raise failures[0]

    def _iter_drafts(self) -> Iterator[RepairDraft]:
        """Yield candidate repairs for the top-ranked file sets, best first."""
        file_sets = self._contents.readings
        first = file_sets[0]
        tied = [file_set for file_set in file_sets if file_set.rank == first.rank][
            :MAX_TIED_CANDIDATES
        ]
        drafts = [self._build_draft(first)]
        while drafts[-1].lost_bytes and len(drafts) < len(tied):
            drafts.append(self._build_draft(tied[len(drafts)]))
        yield from sorted(drafts, key=lambda draft: draft.lost_bytes)
        tried = [draft.parts.files for draft in drafts]
        others = (file_set for file_set in file_sets if file_set not in tried)
        yield from (
            self._build_draft(other) for other in others if other.rank[:-1] == first.rank[:-1]
        )
        verdict = self._contents.verdicts.get(first.base.name) if first.base else None
        if first.base and verdict and verdict.checksum is ChecksumStatus.ABSENT:
            text = self._contents.texts[first.base.name]
            self._snapshots[first.base.name] = snapshots.salvage_records(text)
            yield self._build_draft(first)

    def _verify_best_variant(self, draft: RepairDraft) -> VerifiedPlan:
        """Verify a candidate repair, retrying without byte corrections if it looks wrong.

        A truncated command can look like one with a wrong argument count.

        Raises:
            DataError: `data.not_proven` or `data.no_room`.
        """
        if not any(file.corrections for file in draft.mending.files):
            return self._verify_draft(draft)
        corrected: VerifiedPlan | DataError
        try:
            corrected = self._verify_draft(draft)
        except DataError as error:
            if error.code != "data.not_proven":
                raise
            corrected = error
        if isinstance(corrected, VerifiedPlan) and not corrected.plan.signs:
            return corrected
        uncorrected = self._verify_uncorrected(draft.parts.files)
        if uncorrected and (isinstance(corrected, DataError) or not uncorrected.plan.signs):
            return uncorrected
        if isinstance(corrected, DataError):
            raise corrected
        return corrected

    def _verify_uncorrected(self, files: FileSet) -> VerifiedPlan | None:
        """Verify the files without byte corrections. Return None on failure."""
        try:
            return self._verify_draft(self._build_draft(files, correcting=False))
        except DataError:
            return None
        finally:
            self._set_corrections(files, right=True)

    def _set_corrections(self, files: FileSet, *, right: bool) -> None:
        """Apply or revert the byte corrections for a file set."""
        for entry in files.loaded:
            corrections = self._corrections.get(entry.name, ())
            regions.apply_corrections(
                self._contents.texts.get(entry.name, b""), corrections, right=right
            )

    def _build_draft(
        self, files: FileSet, *, deep: bool = False, correcting: bool = True
    ) -> RepairDraft:
        snapshot = None
        if files.base is not None and files.base.name in self._contents.verdicts:
            name = files.base.name
            if name not in self._snapshots:
                if not self._contents.verdicts[name].intact:
                    self._report_step("recovering data from the base file")
                self._snapshots[name] = snapshots.examine(
                    self._contents.texts[name], self._contents.verdicts[name]
                )
            snapshot = self._snapshots[name]
            if snapshot.found is not None and snapshot.found.newer:
                raise guard.newer_base_error(str(self._folder.path), snapshot.found.newer)
        self._set_corrections(files, right=False)  # another draft may have read them, too
        parts = FileSetContents(
            files=files,
            texts=self._contents.texts,
            snapshot=snapshot,
            correcting=correcting,
            database=self._database,
        )
        draft = repair_plan.make_draft(parts, self._arities, deep=deep)
        if correcting:
            for file in draft.mending.files:
                self._corrections[os.fsencode(file.name)] = file.corrections
        return draft

    def _verify_draft(self, draft: RepairDraft) -> VerifiedPlan:
        """Verify a candidate repair and return its plan.

        Raises:
            DataError: `data.not_proven` or `data.no_room`.
        """
        if draft.may_load_unmodified and (rewritten := self._plan_rewrite(draft)):
            return rewritten
        scratch, queue_scan = self._load_draft(draft)
        conflicts = [
            *(f"a job is in two states: {job}" for job in queue_scan.describe_duplicates()),
            *queue_scan.describe_id_collisions(),
        ]
        inconsistencies = (*conflicts, *self._rejected_commands)
        if not draft.is_intact:
            return self._resolve_and_verify(draft, scratch, queue_scan, inconsistencies)
        deep_plan = (
            self._plan_deep_repair(draft, queue_scan, inconsistencies) if inconsistencies else None
        )
        return deep_plan or self._build_verified_plan(
            draft, scratch, (queue_scan, queue_scan), _RepairOutcome(signs=tuple(conflicts))
        )

    def _plan_rewrite(self, draft: RepairDraft) -> VerifiedPlan | None:
        """Plan an AOF rewrite from the unmodified files, or return None if it would lose data."""
        self._report_step("loading the unmodified files")
        files = draft.parts.files
        scratch = self._create_temp_folder(
            Manifest(files.loaded), repair_plan.trim_incomplete_tails(draft)
        )
        rewritten = self._rewrite(draft, scratch)
        if rewritten is None:
            scratch.remove()
            return None
        manifest, queue_scan = rewritten
        new_entries = filesets.build_rewrite_entries(files, self._contents.texts)
        new_files = {
            entry.name: scratch.get_path(old.name)
            for entry, old in zip(new_entries, manifest.active_files, strict=True)
        }
        new_names = {
            to_text(old.name): to_text(new_entries[old is not files.base].name)
            for old in files.loaded
        }
        plans = (
            repair_plan.build_rewrite_plan(file, new_names[file.name])
            for file in draft.mending.files
            if file.changed
        )
        plan = self._build_plan(draft, (self._scan_truncated(draft), queue_scan), _RepairOutcome())
        plan = replace(plan, files=tuple(plans), explicit=0, notes=(), unnoted=0, refused=())
        return VerifiedPlan(plan, Manifest(new_entries), new_files)

    def _rewrite(
        self, draft: RepairDraft, scratch: TemporaryDataDir
    ) -> tuple[Manifest, QueueScan] | None:
        """Load and rewrite the files on a server. Return None on failure or data loss."""
        try:
            with scratch.run_server() as server:
                queue_scan = server.scan_queues()
                if server.read_load_errors() or any(queue_scan.describe_duplicates()):
                    return None
                self._require_readable(draft, server, queue_scan)
                manifest = server.rewrite()
            with scratch.run_server() as server:
                is_same = server.scan_queues().count_jobs() == queue_scan.count_jobs()
        except (ServerExitedError, DataError):
            return None
        return (manifest, queue_scan) if manifest and is_same else None

    def _plan_deep_repair(
        self, draft: RepairDraft, queue_scan: QueueScan, inconsistencies: tuple[str, ...]
    ) -> VerifiedPlan | None:
        """Try to plan a repair for syntactically valid damage, such as duplicated writes."""
        self._report_step("checking each command")
        deep = self._build_draft(draft.parts.files, deep=True)
        if (
            not deep.mending.duplicates
            and not any(queue_scan.describe_duplicates())
            and not any(queue_scan.describe_id_collisions())
        ):
            return None
        with suppress_codes("data.not_proven"):
            return self._resolve_and_verify(deep, *self._load_draft(deep), inconsistencies)
        return None

    def _resolve_and_verify(
        self,
        draft: RepairDraft,
        scratch: TemporaryDataDir,
        queue_scan: QueueScan,
        inconsistencies: tuple[str, ...],
    ) -> VerifiedPlan:
        """Resolve the job conflicts, and test the result."""
        before = self._scan_truncated(draft)
        last_seen = draft.mending.observed_states
        lost_ids = repair_plan.extract_job_ids(
            draft.mending.lost, [queue.base for queue in queue_scan.queues]
        )
        highest_ids = {base: HighestJobIds.from_ids(ids) for base, ids in lost_ids.items()}
        resolutions = ConflictResolutions((), ())
        if inconsistencies or not draft.is_complete:
            resolutions = conflicts.resolve_conflicts(before, queue_scan, last_seen, highest_ids)
        losses = repair_plan.count_losses(draft, queue_scan, lost_ids, last_seen)
        try:
            after = self._verify_after_restart(draft, scratch, resolutions)
        except DataError:
            scratch.remove()  # free disk space for the next candidate
            raise
        return self._build_verified_plan(
            draft, scratch, (before, after), _RepairOutcome(resolutions, losses, inconsistencies)
        )

    def _load_draft(self, draft: RepairDraft) -> tuple[TemporaryDataDir, QueueScan]:
        self._report_step("loading the recovered data")
        scratch = self._create_temp_folder(draft.manifest, draft.contents)
        try:
            with scratch.run_server() as server:
                self._rejected_commands = server.read_load_errors()
                return scratch, server.scan_queues()
        except ServerExitedError as error:
            scratch.remove()
            if (unread := self._describe_newer_format(draft)) and _UNKNOWN_COMMAND not in str(
                error
            ):
                why = f"{unread}, and {self._scratch.server} cannot load it"
                raise guard.newer_base_error(str(self._folder.path), why) from error
            raise self._load_error(str(error)) from error

    def _describe_newer_format(self, draft: RepairDraft) -> str:
        """Describe any content of an intact base file that needs a newer server, or return ""."""
        base = draft.parts.files.base
        if base is None or base.name not in self._contents.verdicts:
            return ""
        if base.name not in self._newer_format_cache:
            text = self._contents.texts[base.name]
            verdict = self._contents.verdicts[base.name]
            self._newer_format_cache[base.name] = checksum.detect_newer_format(text, verdict)
        return self._newer_format_cache[base.name]

    def _create_temp_folder(
        self, manifest: Manifest, contents: Mapping[bytes, ChunkSource | bytes]
    ) -> TemporaryDataDir:
        sources = {
            name: self._folder.get_file_path(content) if isinstance(content, bytes) else content
            for name, content in contents.items()
        }
        return self._scratch.folder(manifest, sources)

    def _scan_truncated(self, draft: RepairDraft) -> QueueScan | None:
        """Scan the queues after truncating at the first damage, or return None if loading fails."""
        truncated = repair_plan.truncate_at_first_damage(draft)
        if truncated is None:
            return None
        self._report_step("loading the truncated file")
        scratch = self._create_temp_folder(*truncated)
        try:
            with scratch.run_server() as server:
                return server.scan_queues()
        except ServerExitedError:
            return None
        finally:
            scratch.remove()

    def _verify_after_restart(
        self, draft: RepairDraft, scratch: TemporaryDataDir, resolutions: ConflictResolutions
    ) -> QueueScan:
        """Apply the corrections and a test write, then check that the jobs survive a restart.

        The result must also contain everything readable in the files. Afterwards the last file of
        `scratch` ends with the corrections, without the test write.
        """
        self._report_step("testing the result")
        try:
            with scratch.run_server() as server:
                size = server.apply(resolutions.commands)
                after = server.scan_queues()
                server.write_test_key()
            with scratch.run_server() as server:
                has_test_key, reloaded = server.delete_test_key(), server.scan_queues()
                is_same = has_test_key and reloaded.count_jobs() == after.count_jobs()
                if is_same:
                    self._require_readable(draft, server, reloaded)
        except ServerExitedError as error:
            raise self._load_error(str(error)) from error
        scratch.truncate_last_file(size)
        if duplicate_job := next(after.describe_duplicates(), None):
            raise self._load_error(f"a job is still in two states: {duplicate_job}")
        if not is_same:
            raise self._load_error("the data differs after a test write and a restart")
        return after

    def _require_readable(
        self, draft: RepairDraft, server: LoadedTempServer, queue_scan: QueueScan
    ) -> None:
        """Check that the result contains everything readable in the files.

        Raises:
            DataError: `data.not_proven`.
        """
        expected = ExpectedState()
        for file in draft.mending.files:
            expected.read(
                self._contents.texts.get(file.name.encode(errors="surrogateescape"), b""), file.kept
            )
        base = draft.parts.files.base
        snapshot = draft.snapshot
        records = (
            readable.iter_snapshot_keys(self._contents.texts[base.name], snapshot)
            if (base and snapshot)
            else ()
        )
        missing = list(expected.find_mismatched_keys(server.filter_existing_keys, records))
        rerun = list(expected.find_rerun_jobs(queue_scan))
        if not missing and not rerun:
            return
        missing_by_queue = readable.count_by_queue(missing, queue_scan)
        differences = [
            f"{count:,} {'key' if count == 1 else 'keys'} of {name}"
            for name, count in missing_by_queue.items()
        ]
        summary = ", ".join([*differences, *(f"{job} would run again" for job in rerun)][:3])
        raise DataError(
            "data.not_proven",
            (
                f"repairing {self._folder.path} would not preserve all readable data, so nothing "
                f"was changed"
            ),
            why=f"the result differs from the original files: {summary}",
            do="please report this as a bug",
        )

    def _build_verified_plan(
        self,
        draft: RepairDraft,
        scratch: TemporaryDataDir,
        queue_scans: tuple[QueueScan | None, QueueScan],
        outcome: _RepairOutcome,
    ) -> VerifiedPlan:
        new_files = {name: scratch.get_path(name) for name in draft.new}
        sizes = {name: path.stat().st_size for name, path in new_files.items()}
        plan = self._build_plan(draft, queue_scans, outcome)
        plan = replace(plan, files=tuple(repair_plan.build_file_plans(draft, sizes)))
        return VerifiedPlan(plan, draft.manifest, new_files)

    def _build_plan(
        self,
        draft: RepairDraft,
        queue_scans: tuple[QueueScan | None, QueueScan],
        outcome: _RepairOutcome,
    ) -> RepairPlan:
        """Build the repair plan, excluding the per-file plans."""
        before, after = queue_scans
        resolutions, losses, inconsistencies = outcome
        repaired_files = draft.mending
        files = draft.parts.files
        return RepairPlan(
            folder=str(self._folder.path),
            server=str(self._scratch.server),
            keep=str(self._folder.keep),
            manifest=files.problem,
            base=draft.base,
            files=(),
            resolutions=resolutions.commands,
            explicit=repaired_files.explicit,
            duplicates=repaired_files.duplicates,
            notes=tuple(repaired_files.notes),
            unnoted=repaired_files.unnoted,
            undecided=(*files.undecided, *resolutions.undecided),
            unknown_jobs=resolutions.unknown_jobs,
            signs=inconsistencies,
            refused=self._rejected_commands,
            before=before.count_jobs() if before else {},
            after=after.count_jobs(),
            keys_before=before.keys if before else {},
            keys_after=after.keys,
            losses=losses,
            newer=self._folder.newer,
            unread=self._describe_newer_format(draft),
        )

    def _report_step(self, description: str) -> None:
        self._progress(CopyProgress(description, 0, 0))

    def _load_error(self, why: str) -> DataError:
        why = _last_log_line(why) or "the server exited without an error message"
        if _UNKNOWN_COMMAND in why:
            why += ". The file may have been written by a newer server or by a module"
        return DataError(
            "data.not_proven",
            (
                f"{self._scratch.server} cannot load the data recovered from {self._folder.path}, "
                f"so nothing was changed"
            ),
            why=why,
            do="use the server version that wrote the data, with the same modules:\n"
            f"  {suggest_again('repair', 'DIR', '--server', 'PATH')}",
        )


def _last_log_line(log: str) -> str:
    """Return the last server log line, stripped of its PID, timestamp and command arguments."""
    last = (log.splitlines() or [""])[-1]
    return _LOG_PREFIX.sub("", last).partition(", with args beginning with")[0]
