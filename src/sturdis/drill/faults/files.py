"""Faults that corrupt the append-only file while the server is down.

An increment is an incremental AOF file. The guard is Sturdis' check of the AOF before each start,
which truncates a torn tail and refuses other damage.
"""

import shutil
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar

from sturdis.access.local import data_folder
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import fault_options
from sturdis.drill.events import DataDestroyed, Event
from sturdis.drill.faults import trials
from sturdis.drill.faults.rig_fault import (
    LocalServerFault,
    find_last_complete_offset,
    make_data_loss_event,
)
from sturdis.drill.faults.trials import AofCopyFault, AofTrial, GeneratedAof, TrialServer
from sturdis.drill.local.server import CLOCK
from sturdis.errors import DataError, DrillError, SturdisError
from sturdis.model.aof import guard
from sturdis.model.aof.resp import MULTI, AofLayout, Span, parse_layout
from sturdis.model.aof.scan import TailKind, scan
from sturdis.model.replies import as_byte_strings

MAX_TRUNCATE_ATTEMPTS = 100
"""Attempts to pick an offset inside a command or transaction. About 90% of offsets are."""


class AofCorruptionFault(LocalServerFault):
    """Base class for faults that kill the server and corrupt its last incremental AOF."""

    def inject(self, number: int) -> Sequence[Event]:
        """Kill the server, and damage its last incremental AOF."""
        killed = self.rig.kill(number)
        self.down = True
        increment = self.rig.find_last_incremental_aof()
        return (killed, *self.damage(number, increment, increment.read_bytes()))

    def damage(self, number: int, increment: Path, content: bytes) -> Sequence[Event]:
        """Corrupt an incremental AOF, given its contents, and return data loss events."""
        raise NotImplementedError


