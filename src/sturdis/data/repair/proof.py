"""Plans a repair by finding a candidate that loads, fixing its jobs, and verifying it."""

import os
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from sturdis.access.scratch import EndedError
from sturdis.data.repair import conflicts, filesets, frames, readable, regions, snapshots, units
from sturdis.data.repair import plan as repair_plan
from sturdis.data.repair.conflicts import Resolved
from sturdis.data.repair.filesets import FileSet
from sturdis.data.repair.folder import FolderContents, RepairFolder
from sturdis.data.repair.plan import Chunks, Draft, FolderParts, Losses, Plan
from sturdis.data.repair.readable import Readable
from sturdis.data.shared.job_states import QueueSurvey
from sturdis.data.shared.scratch_server import Scratch, ScratchFolder, ScratchServer
from sturdis.errors import DataError, suppress_codes
from sturdis.model.aof import guard
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.aof.manifest import Manifest
from sturdis.model.bullmq.keys import Numbers
from sturdis.model.bullmq.text import to_text
from sturdis.model.rdb import checksum
from sturdis.model.rdb.checksum import Checksum
from sturdis.text.invocation import sturdis

Tell = Callable[[CopyProgress], None]

ALIKE = 3
"""Maximum number of equally ranked file sets that are compared by their unreadable bytes."""

_LOG_PREFIX = re.compile(r"[0-9]+:[A-Z] [0-9]{1,2} [A-Z][a-z]{2} [0-9]{4} [0-9:.]{12} [#*.-] ")
"""The prefix of each line in a server's log."""

_UNKNOWN_COMMAND = "Unknown command"


@dataclass(frozen=True)
class ProvenPlan:
    """A repair plan, together with the verified files to install."""

    plan: Plan
    manifest: Manifest
    new: Mapping[bytes, Path]
    """The path of each new file's tested content, by name."""


class _Outcome(NamedTuple):
    """The corrections to jobs, the losses, and the inconsistencies that were found."""

    resolved: Resolved = Resolved((), ())
    losses: Losses = Losses()
    signs: tuple[str, ...] = ()


