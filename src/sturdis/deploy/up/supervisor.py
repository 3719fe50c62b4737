"""Kubelet-style server supervisor, implemented as a pure state machine.

Each step maps (state, event) to (state, actions).
"""

from enum import Enum, auto

from msgspec import Struct
from msgspec.structs import replace

from sturdis.model import liveness
from sturdis.model.aof.guard import GuardResult
from sturdis.model.liveness import ServerTimeouts
from sturdis.model.target import LocalServerInfo


class ServerReady(Struct, frozen=True):
    """The server is ready for the first time."""

    serving: LocalServerInfo


class LoadingNotice(Struct, frozen=True):
    """Progress of the server loading its data, in bytes."""

    loaded: int
    total: int


class PingReplyChanged(Struct, frozen=True):
    """The server's reply to PING has changed."""

    reply: str


class Unresponsive(Struct, frozen=True):
    """The server has not responded for `seconds` and is being restarted."""

    seconds: float


class RestartTimedOut(Struct, frozen=True):
    """A restarted server did not become ready within `seconds` and will be restarted again."""

    seconds: float


class ExitedUnexpectedly(Struct, frozen=True):
    """The server exited unexpectedly and will be restarted."""

    status: int
    """The exit code, negative if killed by a signal."""
    wait: float
    """Seconds until the restart."""
    last_words: str = ""


class Recovered(Struct, frozen=True):
    """The server is ready again, `seconds` after it exited."""

    seconds: float = 0.0


class MasterPromoted(Struct, frozen=True):
    """Sentinel promoted another server to master."""

    url: str
    seconds: float
    """Seconds since the previous master went down, or 0 if it did not fail."""


class MasterElected(Struct, frozen=True):
    """All servers were stopped, and the one with the newest data starts as master."""

    master: str
    why: str
    holdings: tuple[str, ...]
    """A one-line data summary for each server."""


class DataBackedUp(Struct, frozen=True):
    """A server's data was backed up because the master might be missing some of it."""

    path: str
    holds: str
    removed: tuple[str, ...] = ()
    """Older backups that were deleted to stay within the retention limits."""


class MemberFailed(Struct, frozen=True):
    """A server or sentinel failed to start, and the other members keep running."""

    code: str
    what: str
    why: str


class ScriptTimedOut(Struct, frozen=True):
    """The master was killed for being busy longer than the configured script time limit."""

    seconds: int
    """The configured time limit."""


ServerNotice = (
    GuardResult
    | ScriptTimedOut
    | ServerReady
    | LoadingNotice
    | PingReplyChanged
    | Unresponsive
    | RestartTimedOut
    | ExitedUnexpectedly
    | Recovered
    | DataBackedUp
    | MemberFailed
)


class MemberNotice(Struct, frozen=True):
    """A notice about a single member of a Sentinel deployment."""

    member: str
    notice: ServerNotice


Notice = ServerNotice | MasterPromoted | MasterElected | MemberNotice


class ProbeReply(Struct, frozen=True):
    """The server replied to PING. `text` is the raw reply without the line terminator."""

    life: int
    text: str


class ProbeTimedOut(Struct, frozen=True):
    """A health probe timed out."""

    life: int


class LoadProgressEvent(Struct, frozen=True):
    """Reports how many bytes the server has loaded."""

    life: int
    loaded: int
    total: int


class ServerExited(Struct, frozen=True):
    """The server process exited. The status is negative if it was killed by a signal."""

    life: int
    status: int


class StartTimedOut(Struct, frozen=True):
    """The startup timeout has expired."""

    life: int


class StopTimedOut(Struct, frozen=True):
    """The shutdown timeout has expired."""

    life: int


class ServerStable(Struct, frozen=True):
    """The server has been ready for long enough to reset the restart delay."""

    life: int


class RestartDue(Struct, frozen=True):
    """The restart delay has elapsed."""

    life: int


class CommandExited(Struct, frozen=True):
    """The user's command exited. The status is negative if it was killed by a signal."""

    status: int


class StopRequested(Struct, frozen=True):
    """A shutdown signal was received."""

    signal: int


ServerEvent = (
    ProbeReply
    | ProbeTimedOut
    | LoadProgressEvent
    | ServerExited
    | StartTimedOut
    | StopTimedOut
    | ServerStable
    | RestartDue
)
"""Server process events. `life` is the start count, used to ignore stale events."""

Event = ServerEvent | CommandExited | StopRequested


class StartServer(Struct, frozen=True):
    """Start the server and begin probing it. `life` is the start count."""

    life: int


