"""Refreshes the snapshots of known queues cheaply, with about five commands per queue.

Most of a queue's keys are usually absent, which a single EXISTS can confirm.
"""

import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from sturdis.access.bullmq import queues
from sturdis.access.redis.client import RedisConnection, execute_batches
from sturdis.model.bullmq import queues as bullmq
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.replies import Command, Reply

BATCH_SIZE = 100
"""Number of queues per batch, which limits the commands and replies held in memory."""

MISSING_KEY_GRACE_READS = 5
"""How many times a missing key is still read directly, since `wait` often reappears."""

_REPLY_FOR_MISSING_KEY: Mapping[object, Reply] = {
    "GET": None, "HMGET": None, "LRANGE": (), "ZRANGE": (), "LLEN": 0, "XLEN": 0, "ZCARD": 0,
    "ZCOUNT": 0,
}  # fmt: skip


class _IdleQueue(NamedTuple):
    """A snapshot that stays valid for as long as the commands get the same replies."""

    commands: Sequence[Command]
    replies: list[Reply]
    snapshot: QueueSnapshot


class QuickSnapshotReader:
    """Reads queue snapshots cheaply, by remembering which of their keys recently existed."""

    def __init__(self) -> None:
        self._in_use: dict[Queue, dict[object, int]] = {}
        self._idle: dict[Queue, _IdleQueue] = {}

    def read_snapshots(
        self, conn: RedisConnection, names: Sequence[Queue], late_ms: int
    ) -> list[QueueSnapshot]:
        """Like `queues.snapshot_queues`, but `names` must be known queues.

        Raises:
            RefusedError: The user lacks permission to read the queues.
        """
        batches = (names[start : start + BATCH_SIZE] for start in range(0, len(names), BATCH_SIZE))
        return [
            snapshot for batch in batches for snapshot in self._read_batch(conn, batch, late_ms)
        ]

    def _read_batch(
        self, conn: RedisConnection, names: Sequence[Queue], late_ms: int
    ) -> list[QueueSnapshot]:
        due_ms = time.time_ns() // 1_000_000 - late_ms
        snapshots, first_replies = self._recheck_idle_queues(conn, names)
        commands_by_queue = {
            name: bullmq.build_snapshot_commands(name, due_ms)
            for name in names
            if name not in self._idle
        }
        results = self._execute_reads(conn, commands_by_queue, first_replies)
        unconfirmed = []
        for name, commands in commands_by_queue.items():
            replies = [
                results[name].get(command, _REPLY_FOR_MISSING_KEY[command[0]])
                for command in commands
            ]
            snapshot = bullmq.parse_snapshot(name, replies)
            self._track_existing_keys(name, results[name])
            is_queue = (
                snapshot.has_settings or snapshot.is_idle_bull or any(snapshot.counts.values())
            )
            if is_queue and not snapshot.pause_note:
                snapshots.append(snapshot)
                self._remember_if_idle(snapshot, commands, results[name])
            else:
                unconfirmed.append(name)
        return queues.add_next_job_timestamps(conn, snapshots) + queues.snapshot_queues(
            conn, unconfirmed, late_ms=late_ms
        )

    def keep_only(self, names: set[Queue]) -> None:
        """Drop the cached state of every queue that is not in `names`."""
        self._in_use = {name: keys for name, keys in self._in_use.items() if name in names}
        self._idle = {name: idle for name, idle in self._idle.items() if name in names}

    def _recheck_idle_queues(
        self, conn: RedisConnection, names: Sequence[Queue]
    ) -> tuple[list[QueueSnapshot], dict[Queue, list[Reply]]]:
        """Return the snapshots that are still valid, and the replies of queues that changed."""
        idle_queues = [self._idle[name] for name in names if name in self._idle]
        all_replies = execute_batches(conn, (idle.commands for idle in idle_queues))
        snapshots = []
        changed_replies = {}
        for idle, replies in zip(idle_queues, all_replies, strict=True):
            if replies == idle.replies:
                snapshots.append(idle.snapshot)
            else:
                changed_replies[idle.snapshot.queue] = replies
                del self._idle[idle.snapshot.queue]
        return snapshots, changed_replies

    def _remember_if_idle(
        self, snapshot: QueueSnapshot, commands: Sequence[Command], results: Mapping[Command, Reply]
    ) -> None:
        """Keep a snapshot if the next read would send the same commands, whatever the time."""
        in_use = self._in_use[snapshot.queue]
        is_settled = all(reads == MISSING_KEY_GRACE_READS for reads in in_use.values())
        has_delayed_jobs = snapshot.queue.key("delayed") in in_use  # they become due over time
        if is_settled and not has_delayed_jobs:
            direct, skipped = self._split_commands(snapshot.queue, commands)
            self._idle[snapshot.queue] = _IdleQueue(
                (*direct, _build_exists_command(skipped)),
                [*(results[command] for command in direct), 0],
                snapshot,
            )

    def _split_commands(
        self, name: Queue, commands: Sequence[Command]
    ) -> tuple[Sequence[Command], Sequence[Command]]:
        """Return the commands for keys that recently existed, and the other commands."""
        if (in_use := self._in_use.get(name)) is None:
            return commands, ()
        direct = [command for command in commands if command[1] in in_use]
        return direct, [command for command in commands if command[1] not in in_use]

    def _execute_reads(
        self,
        conn: RedisConnection,
        commands_by_queue: Mapping[Queue, Sequence[Command]],
        first_replies: Mapping[Queue, list[Reply]],
    ) -> dict[Queue, dict[Command, Reply]]:
        """Run each queue's read commands, and return the replies by queue and command.

        Commands for keys that were recently absent are skipped, unless one EXISTS finds any of
        those keys. The queues in `first_replies` have already been read up to that EXISTS.
        """
        direct: dict[Queue, Sequence[Command]] = {}
        skipped: dict[Queue, Sequence[Command]] = {}
        for name, commands in commands_by_queue.items():
            direct[name], skipped[name] = self._split_commands(name, commands)
        probes = {
            name: [_build_exists_command(unused)] if unused else []
            for name, unused in skipped.items()
        }
        unread = [name for name in commands_by_queue if name not in first_replies]
        replies = execute_batches(conn, ([*direct[name], *probes[name]] for name in unread))
        results = {}
        with_new_keys = []
        for name, queue_replies in (*first_replies.items(), *zip(unread, replies, strict=True)):
            results[name] = dict(zip(direct[name], queue_replies, strict=False))
            if probes[name] and queue_replies[-1] != 0:
                with_new_keys.append(name)
        skipped_replies = execute_batches(conn, (skipped[name] for name in with_new_keys))
        for name, queue_replies in zip(with_new_keys, skipped_replies, strict=True):
            results[name].update(zip(skipped[name], queue_replies, strict=True))
        return results

    def _track_existing_keys(self, name: Queue, results: Mapping[Command, Reply]) -> None:
        before = self._in_use.get(name, {})
        in_use = {key: remaining - 1 for key, remaining in before.items() if remaining > 1}
        for command, reply in results.items():
            if any(reply) if isinstance(reply, tuple) else reply:
                in_use[command[1]] = MISSING_KEY_GRACE_READS
        self._in_use[name] = in_use


def _build_exists_command(commands: Sequence[Command]) -> Command:
    return ("EXISTS", *dict.fromkeys(command[1] for command in commands))
