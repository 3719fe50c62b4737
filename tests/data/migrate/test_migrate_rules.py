"""An interrupted migration is resumed, rolled back or explained by the next run."""

import itertools

import pytest
from msgspec.structs import replace

from sturdis.data.migrate.plan import Act, Goal, Pair, Role, Side, Standing, Step, next_step
from sturdis.errors import MigrateError
from tests.support.moving import NOTE, Server, World

pytestmark = pytest.mark.pure

GOALS = (Goal.MOVE, Goal.ABORT)
RESTARTS = ((), (Side.SOURCE,), (Side.TARGET,), (Side.SOURCE, Side.TARGET))
REQUESTS = 16
"""More than a whole move has, each counted twice."""

COPYING = 30
"""The same, for a move that copies keys."""


def winner(goal: Goal) -> Side:
    return Side.SOURCE if goal is Goal.ABORT else Side.TARGET


def require_reached(world: World, goal: Goal) -> None:
    """Require that clients write where they should, and find all that they ever wrote, once."""
    side = winner(goal)
    assert world.clients_at is side
    assert world.of(side).role is Role.PRIMARY
    assert world.of(side).writes == world.acknowledged
    assert world.of(side.other).role is Role.CLOSED or not world.of(side.other).writes


def require_kept(world: World) -> None:
    """Require that all that was ever acknowledged is somewhere."""
    assert {*world.source.writes, *world.target.writes} >= {*world.acknowledged}


def test_a_move_closes_the_source_before_the_target_accepts_writes():
    world = World()
    assert world.run(Goal.MOVE)
    require_reached(world, Goal.MOVE)
    assert [(step.act, step.on) for step in world.steps] == [
        (Act.NOTE, Side.SOURCE), (Act.FOLLOW, Side.TARGET), (Act.SYNC, Side.TARGET),
        (Act.HOLD, Side.SOURCE), (Act.CLOSE, Side.SOURCE), (Act.PROMOTE, Side.TARGET),
        (Act.SETTLE, Side.TARGET), (Act.RELEASE, Side.TARGET),
    ]  # fmt: skip
    assert world.run(Goal.MOVE)
    assert [step.act for step in world.steps] == [Act.RELEASE]


def test_rollback_keeps_later_writes():
    world = World()
    assert world.run(Goal.MOVE)
    written = len(world.acknowledged)
    world.run(Goal.MOVE)
    assert len(world.acknowledged) > written
    assert world.run(Goal.ABORT)
    require_reached(world, Goal.ABORT)


def moving(goal: Goal, *, loads: bool = True) -> World:
    """Give two servers that are where a run towards this goal begins."""
    world = World(loads=loads)
    assert goal is Goal.MOVE or world.run(Goal.MOVE)
    return world


def test_copies_keys_when_the_target_cannot_replicate():
    world = World(loads=False)
    assert world.run(Goal.MOVE)
    require_reached(world, Goal.MOVE)
    assert [(step.act, step.on) for step in world.steps] == [
        (Act.NOTE, Side.SOURCE), (Act.RECEIVE, Side.TARGET), (Act.HOLD, Side.SOURCE),
        (Act.CLOSE, Side.SOURCE), (Act.COPY, Side.TARGET), (Act.SETTLE, Side.TARGET),
        (Act.RELEASE, Side.TARGET),
    ]  # fmt: skip


@pytest.mark.parametrize("then", GOALS)
@pytest.mark.parametrize("restarted", RESTARTS)
def test_interrupted_copy_is_completed_or_rolled_back(then, restarted):
    for first, second in itertools.product(range(COPYING), (0, 5, 11)):
        world = moving(Goal.MOVE, loads=False)
        world.run(Goal.MOVE, first)
        for side in restarted:
            world.restart(side)
        try:
            world.run(then, second)
            assert world.run(then)
        except MigrateError:
            assert Role.PRIMARY in {world.source.role, world.target.role}
        else:
            assert world.strays or world.of(winner(then)).writes == world.acknowledged
        require_kept(world)


