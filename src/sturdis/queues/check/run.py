"""`queues check`: check every queue key using read-only commands.

Jobs can move during the scan, so the first pass only identifies suspects. A suspect is reported as
a problem if it is unchanged across two inspections separated by a delay.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from msgspec import Struct
from msgspec.structs import replace

from sturdis import errors
from sturdis.access.bullmq import discovery, queues, search
from sturdis.access.bullmq.search import QueueSearchResult
from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.redis import fallbacks, keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.access.redis.cluster import parse_redirect
from sturdis.access.redis.masters import Masters
from sturdis.model import ignore as ignoring
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.problems import ProblemKind, ProblemSeverity, QueueProblem
from sturdis.model.bullmq.queues import MemoryShare, Queue, QueueSnapshot
from sturdis.model.replies import ErrorReply
from sturdis.queues.check import index as check_index
from sturdis.queues.check.database import LAST_ROUND, CheckBudget, DatabaseCheck, ProgressCallback
from sturdis.queues.check.index import CheckIndex, QueueFinding
from sturdis.queues.check.report import iter_memory_shares, iter_problems, merge_shares
from sturdis.text.units import pluralize

UNLIMITED_BUDGET = CheckBudget()

INCOMPLETE_CHECK_ID = "queues.keys"
"""The ID to pass to `--ignore` to allow an incomplete check."""


class QueueCheckReport(Struct, frozen=True):
    """The result of a check."""

    problems: tuple[QueueProblem, ...]
    """Sorted by severity, worst first."""
    shares: tuple[MemoryShare, ...]
    """The memory breakdown, largest first. Empty if memory was not measured."""
    queues: tuple[Queue, ...]
    keys: int
    keys_checked: int
    coverage: SearchCoverage
    """Queue discovery coverage."""
    partial: tuple[Queue, ...] = ()
    """Queues whose job lists were only partly read."""
    accepted: tuple[QueueProblem, ...] = ()
    """Problems that the user has ignored. These are excluded from `problems`."""
    accepts_gaps: bool = False
    """Whether the user has chosen to ignore an incomplete check."""
    examined: tuple[Queue, ...] = ()
    """Queues for which at least the first page of each state and of the schedulers was checked."""
    complete: tuple[Queue, ...] = ()
    """Queues whose job lists and keys were all checked."""

    @property
    def gaps(self) -> tuple[str, ...]:
        """Descriptions of whatever the check did not cover."""
        gaps = [*self.coverage.gaps]
        if self.keys_checked < self.keys:
            gaps.append(f"only {self.keys_checked:,} of {self.keys:,} keys were checked")
        if self.partial:
            others = pluralize(len(self.partial) - 1, "other queue")
            more = f" and {others}" if self.partial[1:] else ""
            gaps.append(f"the job lists of {self.partial[0]}{more} were only partly read")
        return tuple(gaps)

    @property
    def is_complete(self) -> bool:
        """Whether every key was accounted for."""
        return not self.gaps

    @property
    def has_problems(self) -> bool:
        """Whether any problem is more severe than a note."""
        return any(problem.severity is not ProblemSeverity.NOTE for problem in self.problems)

    @property
    def exit_status(self) -> int:
        """1 if there are problems, 3 if the check is incomplete (unless ignored), otherwise 0."""
        if self.has_problems:
            return errors.CHECK_FAILED
        return errors.OK if self.is_complete or self.accepts_gaps else errors.UNDETERMINED


class CheckSession(Struct, frozen=True):
    """A check report together with the individual findings needed for a repair."""

    report: QueueCheckReport
    masters: Masters
    index: CheckIndex
    known: tuple[Queue, ...]
    """All queues, including unchecked ones."""

    def findings(self, problem: QueueProblem) -> Iterator[QueueFinding]:
        """Yield the individual findings of a problem."""
        return self.index.findings(LAST_ROUND, problem.queue, problem.kind)

    def get_finding(self, problem: QueueProblem, name: bytes) -> QueueFinding | None:
        """Return the problem's finding for a job ID or name, or None if not found."""
        return self.index.get_finding(LAST_ROUND, problem.queue, problem.kind, name)


