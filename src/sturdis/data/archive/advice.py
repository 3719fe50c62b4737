"""The commands that `archive status` advises, complete with the store, the server and its login."""

from typing import TYPE_CHECKING

from msgspec import Struct

from sturdis.model.commands import PLAIN, Commands
from sturdis.text.invocation import pod_namespace

if TYPE_CHECKING:
    from sturdis.access.reach.reached import Reached


class Advice(Struct, frozen=True):
    """Composes commands for a store and the server that is archived there."""

    store: str
    target: str = "TARGET"
    """The server's address; empty for a Kubernetes deployment, which `options` identify."""
    options: tuple[str, ...] = ()
    """The connection options for the server, such as `--password-file`."""

    @classmethod
    def of(cls, store: str, server: "Reached") -> "Advice":
        """Return the advice for a connected server, with its address and login options."""
        return cls.with_commands(store, server.commands, server.name)

    @classmethod
    def with_commands(cls, store: str, commands: Commands, name: str) -> "Advice":
        """Take target and options from `commands`. `name` is the fallback for the address."""
        target = "" if commands.context else commands.address or name
        return cls(store, target, commands.archive_options())

    def archive(self, task: str) -> str:
        """Return `sturdis archive TASK TARGET STORE`."""
        target = [self.target] if self.target else []
        return PLAIN.sturdis("archive", task, *self.options, *target, self.store)

    def to_prove(self) -> str:
        """Return the fix for a restore test that has failed or is overdue."""
        return f"run a restore test now:\n  {self.archive('prove')}"


def list_losses(advice: Advice) -> str:
    """Return the `restore` command that lists the losses and asks which to undo.

    It is empty in Kubernetes, where `restore --context` without queues would replace all data.
    """
    if not advice.target or pod_namespace():
        return ""
    return PLAIN.sturdis("restore", advice.store, "--into", advice.target, *advice.options)
