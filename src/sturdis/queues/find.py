"""`queues find`: search the jobs of queues in small steps."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, groupby, islice

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis import former
from sturdis.bullmq.queues import Queue
from sturdis.bullmq.signature import headline, signature, signature_id
from sturdis.jobs import discovery, lists, reader
from sturdis.jobs.failed import error_of
from sturdis.jobs.reader import Job
from sturdis.queues import changes, data_filter, lookup
from sturdis.queues.changes import Action
from sturdis.queues.data_filter import DataFilter, UnevaluableError
from sturdis.queues.undo_file import Export
from sturdis.queues.where import Condition
from sturdis.redis import queues
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters

SEARCHED_AT_ONCE = 200
"""Jobs that are read in one step, since other clients may wait for it: `python -m bench.find`."""

ALWAYS = (b"timestamp", b"finishedOn", b"name", b"failedReason", b"parentKey")
"""Fields that are read of each job; `data` only if the condition needs it."""


class Search(Struct, frozen=True):
    """What is searched for. A job must fulfil all of it."""

    states: Sequence[str]
    """By their names in `STATES`."""
    where: Condition | None = None
    reason: str = ""
    """Part of the error; upper and lower case are the same."""
    name: str = ""
    since: float | None = None
    """Seconds since the job finished, or was added if it has not, at most."""
    data: Sequence[DataFilter] = ()
    contains: Sequence[str] = ()
    """Texts in the keys or values of the job's data."""
    ids: Sequence[bytes] = ()
    """The job is one of these; none: any."""
    signature: str = ""
    """The `signature_id` of the error."""

    @property
    def is_narrow(self) -> bool:
        """Whether anything is asked for but a state."""
        filters = (self.where, self.reason, self.name, self.data, self.contains, self.ids)
        return any(filters) or bool(self.signature) or self.since is not None

    @property
    def parts(self) -> Sequence[str]:
        """The states, with `paused`, where BullMQ 5 and older keep what waits in a paused queue."""
        is_missing = "waiting" in self.states and "paused" not in self.states
        return (*self.states, "paused") if is_missing else self.states

    @property
    def fields(self) -> tuple[bytes, ...]:
        """Fields of a job that the search needs."""
        needed = {b"data"} if self.data or self.contains else set()
        return (*ALWAYS, *needed.union(self.where.fields if self.where else ()) - {*ALWAYS})

    def holds(self, job: Job, state: str, now_ms: int) -> bool:
        """Return whether a job is searched for; False if that cannot be told."""
        try:
            return self.evaluate(job, state, now_ms)
        except UnevaluableError:
            return False

    def evaluate(self, job: Job, state: str, now_ms: int) -> bool:
        """Return whether a job is searched for.

        Raises:
            UnevaluableError: That cannot be told.
        """
        get = job.fields.get
        if (self.reason or self.signature) and not self._has_error(job):
            return False
        if self.name and get(b"name", b"") != self.name.encode(errors="surrogateescape"):
            return False
        if self.since is not None:
            at = get(b"finishedOn") or get(b"timestamp") or b""
            if not at.isdigit() or now_ms - int(at) > 1000 * self.since:
                return False
        stored = get(b"data") or b"{}"
        if self.data:
            decoded = data_filter.loads("data", stored)
            if not all(one.holds(decoded) for one in self.data):
                return False
        if not all(data_filter.contains(stored, text) for text in self.contains):
            return False
        return self.where is None or (self.where.evaluate or self.where)(job, state)

    def _has_error(self, job: Job) -> bool:
        reason = job.fields.get(b"failedReason", b"").decode(errors="replace")
        if self.reason.casefold() not in reason.casefold():
            return False
        return not self.signature or self.signature == signature_id(error_of(job))


class Unevaluated(Struct):
    """Jobs of which it could not be told whether they are searched for. They are never changed."""

    reasons: dict[bytes, str] = field(default_factory=dict)
    """Why, by id."""


class Found(Struct, frozen=True):
    """A job that was found with the fields that the search needs, and its state."""

    state: str
    job: Job


def find(
    link: Link,
    queue: Queue,
    search: Search,
    searched: Callable[[int], None],
    unevaluated: Unevaluated | None = None,
) -> Iterator[Found]:
    """Yield each job that is searched for, once.

    Args:
        link: The connection.
        queue: The queue.
        search: What is searched for.
        searched: Called at each step with the number of jobs that are read by then.
        unevaluated: Collects the jobs that the filters cannot be applied to.

    Raises:
        RefusedError: The user may not read the queue.
        UsageError: There is no such queue, or the condition is not valid.
    """
    discovery.existing(link, queue)
    yield from _matching(link, queue, search, searched, unevaluated)


def find_everywhere(
    masters: Masters,
    names: Iterable[Queue],
    search: Search,
    most: int,
    *,
    searched: Callable[[int], None],
    unevaluated: Unevaluated,
) -> list[tuple[Queue, Found]]:
    """Return up to `most` jobs of several queues, with all their fields; otherwise as `find`.

    Ids are not unique across queues, so `unevaluated` names jobs by their keys.
    """
    found: list[tuple[Queue, Found]] = []
    total = before = 0

    def count(own: int) -> None:
        nonlocal total
        total = before + own
        searched(total)

    for queue in names:
        if len(found) >= most:
            break
        before, unclear = total, Unevaluated()
        with queues.selected(link := masters.link_of(queue), queue.db):
            some = [*islice(_matching(link, queue, search, count, unclear), most - len(found))]
            found += ((queue, one) for one in complete(link, queue, some))
        unevaluated.reasons |= {queue.key(job): why for job, why in unclear.reasons.items()}
    return found