class TornWriteFault(AofCorruptionFault):
    """Base class for faults that damage the end of the AOF, which must be removed on startup.

    `left_torn` counts the restarts that left the partial write in the file, followed by newer
    writes.
    """

    figures_from_zero: ClassVar[Sequence[str]] = ("left_torn", "bytes_behind_the_last_unit")
    _increment: Path | None = None
    _intact_prefix = b""

    def write_torn_file(
        self, number: int, increment: Path, before: bytes, left: bytes
    ) -> Sequence[Event]:
        """Replace the file's content `before` with `left`, and return events for any lost data."""
        increment.write_bytes(left)
        end = find_last_complete_offset(left)
        self._increment, self._intact_prefix = increment, left[:end]
        self.counts["bytes_behind_the_last_unit"] += len(left) - end
        if before == left[:end]:
            return ()
        loss = make_data_loss_event(number, before[end:])
        self.counts["destroyed_bytes"] += loss.size
        self.counts["destroyed_jobs"] += len(loss.uuids)
        return (loss,)

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Start the server, and check that the torn tail was removed from the file."""
        events = super().undo(number, seconds)
        if self._increment is not None:
            self.counts["left_torn"] += not self._is_repaired(self._increment)
            self._increment = None
        return events

    def _is_repaired(self, increment: Path) -> bool:
        """Return whether the file is intact. Reads twice, as a write may be in progress."""
        if self._is_intact(increment.read_bytes()):
            return True
        self.rig.call("PING")
        return self._is_intact(increment.read_bytes())

    def _is_intact(self, content: bytes) -> bool:
        result = scan([content])
        tail_removed = result.safe_end > len(self._intact_prefix) or not result.tail_size
        return (
            content.startswith(self._intact_prefix)
            and tail_removed
            and result.tail is not TailKind.CORRUPT
        )


class TornTailFault(TornWriteFault):
    """The incremental AOF is truncated inside a command or transaction."""

    options: fault_options.TornTail
    figures_from_zero = (*TornWriteFault.figures_from_zero, "unmet")

    def damage(self, number: int, increment: Path, content: bytes) -> Sequence[Event]:
        """Truncate the file inside a command or transaction; return events for the lost data."""
        lowest = max(0, len(content) - self.options.most)
        for _try in range(MAX_TRUNCATE_ATTEMPTS if content else 0):
            truncated = content[: self.dice.randrange(lowest, len(content))]
            if find_last_complete_offset(truncated) < len(truncated):
                return self.write_torn_file(number, increment, content, truncated)
        self.counts["unmet"] += 1
        return ()


class NulTailFault(TornWriteFault):
    """Appends zero bytes to the incremental AOF, overwriting its tail half of the time."""

    options: fault_options.NulTail
    figures_from_zero = (*TornWriteFault.figures_from_zero, "overwritten")

    def damage(self, number: int, increment: Path, content: bytes) -> Sequence[Event]:
        """Write zeros at the end of the file and return events for any overwritten data."""
        overwrite_bytes = self.dice.choice((0, self.dice.randint(1, self.options.over)))
        zeros = self.dice.randint(1, self.options.most)
        intact = content[: max(0, len(content) - overwrite_bytes)]
        self.counts["overwritten"] += overwrite_bytes > 0
        return self.write_torn_file(
            number, increment, content, intact + bytes(overwrite_bytes + zeros)
        )


RDB_FILENAME = "dump.rdb"
"""The data file used when the AOF is disabled."""


class VolumeLostFault(LocalServerFault):
    """Deletes all data in the data directory."""

    options: fault_options.VolumeLost

    def inject(self, number: int) -> Sequence[Event]:
        """Kill the server and delete its data and AOF backups, keeping the config and locks."""
        killed = self.rig.kill(number)
        self.down = True
        data = self.rig.data
        snapshot = data / RDB_FILENAME
        files = (snapshot, *(data / guard.AOF_DIRNAME).glob("*"))
        size = sum(path.stat().st_size for path in files if path.is_file())
        snapshot.unlink(missing_ok=True)
        for folder in (guard.AOF_DIRNAME, guard.TRUNCATED_TAILS_DIRNAME):
            shutil.rmtree(data / folder, ignore_errors=True)
        (data / data_folder.RECORD_FILENAME).unlink(missing_ok=True)
        self.counts["destroyed_bytes"] += size
        return (killed, DataDestroyed(CLOCK.now(), number, size, everything=True))


CORRUPTION_ERROR_CODES = frozenset({"data.corrupt", "data.torn_earlier", "data.long_tail"})
"""Error codes raised by the startup AOF check for a corrupt file."""

CORRUPT_AOF_MESSAGE = "reading the append only file"
"""Message that all supported servers log before exiting due to a corrupt AOF."""


def is_corruption_error(error: SturdisError) -> bool:
    """Return whether startup failed because of corrupt data rather than another cause."""
    return error.code in CORRUPTION_ERROR_CODES or CORRUPT_AOF_MESSAGE in error.server_text


class BitFlipFault(AofCorruptionFault):
    """Flips one bit of the RESP framing so that startup fails, then runs `sturdis repair`.

    `untold` counts bit flips that neither the startup AOF check nor the server reported.
    `cut_whole_units` counts intact commands and transactions that the check truncated along with
    the damaged one.
    """

    options: fault_options.BitFlip
    figures_from_zero = ("untold", "repaired", "cut_whole_units", "unmet")
    _layout = AofLayout((), ())
    _damaged_span = Span(0, 0)

    def damage(self, number: int, increment: Path, content: bytes) -> Sequence[Event]:
        """Flip a bit, which destroys the command or transaction that contains it."""
        self._layout = parse_layout(content)
        start = max(0, len(content) - self.options.among)
        # Servers skip line ends without checking them.
        frame = [
            offset
            for offset in self._layout.get_framing_offsets(start)
            if content[offset] not in b"\r\n"
        ]
        if not frame:
            self.counts["unmet"] += 1
            return ()
        offset = self.dice.choice(frame)
        self._damaged_span = self._layout.unit_at(offset) or Span(offset, len(content))
        increment.write_bytes(flip_bit(content, offset * 8 + self.dice.randrange(8)))
        return (
            make_data_loss_event(
                number, content[self._damaged_span.start : self._damaged_span.end]
            ),
        )

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Start the server, repairing the data and retrying if it is rejected as corrupt."""
        if not self.down:
            return ()
        before = len(self.rig.guarded)
        try:
            events = super().undo(number, seconds)
        except (DataError, DrillError) as error:
            if not is_corruption_error(error):
                raise
            self.rig.kill_process_group()
            self.down = True
            self.repair(number)
            return super().undo(number, seconds)
        cuts = [result.cut for result in self.rig.guarded[before:] if result.cut]
        self.counts["untold"] += not cuts
        for cut in cuts:
            self.counts["cut_whole_units"] += count_discarded_commands(
                self._layout, self._damaged_span, cut.offset
            )
        return events


def count_discarded_commands(found: AofLayout, hit: Span, offset: int) -> int:
    """Count the commands and transactions, other than `hit`, lost by truncating at `offset`."""
    return sum(unit.end > offset and unit != hit for unit in found.units)


def flip_bit(content: bytes, bit: int) -> bytes:
    """Return `content` with one bit flipped."""
    changed = bytearray(content)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


# Outcomes of a flip: detected (start refused or tail cut), same data, or silently wrong data.
FLIP_DETECTED = "told"
FLIP_HARMLESS = "harmless"
SILENT_CORRUPTION = "wrong"


