"""Individual transitions of the supervisor state machine."""

import pytest

from sturdis.deploy.up import supervisor
from sturdis.deploy.up.supervisor import (
    Action,
    AnnounceReady,
    CommandExited,
    EndReason,
    Event,
    KillServer,
    LoadProgressEvent,
    ProbeReply,
    ProbeTimedOut,
    RestartDue,
    RunPhase,
    RunState,
    ScheduleEvent,
    SendNotice,
    ServerExited,
    ServerStable,
    SignalCommand,
    StartServer,
    StartTimedOut,
    StartUserCommand,
    StopRequested,
    StopServer,
    StopTimedOut,
)
from sturdis.model import liveness
from sturdis.model.liveness import ServerTimeouts

pytestmark = pytest.mark.pure

ALLOWED = ServerTimeouts(start=60, stop=30, probe=5, silent_probes=2)
PONG = ProbeReply(1, "+PONG")
LOADING = ProbeReply(1, "-LOADING Redis is loading the dataset in memory")
MISCONF = ProbeReply(1, "-MISCONF Errors writing to the AOF file: No space left on device")


def play(
    *events: Event, state: RunState | None = None, command: bool = False
) -> tuple[RunState, list[Action]]:
    all_actions: list[Action] = []
    if state is None:
        state, _first = supervisor.start_run(ALLOWED, command_wanted=command)
    for event in events:
        state, actions = supervisor.handle_event(state, event)
        all_actions.extend(actions)
    return state, all_actions


def drop_timers(actions: list[Action]) -> list[Action]:
    return [action for action in actions if not isinstance(action, ScheduleEvent)]


def test_supervisor_starts_server_and_sets_timeout():
    _state, actions = supervisor.start_run(ALLOWED)
    assert actions == (StartServer(1), ScheduleEvent(60, StartTimedOut(1)))


def test_server_is_reported_ready_only_after_pong():
    state, actions = play(LOADING, ProbeReply(1, "-NOAUTH Authentication required."))
    assert state.phase is RunPhase.STARTING
    assert actions == [SendNotice(supervisor.PingReplyChanged("-NOAUTH Authentication required."))]
    state, actions = play(PONG)
    assert state.phase == RunPhase.SERVING
    assert drop_timers(actions) == [AnnounceReady()]


def test_loading_progress_is_reported_only_during_startup():
    _state, actions = play(LoadProgressEvent(1, 10, 100), LOADING)
    assert actions == [SendNotice(supervisor.LoadingNotice(10, 100))]
    _state, actions = play(PONG, LoadProgressEvent(1, 10, 100))
    assert drop_timers(actions) == [AnnounceReady()]


@pytest.mark.parametrize(
    ("reply", "ready"),
    [
        ("+PONG", True),
        ("-MISCONF Errors", True),
        ("-BUSY Redis is busy", True),
        ("-LOADING Redis", False),
        ("-NOAUTH Authentication", False),
        ("-NOPERM this user", False),
        ("-ERR unknown", False),
        ("HTTP/1.1 400", False),
    ],
)
def test_readiness_depends_on_server_reply(reply, ready):
    assert liveness.is_ready_reply(reply) is ready
    assert (play(ProbeReply(1, reply))[0].phase is RunPhase.SERVING) is ready


def test_changed_reply_is_reported_without_a_restart():
    state, actions = play(PONG, MISCONF, MISCONF, PONG)
    assert state.phase is RunPhase.SERVING
    assert drop_timers(actions)[1:] == [
        SendNotice(supervisor.PingReplyChanged(MISCONF.text)),
        SendNotice(supervisor.PingReplyChanged("+PONG")),
    ]


def test_stop_waits_for_graceful_shutdown():
    state, actions = play(PONG, StopRequested(15))
    assert actions[-2:] == [StopServer(), ScheduleEvent(30, StopTimedOut(1))]
    assert not state.is_finished
    state, actions = play(ServerExited(1, 0), state=state)
    assert state.is_finished is True
    assert state.reason == EndReason.ASKED
    assert state.server_status == 0
    assert actions == []


def test_second_stop_signal_skips_graceful_shutdown():
    _state, actions = play(PONG, StopRequested(2), StopRequested(2))
    assert actions[-1] == KillServer()


def test_server_that_does_not_stop_in_time_is_killed():
    _state, actions = play(PONG, StopRequested(2), StopTimedOut(1))
    assert actions[-1] == KillServer()


def test_startup_timeout_stops_server_and_run():
    state, actions = play(LOADING, StartTimedOut(1), ServerExited(1, 0))
    assert state.is_finished is True
    assert state.reason == EndReason.NOT_READY
    assert drop_timers(actions) == [StopServer()]


def test_exit_before_ready_ends_the_run():
    state, _actions = play(ServerExited(1, 1))
    assert state.is_finished is True
    assert state.reason == EndReason.SERVER_EXITED
    assert state.status == 1


