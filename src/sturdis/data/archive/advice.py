"""Build the commands that `archive status` suggests, including connection options."""

from typing import TYPE_CHECKING

from msgspec import Struct

from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.pod_caller import get_caller
from sturdis.model.steps import Step, make_step
from sturdis.text.invocation import pod_namespace

if TYPE_CHECKING:
    from sturdis.access.connect.connected_server import ConnectedServer


class BackupCommandBuilder(Struct, frozen=True):
    """Builds suggested commands for a backup and its source server."""

    store: str
    target: str = "TARGET"
    """The server address. Empty for a Kubernetes deployment, which is selected by `options`."""
    options: tuple[str, ...] = ()
    """The connection options for the server, such as `--password-file`."""

    @classmethod
    def from_server(cls, store: str, server: "ConnectedServer") -> "BackupCommandBuilder":
        """Create a builder from a connected server's address and connection options."""
        return cls.from_commands(store, server.commands, server.name)

    @classmethod
    def from_commands(cls, store: str, commands: Commands, name: str) -> "BackupCommandBuilder":
        """Create a builder from `commands`, using `name` as the fallback address."""
        target = "" if commands.context else commands.address or name
        return cls(store, target, commands.archive_options())

    def build_archive_command(self, task: str) -> str:
        """Return `sturdis archive TASK TARGET STORE`."""
        target = [self.target] if self.target else []
        return DEFAULT_COMMANDS.sturdis("archive", task, *self.options, *target, self.store)

    def suggest_listing(self, loss_id: str) -> str:
        """Return the command that lists the jobs of a loss or a restart by their outcome."""
        location = (self.store,) if self.target else (*self.options, self.store)
        return DEFAULT_COMMANDS.sturdis("archive", "status", *location, "--loss", loss_id)

    def suggest_resuming(self) -> Step:
        """Return the step that ends the pause of a restore."""
        target = [self.target] if self.target else []
        command = DEFAULT_COMMANDS.sturdis("queues", "resume", *target, "--restored", *self.options)
        return make_step("review the jobs that may have run, and then resume the queues", command)

    def suggest_restore_test(self) -> str:
        """Return the fix for a restore test that has failed or is overdue."""
        return f"run a restore test now:\n  {self.build_archive_command('test')}"


def build_list_losses_command(advice: BackupCommandBuilder, *options: str) -> str:
    """Return the `restore` command that lists the losses and asks which to restore.

    Returns an empty string in Kubernetes, where `restore --context` without queues would replace
    all data.
    """
    if not advice.target or pod_namespace() or get_caller():
        return ""
    return DEFAULT_COMMANDS.sturdis(
        "restore", advice.store, "--into", advice.target, *advice.options, *options
    )