def can_measure_memory(conn: RedisConnection) -> bool:
    """Return whether MEMORY USAGE is available. Some managed services disable it."""
    reply = conn.call("MEMORY", "USAGE", "bull:sturdis:meta")
    if not isinstance(reply, ErrorReply):
        return True
    # The key may belong to another master, or be outside the user's key patterns.
    is_key_denied = reply.is_forbidden and not fallbacks.is_command_unavailable(reply)
    return is_key_denied or parse_redirect(reply) is not None


def check(
    conn: RedisConnection,
    budget: CheckBudget = UNLIMITED_BUDGET,
    names: Sequence[Queue] = (),
    *,
    found: QueueSearchResult | None = None,
    one_node: bool = False,
    measure: bool = False,
    progress: ProgressCallback | None = None,
    ignore: Sequence[str] = (),
) -> QueueCheckReport:
    """Check the queues of all databases and masters.

    Args:
        conn: The connection. If its URL specifies a database, others are skipped.
        budget: Limits for the check. Anything skipped is noted in the report.
        names: Only check queues with these names, in any database.
        found: Recent queue discovery results to reuse.
        one_node: Only check this cluster node.
        measure: Also measure memory usage. Includes non-queue keys unless `names` is
            given.
        progress: Called after each step with a progress message.
        ignore: Problems to ignore, as `ID[:QUEUE]`. The ID is a problem kind or the
            corresponding `doctor` ID.

    Raises:
        UsageError: `usage` if a queue name matches no keys or a rule is invalid.
        OutputError: `output.file` if the temporary directory is full.
        RefusedError: The user lacks permission to list or read keys.
        TargetError: A server stopped responding.
    """
    rules = ignoring.parse(ignore)
    with open_check_session(
        conn, budget, names, found=found, one_node=one_node, measure=measure, progress=progress
    ) as checked:
        return _apply_ignore_rules(checked.report, rules)


def _apply_ignore_rules(report: QueueCheckReport, rules: ignoring.IgnoreRules) -> QueueCheckReport:
    problems: list[QueueProblem] = []
    accepted: list[QueueProblem] = []
    for problem in report.problems:
        is_accepted = rules.should_ignore(problem.ids, problem.queue.name, problem.queue.prefix)
        (accepted if is_accepted else problems).append(problem)
    return replace(
        report,
        problems=tuple(problems),
        accepted=tuple(accepted),
        accepts_gaps=not report.is_complete
        and rules.should_ignore_unavailable(INCOMPLETE_CHECK_ID),
    )


@contextmanager
def open_check_session(
    conn: RedisConnection,
    budget: CheckBudget = UNLIMITED_BUDGET,
    names: Sequence[Queue] = (),
    *,
    found: QueueSearchResult | None = None,
    one_node: bool = False,
    measure: bool = False,
    progress: ProgressCallback | None = None,
) -> Iterator[CheckSession]:
    """Run `check`, and keep the individual findings available until the block ends."""
    on_progress: Callable[[str], None] = progress or (lambda _message: None)
    with (
        Masters(conn, one_node=one_node) as masters,
        temporary_database(check_index.SCHEMA) as database,
    ):
        index = CheckIndex(database)
        databases, coverage = (
            _unpack_search_result(found) if found else _search(masters, budget, on_progress)
        )
        _add_requested_queues(databases, names)
        parts = [(name, db) for db in databases for name in masters.conns]
        workers = search.list_workers(masters)
        checks: list[DatabaseCheck] = []
        problems: list[QueueProblem] = []
        shares: list[MemoryShare] = []
        for name, db in parts:
            if name not in masters.conns:
                continue
            snapshots, candidates = databases[db]
            on_master = [
                snapshot for snapshot in snapshots if masters.owns_queue(name, snapshot.queue)
            ]
            with masters.use_master(name) as master, keyspace.using_database(master, db):
                db_check = DatabaseCheck(
                    conn=master,
                    db=db,
                    index=index,
                    snapshots=on_master,
                    possible=candidates,
                    names=names,
                    measure=measure,
                )
                db_check.run(budget.split(len(parts)), on_progress)
                problems += iter_problems(db_check, workers)
                shares += iter_memory_shares(db_check)
                checks.append(db_check)
        _require_keys(conn, names, checks)
        report = _build_report(checks, problems, shares, search.update_coverage(coverage, masters))
        yield CheckSession(
            report, masters, index, tuple(queue for db_check in checks for queue in db_check.queues)
        )


