"""`sturdis watch`: examine a target in rounds, and tell what has changed."""

import gc
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass, field
from dataclasses import replace as replace_fields
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis import ignore, providers
from sturdis.archive.advice import Advice
from sturdis.archive.keys import in_advice
from sturdis.bullmq import expectations
from sturdis.bullmq.coverage import Coverage
from sturdis.bullmq.queues import QueueSnapshot
from sturdis.commands import Commands
from sturdis.doctor.diagnosis import Diagnoses, Diagnosis, accept
from sturdis.doctor.observe.routine import Routine
from sturdis.doctor.run import doctor
from sturdis.errors import FormatError, OutputError, SpecError, SturdisError, UsageError
from sturdis.facts import Unseen
from sturdis.invocation import sturdis
from sturdis.reach.server import enter, locate
from sturdis.redaction import without_passwords
from sturdis.redis.bounded import BoundedSocket
from sturdis.report import Severity
from sturdis.spec import Spec
from sturdis.target import FROM_UP, ClusterRequest, ResolvedTarget, TargetRequest
from sturdis.watch import backup, events, sight, tracking
from sturdis.watch.activity import QueueActivity
from sturdis.watch.backup import ArchiveView
from sturdis.watch.delivery import Destination, Webhook
from sturdis.watch.dispatch import Deployment, Dispatcher
from sturdis.watch.gauges import Gauges, gauges_of
from sturdis.watch.history import Figures, History, Memory, figures_of, memory_of
from sturdis.watch.notices import Notice, urgency
from sturdis.watch.observer import Observer
from sturdis.watch.rounds import UNREACHABLE, Round
from sturdis.watch.state import State, StateFolder, default_folder

EVERY, EVERY_IF_BILLED = 60.0, 900.0
"""Seconds between rounds; some providers bill each command."""

EVENTS_KEPT = 100

SAME_LOSS_ROUNDS = 10
"""Rounds after an event within which the archiver's report of a loss counts as the same news."""

FULL_CHECK_PAUSE, FUTILE_CHECK_PAUSE = 30, 360
"""Fewest rounds after a check of all keys until the next, and the same if it ran out of time."""

ARCHIVE_SECONDS = 600
"""Age up to which the view of the archive is kept, unless there is news."""


@dataclass(frozen=True)
class Settings:
    """The options of `watch`."""

    every: float | None = None
    """Seconds between the starts of rounds; None: `EVERY`, or `EVERY_IF_BILLED`."""
    notify: Sequence[str] = field(default=(), repr=False)
    heartbeat: str | None = field(default=None, repr=False)
    state: Path | None = None
    """None: a folder for the target among the user's state."""
    archive: str | None = None
    """None: that of the running `up`, if it has one."""
    ignore: Sequence[str] = ()
    repeat: float = 4 * 3600.0
    """Seconds after which a critical finding is told again."""
    error_texts: bool = False
    name: str = ""
    """What the state and the JSON call the target; empty: its address."""
    deployment: Deployment = field(default_factory=Deployment)
    expect: Sequence[str] = ()
    """What is expected of queues, as `QUEUE:KEY=VALUE`, beside what the spec expects."""

    def heartbeat_hook(self) -> Webhook | None:
        """Return where the heartbeat goes; errors as for `destinations`."""
        return Webhook(self.heartbeat, "the heartbeat URL") if self.heartbeat else None

    def destinations(self) -> list[Destination]:
        """Return where messages go.

        Raises:
            UsageError: `usage`: a URL is invalid.
        """
        urls = enumerate(dict.fromkeys(self.notify), 1)
        return [Destination(url, f"notification URL {number}") for number, url in urls]


