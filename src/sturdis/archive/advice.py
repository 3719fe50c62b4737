"""The commands that `archive status` advises, complete with the store, the server and its login."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from sturdis.commands import PLAIN, option_words

if TYPE_CHECKING:
    from sturdis.bullmq.queues import Queue
    from sturdis.reach.reached import Reached


class Advice(Struct, frozen=True):
    """Composes commands for a store and the server that is archived there."""

    store: str
    target: str = "TARGET"
    options: tuple[str, ...] = ()
    """Those with which the server was reached, such as `--password-file`."""

    @classmethod
    def of(cls, store: str, server: "Reached") -> "Advice":
        """Return the commands for a server that was reached."""
        commands = server.commands
        options = option_words(commands.reach_options())
        return cls(store, commands.address or server.name, tuple(options))

    def archive(self, task: str) -> str:
        """Return `sturdis archive TASK TARGET STORE`."""
        return PLAIN.sturdis("archive", task, *self.options, self.target, self.store)

    def restore(self, point: str, queues: Sequence["Queue"] = (), *, only: bool = True) -> str:
        """Return the command that undoes `only` the first accident after a point, or all."""
        which = _queue_options(queues) or ["--all-queues"]
        into = ("--into", self.target, *self.options)
        extent = ["--only"] if only else []
        return PLAIN.sturdis("restore", self.store, *which, *into, "--to", point, *extent)

    def accept(self, point: str, queues: Sequence["Queue"] = ()) -> str:
        """Return the command that gives up what some queues, or all, have lost at a point."""
        which = _queue_options(queues)
        return PLAIN.sturdis("archive", "accept", self.store, "--to", point, *which)


def _queue_options(queues: Sequence["Queue"]) -> list[str]:
    bases = dict.fromkeys(one.base for one in queues)
    return [word for base in bases for word in ("--queue", base)]
