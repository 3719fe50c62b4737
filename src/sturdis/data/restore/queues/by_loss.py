"""Builds queue restore requests for the losses selected with `--loss`."""

from collections.abc import Sequence

from msgspec.structs import replace

from sturdis.data.archive import evictions
from sturdis.data.archive.interface import Loss, Status
from sturdis.data.restore import plan
from sturdis.data.restore.queues.outcomes import Request
from sturdis.errors import UsageError
from sturdis.model.bullmq.queues import Queue
from sturdis.text import units

ALL = "all"

SHOWN_IDS = 8


def selected(status: Status, typed: Sequence[str]) -> list[Loss]:
    """Return the losses that `--loss` values select, in the order in which to restore them.

    `all` selects the losses that raise an alert. The newest loss comes first: restored jobs go to
    the front of their queue, so the oldest then run first.

    Raises:
        UsageError: `usage`: no open loss has one of the IDs.
    """
    available = [*status.losses, *status.quiet, *filter(None, [status.suspected])]
    selected_losses: dict[Loss, None] = {}
    for name in typed:
        if name == ALL:
            selected_losses |= dict.fromkeys(loss for loss in status.losses if loss.is_certain)
            continue
        # Certain and uncertain jobs can share a restore point, and so an ID.
        matches = sorted(
            (loss for loss in available if loss.has_id(name)), key=lambda loss: not loss.is_certain
        )
        if not matches:
            raise _unknown(name, available, status)
        selected_losses[matches[0]] = None
    return sorted(selected_losses, key=lambda loss: -loss.time_ms)


def request_for(loss: Loss, request: Request) -> Request:
    """Return a copy of `request` that restores only the given loss."""
    restore_point = plan.parse_moment(loss.point)
    if evictions.is_eviction(loss):
        return replace(request, queues=(), wanted=restore_point, eviction=evictions.period(loss))
    queues = dict.fromkeys(Queue(queue.prefix, queue.name) for queue in loss.named_queues)
    return replace(request, queues=[*queues], wanted=restore_point, only=True)


def _unknown(name: str, available: Sequence[Loss], status: Status) -> UsageError:
    why = "the loss may have been restored or acknowledged already. "
    if ids := [*dict.fromkeys(loss.short_id for loss in available)]:
        why += f"The backup lists {units.listed(ids, SHOWN_IDS)}"
    else:
        why += "The backup lists no losses"
    return UsageError(
        "usage",
        f"no open loss has the ID {units.printable(name)}, so nothing was changed",
        why=why,
        do=f"list the losses:\n  {status.advice.build_archive_command('status')}",
    )
