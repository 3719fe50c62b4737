"""`sturdis restore STORE --into SERVER` alone: lists the losses, and asks which to undo."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import click

from sturdis import units
from sturdis.archive.loss.losses import restore_command, target_for
from sturdis.backup.interface import Loss, Status
from sturdis.bullmq.queues import Queue
from sturdis.cli.shared.output import Output, hanging
from sturdis.errors import SturdisError, UsageError
from sturdis.recover.outcomes import queue_values
from sturdis.restore import times

SHOWN_QUEUES = 5
"""Maximum number of queues named for one loss; JSON has all."""


@dataclass(frozen=True)
class Offer:
    """The losses that a backup can undo on a server."""

    status: Status
    options: Sequence[str] = ()
    """Options from the command line, which each suggested command repeats."""

    @property
    def losses(self) -> list[Loss]:
        """All losses, the oldest first, followed by a suspected one if there is any."""
        suspected = self.status.suspected
        return [*self.status.losses, *([suspected] if suspected else [])]

    def command(self, loss: Loss) -> str:
        """Return the command that undoes one loss."""
        target = target_for(self.status.advice.target, loss.queues)
        return self._restore(target, loss.named_queues, loss.point, "--only")

    def _restore(self, target: str, queues: Sequence[Queue], *point: str) -> str:
        advice = self.status.advice
        into = (target, *advice.options)
        return restore_command(advice.store, queues, into, (*point, *self.options))

    def text(self, *, with_commands: bool) -> str:
        """Return the backup's warnings and the numbered list of losses."""
        lines = [f"from     {self.status.advice.store}"]
        lines += [f"warning  {fault}" for fault in self.status.faults]
        lines += [f"note     {note}" for note in self.status.notes]
        for number, loss in enumerate(self.losses, start=1):
            parts = [*_described(loss), *([self.command(loss)] if with_commands else [])]
            lines.append(f"{f'loss {number}':8} " + "\n".join(parts))
        if not self.losses:
            lines.append("losses   none: all that the backup has seen are undone or accepted")
        return hanging(lines)

    def values(self) -> dict[str, object]:
        """Return the losses and the backup's warnings for JSON."""
        losses = [
            {
                "time_ms": loss.time_ms,
                "kind": loss.kind or None,
                "queues": [queue_values(queue) for queue in loss.queues],
                "jobs": loss.jobs,
                "certain": loss.is_certain,
                "description": loss.description,
                "to": loss.point,
                "command": self.command(loss),
            }
            for loss in self.losses
        ]
        status = self.status
        doubts = {"problems": status.faults, "notes": status.notes}
        return {"store": status.advice.store, "losses": losses, **doubts}

    def print_only(self, output: Output, refusal: SturdisError) -> int:
        """Print the undo command for each loss, then an error; return the exit status.

        `refusal` is the error that prevented a restore of all data, and gives the code and status.
        """
        what, why, do = refusal.what, refusal.why, refusal.do
        # A backup by exports cannot restore a whole server, so that refusal is not worth showing.
        whole = "" if refusal.code == "archive.foreign" else f", and {what}: {why}"
        if not (self.losses or whole):
            what, why = "nothing was restored", "the backup holds no lost jobs"
            do = "a clean or a removal is no loss"
        if self.losses:
            what, why = "nothing was restored", f"no loss was chosen{whole}"
            do = "type the command of a loss; in a terminal and without --yes, you are asked which"
        else:
            search = self._restore(self.status.advice.target, (), "TIME")
            do = f"{do}\nto put back all that was deleted after a time:\n{search}"
        if not output.json:
            output.text(self.text(with_commands=True))
        output.error(type(refusal)(refusal.code, what, why=why, do=do), self.values())
        return refusal.exit_status

    def ask(self, output: Output) -> list[Loss]:
        """Show the losses, and return those that the user chooses, the oldest first.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        losses = self.losses
        output.text(self.text(with_commands=False), err=True)
        numbers: list[int] = click.prompt(
            "Undo which? (numbers, all or none)",
            default=str(len(losses)),
            value_proc=lambda answer: parse_choice(answer, len(losses)),
            err=True,
        )
        if not numbers:
            raise UsageError(
                "usage.not_agreed",
                "nothing was restored",
                why="no loss was chosen",
                do="run it again; the backup keeps the jobs until they are restored or accepted",
            )
        return [losses[number - 1] for number in numbers]


def _described(loss: Loss) -> Iterator[str]:
    jobs = "jobs not counted" if loss.jobs is None else units.counted(loss.jobs, "job")
    names = units.listed([str(queue) for queue in loss.queues], SHOWN_QUEUES)
    kind = loss.kind or "cause unknown"
    yield f"{times.shown(loss.time_ms)}  {kind}: {jobs}{f' of {names}' if names else ''}"
    if not loss.is_certain:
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
        raise click.BadParameter(f"type numbers from 1 to {count}, all, or none")
    return sorted({int(word) for word in words})