def _matching(
    link: Link,
    queue: Queue,
    search: Search,
    searched: Callable[[int], None],
    unevaluated: Unevaluated | None,
) -> Iterator[Found]:
    now_ms, total, seen = time.time_ns() // 1_000_000, 0, set()
    fields = search.fields
    for state in search.parts:
        for places in _candidates(link, queue, state, search.ids):
            total += len(places)
            searched(total)
            for job in chain.from_iterable(reader.read_fields(link, queue, [*places], fields)):
                if job.id in seen or not job.is_genuine:
                    continue
                try:
                    if search.evaluate(_dated(job, state, places[job.id]), state, now_ms):
                        seen.add(job.id)
                        yield Found(state, replace(job, place=places[job.id]))
                except UnevaluableError as error:
                    if unevaluated is not None:
                        unevaluated.reasons[job.id] = str(error)


def _dated(job: Job, state: str, place: bytes) -> Job:
    """Return a failed job with the time of its failure, even if only its score has that."""
    if state != "failed" or job.fields.get(b"finishedOn"):
        return job
    return replace(job, fields={**job.fields, b"finishedOn": lists.finished_on(place)})


def _candidates(
    link: Link, queue: Queue, state: str, ids: Sequence[bytes]
) -> Iterable[Mapping[bytes, bytes]]:
    if ids:
        return [lookup.places_of(link, queue, state, ids)]
    return lists.places(link, queue, state, SEARCHED_AT_ONCE)


def complete(link: Link, queue: Queue, found: Sequence[Found]) -> list[Found]:
    """Return the jobs with all their fields, without those that are gone.

    Raises:
        RefusedError: The user may not read them.
    """
    read = reader.read_fields(link, queue, [one.job.id for one in found])
    by_id = {job.id: job for job in chain.from_iterable(read)}
    return [Found(one.state, by_id[one.job.id]) for one in found if one.job.id in by_id]


class Selection(Struct, frozen=True):
    """The jobs that were found, to be changed once that is agreed."""

    places: dict[str, dict[bytes, bytes]]
    """By state and id, as `Job.place`."""
    reasons: Counter[str]
    """How many failed with each signature, by the first such error."""

    @property
    def count(self) -> int:
        """How many jobs there are."""
        return sum(map(len, self.places.values()))


def select(found: Iterable[Found]) -> Selection:
    """Return the ids of the jobs that were found, and why they failed."""
    places: dict[str, dict[bytes, bytes]] = {}
    reasons: Counter[str] = Counter()
    examples: dict[str, str] = {}
    for one in found:
        places.setdefault(one.state, {})[one.job.id] = one.job.place
        if error := error_of(one.job):
            reasons[examples.setdefault(signature(error), headline(error))] += 1
    return Selection(places, reasons)


def depend_on_release(link: Link, queue: Queue, selected: Selection) -> bool:
    """Return whether releases of BullMQ would put any of these jobs in different places.

    Raises:
        RefusedError: The user may not read them.
    """
    if discovery.existing(link, queue).is_paused:
        return True
    ids = [job for places in selected.places.values() for job in places]
    read = reader.read_fields(link, queue, ids, (b"priority", b"parentKey"))
    return any(
        job.fields.get(b"parentKey") or job.fields.get(b"priority", b"0") != b"0"
        for job in chain.from_iterable(read)
    )


def changeable(
    link: Link, queue: Queue, action: Action, found: Iterable[Found], stayed: dict[bytes, str]
) -> Iterator[Found]:
    """Yield the jobs that an action would change, and add to `stayed` why each other must stay."""
    for state, of_state in groupby(found, key=lambda one: one.state):
        while some := [*islice(of_state, changes.AT_ONCE)]:
            # Only a child or the job of a scheduler can be held, and most jobs are neither.
            ids = [
                one.job.id
                for one in some
                if b"parentKey" in one.job.fields or one.job.id.startswith(b"repeat:")
            ]
            if ids:
                stayed |= changes.preview(link, action, queue, state, ids).reasons
            yield from (one for one in some if one.job.id not in stayed)


def change(
    link: Link,
    queue: Queue,
    action: Action,
    selected: Selection,
    export: Export,
    *,
    release: int,
) -> Iterator[int]:
    """Change jobs in small steps, and yield after each how many were changed so far.

    Jobs that have left their state since they were found are left alone.

    Args:
        link: The connection.
        queue: The queue.
        action: What to do.
        selected: The jobs.
        export: Where they are saved first.
        release: The major release of the queue's BullMQ; 0: not known.

    Raises:
        OutputError: Jobs could not be saved; those were not changed.
        TargetError: The server refused a step, or the connection broke.
    """
    steps = changes.Change(link, action, queue, export, release).steps(selected.places)
    yield from accumulate(len(step.changed) for step in steps)


former.forward(__name__)