class StopServer(Struct, frozen=True):
    """Ask the server to save its data and exit (SIGTERM)."""


class KillServer(Struct, frozen=True):
    """Kill the server (SIGKILL)."""


class AnnounceReady(Struct, frozen=True):
    """Announce that the server is ready, along with its connection details."""


class SendNotice(Struct, frozen=True):
    """Send a notice to the user."""

    notice: Notice


class StartUserCommand(Struct, frozen=True):
    """Start the user's command."""


class SignalCommand(Struct, frozen=True):
    """Forward a signal to the user's command."""

    signal: int


class ScheduleEvent(Struct, frozen=True):
    """Emit `event` after `seconds`."""

    seconds: float
    event: Event


Action = (
    StartServer
    | StopServer
    | KillServer
    | AnnounceReady
    | SendNotice
    | StartUserCommand
    | SignalCommand
    | ScheduleEvent
)


class RunPhase(Enum):
    """The lifecycle phase of a supervised server."""

    STARTING = auto()
    SERVING = auto()
    REPLACING = auto()
    """The server is stopping for a restart."""
    WAITING = auto()
    """The server is down, waiting for the restart delay to elapse."""
    STOPPING = auto()
    ENDED = auto()


class EndReason(Enum):
    """The reason the supervisor stopped."""

    ASKED = "asked to stop"
    COMMAND_ENDED = "the command ended"
    NOT_READY = "not ready within the start budget"
    SERVER_EXITED = "the server ended before it was ever ready"


class RunState(Struct, frozen=True):
    """The supervisor's current state."""

    limits: ServerTimeouts
    phase: RunPhase = RunPhase.STARTING
    life: int = 1
    """The number of times the server has been started."""
    served: bool = False
    """Whether the server has been ready at least once."""
    reply: str = "+PONG"
    """The most recently reported PING reply."""
    silent: int = 0
    """The number of consecutive failed probes."""
    wait: float | None = None
    """The last restart delay in seconds, or None once the server is stable."""
    command_wanted: bool = False
    command_running: bool = False
    reason: EndReason | None = None
    status: int = 0
    """The command's exit code if it exited, otherwise the server's. Negative if signaled."""
    server_status: int = 0
    """The server's final exit code, negative if killed by a signal."""

    @property
    def is_finished(self) -> bool:
        """Whether the run has ended."""
        return self.phase is RunPhase.ENDED


Transition = tuple[RunState, tuple[Action, ...]]


def start_run(allowed: ServerTimeouts, *, command_wanted: bool = False) -> Transition:
    """Return the supervisor's initial state and actions."""
    return _start(RunState(allowed, command_wanted=command_wanted), start_count=1)


def handle_event(state: RunState, event: Event) -> Transition:
    """Handle an event, returning the new state and the actions to execute."""
    match event:
        case _ if state.is_finished:
            return state, ()
        case StopRequested(signal=signal):
            return _on_stop_requested(state, signal)
        case CommandExited(status=status):
            return _on_command_exited(state, status)
        case _ if event.life != state.life:
            return state, ()
        case ServerExited(status=status):
            return _on_server_exited(state, status)
        case _:
            return _on_running_server_event(state, event)


def _on_running_server_event(state: RunState, event: ServerEvent) -> Transition:
    match event, state.phase:
        case ProbeReply(text=text), RunPhase.STARTING if liveness.is_ready_reply(text):
            return _on_ready(state, text)
        case ProbeReply(text=text), RunPhase.STARTING | RunPhase.SERVING:
            return _on_reply(replace(state, silent=0), text)
        case LoadProgressEvent(loaded=loaded, total=total), RunPhase.STARTING:
            return state, (SendNotice(LoadingNotice(loaded, total)),)
        case ProbeTimedOut(), RunPhase.SERVING:
            return _on_probe_timeout(state)
        case StartTimedOut(), RunPhase.STARTING if not state.served:
            return _stop(state, EndReason.NOT_READY)
        case StartTimedOut(), RunPhase.STARTING:
            return _on_restart_timeout(state)
        case StopTimedOut(), RunPhase.STOPPING | RunPhase.REPLACING:
            return state, (KillServer(),)
        case ServerStable(), RunPhase.SERVING:
            return replace(state, wait=None), ()
        case RestartDue(), RunPhase.WAITING:
            return _start(state, state.life + 1)
    return state, ()


