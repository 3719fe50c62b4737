"""`sturdis restore STORE --into SERVER` alone: lists the losses, and asks which to undo."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import click

from sturdis.cli.shared.output import Output, hanging
from sturdis.data.archive.interface import Loss, Status
from sturdis.data.archive.losses import restore_command, target_for
from sturdis.data.restore import times
from sturdis.data.restore.queues.offer import Offer
from sturdis.errors import UsageError
from sturdis.model.address import without_passwords
from sturdis.model.bullmq.queues import queue_values
from sturdis.text import units

SHOWN_QUEUES = 5
"""Maximum number of queues named for one loss; JSON has all."""


@dataclass(frozen=True)
class Listing:
    """Shows the losses that a backup offers."""

    status: Status
    options: Sequence[str] = ()
    """Options from the command line, which each suggested command repeats."""

    def command(self, loss: Loss) -> str:
        """Return the command that undoes one loss."""
        advice = self.status.advice
        into = (target_for(advice.target, loss.queues), *advice.options)
        point = (loss.point, "--only", *self.options)
        return restore_command(advice.store, loss.named_queues, into, point)

    def text(self, offer: Offer, *, with_commands: bool) -> str:
        """Return the backup's warnings and the numbered list of losses."""
        lines = [f"from     {self.status.advice.store}"]
        lines += [f"warning  {fault.message}" for fault in self.status.faults]
        lines += [f"note     {note}" for note in self.status.notes]
        if offer.earlier:
            earlier = units.counted(len(offer.earlier), "earlier deletion")
            lines.append(f"note     {earlier} raised no alarm either; --json lists all")
        for number, loss in enumerate(offer.losses, start=1):
            parts = [*_described(loss), *([self.command(loss)] if with_commands else [])]
            lines.append(f"{f'loss {number}':8} " + "\n".join(parts))
        if not offer.losses:
            lines.append("losses   none: all that the backup has seen are undone or accepted")
        return hanging(lines)

    def values(self, offer: Offer) -> dict[str, object]:
        """Return the losses and the backup's warnings for JSON."""
        status = self.status
        losses = [
            {
                "id": loss.id,
                "time_ms": loss.time_ms,
                "kind": loss.kind or None,
                "queues": [queue_values(queue) for queue in loss.queues],
                "jobs": loss.jobs,
                "certain": loss.is_certain,
                "quiet": loss.is_quiet,
                "description": loss.description,
                "to": loss.point,
                "command": self.command(loss),
            }
            for loss in (*offer.earlier, *offer.losses)
        ]
        doubts = {"problems": [fault.message for fault in status.faults], "notes": status.notes}
        return {"store": status.advice.store, "losses": losses, **doubts}

    def print_only(self, output: Output, offer: Offer) -> int:
        """Print the undo command for each loss, then the refusal; return the exit status."""
        assert offer.refusal is not None  # noqa: S101  otherwise all data is restored
        if not output.json:
            output.text(self.text(offer, with_commands=True))
        output.error(offer.refusal, self.values(offer))
        return offer.refusal.exit_status

    def print_dry_run(self, output: Output, offer: Offer, point: Mapping[str, object]) -> None:
        """Print the losses as the result of a dry run. `point` has further fields for JSON."""
        refusal = offer.refusal
        assert refusal is not None  # noqa: S101  otherwise all data would be restored
        if output.json:
            # Scripts read `error` to learn how the command would end without --dry-run.
            output.error(refusal, {**point, **self.values(offer)})
            return
        if offer.losses:
            advice = "to restore a loss, run its command without --dry-run"
        else:
            reason = without_passwords(f"{refusal.what}: {refusal.why}")
            steps = without_passwords(refusal.do, keep_users=True)
            advice = f"without --dry-run, this command fails: {reason}\n{steps}"
        output.text(self.text(offer, with_commands=True))
        output.text(hanging([f"dry run  nothing was written\n{advice}"]))

    def ask(self, output: Output, offer: Offer, *, is_dry_run: bool = False) -> list[Loss]:
        """Show the losses, and return those that the user chooses.

        Raises:
            UsageError: `usage.not_agreed`: none was chosen, and this is not a dry run.
        """
        output.text(self.text(offer, with_commands=False), err=True)
        numbers: list[int] = click.prompt(
            "Undo which? (numbers, all or none)",
            default=str(offer.default or "none"),
            value_proc=lambda answer: parse_choice(answer, len(offer.losses)),
            err=True,
        )
        if not numbers and not is_dry_run:
            raise UsageError(
                "usage.not_agreed",
                "nothing was restored",
                why="no loss was chosen",
                do="run the command again. The backup keeps the jobs until you restore them or "
                "acknowledge the loss",
            )
        return [offer.losses[number - 1] for number in numbers]


def _described(loss: Loss) -> Iterator[str]:
    jobs = "jobs not counted" if loss.jobs is None else units.counted(loss.jobs, "job")
    names = units.listed([str(queue) for queue in loss.queues], SHOWN_QUEUES)
    kind = loss.kind or "cause unknown"
    yield f"{times.shown(loss.time_ms)}  {kind}: {jobs}{f' of {names}' if names else ''}"
    if loss.is_quiet:
        yield f"no alarm: {loss.description}"
    elif not loss.is_certain:
        yield f"not certain: {loss.description}"
    elif loss.jobs is None:
        yield loss.description


def parse_choice(answer: str, count: int) -> list[int]:
    """Return the numbers in an answer such as `1, 3`, `all` or `none`, sorted.

    Raises:
        click.BadParameter: It is none of these, so the question is asked again.
    """
    words = answer.lower().replace(",", " ").split()
    numbers = range(1, count + 1)
    if words in (["all"], ["a"]):
        return [*numbers]
    if words in (["none"], ["no"], ["n"], ["q"]):
        return []
    if not words or not set(words) <= {str(number) for number in numbers}:
        raise click.BadParameter(f'enter numbers from 1 to {count}, "all" or "none"')
    return sorted({int(word) for word in words})