_Databases = dict[int | None, tuple[list[QueueSnapshot], frozenset[Queue]]]
"""Maps each database to its queues and any other names with an `id` or `meta` key."""


def _unpack_search_result(result: QueueSearchResult) -> tuple[_Databases, SearchCoverage]:
    return {
        database.db: ([*database.queues], frozenset()) for database in result.databases
    }, result.coverage


def _search(
    masters: Masters, budget: CheckBudget, progress: ProgressCallback
) -> tuple[_Databases, SearchCoverage]:
    def report_progress(coverage: SearchCoverage) -> None:
        progress(
            f"looking for queues: searched {coverage.keys_searched:,} of {coverage.keys:,} keys"
        )

    result = search.search_names(
        masters,
        sample=500,
        seconds=budget.seconds,
        own_db_only=masters.entry.has_explicit_db,
        progress=report_progress,
    )
    databases: _Databases = {}
    unread: list[Queue] = []
    for db, candidates in result.databases.items():
        snapshots: list[QueueSnapshot] = []
        for name, conn, on_master in masters.iter_queue_owners(candidates.names):
            with masters.use_master(name), keyspace.using_database(conn, db):
                snapshots += _read_permitted(conn, on_master, unread)
        databases[db] = (
            snapshots,
            frozenset(candidates.names) - {snapshot.queue for snapshot in snapshots},
        )
    return databases, search.update_coverage(result.coverage, masters, unread=len(unread))


def _read_permitted(
    conn: RedisConnection, names: Sequence[Queue], unread: list[Queue]
) -> list[QueueSnapshot]:
    """Snapshot the queues that the user can access, and add the rest to `unread`."""
    try:
        return queues.snapshot_queues(conn, names)
    except RefusedError as error:
        if not ErrorReply(str(error)).is_command_unavailable:
            raise
    if len(names) == 1:
        unread += names
        return []
    return [snapshot for name in names for snapshot in _read_permitted(conn, [name], unread)]


def _add_requested_queues(databases: _Databases, names: Sequence[Queue]) -> None:
    """Add empty placeholders for missing requested queues so leftover keys are checked."""
    for db, (snapshots, _possible) in databases.items():
        known_bases = {snapshot.queue.base for snapshot in snapshots}
        for name in dict.fromkeys(names):
            if name.base not in known_bases:
                snapshots.append(QueueSnapshot(Queue(name.prefix, name.name, db)))


def _require_keys(
    conn: RedisConnection, names: Sequence[Queue], checks: Sequence[DatabaseCheck]
) -> None:
    existing = {queue.base for db_check in checks for queue in db_check.iter_nonempty_queues()}
    for name in names:
        if name.base not in existing:
            discovery.require_queue(conn, name)


def _build_report(
    checks: Sequence[DatabaseCheck],
    problems: Sequence[QueueProblem],
    shares: Sequence[MemoryShare],
    coverage: SearchCoverage,
) -> QueueCheckReport:
    order = [*ProblemKind]
    checked_queues = [checked for db_check in checks for checked in db_check.chosen.values()]
    return QueueCheckReport(
        tuple(sorted(problems, key=lambda problem: (order.index(problem.kind), -problem.count))),
        merge_shares(shares),
        tuple(queue for db_check in checks for queue in db_check.iter_nonempty_queues()),
        keys=sum(db_check.total for db_check in checks),
        keys_checked=sum(db_check.scanned for db_check in checks),
        coverage=coverage,
        partial=tuple(checked.queue for checked in checked_queues if not checked.is_covered),
        examined=tuple(checked.queue for checked in checked_queues if not checked.is_skipped),
        complete=tuple(
            checked.queue
            for db_check in checks
            for checked in db_check.chosen.values()
            if checked.is_covered and not checked.is_skipped and db_check.scanned >= db_check.total
        ),
    )
