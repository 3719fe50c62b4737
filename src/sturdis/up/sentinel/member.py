"""A server or sentinel of a deployment, supervised by a thread of its own as a single one is."""

import signal
import threading
from typing import TYPE_CHECKING

from msgspec import Struct

from sturdis.errors import SturdisError
from sturdis.liveness import Limits
from sturdis.target import UpServer
from sturdis.up import run
from sturdis.up.host import LocalHost
from sturdis.up.supervisor import CommandExited, KillServer, Notice, Ready, StopRequested

if TYPE_CHECKING:
    from queue import SimpleQueue


class StartCancelledError(Exception):
    """The deployment ended while a member waited to start."""


class Reported(Struct, frozen=True):
    """Something happened to a member."""

    member: "Member"
    notice: Notice


class Over(Struct, frozen=True):
    """A member has ended for good."""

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
        """Whether it was ever ready."""
        self.is_over = True
        """Whether it has ended for good, or was never started."""
        self.trouble = ""
        """Why it could not run when that was tried last; empty once it is ready."""

    def start(self) -> None:
        """Start it. Only this thread may start it again: the kernel ends it with its thread."""
        self.is_over = False
        threading.Thread(target=self._run, daemon=True).start()

    def ask_to_stop(self) -> None:
        """Have it save its data and end; asked again, it is killed."""
        self._host.events.put(StopRequested(signal.SIGTERM))

    def kill(self) -> None:
        """Kill its process, which is then started again."""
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
        except SturdisError as ended:
            error = ended
        except StartCancelledError:
            pass
        finally:
            self._events.put(Over(self, error))

    def _notify(self, notice: Notice) -> None:
        self._events.put(Reported(self, notice))
