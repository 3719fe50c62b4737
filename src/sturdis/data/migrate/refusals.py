"""The checks and errors that stop a migration before its clients are switched."""

from sturdis.data.migrate import contents, server_state
from sturdis.data.migrate.plan import FLUSH_COMMANDS_TEXT, Side
from sturdis.data.migrate.server import MigrationServer
from sturdis.data.migrate.sync_progress import MAX_SYNC_ATTEMPTS
from sturdis.errors import MigrateError
from sturdis.model.running_command import get_commands_for
from sturdis.text.units import pluralize


def require_intact_replica(follower: MigrationServer, leader: MigrationServer) -> None:
    """Raise an error if the replica was promoted or has dropped writes.

    A replica that has dropped writes is also detached from its master.

    Raises:
        MigrateError: `migrate.not_synced`, `migrate.differs`.
    """
    observation = follower.inspect()
    sender = leader.inspect()
    if observation.is_master:
        raise unexpected_promotion_error(follower, leader)
    if server_state.has_dropped_writes(observation, sender):
        follower.close()
        raise MigrateError(
            "migrate.differs",
            f"{follower} dropped writes from {leader}, so clients were not switched",
            why=f"{observation.product} does not support these commands, which are listed in that "
            f"server's log. {leader} still has all the data",
            do=f"empty {follower} (REPLICAOF NO ONE, FLUSHALL, FUNCTION FLUSH), then run the "
            "command again with --copy",
        )


def require_current_copy(server: MigrationServer, former_master: MigrationServer) -> None:
    """Compare the jobs again after an interruption, if the former master has stayed writable.

    Raises:
        MigrateError: `migrate.differs`.
    """
    observation = former_master.inspect()
    if not (observation.is_master and observation.note is not None and observation.note.is_left):
        return
    queries = contents.build_digest_queries(contents.list_queue_names(former_master.conn))
    if difference := contents.find_difference(former_master.conn, server.conn, queries):
        raise MigrateError(
            "migrate.differs",
            f"{server} does not have the same jobs as {former_master}, so clients were not "
            "switched",
            why=f"one of them was written to after the keys were copied: {difference}",
            do=f"if clients have used {server}, first add their jobs to {former_master}.\n"
            "Make that server the active one again, by running the same command "
            f"{'without' if observation.note.writer is Side.TARGET else 'with'} --abort.\n"
            f"Then empty {server} by running {FLUSH_COMMANDS_TEXT}, and start again",
        )


def unexpected_promotion_error(follower: MigrationServer, leader: MigrationServer) -> MigrateError:
    return MigrateError(
        "migrate.not_synced",
        f"{follower} stopped replicating from {leader}, so clients were not switched",
        why="it was restarted, or something else promoted it, such as a Kubernetes operator",
        do=f"empty {follower} by running {FLUSH_COMMANDS_TEXT}. Then run the command again with "
        "--copy, which does not change that server's role",
    )


def data_mismatch_error(old: MigrationServer, new: MigrationServer, why: str) -> MigrateError:
    return MigrateError(
        "migrate.differs",
        f"{new} does not have the same jobs as {old}, so clients were not switched",
        why=why,
        do="to cancel the migration, run the same command with --abort",
    )


def early_writes_error(
    server: MigrationServer, source: MigrationServer, key_count: int
) -> MigrateError:
    queues_command = get_commands_for(str(server)).sturdis("queues")
    return MigrateError(
        "migrate.clients",
        f"clients started writing to {server} before all keys were copied",
        why=f"they changed {pluralize(key_count, 'key')}, which the copy would overwrite",
        do="stop these clients, and check which jobs they added:\n"
        f"  {queues_command}\n"
        f"Add those jobs to {source}, which accepts writes again.\n"
        f"Then empty {server} and run the same command again",
    )


def not_synced_error(follower: MigrationServer, leader: MigrationServer, why: str) -> MigrateError:
    return MigrateError(
        "migrate.not_synced",
        f"{follower} did not receive all the data from {leader}, so clients were not switched",
        why=why,
        do=f"check the log of {follower}, then run the same command again. To cancel the "
        "migration instead, add --abort",
    )


def too_many_syncs_error(follower: MigrationServer, leader: MigrationServer) -> MigrateError:
    return MigrateError(
        "migrate.not_synced",
        (
            f"the full sync from {leader} restarted more than {MAX_SYNC_ATTEMPTS} "
            "times without finishing, "
            f"so clients were not switched"
        ),
        why=f"writes during the sync overflow the replication buffer for {follower}, or the "
        "network is unreliable",
        do=f"increase client-output-buffer-limit for replicas on {leader}, then run the same "
        "command again. To cancel the migration instead, add --abort",
    )


def catch_up_timeout_error(leader: MigrationServer, seconds: float) -> MigrateError:
    return MigrateError(
        "migrate.not_synced",
        (
            f"the replica did not catch up with {leader} within {seconds:.0f}s, "
            "so clients "
            f"were not switched"
        ),
        why="switching would have paused writes for too long",
        do="run the same command again when the load is lower",
    )