class View(Struct, frozen=True):
    """What is known after a round. It never changes, so any thread may read it."""

    target: str
    every: float
    at: float | None = None
    """The end of the round; None: the first has not ended."""
    findings: Sequence[Diagnosis] = ()
    """Those that were told and are not over, and those of this round; the worst first."""
    unconfirmed: frozenset[Diagnosis] = frozenset()
    """Those of `findings` that this round has not seen."""
    unseen: Sequence[str] = ()
    queues: Mapping[str, Figures] = {}
    """Empty while the server is out of reach."""
    counts: Mapping[str, Mapping[str, int]] = {}
    """The jobs of each queue by state."""
    snapshots: Sequence[QueueSnapshot] = ()
    memory: Memory | None = None
    archive: ArchiveView | None = None
    commands: int = 0
    """How many the round sent to the server."""
    told: Sequence[Notice] = ()
    """The news of the round."""
    is_delivered: bool = True
    coverage: Coverage | None = None
    """How much the search for queues has seen; None: there was none."""
    gauges: Gauges = Gauges()
    activity: Mapping[str, QueueActivity] = {}
    """What became of the jobs of each queue."""
    deployment: Deployment = Deployment()
    silenced_until: float | None = None
    is_heartbeat_lost: bool = False
    """Whether the heartbeat was called, and failed."""