@pytest.mark.slow
@pytest.mark.parametrize("goal", GOALS)
@pytest.mark.parametrize("then", GOALS)
def test_interrupted_run_is_completed_or_rolled_back(goal, then):
    for first, second in itertools.product(range(REQUESTS), repeat=2):
        world = moving(goal)
        world.run(goal, first)
        try:
            world.run(then, second)
            assert world.run(then)
        except MigrateError:  # it was taken back, and its copy is on the target
            assert (goal, then) == (Goal.ABORT, Goal.MOVE)
            require_reached(world, Goal.ABORT)
        else:
            require_reached(world, then)
            assert not world.strays


@pytest.mark.parametrize("goal", GOALS)
@pytest.mark.parametrize("then", GOALS)
@pytest.mark.parametrize("restarted", RESTARTS)
def test_server_restarts_lose_no_job(goal, then, restarted):
    for requests in range(REQUESTS):
        world = moving(goal)
        world.run(goal, requests)
        for side in restarted:
            world.restart(side)
        try:
            assert world.run(then)
        except MigrateError:
            assert Role.PRIMARY in {world.source.role, world.target.role}
        else:
            assert world.strays or world.of(winner(then)).writes == world.acknowledged
            assert world.of(winner(then)).role is Role.PRIMARY
        require_kept(world)


def test_a_target_with_data_is_left_alone():
    world = World(target=Server([7]))
    with pytest.raises(MigrateError, match="the new server is not empty"):
        world.run(Goal.MOVE)
    assert (world.target.writes, world.source.note) == ([7], None)


def test_rollback_is_possible_until_confirmed():
    world = World()
    with pytest.raises(MigrateError, match="no completed migration"):
        world.run(Goal.CONFIRM)
    assert world.run(Goal.MOVE)
    assert world.run(Goal.CONFIRM)
    assert world.run(Goal.CONFIRM)
    with pytest.raises(MigrateError, match="no migration to resume"):
        world.run(Goal.ABORT)
    assert world.target.writes == world.acknowledged


def test_empty_source_still_counts_as_the_active_server():
    left = Standing(Role.CLOSED, replace(NOTE, turn=1, writer=Side.TARGET))
    assert Pair(Standing(Role.PRIMARY, is_empty=True), left).writer is Side.SOURCE


@pytest.mark.parametrize("loads", [True, False])
def test_rolls_back_to_an_emptied_source(loads):
    world = World(loads=loads)
    assert world.run(Goal.MOVE)
    world.restart(Side.SOURCE)
    with pytest.raises(MigrateError, match="the old server is not empty"):
        world.run(Goal.ABORT)
    world.source = Server()
    assert world.run(Goal.ABORT)
    require_reached(world, Goal.ABORT)


def test_old_data_is_kept_until_rollback_has_loaded():
    world = World()
    assert world.run(Goal.MOVE)
    world.source.can_resume = False  # more was written since than the target keeps
    old = list(world.source.writes)
    for requests in range(REQUESTS):
        world.run(Goal.ABORT, requests)
        assert world.source.writes[: len(old)] == old
    assert world.run(Goal.ABORT)
    require_reached(world, Goal.ABORT)


@pytest.mark.parametrize("goal", GOALS)
def test_only_copy_is_never_called_redundant(goal):
    """The old server was emptied as advised, and then got a job or kept a function."""
    moved = replace(NOTE, turn=1, writer=Side.TARGET)
    full = Standing(Role.PRIMARY, moved)
    with pytest.raises(MigrateError, match="not clear which one has the newest jobs"):
        next_step(goal, Pair(Standing(Role.PRIMARY), full))


@pytest.mark.parametrize("goal", [Goal.MOVE, Goal.ABORT])
@pytest.mark.parametrize("side", Side)
def test_unrelated_replica_is_not_promoted(goal, side):
    world = World()
    world.of(side).role = Role.FOLLOWER
    with pytest.raises(MigrateError, match="is already a replica"):
        next_step(goal, world.look())


def test_partial_copy_is_not_resumed_after_new_writes():
    copying = replace(NOTE, copying=True)
    left = Standing(Role.CLOSED, NOTE, is_open=True)
    assert next_step(Goal.MOVE, Pair(left, Standing(Role.PRIMARY, copying, is_empty=True))) == Step(
        Act.COPY, Side.TARGET
    )
    begun = Pair(left, Standing(Role.PRIMARY, copying))
    with pytest.raises(MigrateError, match="some of the keys"):
        next_step(Goal.MOVE, begun)
    assert next_step(Goal.ABORT, begun) == Step(Act.PROMOTE, Side.SOURCE)