class Planner:
    """Finds a candidate repair that loads, and the commands to make its queues consistent.

    Args:
        folder: The data directory to repair.
        contents: The files in that directory.
        scratch: Runs temporary servers to test each candidate.
        tell: Progress callback.
        database: The database to assume for base file keys whose database is unknown.
    """

    def __init__(
        self,
        folder: RepairFolder,
        contents: FolderContents,
        scratch: Scratch,
        tell: Tell,
        database: int | None = None,
    ) -> None:
        self._database = database
        self._folder = folder
        self._contents = contents
        self._scratch = scratch
        self._arities = units.KNOWN | scratch.commands()
        self._progress = tell
        self._snapshots: dict[bytes, snapshots.Snapshot] = {}
        self._corrections: dict[bytes, tuple[frames.Correction, ...]] = {}
        """The corrected bytes of each file."""
        self._newer: dict[bytes, str] = {}
        """The cached result of `checksum.find_newer` for each base."""
        self._refused: tuple[str, ...] = ()
        """The server's log messages about commands that it rejected in the last draft."""

    def plan(self) -> ProvenPlan:
        """Return the plan of the first draft that passes the test.

        Raises:
            DataError: `data.not_proven`, `data.newer_server` or `data.no_room`.
        """
        self._report_step("reading the files")
        refusals: list[DataError] = []
        doubtful: ProvenPlan | None = None
        for draft in self._drafts():
            try:
                proven = self._prove_best_variant(draft)
            except DataError as error:
                if error.code != "data.not_proven":
                    raise
                refusals.append(error)
                continue
            if not (proven.plan.signs and draft.parts.files.undecided):
                return proven
            doubtful = doubtful or proven
        if doubtful is not None:
            return doubtful
        raise refusals[0]

    def _drafts(self) -> Iterator[Draft]:
        """Yield a draft for each of the best-ranked file sets, best first."""
        readings = self._contents.readings
        first = readings[0]
        tied = [reading for reading in readings if reading.rank == first.rank][:ALIKE]
        drafts = [self._draft(first)]
        while drafts[-1].lost and len(drafts) < len(tied):
            drafts.append(self._draft(tied[len(drafts)]))
        yield from sorted(drafts, key=lambda draft: draft.lost)
        tried = [draft.parts.files for draft in drafts]
        others = (reading for reading in readings if reading not in tried)
        yield from (self._draft(other) for other in others if other.rank[:-1] == first.rank[:-1])
        verdict = self._contents.verdicts.get(first.base.name) if first.base else None
        if first.base and verdict and verdict.checksum is Checksum.ABSENT:
            text = self._contents.texts[first.base.name]
            self._snapshots[first.base.name] = snapshots.take_apart(text)
            yield self._draft(first)

    def _prove_best_variant(self, draft: Draft) -> ProvenPlan:
        """Verify a candidate repair, retrying without byte corrections if it looks wrong.

        A truncated command can look like one with a wrong argument count.

        Raises:
            DataError: `data.not_proven` or `data.no_room`.
        """
        if not any(file.corrections for file in draft.mending.files):
            return self._prove_draft(draft)
        corrected: ProvenPlan | DataError
        try:
            corrected = self._prove_draft(draft)
        except DataError as error:
            if error.code != "data.not_proven":
                raise
            corrected = error
        if isinstance(corrected, ProvenPlan) and not corrected.plan.signs:
            return corrected
        uncorrected = self._prove_uncorrected(draft.parts.files)
        if uncorrected and (isinstance(corrected, DataError) or not uncorrected.plan.signs):
            return uncorrected
        if isinstance(corrected, DataError):
            raise corrected
        return corrected

    def _prove_uncorrected(self, files: FileSet) -> ProvenPlan | None:
        """Test the files without byte corrections; None if that fails."""
        try:
            return self._prove_draft(self._draft(files, correcting=False))
        except DataError:
            return None
        finally:
            self._set_corrections(files, right=True)

    def _set_corrections(self, files: FileSet, *, right: bool) -> None:
        """Reapply the byte corrections of the files, or revert them."""
        for entry in files.loaded:
            corrections = self._corrections.get(entry.name, ())
            regions.put(self._contents.texts.get(entry.name, b""), corrections, right=right)

    def _draft(self, files: FileSet, *, deep: bool = False, correcting: bool = True) -> Draft:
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
                raise guard.newer_base(str(self._folder.path), snapshot.found.newer)
        self._set_corrections(files, right=False)  # another draft may have read them, too
        parts = FolderParts(files, self._contents.texts, snapshot, correcting, self._database)
        draft = repair_plan.make_draft(parts, self._arities, deep=deep)
        if correcting:
            for file in draft.mending.files:
                self._corrections[os.fsencode(file.name)] = file.corrections
        return draft

    def _prove_draft(self, draft: Draft) -> ProvenPlan:
        """Test a draft, and return its plan.

        Raises:
            DataError: `data.not_proven` or `data.no_room`.
        """
        if draft.may_be_read_over and (rewritten := self._plan_rewrite(draft)):
            return rewritten
        scratch, survey = self._load_draft(draft)
        conflicts = [
            *(f"a job is in two states: {job}" for job in survey.doubled()),
            *survey.taken(),
        ]
        signs = (*conflicts, *self._refused)
        if not draft.is_whole:
            return self._resolve_and_prove(draft, scratch, survey, signs)
        deep_plan = self._prove_deep(draft, survey, signs) if signs else None
        return deep_plan or self._proven_plan(draft, scratch, (survey, survey), _Outcome())

    def _plan_rewrite(self, draft: Draft) -> ProvenPlan | None:
        """Plan an AOF rewrite from the unmodified files, or return None if it would lose data."""
        self._report_step("loading the unmodified files")
        files = draft.parts.files
        scratch = self._scratch_folder(Manifest(files.loaded), repair_plan.but_torn_ends(draft))
        rewritten = self._rewrite(draft, scratch)
        if rewritten is None:
            scratch.remove()
            return None
        manifest, survey = rewritten
        new_entries = filesets.written_anew(files, self._contents.texts)
        new = {
            entry.name: scratch.file(old.name)
            for entry, old in zip(new_entries, manifest.loaded, strict=True)
        }
        new_names = {
            to_text(old.name): to_text(new_entries[old is not files.base].name)
            for old in files.loaded
        }
        plans = (
            repair_plan.read_over(file, new_names[file.name])
            for file in draft.mending.files
            if file.changed
        )
        plan = self._plan(draft, (self._survey_truncated(draft), survey), _Outcome())
        plan = replace(plan, files=tuple(plans), explicit=0, notes=(), unnoted=0, refused=())
        return ProvenPlan(plan, Manifest(new_entries), new)

    def _rewrite(self, draft: Draft, scratch: ScratchFolder) -> tuple[Manifest, QueueSurvey] | None:
        """Let a server load and rewrite the files; None if it fails or loses data."""
        try:
            with scratch.loaded() as server:
                survey = server.survey()
                if server.refused() or any(survey.doubled()):
                    return None
                self._require_readable(draft, server, survey)
                manifest = server.rewrite()
            with scratch.loaded() as server:
                is_same = server.survey().counts() == survey.counts()
        except (EndedError, DataError):
            return None
        return (manifest, survey) if manifest and is_same else None

    def _prove_deep(
        self, draft: Draft, survey: QueueSurvey, signs: tuple[str, ...]
    ) -> ProvenPlan | None:
        """Try to plan a repair for syntactically valid damage, such as duplicated writes."""
        self._report_step("checking each command")
        deep = self._draft(draft.parts.files, deep=True)
        if not deep.mending.duplicates and not any(survey.doubled()) and not any(survey.taken()):
            return None
        with suppress_codes("data.not_proven"):
            return self._resolve_and_prove(deep, *self._load_draft(deep), signs)
        return None

    def _resolve_and_prove(
        self, draft: Draft, scratch: ScratchFolder, survey: QueueSurvey, signs: tuple[str, ...]
    ) -> ProvenPlan:
        """Resolve the job conflicts, and test the result."""
        before = self._survey_truncated(draft)
        last_seen = draft.mending.told
        lost_ids = repair_plan.named_ids(
            draft.mending.lost, [queue.base for queue in survey.queues]
        )
        highest = {base: Numbers.of(ids) for base, ids in lost_ids.items()}
        resolved = Resolved((), ())
        if signs or not draft.is_complete:
            resolved = conflicts.resolve(before, survey, last_seen, highest)
        losses = repair_plan.losses(draft, survey, lost_ids, last_seen)
        try:
            after = self._prove(draft, scratch, resolved)
        except DataError:
            scratch.remove()  # free disk space for the next candidate
            raise
        return self._proven_plan(draft, scratch, (before, after), _Outcome(resolved, losses, signs))

    def _load_draft(self, draft: Draft) -> tuple[ScratchFolder, QueueSurvey]:
        self._report_step("loading the recovered data")
        scratch = self._scratch_folder(draft.manifest, draft.contents)
        try:
            with scratch.loaded() as server:
                self._refused = server.refused()
                return scratch, server.survey()
        except EndedError as error:
            scratch.remove()
            if (unread := self._newer_part(draft)) and _UNKNOWN_COMMAND not in str(error):
                why = f"{unread}, and {self._scratch.server} cannot load it"
                raise guard.newer_base(str(self._folder.path), why) from error
            raise self._load_error(str(error)) from error

    def _newer_part(self, draft: Draft) -> str:
        """Describe any content of an intact base file that needs a newer server, or return ""."""
        base = draft.parts.files.base
        if base is None or base.name not in self._contents.verdicts:
            return ""
        if base.name not in self._newer:
            text, verdict = self._contents.texts[base.name], self._contents.verdicts[base.name]
            self._newer[base.name] = checksum.find_newer(text, verdict)
        return self._newer[base.name]

    def _scratch_folder(
        self, manifest: Manifest, contents: Mapping[bytes, Chunks | bytes]
    ) -> ScratchFolder:
        sources = {
            name: self._folder.file(content) if isinstance(content, bytes) else content
            for name, content in contents.items()
        }
        return self._scratch.folder(manifest, sources)

    def _survey_truncated(self, draft: Draft) -> QueueSurvey | None:
        """Scan the queues after truncating at the first damage, or return None if loading fails."""
        cut = repair_plan.safe_cut(draft)
        if cut is None:
            return None
        self._report_step("loading the truncated file")
        scratch = self._scratch_folder(*cut)
        try:
            with scratch.loaded() as server:
                return server.survey()
        except EndedError:
            return None
        finally:
            scratch.remove()

    def _prove(self, draft: Draft, scratch: ScratchFolder, resolved: Resolved) -> QueueSurvey:
        """Apply the corrections and a test write, then check that the jobs survive a restart.

        The result must also contain everything readable in the files. Afterwards the last file of
        `scratch` ends with the corrections, without the test write.
        """
        self._report_step("testing the result")
        try:
            with scratch.loaded() as server:
                size = server.apply(resolved.commands)
                after = server.survey()
                server.mark()
            with scratch.loaded() as server:
                has_test_key, reloaded = server.unmark(), server.survey()
                is_same = has_test_key and reloaded.counts() == after.counts()
                if is_same:
                    self._require_readable(draft, server, reloaded)
        except EndedError as error:
            raise self._load_error(str(error)) from error
        scratch.cut_last(size)
        if doubled := next(after.doubled(), None):
            raise self._load_error(f"a job is still in two states: {doubled}")
        if not is_same:
            raise self._load_error("the data differs after a test write and a restart")
        return after

    def _require_readable(self, draft: Draft, server: ScratchServer, survey: QueueSurvey) -> None:
        """Check that the result contains everything readable in the files.

        Raises:
            DataError: `data.not_proven`.
        """
        expected = Readable()
        for file in draft.mending.files:
            expected.read(
                self._contents.texts.get(file.name.encode(errors="surrogateescape"), b""), file.kept
            )
        base, snapshot = draft.parts.files.base, draft.snapshot
        records = (
            readable.in_snapshot(self._contents.texts[base.name], snapshot)
            if (base and snapshot)
            else ()
        )
        missing = list(expected.missing(server.existing, records))
        rerun = list(expected.again(survey))
        if not missing and not rerun:
            return
        counted = readable.by_queue(missing, survey)
        differences = [
            f"{count:,} {'key' if count == 1 else 'keys'} of {name}"
            for name, count in counted.items()
        ]
        shown = ", ".join([*differences, *(f"{job} would run again" for job in rerun)][:3])
        raise DataError(
            "data.not_proven",
            (
                f"repairing {self._folder.path} would not preserve all readable data, so nothing "
                f"was changed"
            ),
            why=f"the result differs from the original files: {shown}",
            do="please report this as a bug",
        )

    def _proven_plan(
        self,
        draft: Draft,
        scratch: ScratchFolder,
        surveys: tuple[QueueSurvey | None, QueueSurvey],
        outcome: _Outcome,
    ) -> ProvenPlan:
        new = {name: scratch.file(name) for name in draft.new}
        sizes = {name: path.stat().st_size for name, path in new.items()}
        plan = self._plan(draft, surveys, outcome)
        plan = replace(plan, files=tuple(repair_plan.file_plans(draft, sizes)))
        return ProvenPlan(plan, draft.manifest, new)

    def _plan(
        self, draft: Draft, surveys: tuple[QueueSurvey | None, QueueSurvey], outcome: _Outcome
    ) -> Plan:
        """Return the plan, without its file plans."""
        before, after = surveys
        resolved, losses, signs = outcome
        mending, files = draft.mending, draft.parts.files
        return Plan(
            folder=str(self._folder.path),
            server=str(self._scratch.server),
            keep=str(self._folder.keep),
            manifest=files.problem,
            base=draft.base,
            files=(),
            resolutions=resolved.commands,
            explicit=mending.explicit,
            duplicates=mending.duplicates,
            notes=tuple(mending.notes),
            unnoted=mending.unnoted,
            undecided=(*files.undecided, *resolved.undecided),
            signs=signs,
            refused=self._refused,
            before=before.counts() if before else {},
            after=after.counts(),
            keys_before=before.keys if before else {},
            keys_after=after.keys,
            losses=losses,
            newer=self._folder.newer,
            unread=self._newer_part(draft),
        )

    def _report_step(self, doing: str) -> None:
        self._progress(CopyProgress(doing, 0, 0))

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
            f"  {sturdis()} repair DIR --server PATH",
        )


def _last_log_line(log: str) -> str:
    """Return the last server log line, stripped of its PID, timestamp and command arguments."""
    last = (log.splitlines() or [""])[-1]
    return _LOG_PREFIX.sub("", last).partition(", with args beginning with")[0]