def test_exit_after_ready_restarts_at_once():
    state, actions = play(PONG, ServerExited(1, -9))
    assert actions[-3:] == [
        SendNotice(supervisor.ExitedUnexpectedly(-9, 0.0)),
        StartServer(2),
        ScheduleEvent(60, StartTimedOut(2)),
    ]
    state, actions = play(ProbeReply(2, "+PONG"), state=state)
    assert state.phase is RunPhase.SERVING
    assert drop_timers(actions) == [SendNotice(supervisor.Recovered())]


def test_backoff_grows_and_resets_when_stable():
    state, _actions = play(PONG)
    waits: list[float] = []
    for _end in range(12):
        state, actions = play(ServerExited(state.life, 1), state=state)
        waits += [action.notice.wait for action in actions if is_exit_notice(action)]  # type: ignore[union-attr]
        if state.phase is RunPhase.WAITING:
            state, _actions = play(RestartDue(state.life), state=state)
    assert waits == [0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]
    state, actions = play(ProbeReply(state.life, "+PONG"), state=state)
    assert ScheduleEvent(600, ServerStable(state.life)) in actions
    state, actions = play(ServerStable(state.life), ServerExited(state.life, 1), state=state)
    assert SendNotice(supervisor.ExitedUnexpectedly(1, 0.0)) in actions


def is_exit_notice(action: Action) -> bool:
    return isinstance(action, SendNotice) and isinstance(
        action.notice, supervisor.ExitedUnexpectedly
    )


def test_server_that_does_not_answer_is_replaced():
    state, actions = play(PONG, ProbeTimedOut(1), PONG, ProbeTimedOut(1), ProbeTimedOut(1))
    assert state.phase is RunPhase.REPLACING
    assert actions[-3:] == [
        SendNotice(supervisor.Unresponsive(10)),
        StopServer(),
        ScheduleEvent(30, StopTimedOut(1)),
    ]
    state, actions = play(StopTimedOut(1), ServerExited(1, -9), state=state)
    assert actions[0] == KillServer()
    assert StartServer(2) in actions


def test_restarted_server_is_replaced_after_startup_timeout():
    state, _actions = play(PONG, ServerExited(1, -9))
    state, actions = play(StartTimedOut(2), state=state)
    assert actions[:2] == [SendNotice(supervisor.RestartTimedOut(60)), StopServer()]
    state, actions = play(ServerExited(2, 0), state=state)
    assert SendNotice(supervisor.ExitedUnexpectedly(0, 1.0)) in actions


def test_ignores_events_of_a_previous_process():
    state, _actions = play(PONG, ServerExited(1, -9))
    for stale in (
        PONG,
        MISCONF,
        ProbeTimedOut(1),
        StartTimedOut(1),
        StopTimedOut(1),
        ServerStable(1),
    ):
        assert supervisor.handle_event(state, stale) == (state, ())


def test_stop_during_backoff_ends_the_run():
    state, _actions = play(PONG, ServerExited(1, 1), ProbeReply(2, "+PONG"), ServerExited(2, 1))
    assert state.phase is RunPhase.WAITING
    state, actions = play(StopRequested(2), state=state)
    assert state.is_finished is True
    assert actions == []


def test_stop_during_replacement_starts_no_new_server():
    state, _actions = play(PONG, ProbeTimedOut(1), ProbeTimedOut(1), StopRequested(2))
    state, actions = play(ServerExited(1, -15), state=state)
    assert state.is_finished is True
    assert actions == []


def test_child_command_handles_signals_and_sets_the_status():
    events = PONG, StopRequested(2), StopRequested(15), CommandExited(3)
    state, actions = play(*events, command=True)
    assert drop_timers(actions) == [
        AnnounceReady(),
        StartUserCommand(),
        SignalCommand(2),
        SignalCommand(15),
        StopServer(),
    ]
    state, _actions = play(ServerExited(1, 0), state=state)
    assert state.is_finished is True
    assert state.reason == EndReason.COMMAND_ENDED
    assert state.status == 3


def test_exits_with_signal_code_if_child_command_never_started():
    state, actions = play(LOADING, StopRequested(2), ServerExited(1, 0), command=True)
    assert state.is_finished is True
    assert state.reason == EndReason.ASKED
    assert state.status == -2
    assert drop_timers(actions) == [StopServer()]


def test_child_command_keeps_running_during_a_restart():
    state, actions = play(PONG, ServerExited(1, -9), ProbeReply(2, "+PONG"), command=True)
    assert actions.count(StartUserCommand()) == 1
    assert state.command_running
    state, actions = play(CommandExited(0), ServerExited(2, 0), state=state)
    assert state.is_finished is True
    assert state.reason == EndReason.COMMAND_ENDED
    assert state.status == 0


def test_child_exit_during_downtime_ends_the_run():
    events = PONG, ServerExited(1, 1), ProbeReply(2, "+PONG"), ServerExited(2, 1), CommandExited(4)
    state, _actions = play(*events, command=True)
    assert state.is_finished is True
    assert state.status == 4


@pytest.mark.parametrize(
    ("maxmemory", "seconds"), [(0, 60), (300 * 10**6, 60), (10**10, 1600), (2**62, 86400)]
)
def test_startup_timeout_grows_with_data_size(maxmemory, seconds):
    assert liveness.compute_start_timeout(maxmemory) == seconds