def _start(state: RunState, start_count: int) -> Transition:
    starting = replace(state, phase=RunPhase.STARTING, life=start_count, reply="+PONG", silent=0)
    return starting, (
        StartServer(start_count),
        ScheduleEvent(state.limits.start, StartTimedOut(start_count)),
    )


def _on_ready(state: RunState, reply: str) -> Transition:
    is_first_start = not state.served
    command = (StartUserCommand(),) if is_first_start and state.command_wanted else ()
    new_state = replace(
        state,
        phase=RunPhase.SERVING,
        served=True,
        command_running=state.command_running or bool(command),
    )
    ready: Action = AnnounceReady() if is_first_start else SendNotice(Recovered())
    stable_timer = ScheduleEvent(
        liveness.compute_min_stable_uptime(state.wait), ServerStable(state.life)
    )
    new_state, notices = _on_reply(new_state, reply)
    return new_state, (ready, *notices, *command, stable_timer)


def _on_reply(state: RunState, reply: str) -> Transition:
    """Report a PING reply that differs from the previous one, unless it is LOADING."""
    if reply == state.reply or reply.startswith(liveness.LOADING_REPLY_PREFIX):
        return state, ()
    return replace(state, reply=reply), (SendNotice(PingReplyChanged(reply)),)


def _on_probe_timeout(state: RunState) -> Transition:
    new_state = replace(state, silent=state.silent + 1)
    if new_state.silent < state.limits.silent_probes:
        return new_state, ()
    seconds = state.limits.probe * state.limits.silent_probes
    return _restart(new_state, SendNotice(Unresponsive(seconds)))


def _on_restart_timeout(state: RunState) -> Transition:
    # Clients can take every connection before the first probe does. Forgetting the reply makes the
    # server prove again that it is alive.
    if state.reply.startswith(liveness.MAX_CLIENTS_REPLY_PREFIX):
        timer = ScheduleEvent(state.limits.start, StartTimedOut(state.life))
        return replace(state, reply="+PONG"), (timer,)
    return _restart(state, SendNotice(RestartTimedOut(state.limits.start)))


def _restart(state: RunState, reason: SendNotice) -> Transition:
    stop_timer = ScheduleEvent(state.limits.stop, StopTimedOut(state.life))
    return replace(state, phase=RunPhase.REPLACING), (reason, StopServer(), stop_timer)


def _stop(state: RunState, reason: EndReason, status: int = 0) -> Transition:
    """End the run once the server has exited, or immediately if it is not running."""
    new_state = replace(state, phase=RunPhase.STOPPING, reason=reason, status=status)
    match state.phase:
        case RunPhase.WAITING:
            return replace(new_state, phase=RunPhase.ENDED), ()
        case RunPhase.REPLACING:  # the server is being stopped already
            return new_state, ()
        case _:
            return new_state, (
                StopServer(),
                ScheduleEvent(state.limits.stop, StopTimedOut(state.life)),
            )


def _on_stop_requested(state: RunState, signal: int) -> Transition:
    """Forward the signal to the user's command if it is running, or stop the server.

    A second signal kills the server. A command that never started is treated as killed by the
    signal.
    """
    if state.command_running:
        return state, (SignalCommand(signal),)
    if state.phase is RunPhase.STOPPING:
        return state, (KillServer(),)
    return _stop(state, EndReason.ASKED, -signal if state.command_wanted else 0)


def _on_command_exited(state: RunState, status: int) -> Transition:
    if not state.command_running:
        return state, ()
    return _stop(replace(state, command_running=False), EndReason.COMMAND_ENDED, status)


def _on_server_exited(state: RunState, status: int) -> Transition:
    if state.phase is RunPhase.STOPPING:
        return replace(state, phase=RunPhase.ENDED, server_status=status), ()
    if not state.served:
        reason = EndReason.SERVER_EXITED
        final_state = replace(state, phase=RunPhase.ENDED, reason=reason, status=status)
        return replace(final_state, server_status=status), ()
    if state.phase is RunPhase.WAITING:
        return state, ()
    wait = liveness.next_backoff(state.wait)
    exit_notice = SendNotice(ExitedUnexpectedly(status, wait))
    waiting = replace(state, phase=RunPhase.WAITING, wait=wait)
    if wait:
        return waiting, (exit_notice, ScheduleEvent(wait, RestartDue(state.life)))
    new_state, actions = _start(waiting, state.life + 1)
    return new_state, (exit_notice, *actions)


def describe_exit_status(status: int) -> str:
    """Describe how a process exited. A negative `status` is a signal number."""
    return f"was killed by signal {-status}" if status < 0 else f"exited with code {status}"
