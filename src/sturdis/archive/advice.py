"""The commands that `archive status` advises, complete with the store, the server and its login."""

from typing import TYPE_CHECKING

from msgspec import Struct

from sturdis.commands import PLAIN, option_words

if TYPE_CHECKING:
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
