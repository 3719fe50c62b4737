"""An interrupted migration is resumed, rolled back or explained by the next run."""

import itertools

import pytest
from msgspec.structs import replace

from sturdis.data.migrate.plan import (
    MigrationGoal,
    MigrationRole,
    MigrationServerStatus,
    MigrationState,
    MigrationStep,
    Side,
    StepKind,
    next_step,
)
from sturdis.errors import MigrateError
from tests.support.moving import NOTE, Server, SimulatedMigration

pytestmark = pytest.mark.pure

GOALS = (MigrationGoal.MOVE, MigrationGoal.ABORT)
RESTARTS = ((), (Side.SOURCE,), (Side.TARGET,), (Side.SOURCE, Side.TARGET))
REQUESTS = 16
"""More than a whole move has, each counted twice."""

COPYING = 30
"""The same, for a move that copies keys."""


def get_final_side(goal: MigrationGoal) -> Side:
    return Side.SOURCE if goal is MigrationGoal.ABORT else Side.TARGET


def require_reached(world: SimulatedMigration, goal: MigrationGoal) -> None:
    """Require that clients write where they should, and find all that they ever wrote, once."""
    side = get_final_side(goal)
    assert world.clients_at is side
    assert world.of(side).role is MigrationRole.PRIMARY
    assert world.of(side).writes == world.acknowledged
    assert world.of(side.other).role is MigrationRole.CLOSED or not world.of(side.other).writes


def require_kept(world: SimulatedMigration) -> None:
    """Require that all that was ever acknowledged is somewhere."""
    assert {*world.source.writes, *world.target.writes} >= {*world.acknowledged}


def test_source_becomes_read_only_before_target_accepts_writes():
    world = SimulatedMigration()
    assert world.run(MigrationGoal.MOVE)
    require_reached(world, MigrationGoal.MOVE)
    assert [(step.act, step.on) for step in world.steps] == [
        (StepKind.NOTE, Side.SOURCE),
        (StepKind.FOLLOW, Side.TARGET),
        (StepKind.SYNC, Side.TARGET),
        (StepKind.HOLD, Side.SOURCE),
        (StepKind.CLOSE, Side.SOURCE),
        (StepKind.PROMOTE, Side.TARGET),
        (StepKind.SETTLE, Side.TARGET),
        (StepKind.RELEASE, Side.TARGET),
    ]
    assert world.run(MigrationGoal.MOVE)
    assert [step.act for step in world.steps] == [StepKind.RELEASE]


def test_rollback_keeps_later_writes():
    world = SimulatedMigration()
    assert world.run(MigrationGoal.MOVE)
    written = len(world.acknowledged)
    world.run(MigrationGoal.MOVE)
    assert len(world.acknowledged) > written
    assert world.run(MigrationGoal.ABORT)
    require_reached(world, MigrationGoal.ABORT)


def make_world(goal: MigrationGoal, *, loads: bool = True) -> SimulatedMigration:
    """Give two servers that are where a run towards this goal begins."""
    world = SimulatedMigration(loads=loads)
    assert goal is MigrationGoal.MOVE or world.run(MigrationGoal.MOVE)
    return world


def test_copies_keys_when_the_target_cannot_replicate():
    world = SimulatedMigration(loads=False)
    assert world.run(MigrationGoal.MOVE)
    require_reached(world, MigrationGoal.MOVE)
    assert [(step.act, step.on) for step in world.steps] == [
        (StepKind.NOTE, Side.SOURCE),
        (StepKind.RECEIVE, Side.TARGET),
        (StepKind.HOLD, Side.SOURCE),
        (StepKind.CLOSE, Side.SOURCE),
        (StepKind.COPY, Side.TARGET),
        (StepKind.SETTLE, Side.TARGET),
        (StepKind.RELEASE, Side.TARGET),
    ]


@pytest.mark.parametrize("then", GOALS)
@pytest.mark.parametrize("restarted", RESTARTS)
def test_interrupted_copy_is_completed_or_rolled_back(then, restarted):
    for first, second in itertools.product(range(COPYING), (0, 5, 11)):
        world = make_world(MigrationGoal.MOVE, loads=False)
        world.run(MigrationGoal.MOVE, first)
        for side in restarted:
            world.restart(side)
        try:
            world.run(then, second)
            assert world.run(then)
        except MigrateError:
            assert MigrationRole.PRIMARY in {world.source.role, world.target.role}
        else:
            assert world.strays or world.of(get_final_side(then)).writes == world.acknowledged
        require_kept(world)


@pytest.mark.slow
@pytest.mark.parametrize("goal", GOALS)
@pytest.mark.parametrize("then", GOALS)
def test_interrupted_run_is_completed_or_rolled_back(goal, then):
    for first, second in itertools.product(range(REQUESTS), repeat=2):
        world = make_world(goal)
        world.run(goal, first)
        try:
            world.run(then, second)
            assert world.run(then)
        except MigrateError:  # it was taken back, and its copy is on the target
            assert goal == MigrationGoal.ABORT
            assert then == MigrationGoal.MOVE
            require_reached(world, MigrationGoal.ABORT)
        else:
            require_reached(world, then)
            assert not world.strays


@pytest.mark.parametrize("goal", GOALS)
@pytest.mark.parametrize("then", GOALS)
@pytest.mark.parametrize("restarted", RESTARTS)
def test_server_restarts_lose_no_job(goal, then, restarted):
    for requests in range(REQUESTS):
        world = make_world(goal)
        world.run(goal, requests)
        for side in restarted:
            world.restart(side)
        try:
            assert world.run(then)
        except MigrateError:
            assert MigrationRole.PRIMARY in {world.source.role, world.target.role}
        else:
            assert world.strays or world.of(get_final_side(then)).writes == world.acknowledged
            assert world.of(get_final_side(then)).role is MigrationRole.PRIMARY
        require_kept(world)


