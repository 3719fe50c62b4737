"""The ways in which a live trial loses jobs. Each takes the running trial."""

import contextlib
import signal

import redis

from sturdis.access.local import clock
from sturdis.errors import SturdisError
from tests.data.restore.live.application import QUEUES
from tests.support.servers import LOOPBACK, leave_free

CACHE_ENTRY = b"x" * 4096
FREE_BYTES = 100_000


def none(trial):
    """Flush a cache in another database, and restart the server with its data."""
    server = trial.deployment.server
    server.call_all([("SELECT", 1), ("SET", "cache", CACHE_ENTRY), ("FLUSHDB",)])
    with contextlib.suppress(SturdisError):  # the server exits without a reply
        server.call("SHUTDOWN", "SAVE")
    server.process.wait()
    trial.deployment.start_server()


def flushall(trial):
    trial.deployment.server.call("FLUSHALL")


def flushdb(trial):
    trial.deployment.server.call("FLUSHDB")


def restart(trial):
    trial.deployment.server.kill()
    trial.deployment.snapshot.unlink(missing_ok=True)
    trial.deployment.start_server()


def rollback(trial):
    """Restart from the snapshot that the trial saved before the backlog."""
    trial.deployment.server.kill()
    (trial.deployment.directory / "older.rdb").replace(trial.deployment.snapshot)
    trial.deployment.start_server()


def obliterate(trial):
    trial.application.call("obliterate", _pick_queues(trial))


def drain(trial):
    trial.application.call("drain", _pick_queues(trial))


def _pick_queues(trial):
    queues = trial.random.choice([QUEUES, ("emails", "photos"), ("emails", "albums", "syncs")])
    trial.deployment.note(f"queues: {queues}")
    return queues


def eviction(trial):
    """Fill the server with a cache until it has evicted a share of BullMQ's keys."""
    server = trial.deployment.server
    target_count = trial.random.uniform(0.2, 0.6) * server.call("DBSIZE")
    reminders = {f"bull:emails:{job.id}" for job in trial.survey() if "reminder" in job.uid}
    evicted = set()
    server.call("CONFIG", "SET", "notify-keyspace-events", "Ee")
    with redis.Redis(LOOPBACK, server.port) as client, client.pubsub() as notifications:
        notifications.subscribe("__keyevent@0__:evicted")
        notifications.get_message(timeout=None)

        def collect(timeout):
            while message := notifications.get_message(timeout=timeout):
                if (key := message["data"].decode()).startswith("bull:"):
                    evicted.add(key)

        client.config_set("maxmemory-policy", "allkeys-lru")
        leave_free(server, FREE_BYTES)
        entries = 0
        # Without a lost job, `archive status` would be right not to alert.
        while len(evicted) < target_count or not evicted & reminders:
            entries += 1
            client.set(f"cache:{entries}", CACHE_ENTRY)
            collect(0)
        client.config_set("maxmemory", 0)
        client.config_set("maxmemory-policy", "noeviction")
        collect(0.05)
    trial.facts.evicted = sorted(evicted)
    trial.deployment.note(f"evicted: {' '.join(trial.facts.evicted)}")


def unseen_flush(trial):
    """Flush while the backup process is down, and the application keeps working."""
    trial.deployment.stop_backup(signal.SIGKILL)
    clock.sleep(trial.random.uniform(0.3, 1))
    trial.deployment.server.call("FLUSHALL")


LOSSES = {
    cause.__name__.replace("_", "-"): cause
    for cause in (
        none,
        flushall,
        flushdb,
        restart,
        rollback,
        obliterate,
        drain,
        eviction,
        unseen_flush,
    )
}
