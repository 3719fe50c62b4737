"""Decides which past jobs match a search, and which bytes in a backup can lead to one."""

import json
import math
import re
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from msgspec import Struct, field

from sturdis.access.bullmq.reader import RawJob
from sturdis.data.history.jobs import PastJob
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.queues.data_filter import DataFilter, FilterEvaluationError
from sturdis.queues.find import JobSearch, UnevaluatedJobs

MAX_RECORDING_LAG_MS = 70_000
"""How long after a write the backup can date it."""

_UNESCAPED_RUN_PATTERN = re.compile(r"""[^\x00-\x1f\x7f"\\/<>&'+`=\u2028\u2029\ud800-\udfff]*""")
"""Matches text in which JSON encoders escape nothing, or only all characters outside ASCII."""

_FAILURE_NEEDLES = (b"failedReason", b"maxStalledCount")
"""Bull only publishes the failure of a stalled job that has `removeOnFail`."""


class Clue(NamedTuple):
    """A value that every matching job writes at some time."""

    field: bytes
    needles: tuple[bytes, ...]
    """The command that writes the value has one of these."""
    accepts: Callable[[Mapping[bytes, bytes]], bool]


class HistoryQuery(Struct, frozen=True, kw_only=True):
    """A search in a backup."""

    queue: Queue | None
    """None for all queues."""
    search: JobSearch
    """Its `since` is not used. An ID can also be a `PastJob.reference`."""
    since_ms: int = 0
    until_ms: float = math.inf
    is_thorough: bool = False
    """Whether to follow jobs after they complete, to see their removal or their ID's reuse."""
    unevaluated: UnevaluatedJobs = field(default_factory=UnevaluatedJobs)

    @property
    def prefix(self) -> bytes:
        """What the keys of the searched jobs start with."""
        return self.queue.key(b"") if self.queue else b""

    def list_keys(self) -> set[bytes]:
        """Return the keys of the requested IDs."""
        without_times = (re.sub(rb"@\d+\Z", b"", job) for job in self.search.ids)
        return {self.prefix + job for job in (*self.search.ids, *without_times)}

    def is_over(self, time_ms: int) -> bool:
        """Return whether what the backup has recorded at this time is after the period."""
        return time_ms > self.until_ms + MAX_RECORDING_LAG_MS

    def covers(self, job: PastJob) -> bool:
        """Return whether a job is in the queue and the period."""
        is_in_queue = self.queue is None or job.base == self.queue.base_bytes
        return is_in_queue and self.since_ms <= job.time_ms <= self.until_ms

    def matches(self, job: PastJob) -> bool:
        """Return whether a job matches in its current state."""
        search = self.search
        if not self.covers(job) or (search.states and job.state not in search.states):
            return False
        if search.ids and list_names(job).isdisjoint(search.ids):
            return False
        if not job.first_fields and (search.data or search.contains or search.where):
            return False
        data = {job.fields.get(b"data", b""), job.first_fields.get(b"data", b"")}
        versions = (RawJob(job.id, job.fields | {b"data": version}) for version in data)
        try:
            return any(search.evaluate(version, job.state, 0) for version in versions)
        except FilterEvaluationError as error:
            self.unevaluated.reasons[job.id] = str(error)
            return False

    def find_clue(self) -> Clue | None:
        """Return the clue that is likely to select the fewest jobs, if the filters have any."""
        search = self.search
        texts = (*search.contains, *map(_get_literal, search.data))
        clues = (
            *_iter_text_clue(b"data", texts),
            *_iter_text_clue(b"returnvalue", (search.result,)),
            *_iter_failure_clue(search),
        )
        if clues:
            return clues[0]
        name = to_bytes(search.name)
        return Clue(b"name", (name,), lambda fields: fields[b"name"] == name) if name else None


def list_names(job: PastJob) -> set[bytes]:
    """Return the values that select a job on the command line."""
    return {job.id, job.reference, job.original_id}


def _get_literal(condition: DataFilter) -> str:
    """Return text that the data of every job that meets the condition contains."""
    text = str(condition.values[0])
    if len(condition.values) == 1 or re.fullmatch(r"[1-9][0-9]{0,14}", text):
        return text
    # Other numbers, lists and objects have several spellings.
    return max((step for step in condition.path if not step.isdigit()), key=len, default="")


def _iter_text_clue(name: bytes, texts: tuple[str, ...]) -> Iterator[Clue]:
    runs = (run for text in texts for run in _UNESCAPED_RUN_PATTERN.findall(text))
    if run := max(runs, key=len, default=""):
        escaped = json.dumps(run)[1:-1]
        uppercase = re.sub(r"(?<=\\u)\w{4}", lambda digits: digits[0].upper(), escaped)
        needles = tuple({to_bytes(run), escaped.encode(), uppercase.encode()})
        yield Clue(name, needles, lambda fields: any(part in fields[name] for part in needles))


def _iter_failure_clue(search: JobSearch) -> Iterator[Clue]:
    if search.reason or search.signature or {*search.states} == {"failed"}:
        yield Clue(
            b"failedReason",
            _FAILURE_NEEDLES,
            lambda fields: search.matches_error(RawJob(b"", fields)),
        )
