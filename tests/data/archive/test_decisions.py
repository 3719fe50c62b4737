"""Randomized tests of the backup's pure decision logic."""

import random

import pytest

from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.exports.journal.segments import (
    JournalBlock,
    JournalSegment,
    SegmentHeader,
)
from sturdis.data.archive.exports.review.lookahead import compact_segments
from sturdis.data.archive.status.interface import BackupStatus, OpenLoss
from sturdis.data.restore.queues import offer, selection
from sturdis.data.restore.queues.selection import DeletionCandidate
from sturdis.errors import TargetError
from sturdis.model.bullmq.changes import merge_events
from sturdis.model.bullmq.events import Event

pytestmark = pytest.mark.pure

SEEDS = range(200)

KINDS = ("flush", "obliterate", "drain", "clean", "remove", "")


def generate_candidates(rng):
    candidates = []
    for time_ms in range(1, rng.randint(2, 8)):
        kind = rng.choice(KINDS)
        is_loss = rng.random() < 0.5
        is_loss &= kind not in ("clean", "remove")
        is_accepted = is_loss and rng.random() < 0.3
        candidates.append(
            DeletionCandidate(
                10 * time_ms,
                rng.randint(0, 3),
                is_deletion=is_loss,
                is_major=bool(is_loss and kind),
                is_open=is_loss and not is_accepted,
                is_quiet=not is_loss and kind != "remove",
                is_accepted=is_accepted,
                kind=kind,
                base_ms=10 * time_ms,
                noticed_ms=10 * time_ms + 5,
            )
        )
    return candidates


def test_restore_command_selects_one_loss_and_lists_the_others():
    for seed in SEEDS:
        candidates = generate_candidates(random.Random(seed))  # noqa: S311
        for listed_loss in (loss for loss in candidates if loss.is_deletion or loss.is_quiet):
            later = selection.select_all_after(
                candidates, listed_loss.time_ms, is_export=False, names_queues=False
            )
            selected = selection.select_first(later, candidates)
            assert selected.chosen == [listed_loss]
            assert selected.named == listed_loss
            assert {loss for loss in candidates if loss.is_open} <= {listed_loss, *selected.left}


def test_routine_deletion_is_never_selected_over_a_loss():
    for seed in SEEDS:
        candidates = generate_candidates(random.Random(seed))  # noqa: S311
        alarms = [loss for loss in candidates if loss.is_major and loss.is_open]
        chosen = selection.select_single(candidates, "", names_queues=False).chosen[0]
        assert not alarms or chosen is alarms[-1]


def test_before_flushdb_selects_a_flush():
    flush = DeletionCandidate(10, 3, is_deletion=True, is_open=True, kind="flush")
    drain = DeletionCandidate(20, 3, is_deletion=True, is_open=True, kind="drain")
    assert selection.select_single([flush, drain], "flushdb", names_queues=False).chosen == [flush]


def test_default_selection_has_only_confirmed_losses():
    obstacle = TargetError("target.in_use", "it is in use", why="it has keys", do="empty it")
    for seed in SEEDS:
        kinds = ("certain", "unknown", "quiet", "of a copy")
        sorts = random.Random(seed).choices(kinds, k=seed % 9)  # noqa: S311
        losses = [
            OpenLoss(
                time_ms=number,
                point=str(number),
                kind="",
                queues=(),
                jobs=1,
                description="",
                is_certain=sort in ("certain", "of a copy"),
                may_be_of_copy=sort == "of a copy",
                is_quiet=sort == "quiet",
                is_of_all_queues=True,
                advice="",
            )
            for number, sort in enumerate(sorts)
        ]
        alarms = [loss for loss in losses if not loss.is_quiet]
        status = BackupStatus(
            summary=(),
            proof=None,
            faults=(),
            notes=(),
            advice=BackupCommandBuilder("store"),
            values={},
            losses=alarms,
            quiet=[loss for loss in losses if loss.is_quiet],
        )
        planned = offer.build_offer(status, obstacle, is_agreed=False)
        assert {*planned.earlier, *planned.losses} == {*losses}
        own_losses = [loss for loss in alarms if not loss.may_be_of_copy]
        assert planned.confirmed_losses == [loss for loss in own_losses if loss.is_certain]
        likeliest = planned.confirmed_losses or own_losses[-1:]
        assert [planned.losses[number - 1] for number in planned.default] == likeliest
        assert planned.refusal.code == obstacle.code


def test_lookahead_yields_final_state_of_each_job():
    for seed in SEEDS:
        rng, events, pending = random.Random(seed), [], {}  # noqa: S311
        for number in range(1, 120):
            job = rng.choice([*pending, number])
            steps = pending.setdefault(
                job, ["added", "active", rng.choice(["completed", "failed"])]
            )
            events.append(Event(f"{number}-0", steps.pop(0), b"%d" % job, {}))
            if not steps:
                del pending[job]
        size = rng.randint(1, 30)
        reads = (
            merge_events(events[start : start + size]) for start in range(0, len(events), size)
        )
        segments = [
            JournalSegment("", 0, SegmentHeader(), [JournalBlock("bull", "q", 0, 0, changes=read)])
            for read in reads
        ]
        changes = [
            change for segment in compact_segments(segments) for change in segment.blocks[0].changes
        ]
        last = {change.id: change.state for change in changes}
        assert last == {change.id: change.state for change in merge_events(events)}
        assert sorted(change.id for change in changes if change.added) == sorted(last)
        assert not any(change.added and change.ended_without_start for change in changes)


def test_lookahead_keeps_a_completion_that_follows_no_start():
    events = [Event("1-0", "added", b"7", {}), Event("2-0", "completed", b"7", {})]
    blocks = [JournalBlock("bull", "q", 0, 0, changes=merge_events([event])) for event in events]
    (segment,) = compact_segments([JournalSegment("", 0, SegmentHeader(), blocks)])
    changes = [change for block in segment.blocks for change in block.changes]
    assert [change.ended_without_start for change in changes] == [False, True]