def test_target_with_data_is_not_modified():
    world = SimulatedMigration(target=Server([7]))
    with pytest.raises(MigrateError, match="the new server is not empty"):
        world.run(MigrationGoal.MOVE)
    assert world.target.writes == [7]
    assert world.source.note is None


def test_rollback_is_possible_until_confirmed():
    world = SimulatedMigration()
    with pytest.raises(MigrateError, match="no completed migration"):
        world.run(MigrationGoal.CONFIRM)
    assert world.run(MigrationGoal.MOVE)
    assert world.run(MigrationGoal.CONFIRM)
    assert world.run(MigrationGoal.CONFIRM)
    with pytest.raises(MigrateError, match="no migration to resume"):
        world.run(MigrationGoal.ABORT)
    assert world.target.writes == world.acknowledged


def test_empty_source_is_still_treated_as_active_server():
    left = MigrationServerStatus(MigrationRole.CLOSED, replace(NOTE, turn=1, writer=Side.TARGET))
    assert (
        MigrationState(MigrationServerStatus(MigrationRole.PRIMARY, is_empty=True), left).writer
        is Side.SOURCE
    )


@pytest.mark.parametrize("loads", [True, False])
def test_rolls_back_to_an_emptied_source(loads):
    world = SimulatedMigration(loads=loads)
    assert world.run(MigrationGoal.MOVE)
    world.restart(Side.SOURCE)
    with pytest.raises(MigrateError, match="the old server is not empty"):
        world.run(MigrationGoal.ABORT)
    world.source = Server()
    assert world.run(MigrationGoal.ABORT)
    require_reached(world, MigrationGoal.ABORT)


def test_old_data_is_kept_until_rollback_has_loaded():
    world = SimulatedMigration()
    assert world.run(MigrationGoal.MOVE)
    world.source.can_resume = False  # more was written since than the target keeps
    old = list(world.source.writes)
    for requests in range(REQUESTS):
        world.run(MigrationGoal.ABORT, requests)
        assert world.source.writes[: len(old)] == old
    assert world.run(MigrationGoal.ABORT)
    require_reached(world, MigrationGoal.ABORT)


@pytest.mark.parametrize("goal", GOALS)
def test_last_copy_of_data_is_never_reported_as_redundant(goal):
    """The old server was emptied as advised, and then got a job or kept a function."""
    moved = replace(NOTE, turn=1, writer=Side.TARGET)
    full = MigrationServerStatus(MigrationRole.PRIMARY, moved)
    with pytest.raises(MigrateError, match="not clear which one has the newest jobs"):
        next_step(goal, MigrationState(MigrationServerStatus(MigrationRole.PRIMARY), full))


@pytest.mark.parametrize("goal", [MigrationGoal.MOVE, MigrationGoal.ABORT])
@pytest.mark.parametrize("side", Side)
def test_unrelated_replica_is_not_promoted(goal, side):
    world = SimulatedMigration()
    world.of(side).role = MigrationRole.FOLLOWER
    with pytest.raises(MigrateError, match="is already a replica"):
        next_step(goal, world.look())


def test_partial_copy_is_not_resumed_after_new_writes():
    copying = replace(NOTE, copying=True)
    left = MigrationServerStatus(MigrationRole.CLOSED, NOTE, is_open=True)
    assert next_step(
        MigrationGoal.MOVE,
        MigrationState(left, MigrationServerStatus(MigrationRole.PRIMARY, copying, is_empty=True)),
    ) == MigrationStep(StepKind.COPY, Side.TARGET)
    begun = MigrationState(left, MigrationServerStatus(MigrationRole.PRIMARY, copying))
    with pytest.raises(MigrateError, match="some of the keys"):
        next_step(MigrationGoal.MOVE, begun)
    assert next_step(MigrationGoal.ABORT, begun) == MigrationStep(StepKind.PROMOTE, Side.SOURCE)


def test_rejects_rollback_after_confirmation_and_restart():
    world = make_world(MigrationGoal.CONFIRM)
    assert world.run(MigrationGoal.CONFIRM)
    world.restart(Side.SOURCE)
    with pytest.raises(MigrateError, match="cannot roll back"):
        world.run(MigrationGoal.ABORT)


def test_rejects_confirmation_if_the_target_lost_its_data():
    world = make_world(MigrationGoal.CONFIRM)
    world.target = Server()
    with pytest.raises(MigrateError, match="the new server is empty"):
        world.run(MigrationGoal.CONFIRM)


def make_state_after_source_crash() -> MigrationState:
    """Return the state after the read-only old server reloaded a snapshot that has no marker."""
    moved = replace(NOTE, turn=1, writer=Side.TARGET)
    return MigrationState(
        MigrationServerStatus(MigrationRole.CLOSED),
        MigrationServerStatus(MigrationRole.PRIMARY, moved),
    )


def test_rollback_does_not_promote_an_old_server_that_lost_its_marker():
    with pytest.raises(MigrateError, match="the old server is not empty"):
        next_step(MigrationGoal.ABORT, make_state_after_source_crash())


def test_confirms_after_the_old_server_lost_its_marker():
    step = next_step(MigrationGoal.CONFIRM, make_state_after_source_crash())
    assert step == MigrationStep(StepKind.FORGET, Side.TARGET)
