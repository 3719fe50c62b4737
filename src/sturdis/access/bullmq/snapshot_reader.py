"""Refreshes the snapshots of known queues cheaply, with about five commands per queue.

Most of a queue's keys are usually absent, which a single EXISTS can confirm.
"""

import time
from collections.abc import Mapping, Sequence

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


class QuickSnapshotReader:
    """Reads queue snapshots cheaply, by remembering which of their keys recently existed."""

    def __init__(self) -> None:
        self._in_use: dict[Queue, dict[object, int]] = {}

    def read_snapshots(
        self, link: RedisConnection, names: Sequence[Queue], late_ms: int
    ) -> list[QueueSnapshot]:
        """Like `queues.snapshot_queues`, but `names` must be known queues.

        Raises:
            RefusedError: The user lacks permission to read the queues.
        """
        batches = (names[start : start + BATCH_SIZE] for start in range(0, len(names), BATCH_SIZE))
        return [
            snapshot for batch in batches for snapshot in self._read_batch(link, batch, late_ms)
        ]

    def _read_batch(
        self, link: RedisConnection, names: Sequence[Queue], late_ms: int
    ) -> list[QueueSnapshot]:
        due_ms = time.time_ns() // 1_000_000 - late_ms
        commands_by_queue = {name: bullmq.build_snapshot_commands(name, due_ms) for name in names}
        results = self._execute_reads(link, commands_by_queue)
        snapshots = []
        unconfirmed = []
        for name, commands in commands_by_queue.items():
            replies = [
                results[name].get(command, _REPLY_FOR_MISSING_KEY[command[0]])
                for command in commands
            ]
            snapshot = bullmq.parse_snapshot(name, replies)
            is_queue = (
                snapshot.has_settings or snapshot.is_idle_bull or any(snapshot.counts.values())
            )
            if is_queue and not snapshot.pause_note:
                snapshots.append(snapshot)
            else:
                unconfirmed.append(name)
            self._track_existing_keys(name, results[name])
        return queues.add_next_job_timestamps(link, snapshots) + queues.snapshot_queues(
            link, unconfirmed, late_ms=late_ms
        )

    def keep_only(self, names: set[Queue]) -> None:
        """Drop the cached state of every queue that is not in `names`."""
        self._in_use = {name: keys for name, keys in self._in_use.items() if name in names}

    def _execute_reads(
        self, link: RedisConnection, commands_by_queue: Mapping[Queue, Sequence[Command]]
    ) -> dict[Queue, dict[Command, Reply]]:
        """Run each queue's read commands, and return the replies by queue and command.

        Commands for keys that were recently absent are skipped, unless one EXISTS finds any of
        those keys.
        """
        direct = {}
        skipped = {}
        for name, commands in commands_by_queue.items():
            in_use = self._in_use.get(name)
            direct[name] = [
                command for command in commands if in_use is None or command[1] in in_use
            ]
            skipped[name] = [command for command in commands if command not in direct[name]]
        probes = {
            name: [_build_exists_command(unused)] if unused else []
            for name, unused in skipped.items()
        }
        replies = execute_batches(
            link, ([*direct[name], *probes[name]] for name in commands_by_queue)
        )
        results = {}
        with_new_keys = []
        for name, queue_replies in zip(commands_by_queue, replies, strict=True):
            results[name] = dict(zip(direct[name], queue_replies, strict=False))
            if probes[name] and queue_replies[-1] != 0:
                with_new_keys.append(name)
        skipped_replies = execute_batches(link, (skipped[name] for name in with_new_keys))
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
