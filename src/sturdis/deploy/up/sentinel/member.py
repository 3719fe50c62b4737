"""Run each server or Sentinel in a group under its own supervisor thread."""

import signal
import threading
from typing import TYPE_CHECKING

from msgspec import Struct

from sturdis.deploy.up import server_loop
from sturdis.deploy.up.host import ServerRunner
from sturdis.deploy.up.supervisor import (
    CommandExited,
    KillServer,
    Notice,
    ServerReady,
    StopRequested,
)
from sturdis.errors import SturdisError
from sturdis.model.liveness import ServerTimeouts
from sturdis.model.target import LocalServerInfo

if TYPE_CHECKING:
    from queue import SimpleQueue


class StartCancelledError(Exception):
    """Raised when the deployment shuts down while a member is waiting to start."""


class MemberReported(Struct, frozen=True):
    """A notice from a member's supervisor."""

    member: "SupervisedMember"
    notice: Notice


class MemberExited(Struct, frozen=True):
    """A member's supervisor has exited, possibly with an error."""

    member: "SupervisedMember"
    error: SturdisError | None


GroupEvent = MemberReported | MemberExited | StopRequested | CommandExited


class SupervisedMember:
    """A supervised server or sentinel process.

    Args:
        name: The name of the member's directory.
        at: The member's address and description.
        host: The runner for the member's process.
        limits: The supervisor's timeouts.
        events: The queue that receives the member's events.
    """

    def __init__(
        self,
        name: str,
        at: LocalServerInfo,
        host: ServerRunner,
        limits: ServerTimeouts,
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
        """Whether the member has stopped permanently or was never started."""
        self.problem = ""
        """The error code of the last failed start, cleared once the member is ready."""

    def start(self) -> None:
        """Start the supervisor thread.

        That thread performs all restarts, because a server exits with the thread that spawned it.
        """
        self.is_over = False
        threading.Thread(target=self._run, daemon=True).start()

    def request_stop(self) -> None:
        """Ask the member to save its data and exit. A second request kills it."""
        self._host.events.put(StopRequested(signal.SIGTERM))

    def kill(self) -> None:
        """Kill the member's process, which its supervisor then restarts."""
        self._host.perform_action(KillServer())

    def fence(self) -> None:
        """Ensure that the member's process never executes another instruction.

        Servers do not handle SIGVTALRM. It terminates a running process immediately, and a
        suspended process as soon as it is resumed.
        """
        self._host.send_signal(signal.SIGVTALRM)

    def cpu_ticks(self) -> int | None:
        """Return the CPU time used by the member's process, or None if unknown."""
        return self._host.cpu_ticks()

    def _run(self) -> None:
        error = None
        try:
            server_loop.run_server(
                self._host, self._limits, lambda: ServerReady(self.at), self._notify
            )
        except SturdisError as failure:
            error = failure
        except StartCancelledError:
            pass
        finally:
            self._events.put(MemberExited(self, error))

    def _notify(self, notice: Notice) -> None:
        self._events.put(MemberReported(self, notice))