class Watcher(AbstractContextManager["Watcher"]):
    """Watches one target. Other threads may read `view`, and call the readers of `history`.

    Args:
        target: As for `doctor`.
        spec: As for `doctor`.
        settings: The options.
        warn: Is told when a delivery or the state folder fails; the watch goes on.

    Raises:
        UsageError: An address or a URL is invalid.
        TargetError: `target.none`, `target.ambiguous`.
        DataError: The state folder is in use, of another target, or not writable.
        FormatError: `format.newer`.
    """

    def __init__(
        self,
        target: TargetRequest | ClusterRequest,
        spec: Spec | None,
        settings: Settings,
        warn: Callable[[str], None] = lambda _text: None,
    ) -> None:
        self._spec, self._settings, self._warn = spec, settings, warn
        destinations, heartbeat = settings.destinations(), settings.heartbeat_hook()
        self._target = pinned(target, spec)
        self._every = settings.every or (EVERY_IF_BILLED if self._target.is_billed else EVERY)
        self._rules = ignore.parse((*settings.ignore, *self._target.ignore))
        expected = expectations.parse((*self._target.expect, *settings.expect))
        name = settings.name or self._target.name
        with ExitStack() as stack:
            self.folder = stack.enter_context(StateFolder(settings.state or default_folder(name)))
            if (state := self.folder.load(name)) is None:
                warn(f"the state in {self.folder.path} was damaged; open findings are told again")
            self._state = state or State(name)
            self.history = History(self.folder.path / "history.db", self._every)
            observer = Observer(
                self.folder.path / "activity.json",
                self._every,
                expected,
                warn,
                stays_connected=not isinstance(target, ClusterRequest),
            )
            self._observer = stack.enter_context(observer)
            self.folder.save(self._state)
            self._close = stack.pop_all().close
        self._routine = Routine(error_texts=settings.error_texts, guide=observer)
        self._routine.checks_all_keys = self._state.checks_all_keys
        self._dispatcher = Dispatcher(
            destinations,
            heartbeat,
            settings.deployment,
            folder=self.folder,
            state=self._state,
            warn=warn,
        )
        self.view = View(name, self._every, deployment=settings.deployment)

    @property
    def _archive(self) -> Advice | None:
        store = self._settings.archive or self._target.archive
        return self._target.advice(_from_anywhere(store)) if store else None

    def __exit__(self, *_error: object) -> None:
        self._close()

    def run(self, stop: threading.Event, done: Callable[[View], None] = lambda _view: None) -> None:
        """Make rounds until `stop` is set, and call `done` after each; errors as for `round`."""
        while not stop.is_set():
            end = time.monotonic() + self._every
            done(self.round())
            # A call of a URL leaves its TLS context in a cycle; the command seldom collects.
            gc.collect(1)
            self._observer.wait(stop, end)

    def round(self) -> View:
        """Examine the target once, and deliver the news with whatever is still undelivered.

        Raises:
            SturdisError: In the first round, if the options or the spec are invalid.
        """
        sent, state = BoundedSocket.replies, self._state
        seen = self._examine()
        figures, memory = figures_of(seen, state.baseline), memory_of(seen)
        happened, notices = self._judge(seen)
        self._plan_full_check(seen)
        told = self._dispatcher.enqueue(notices, seen)
        try:
            self.history.record(seen.at, figures, memory, [*dict.fromkeys((*happened, *notices))])
        except OutputError as error:
            self._warn(f"{error.what}: {error.why}")
        is_delivered = self._dispatcher.deliver()
        shown = [one for one in state.findings.values() if one.is_open]
        shown.sort(key=lambda one: -urgency(one.finding))
        self.view = View(
            state.target,
            self._every,
            seen.at,
            findings=[one.finding for one in shown],
            unconfirmed=frozenset(one.finding for one in shown if not one.held),
            unseen=[one.reason for one in accept(seen.diagnoses, self._rules).unseen],
            queues=figures,
            counts={name: one.after.counts for name, one in seen.queues.items()},
            snapshots=[one.after for one in seen.queues.values()],
            memory=memory,
            archive=self._archive_view(seen.at, has_news=bool(notices)),
            commands=BoundedSocket.replies - sent,
            told=told,
            is_delivered=is_delivered,
            coverage=seen.diagnoses.coverage,
            gauges=gauges_of(seen),
            activity=seen.activity,
            deployment=self._settings.deployment,
            silenced_until=self._dispatcher.silenced_until,
        )
        if is_delivered and not self._dispatcher.beat():
            self.view = replace(self.view, is_heartbeat_lost=True)
        return self.view

    def _examine(self) -> Round:
        began, settings = time.time(), self._settings
        tracked = (entry for entry in self._state.findings.values() if entry.held or entry.told)
        is_survey = self._observer.begin_round(
            (entry.finding, bool(entry.told)) for entry in tracked
        )
        try:
            with self._routine.round(is_survey=is_survey) as masters:
                found = doctor(
                    self._target.request, self._spec, store=settings.archive, expect=settings.expect
                )
        except SturdisError as error:
            if self.view.at is None and isinstance(error, UsageError | SpecError | FormatError):
                raise
            unseen = Unseen("nothing could be checked without the server")
            finding = _unreachable(error, has_answered=bool(self._state.baseline.nodes))
            lost = Diagnoses(self._target.name, [finding], [unseen])
            return Round(began, time.time(), lost)
        self._target = self._target.with_user()
        return self._observer.judge(
            Round(began, time.time(), found, masters), self._target.commands
        )

    def _judge(self, seen: Round) -> tuple[list[Notice], list[Notice]]:
        """Advance the state by a round; return its events, and all that is to be told."""
        state = self._state
        emptied = events.emptied(state.baseline, seen)
        state.baseline, compared = events.compare(state.baseline, seen, self._target.commands)
        emptied.update(str(queue) for one in compared for queue in one.lost)
        compared = [one for one in compared if not self._is_accepted(one.finding)]
        found = [one.finding for one in compared]
        if self._archive:
            with in_advice(self._target.key_files):
                found = backup.with_undo(
                    compared, self._archive, self._target.key_files, seen.diagnoses.found
                )
        happened, notices = [], []
        for event, one in zip(found, compared, strict=True):
            notice = events.worth_telling(event, seen.at, state.events, one.jobs)
            happened.append(notice or Notice("event", seen.at, event))
            notices += [notice] if notice else []
        state.events = [*state.events, *notices][-EVENTS_KEPT:]
        has_told_flush = any(one.finding.id == events.FLUSHED for one in state.events)
        commands = self._target.commands
        missed = sight.compare(state.sight, seen, commands, has_store=bool(self._archive))
        state.sight = missed.sight
        current = [
            one
            for one in (*seen.diagnoses.found, *missed.findings, *self._dispatcher.findings())
            if not self._is_accepted(one) and not (one.id == "keys.flushed" and has_told_flush)
        ]
        state.findings, news = tracking.advance(
            {key: one for key, one in state.findings.items() if not self._is_accepted(one.finding)},
            replace(seen, lapsed=seen.lapsed | missed.lapsed),
            current,
            self._settings.repeat,
            emptied,
            commands=commands,
        )
        lately = SAME_LOSS_ROUNDS * max(self._every, seen.at - seen.began)
        news = [one for one in news if not events.is_known(one, state.events, lately)]
        return happened, notices + news

    def _plan_full_check(self, seen: Round) -> None:
        """Have the next round check all keys if a finding cannot end otherwise."""
        state = self._state
        state.full_check_in = max(0, state.full_check_in - 1)
        if state.checks_all_keys:
            state.full_check_in = FULL_CHECK_PAUSE if seen.has_all_keys else FUTILE_CHECK_PAUSE
        is_awaited = any(
            tracking.awaits_full_check(entry, seen) for entry in state.findings.values()
        )
        state.checks_all_keys = is_awaited and not state.full_check_in
        self._routine.checks_all_keys = state.checks_all_keys

    def _is_accepted(self, finding: Diagnosis) -> bool:
        return self._rules.accept(finding.ids, finding.queue, finding.prefix)

    def _archive_view(self, now: float, *, has_news: bool) -> ArchiveView | None:
        known = self.view.archive
        if not self._archive or (known and not has_news and now - known.at < ARCHIVE_SECONDS):
            return known
        return backup.view(self._archive, self._target.key_files, now)