class BitFlipsFault(AofCopyFault):
    """Flips random bits in a BullMQ-generated AOF, using a fresh copy for each flip.

    `wrong` counts flips that silently corrupted the loaded data. `untold_in_frame` counts how many
    of those were in the RESP framing.
    """

    options: fault_options.BitFlips
    figures_from_zero = (
        "flips",
        FLIP_DETECTED,
        FLIP_HARMLESS,
        SILENT_CORRUPTION,
        "frame_flips",
        "untold_in_frame",
        "unflipped_alike",
    )
    _expected_digests: Mapping[bytes, bytes]

    def prepare(self) -> None:
        """Generate an AOF with BullMQ, and record the digests of its undamaged data."""
        super().prepare()
        baseline = AofTrial(self.written, self.written.increment, self.home, guarded=True)
        with baseline, baseline.run_server() as server:
            self._expected_digests = _read_key_digests(server)

    def inject(self, number: int) -> Sequence[Event]:
        """Flip up to `options.trials` random bits, each in a separate copy of the AOF."""
        del number
        content = self.written.increment
        bits = range(len(content) * 8)
        outcomes: dict[int, str] = {}

        def flip(bit: int) -> bool:
            outcomes[bit] = self._classify_outcome(flip_bit(content, bit))
            return True

        trials.find_failing_offsets(
            self.dice.sample(bits, min(self.options.trials, len(bits))), flip
        )
        self.counts["unflipped_alike"] += self._classify_outcome(content) == FLIP_HARMLESS
        self.counts["flips"] += len(outcomes)
        frame = set(parse_layout(content).get_framing_offsets(0))
        frame_outcomes = Counter(outcome for bit, outcome in outcomes.items() if bit // 8 in frame)
        self.counts["frame_flips"] += frame_outcomes.total()
        self.counts["untold_in_frame"] += frame_outcomes[SILENT_CORRUPTION]
        for outcome in (FLIP_DETECTED, FLIP_HARMLESS, SILENT_CORRUPTION):
            self.counts[outcome] += list(outcomes.values()).count(outcome)
        return ()

    def _classify_outcome(self, content: bytes) -> str:
        guarded = self.rig.plan.guarded
        with AofTrial(self.written, content, self.home, guarded=guarded) as trial:
            try:
                with trial.run_server() as server:
                    if trial.increment.stat().st_size < len(content):
                        return FLIP_DETECTED
                    return (
                        FLIP_HARMLESS
                        if _read_key_digests(server) == self._expected_digests
                        else SILENT_CORRUPTION
                    )
            except (DataError, DrillError) as error:
                if is_corruption_error(error):
                    return FLIP_DETECTED
                raise


def _read_key_digests(server: TrialServer) -> Mapping[bytes, bytes]:
    """Map each key without a TTL to a digest of its value."""
    with RedisConnection(server.address) as conn:
        keys = as_byte_strings(conn.call("KEYS", "*"))
        ttls = conn.call_all([("PTTL", key) for key in keys])
        persistent_keys = [key for key, ttl in zip(keys, ttls, strict=True) if ttl == -1]
        digests = conn.call_all([("DEBUG", "DIGEST-VALUE", key) for key in persistent_keys])
    return {
        key: digest[0]
        for key, digest in zip(persistent_keys, digests, strict=True)
        if isinstance(digest, tuple) and isinstance(digest[0], bytes)
    }


LAST_WRITE_SCRIPT = "redis.call('set', 'a', '1'); redis.call('set', 'half', 'done')"
"""Script for the final write. Its 89 bytes (MULTI 15, two commands 60, EXEC 14) give 88 truncation
points."""

FOLLOW_UP_SCRIPT = "redis.call('set', 'lua', 'v'); redis.call('incr', 'n')"
"""A script run after the restart, which the server logs as a transaction."""


def last_transaction_offsets(written: GeneratedAof) -> range:
    """Return the byte offsets inside the final transaction of the incremental AOF."""
    return range(written.increment.rindex(MULTI) + 1, len(written.increment))


def check_writes_survive(trial: AofTrial) -> bool:
    """Check that writes made after the first two starts are still present after the third.

    Also return False if the first start loads a partial transaction, or if the server refuses to
    start.
    """
    with trial:
        try:
            with trial.run_server() as first:
                half_done = first.call("GET", "half") is not None
                first.call("SET", "plain", "v")
            with trial.run_server() as second:
                plain = second.call("GET", "plain")
                second.call("EVAL", FOLLOW_UP_SCRIPT, 0)
            with trial.run_server() as third:
                values = [plain, *(third.call("GET", name) for name in ("plain", "lua", "n"))]
                return not half_done and values == [b"v", b"v", b"v", b"1"]
        except SturdisError:
            return False


class TornMultiFault(AofCopyFault):
    """Truncates at every offset in the last transaction, and counts how often data is lost."""

    options: fault_options.TornMulti
    last_script = LAST_WRITE_SCRIPT

    def inject(self, number: int) -> Sequence[Event]:
        """Test truncation at each offset in the last transaction, sometimes with zero padding."""
        del number
        cuts = last_transaction_offsets(self.written)
        padded_cuts = cuts[:: self.options.every]
        self.counts["cuts_with_nuls"] += len(padded_cuts)
        self.counts["lost_with_nuls"] += self._count_lossy_truncations(
            padded_cuts, self.options.nuls
        )
        self.counts["cuts"] += len(cuts)
        self.counts["lost"] += self._count_lossy_truncations(cuts, 0)
        return ()

    def _count_lossy_truncations(self, cuts: Sequence[int], nuls: int) -> int:
        """Count the truncations that lose data when padded with `nuls` zero bytes."""

        def preserves_writes(cut: int) -> bool:
            torn = self.written.increment[:cut] + bytes(nuls)
            guarded = self.rig.plan.guarded
            return check_writes_survive(AofTrial(self.written, torn, self.home, guarded=guarded))

        return len(trials.find_failing_offsets(cuts, preserves_writes))
