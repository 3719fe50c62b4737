"""One server or sentinel of a deployment. Each has its own supervisor thread."""

import signal
import threading
from typing import TYPE_CHECKING

from msgspec import Struct

from sturdis.deploy.up import run
from sturdis.deploy.up.host import LocalHost
from sturdis.deploy.up.supervisor import CommandExited, KillServer, Notice, Ready, StopRequested
from sturdis.errors import SturdisError
from sturdis.model.liveness import Limits
from sturdis.model.target import UpServer

if TYPE_CHECKING:
    from queue import SimpleQueue


class StartCancelledError(Exception):
    """The deployment ended while a member waited to start."""


class Reported(Struct, frozen=True):
    """A notice from a member's supervisor."""

    member: "Member"
    notice: Notice


class Over(Struct, frozen=True):
    """A member's supervisor has exited, perhaps with an error."""

    member: "Member"
    error: SturdisError | None


GroupEvent = Reported | Over | StopRequested | CommandExited


class Member:
    """One process of a deployment.

    Args:
        name: Its folder's name.
        at: Where it answers.
        host: Runs it.
        limits: Its time limits.
        events: Receives what happens to it.
    """

    def __init__(
        self,
        name: str,
        at: UpServer,
        host: LocalHost,
        limits: Limits,
        events: "SimpleQueue[GroupEvent]",
    ) -> None:
        self.name = name
        self.at = at
        self._host = host
        self._limits = limits
        self._events = events
        self.is_ready = False
        """Whether the member has been ready at least once."""
        self.is_over = True
        """Whether the member has ended for good, or was never started."""
        self.trouble = ""
        """The error code of its last failed start; empty once it is ready."""

    def start(self) -> None:
        """Start its supervisor thread, which does all restarts: a server dies with its thread."""
        self.is_over = False
        threading.Thread(target=self._run, daemon=True).start()

    def ask_to_stop(self) -> None:
        """Ask the member to save its data and exit. A second request kills it."""
        self._host.events.put(StopRequested(signal.SIGTERM))

    def kill(self) -> None:
        """Kill the member's process, which its supervisor then restarts."""
        self._host.act(KillServer())

    def fence(self) -> None:
        """Make sure that its process never executes another instruction.

        Servers do not handle this signal. It ends a running process at once, and a stopped one at
        the moment that it is continued.
        """
        self._host.send(signal.SIGVTALRM)

    def cpu_ticks(self) -> int | None:
        """Return the processor time that its process has used; None: not known."""
        return self._host.cpu_ticks()

    def _run(self) -> None:
        error = None
        try:
            run.run_server(self._host, self._limits, lambda: Ready(self.at), self._notify)
        except SturdisError as failure:
            error = failure
        except StartCancelledError:
            pass
        finally:
            self._events.put(Over(self, error))

    def _notify(self, notice: Notice) -> None:
        self._events.put(Reported(self, notice))