@dataclass(frozen=True)
class Target:
    """A server as `watch` knows it."""

    request: TargetRequest | ClusterRequest
    name: str
    commands: Commands
    ignore: Sequence[str]
    """What its spec accepts."""
    archive: str = ""
    key_files: Sequence[str] = ()
    """Both are those of its `up`."""
    is_billed: bool = False
    unconfirmed: ResolvedTarget | None = None
    """Set until a login has shown whether the word before the @ is a user or a password."""
    expect: Sequence[str] = ()
    """What its spec expects."""

    def with_user(self) -> "Target":
        """Return the target with its user in the commands; unchanged if the login fails."""
        if self.unconfirmed:
            with suppress(SturdisError):
                commands = enter(self.unconfirmed).commands
                return replace_fields(self, commands=commands, unconfirmed=None)
        return self

    def advice(self, store: str) -> Advice:
        """Return the commands for its archive."""
        return Advice.with_commands(store, self.commands, self.name)


def pinned(request: TargetRequest | ClusterRequest, spec: Spec | None) -> Target:
    """Return a target that means the same server in every round, also after its `up` has ended."""
    if isinstance(request, ClusterRequest):
        from sturdis.kubernetes.api import connect
        from sturdis.spec.load import load_spec

        with connect(request, spec or load_spec()) as (cluster, wanted):
            name = f"{wanted.name} in namespace {wanted.namespace} of {cluster.name}"
            return Target(request, name, cluster.commands, wanted.ignore, expect=wanted.expect)
    found = locate(request, reads_only=True)
    up = found.running
    if found.origin == FROM_UP and not (up and up.at.sentinels):
        request = replace_fields(request, address=str(found.address))
    spec = spec or (up.spec if up else Spec())
    archive, key_files = (up.archive, up.key_files) if up else ("", ())
    name, is_billed = str(found.address), providers.bills_commands(found.address)
    unconfirmed = found if found.address.lone_user else None
    return Target(
        request,
        name,
        found.commands,
        spec.ignore,
        archive,
        key_files,
        is_billed,
        unconfirmed,
        expect=spec.expect,
    )


def _from_anywhere(store: str) -> str:
    """Return the address of a store for a command that is typed in another folder."""
    return store if "://" in store else str(Path(store).expanduser().absolute())


def _unreachable(error: SturdisError, *, has_answered: bool) -> Diagnosis:
    do = error.do
    if has_answered and f"`{sturdis()} up` starts" in do:  # a new, empty server would be no cure
        do = (
            "it has answered at this address before: see whether it runs and can be reached. If it "
            "has stopped, its log says why; start it again with the same data"
        )
    return Diagnosis(
        UNREACHABLE,
        Severity.CRITICAL,
        "the server cannot be examined",
        without_passwords(f"{error.what}: {error.why}"),
        "If its clients cannot use it either, no job is added or processed.",
        without_passwords(do, keep_users=True),
    )


def send_test(settings: Settings, target: str) -> dict[str, str]:
    """Send one message to each destination, and one heartbeat; return why each failed, or nothing.

    Raises:
        UsageError: `usage`: a URL is invalid.
    """
    finding = Diagnosis(
        "test",
        Severity.MINOR,
        "messages of sturdis watch arrive here",
        "somebody ran sturdis watch --test",
        "This is only a test. The server was not examined.",
        "nothing",
    )
    message = settings.deployment.message(target, [Notice("test", time.time(), finding)])
    destinations, heartbeat = settings.destinations(), settings.heartbeat_hook()
    failures = {destination.name: destination.send(message) for destination in destinations}
    return failures | ({"heartbeat": heartbeat.beat()} if heartbeat else {})
