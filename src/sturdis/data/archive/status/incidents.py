"""Completes each loss that has ended with what its restores and its restart have done."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis.data.archive.outdated.summaries import RestartSummary
from sturdis.model.closed_losses import RESTART_KINDS, ClosedLoss, LossAccount

MAX_NOTICE_LAG_MS = 120_000
"""How far apart the backup can date a restart's loss and its comparison."""


def complete_losses(
    losses: Sequence[ClosedLoss],
    accounts: Mapping[tuple[str, ...], LossAccount],
    restarts: Sequence[RestartSummary],
) -> list[ClosedLoss]:
    """Return the losses with their accounts. The parts of an eviction become one loss."""
    merged = [*_add_accounts(losses, accounts)]
    for restart in (restart for restart in restarts if restart.repeated):
        lags = {
            index: abs(loss.time_ms - restart.time_ms)
            for index, loss in enumerate(merged)
            if loss.kind in RESTART_KINDS and not loss.restart_id
        }
        nearest = min(lags, key=lags.__getitem__, default=None)
        if nearest is not None and lags[nearest] <= MAX_NOTICE_LAG_MS:
            loss = merged[nearest]
            merged[nearest] = replace(loss, repeated=restart.repeated, restart_id=restart.id)
    return merged


def _add_accounts(
    losses: Sequence[ClosedLoss], accounts: Mapping[tuple[str, ...], LossAccount]
) -> Iterator[ClosedLoss]:
    groups = {point: points for points in accounts for point in points}
    parts: dict[tuple[str, ...], list[ClosedLoss]] = {}
    for loss in losses:
        parts.setdefault(groups.get(loss.point, (loss.point,)), []).append(loss)
    for points, (first, *others) in parts.items():
        yield replace(
            first,
            point=points[0],
            jobs=first.jobs + sum(other.jobs for other in others),
            outcome="mixed" if any(o.outcome != first.outcome for o in others) else first.outcome,
            account=accounts.get(points),
            parts=tuple(loss.point for loss in (first, *others) if loss.point != points[0]),
        )
