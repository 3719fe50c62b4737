"""Scan a queue's states and look up which states contain given job IDs.

A suspect is a job id or key that looked wrong during the walk, and is inspected again later.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain

from sturdis.access.bullmq import flows, reader
from sturdis.access.bullmq.export_format import SORTED_SET_STATES
from sturdis.access.bullmq.lists import PAGE_SIZE, ListScanner
from sturdis.access.redis import budget
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.redis.interleaving import map_interleaved
from sturdis.access.redis.work_clock import get_work_time
from sturdis.model.bullmq import layout, schedulers
from sturdis.model.bullmq.keys import is_marker
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue, QueueSnapshot
from sturdis.model.replies import Command, Reply, as_byte_strings
from sturdis.queues.check.index import CheckIndex, SuspectKind
from sturdis.queues.export_jobs import LIST_KEY_SUFFIXES

LIST_HEAD_SIZE = 1_000
"""Number of entries read per LRANGE when inspecting a suspect. Longer lists are paged."""

SAMPLE_PAGE_SIZE = 100
"""Page size for lists that are only sampled.

A larger sample could not prove that a job is absent either.
"""

PAGES_IN_PROGRESS = 3
"""Pages of a state that are checked while the next page is read."""

BATCHES_IN_PROGRESS = 10
"""Batches of a queue's parents or suspects that share a round trip."""


def _fit_page_size(page_size: int, entries: int) -> int:
    """Shrink the page for a short state, so that more states fit into one reply budget."""
    return min(page_size, 2 * entries + SAMPLE_PAGE_SIZE)


