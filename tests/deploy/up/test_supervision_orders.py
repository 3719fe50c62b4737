"""The supervisor state machine, checked over all event orders."""

from collections import deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.deploy.up import supervisor
from sturdis.deploy.up.supervisor import (
    Action,
    AnnounceReady,
    CommandExited,
    Event,
    KillServer,
    LoadProgressEvent,
    ProbeReply,
    ProbeTimedOut,
    RestartDue,
    RunPhase,
    RunState,
    ScheduleEvent,
    ServerExited,
    ServerStable,
    StartServer,
    StartTimedOut,
    StartUserCommand,
    StopRequested,
    StopServer,
    StopTimedOut,
)
from sturdis.model.liveness import ServerTimeouts

pytestmark = pytest.mark.pure

ALLOWED = ServerTimeouts(start=60, stop=30, probe=5, silent_probes=2)


def list_events(life: int) -> tuple[Event, ...]:
    return (
        ProbeReply(life, "+PONG"),
        ProbeReply(life, "-LOADING"),
        ProbeReply(life, "-MISCONF"),
        ProbeReply(life, "-NOAUTH"),
        ProbeTimedOut(life),
        LoadProgressEvent(life, 1, 2),
        ServerExited(life, -9),
        StartTimedOut(life),
        StopTimedOut(life),
        ServerStable(life),
        RestartDue(life),
    )


EVERY_EVENT = (
    *list_events(1),
    *list_events(2),
    *list_events(3),
    CommandExited(3),
    StopRequested(2),
)

Node = tuple[RunState, bool]
"""A state, and whether a server process is alive, by the actions and exits so far."""


def explore_states(*, command: bool) -> dict[Node, list[tuple[Event, Node, tuple[Action, ...]]]]:
    """Every state that any order of events leads to within three lives, with all ways out."""
    first, _actions = supervisor.start_run(ALLOWED, command_wanted=command)
    edges: dict[Node, list[tuple[Event, Node, tuple[Action, ...]]]] = {}
    waiting = deque([(first, True)])
    while waiting:
        node = waiting.popleft()
        state, alive = node
        if node in edges:
            continue
        edges[node] = []
        for event in EVERY_EVENT:
            exited = isinstance(event, ServerExited) and event.life == state.life
            if (exited and not alive) or (
                isinstance(event, CommandExited) and not state.command_running
            ):
                continue  # what is gone does not end
            following, actions = supervisor.handle_event(state, event)
            starts = any(isinstance(action, StartServer) for action in actions)
            after = (following, starts or (alive and not exited))
            edges[node].append((event, after, actions))
            if following.life <= 3:
                waiting.append(after)
    return edges


@pytest.mark.slow
@pytest.mark.parametrize("command", [False, True])
def test_invariants_hold_for_every_event_order(command):
    edges = explore_states(command=command)
    assert len(edges) > 100
    for (state, alive), ways in edges.items():
        assert not state.is_finished or (state.reason is not None and not alive), state
        assert state.phase is not RunPhase.WAITING or not alive, state
        for event, (following, _alive), actions in ways:
            transition = (state, event, actions)
            starts = [action for action in actions if isinstance(action, StartServer)]
            exits = isinstance(event, ServerExited)
            assert not starts or not alive or exits, transition
            assert not starts or starts == [StartServer(state.life + 1)], transition
            assert following.life == state.life + len(starts), transition
            assert not {StopServer(), KillServer()} & set(actions) or alive, transition
            assert AnnounceReady() not in actions or not state.served, transition
            assert (StartUserCommand() in actions) == (AnnounceReady() in actions and command), (
                transition
            )
            assert not state.is_finished or (following, actions) == (state, ()), transition


@pytest.mark.parametrize("command", [False, True])
def test_supervisor_can_stop_from_every_state(command):
    for state, alive in explore_states(command=command):
        ending = state
        if ending.command_running:
            ending, _actions = supervisor.handle_event(ending, CommandExited(0))
        ending, _actions = supervisor.handle_event(ending, StopRequested(15))
        if alive:
            ending, _actions = supervisor.handle_event(ending, ServerExited(ending.life, 0))
        assert ending.is_finished, state


@given(st.lists(st.sampled_from(EVERY_EVENT), max_size=60), st.booleans())
def test_every_start_and_stop_has_a_timeout(events, command):
    state, actions = supervisor.start_run(ALLOWED, command_wanted=command)
    all_actions = list(actions)
    for event in events:
        state, actions = supervisor.handle_event(state, event)
        all_actions.extend(actions)
        if StopServer() in actions:
            assert ScheduleEvent(30, StopTimedOut(state.life)) in actions
    for action in all_actions:
        if isinstance(action, StartServer):
            assert ScheduleEvent(60, StartTimedOut(action.life)) in all_actions
