"""Plans `restore STORE --into SERVER`: all data, a choice of losses, or a refusal."""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.data.archive.interface import Loss, Status
from sturdis.data.archive.losses import restore_command
from sturdis.errors import SturdisError, UsageError

SHOWN_QUIET = 3
"""How many of the deletions that raise no alarm are offered as text; JSON has all."""


class Offer(Struct, frozen=True):
    """What a restore does. A dry run has the same plan."""

    losses: Sequence[Loss] = ()
    """What the user can choose to undo, in the order of the list."""
    earlier: Sequence[Loss] = ()
    """Older deletions that raise no alarm, which only JSON lists."""
    default: Sequence[int] = ()
    """The numbers of the losses that are restored unless the user chooses others."""
    refusal: SturdisError | None = None
    """Why nothing is restored unless a loss is chosen; None if all data is restored."""


def plan(status: Status, obstacle: SturdisError | None, *, is_agreed: bool) -> Offer:
    """Plan the restore of a backup whose latest point cannot be restored whole, or is empty.

    Args:
        status: The backup's, compared with the server.
        obstacle: What rules out a restore of all data; None if the server would take it.
        is_agreed: Whether the user has given --yes.
    """
    # Losses come last, next to the question.
    quiet = status.quiet[-SHOWN_QUIET:]
    losses = [*quiet, *status.losses, *filter(None, [status.suspected])]
    numbers = range(len(quiet) + 1, len(losses) + 1)
    likeliest = [number for number in numbers if losses[number - 1].is_certain]
    # After a flush, the latest point is as empty as the server. The user wants the lost jobs.
    if obstacle is None and losses and not is_agreed:
        what, why = (
            "the latest restore point is empty",
            "restoring it would not bring back any data",
        )
        obstacle = UsageError(
            "usage.not_agreed", what, why=why, do="choose an earlier point with --to"
        )
    refusal = obstacle and _refusal(obstacle, status, has_losses=bool(losses))
    return Offer(losses, status.quiet[:-SHOWN_QUIET], likeliest or [*numbers[-1:]], refusal)


def _refusal(obstacle: SturdisError, status: Status, *, has_losses: bool) -> SturdisError:
    """Return the error to end with if no loss is chosen. It keeps the obstacle's code."""
    what, why, do = obstacle.what, obstacle.why, obstacle.do
    # A backup by exports cannot restore a whole server, so that obstacle is not worth showing.
    has_only_queues = obstacle.code == "archive.foreign"
    if has_losses:
        full = f". A full restore is not possible, because {what}: {why}"
        why = f"no loss was chosen{'' if has_only_queues else full}"
        do = (
            "run one of the listed commands, or run this command in a terminal without --yes to "
            "choose a loss"
        )
        return type(obstacle)(obstacle.code, "nothing was restored", why=why, do=do)
    # The obstacle suggests --replace, which would undo all writes since the backup's last one.
    if obstacle.code == "target.in_use":
        why = f"{why}, and no lost jobs were found"
        do = "to inspect the backup's data, restore it into a directory with --into DIR"
    if has_only_queues:
        what, why = "nothing was restored", "the backup contains no lost jobs"
        do = "note that removing individual or completed jobs does not count as a loss"
    advice = status.advice
    search = restore_command(advice.store, (), (advice.target, *advice.options), ("TIME",))
    do = f"{do}\nTo restore everything that was deleted after a given time, run:\n  {search}"
    return type(obstacle)(obstacle.code, what, why=why, do=do)