@dataclass
class CheckedQueue:
    """Per-queue state tracked during a check."""

    conn: RedisConnection
    index: CheckIndex
    snapshot: QueueSnapshot
    hosts: list[tuple["CheckedQueue", bytes]] = field(default_factory=list)
    """(queue, ID prefix) pairs for queues that may store jobs under this queue's name."""
    rivals: dict[Queue, list["CheckedQueue"]] = field(default_factory=dict)
    """Other queues that may store job hashes under the same name.

    Keyed by this queue's name, with and without a possible `keyPrefix`."""
    is_walked: bool = False
    """Whether the queue's lists were fully indexed."""
    is_covered: bool = True
    """Whether every state was fully read and every suspect could be evaluated."""
    has_groups: bool = False
    is_displaced: bool = False
    is_shared: bool = False
    """Whether this queue's job hashes might belong to another queue that uses `keyPrefix`."""
    counter_before_events: int | None = None
    """The ID counter as of the oldest event read, or None if events have not been read yet."""
    samples_long_lists: bool = False
    """Whether to use `SAMPLE_PAGE_SIZE` for lists longer than one page."""
    is_skipped: bool = False
    """Whether any of the queue's jobs, schedulers or suspects were skipped."""
    page_size: int = reader.PAGE_SIZE
    """Number of IDs to read per page of a sorted set."""
    is_reading_events: bool = False
    samples_children: bool = True
    """Whether a walk with a deadline reads only the first page of each parent's children."""

    @property
    def queue(self) -> Queue:
        """The queue's prefix, name and database."""
        return self.snapshot.queue

    @property
    def neighbours(self) -> list["CheckedQueue"]:
        """The other queues that may own this queue's job hashes."""
        others = chain((host for host, _prefix in self.hosts), *self.rivals.values())
        return [*{other.queue: other for other in others if other is not self}.values()]

    @property
    def assumed_states(self) -> tuple[str, ...]:
        """The state to assume for unindexed jobs: the longest list, or none if all were read."""
        counts = self.snapshot.counts
        longest = max(LIST_KEY_SUFFIXES, key=lambda state: counts.get(state, 0))
        return () if self.is_walked or not counts.get(longest) else (longest,)

    def walk(self, deadline: float, step: Callable[[int], None]) -> None:
        """Index the lists and flag dangling IDs and stuck parents as suspects.

        After `deadline`, a value of `get_work_time`, only the first page of each state is read.
        """
        counts = self.snapshot.counts
        self.is_walked = True
        self.is_covered = True

        def check_page(page: tuple[str, Sequence[bytes]]) -> None:
            state, ids = page
            self._check_entries(state, ids)
            step(len(ids))
            if state == "waiting-children":
                is_sample = self.samples_children and deadline < float("inf")
                self._flag_stuck_parents(ids, is_sample=is_sample)

        walks = [
            self._iter_set_pages(state, deadline) for state in filter(counts.get, SORTED_SET_STATES)
        ]
        if any(counts.get(state) for state in LIST_KEY_SUFFIXES):
            walks.append(self._iter_list_pages(deadline, counts))
        check_pages = partial(map_interleaved, self.conn, check_page, max_tasks=PAGES_IN_PROGRESS)
        map_interleaved(self.conn, check_pages, walks)
        self.is_covered &= self.is_walked

    def _iter_set_pages(self, state: str, deadline: float) -> Iterator[tuple[str, Sequence[bytes]]]:
        page_size = budget.clamp_page_size(
            self.conn, _fit_page_size(self.page_size, self.snapshot.counts[state])
        )
        cursor = b"0"
        while True:
            command = ("ZSCAN", self.queue.key(state), cursor, "COUNT", page_size)
            (reply,) = execute_pipeline(self.conn, [command])
            cursor, entries = reply if isinstance(reply, tuple) else (b"0", ())
            yield state, as_byte_strings(entries)[::2]
            if cursor == b"0":
                return
            if get_work_time(self.conn) > deadline:
                self.is_covered = False
                return

    def _flag_stuck_parents(self, ids: Sequence[bytes], *, is_sample: bool) -> None:
        def flag_batch(start: int) -> None:
            batch = ids[start : start + flows.PARENT_BATCH_SIZE]
            stuck = flows.find_stuck_parents(
                self.conn, self.queue, batch, first_page_only=is_sample
            )
            parents = {dead_end.parent: 0 for dead_end in stuck}
            self.index.add_suspects(self.queue, SuspectKind.PARENT, parents.items())

        starts = range(0, len(ids), flows.PARENT_BATCH_SIZE)
        map_interleaved(self.conn, flag_batch, starts, BATCHES_IN_PROGRESS)

    def refresh(self, deadline: float) -> None:
        """Reindex the lists if any might be too long for a single LRANGE."""
        lengths = execute_pipeline(
            self.conn, [("LLEN", self.queue.key(part)) for part in LIST_KEY_SUFFIXES.values()]
        )
        self.is_walked = False
        if any(isinstance(length, int) and length >= LIST_HEAD_SIZE // 2 for length in lengths):
            for _page in self._iter_list_pages(
                deadline, dict.fromkeys(LIST_KEY_SUFFIXES, PAGE_SIZE)
            ):
                pass

    def _iter_list_pages(
        self, deadline: float, lengths: Mapping[str, int]
    ) -> Iterator[tuple[str, Sequence[bytes]]]:
        self.index.clear_list_entries(self.queue)
        paused = [("EXISTS", self.queue.key("paused"))]  # before BullMQ 6, pausing renames `wait`
        before = execute_pipeline(self.conn, paused)
        is_complete = True
        for state, part in LIST_KEY_SUFFIXES.items():
            is_sampled = self.samples_long_lists and self.snapshot.counts.get(state, 0) >= PAGE_SIZE
            page_size = _fit_page_size(PAGE_SIZE, lengths.get(state, 0))
            walk = ListScanner(
                self.conn, self.queue.key(part), SAMPLE_PAGE_SIZE if is_sampled else page_size
            )
            for entries in walk:
                self.index.add_list_entries(self.queue, state, entries)  # Bull allows the id `0:0`
                is_bull = self.snapshot.is_bull
                yield state, [job for job in entries if is_bull or not is_marker(job)]
                if get_work_time(self.conn) > deadline:
                    break
            is_complete &= walk.is_complete
        self.is_walked = is_complete and before == execute_pipeline(self.conn, paused)

    def _check_entries(self, state: str, ids: Sequence[bytes]) -> None:
        if not ids:
            return
        base = self.queue.key(b"")
        keys = [base + job for job in ids]
        (existing,) = execute_pipeline(self.conn, [("EXISTS", *keys)])
        if existing != len(keys):
            replies = zip(
                ids, execute_pipeline(self.conn, [("EXISTS", key) for key in keys]), strict=True
            )
            self.index.add_suspects(
                self.queue, SuspectKind.JOB, [(job, 0) for job, exists in replies if exists == 0]
            )
        if state not in FINISHED_STATES:
            scheduled = (job for job in ids if job.startswith(layout.SCHEDULED_JOB_PREFIX))
            self.index.add_scheduled(
                self.queue, ((schedulers.extract_due_time(job), job) for job in scheduled)
            )

    def build_score_commands(self, ids: Sequence[bytes]) -> list[Command]:
        """Build the ZMSCORE commands for `parse_zset_states`."""
        return [("ZMSCORE", self.queue.key(state), *ids) for state in SORTED_SET_STATES]

    def build_list_commands(self) -> list[Command]:
        """Build the LRANGE commands for `parse_list_states`."""
        return [
            ("LRANGE", self.queue.key(part), 0, LIST_HEAD_SIZE - 1)
            for part in LIST_KEY_SUFFIXES.values()
        ]

    def parse_list_states(
        self, ids: Sequence[bytes], heads: Sequence[Reply]
    ) -> tuple[dict[bytes, list[str]], bool]:
        """Return the lists that contain each id, and whether all lists were read completely."""
        states: dict[bytes, list[str]] = defaultdict(list)
        is_known = True
        for state, head in zip(LIST_KEY_SUFFIXES, map(as_byte_strings, heads), strict=True):
            occurrences = Counter(head)
            indexed_states = (
                self.index.get_list_states(self.queue, ids) if len(head) == LIST_HEAD_SIZE else {}
            )
            is_known &= len(head) < LIST_HEAD_SIZE or self.is_walked
            for job in ids:
                states[job] += [state] * max(
                    occurrences[job], indexed_states.get(job, []).count(state)
                )
        return states, is_known

    def find_ids_in_any_state(self, ids: Sequence[bytes]) -> tuple[set[bytes], bool]:
        """Return the ids that are in any state, and whether all lists were read completely."""
        replies = execute_pipeline(
            self.conn, [*self.build_score_commands(ids), *self.build_list_commands()]
        )
        zset_states = parse_zset_states(ids, replies[: len(SORTED_SET_STATES)])
        list_states, is_known = self.parse_list_states(ids, replies[len(SORTED_SET_STATES) :])
        return {job for job in ids if zset_states[job] or list_states[job]}, is_known


def parse_zset_states(ids: Sequence[bytes], replies: Sequence[Reply]) -> dict[bytes, list[str]]:
    """Map each job ID to the sorted sets that contain it."""
    states: dict[bytes, list[str]] = defaultdict(list)
    for state, scores in zip(SORTED_SET_STATES, replies, strict=True):
        if isinstance(scores, tuple) and any(scores):
            for job, score in zip(ids, scores, strict=True):
                if score is not None:
                    states[job].append(state)
    return states
