"""Delivers notifications through a persistent outbox, and sends the heartbeat.

A notice reports an event or a new, ongoing or resolved finding. A silence is a period during which
the user has suspended notifications.
"""

import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from threading import Event

from msgspec import Struct

from sturdis.access.deadline import start_call
from sturdis.access.local import clock
from sturdis.errors import OutputError
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.notices import Notice, fingerprint, is_problem
from sturdis.health.watch.notify import incidents, legacy, silence
from sturdis.health.watch.notify.calls import DEADLINE_SECONDS
from sturdis.health.watch.notify.delivery import AlertDestination, Webhook
from sturdis.health.watch.notify.message import AlertMessage
from sturdis.health.watch.notify.sender import BatchSender, NoticeBatch
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.state import StateFolder, WatchState
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.logs import Logger
from sturdis.text.units import pluralize

logger = Logger(__name__)

MAX_UNDELIVERED = 5_000
"""Maximum notices queued for one destination, or during a silence. The oldest are dropped."""

WARMUP_CHECKS = 5
"""The number of full checks before a new watcher resolves unconfirmed pager incidents."""

MAX_RESOLVES_PER_ROUND = 60
"""Maximum number of incidents to resolve per check, to stay well within pager rate limits."""

MAX_WAIT_SECONDS = 2 * DEADLINE_SECONDS
"""How long a check waits for a series of messages. The rest are sent in the background."""

EXIT_GRACE_SECONDS = 1.0
"""How long a stopping watcher waits for a response, so that a restart repeats no message."""


class DeploymentLabels(Struct, frozen=True):
    """Optional display name and links for the monitored server, shown in messages."""

    name: str = ""
    page: str = ""
    """The external URL of the dashboard."""
    board: str = ""
    """The URL of the team's bull-board."""
    command_hint: str = ""
    """Says where to run the commands in an alert."""

    def build_message(self, target: str, notices: Sequence[Notice]) -> AlertMessage:
        """Build a message from notices, adding this deployment's name and link."""
        return AlertMessage(target, notices, self.name, self.page, self.command_hint)


class Dispatcher:
    """Delivers notices, and persists undelivered ones for a later retry.

    Each destination is served by its own thread, but only the caller's thread changes the state.

    Args:
        destinations: The destinations to send messages to.
        heartbeat: Pinged after each check if all notices have been delivered.
        deployment: The name and links to show in messages.
        folder: The state directory.
        state: The watcher state, which is modified in place.
        warn: Called with a warning when delivery or saving fails.
        is_copy: Returns whether another deployment has the same address and settings.
    """

    def __init__(
        self,
        destinations: Sequence[AlertDestination],
        heartbeat: Webhook | None,
        deployment: DeploymentLabels,
        *,
        folder: StateFolder,
        state: WatchState,
        warn: Callable[[str], None],
        is_copy: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_copy = is_copy
        self._destinations = destinations
        self._heartbeat = heartbeat
        self._deployment = deployment
        self._folder = folder
        self._state = state
        self._warn = warn
        self._senders: dict[str, BatchSender] = {}
        """The latest sender for each destination key."""
        self._has_unsaved_progress = False
        """Lets `close` repeat a save that a signal has interrupted."""
        self.silenced_until: float | None = None
        paged_ids = {
            tracked.finding.id
            for tracked in state.findings.values()
            if tracked.notified_urgency in incidents.PROBLEM_URGENCY_LEVELS
        }
        state.incidents = {
            pager.key: state.incidents.get(
                pager.key, legacy.build_incident_keys(state.target, paged_ids)
            )
            for pager in destinations
            if pager.is_pager
        }

    def findings(self) -> list[Diagnosis]:
        """Return a finding if the last heartbeat failed."""
        finding = Diagnosis.create(
            id="watch.heartbeat",
            severity=Severity.SERIOUS,
            title="heartbeat pings are failing",
            summary=self._state.heartbeat_failure,
            impact="If the watcher stops, you may not be notified.",
            steps=make_step(
                "check the heartbeat URL, then test it", DEFAULT_COMMANDS.sturdis("watch", "--test")
            ),
        )
        return [finding] if self._heartbeat and self._state.heartbeat_failure else []

    def enqueue(
        self,
        notices: Sequence[Notice],
        round_: CheckRound,
        add_details: Callable[[Notice], Notice] = lambda notice: notice,
    ) -> Sequence[Notice]:
        """Queue notices, save the state, and return the notices that are not silenced.

        `add_details` is applied here, because the end of a silence creates further notices.
        """
        state = self._state
        self.silenced_until = silence.read_silence_end(self._folder.path, round_.at)
        if self.silenced_until:
            logger.debug("notifications held back by a silence: %d", len(notices))
            state.withheld = [*(state.withheld or ()), *notices][-MAX_UNDELIVERED:]
            notices = ()
        elif state.withheld is not None:
            events = [notice for notice in notices if notice.kind == "event"]
            others = [notice for notice in notices if notice.kind != "event"]
            notices = events + silence.build_catch_up_notices(
                state.withheld + others, state.findings, round_.at
            )
            state.withheld = None
        notices = [add_details(notice) for notice in notices]
        keys = [destination.key for destination in self._destinations]
        backlog = []
        if state.outbox and keys - state.outbox.keys():
            backlog = [add_details(notice) for notice in self._build_backlog(notices, round_.at)]
        state.outbox = {
            key: [*state.outbox.get(key, backlog), *notices][-MAX_UNDELIVERED:] for key in keys
        }
        # Without the stored state, the incidents may belong to another running deployment.
        if round_.has_all_queues and state.settled_rounds < WARMUP_CHECKS and not state.is_partial:
            state.settled_rounds += 1
            if state.settled_rounds == WARMUP_CHECKS:
                self._adopt_incidents(round_.queues)
        self._save()
        return notices

    def _build_backlog(self, new_notices: Sequence[Notice], at: float) -> list[Notice]:
        """Return what a new destination has missed: open alerts, and removed URLs' notices."""
        state = self._state
        keys = {destination.key for destination in self._destinations}
        orphaned = (
            notice for key in state.outbox if key not in keys for notice in state.outbox[key]
        )
        backlog = sorted(dict.fromkeys(orphaned), key=lambda notice: notice.at)
        upcoming = [*backlog, *new_notices]
        if state.withheld is not None:
            upcoming += silence.build_catch_up_notices(state.withheld, state.findings, at)
        covered = {notice.key for notice in upcoming if notice.kind not in ("digest", "resolved")}
        return backlog + [
            Notice(
                "problem" if is_problem(alert.finding) else "risk", at, alert.finding, incident=key
            )
            for key, alert in state.findings.items()
            if alert.notified_urgency and key not in covered
        ]

    def _adopt_incidents(self, queues: Collection[str]) -> None:
        """Assume that every possible incident is open, so that stale ones get resolved.

        An earlier watcher may have opened them and then lost its state.
        """
        for open_incidents in self._state.incidents.values():
            for incident in incidents.list_possible_incidents(queues):
                open_incidents.setdefault(incident, self._get_dedup_key(incident))

    def _get_dedup_key(self, incident: str) -> str:
        """Return an incident's deduplication key, which all watchers of a server share."""
        suffix = " copy" if self._is_copy() else ""
        return fingerprint(f"{self._state.target} {self._deployment.name} {incident}{suffix}")

    def deliver(self, stop: Event | None = None) -> bool:
        """Send each destination its queued notices, and return whether all succeeded.

        A destination that is stuck is not waited for, and none is once `stop` is set.
        """
        if self.silenced_until:
            self._cancel_senders()
            return True
        # Find the idle destinations first, so that all their progress is recorded before resending.
        busy = {key for key, sender in self._senders.items() if sender.is_alive()}
        self._record_progress()
        idle = [destination for destination in self._destinations if destination.key not in busy]
        started = [sender for sender in map(self._start_sender, idle) if sender]
        self._wait_for_senders(started, MAX_WAIT_SECONDS, stop)
        if stop and stop.is_set():
            return not any(self._state.outbox.values())
        is_delivered = True
        for key, sender in self._senders.items():
            if sender.failure or self._state.outbox[key]:
                is_delivered = False
            if failure := sender.failure:
                name = sender.destination.name
                logger.debug("%s failed, retrying at the next check", name)
                self._warn(f"{name} failed, and is retried at the next check: {failure}")
        return is_delivered

    def close(self) -> None:
        """Stop sending, and record what has been delivered since the last check."""
        self._wait_for_senders(self._senders.values(), EXIT_GRACE_SECONDS)
        self._cancel_senders()

    def send_heartbeat(self, stop: Event | None = None) -> bool:
        """Send the heartbeat if one is configured. Return False on failure."""
        failure = ""
        if heartbeat := self._heartbeat:
            if time.monotonic() < heartbeat.next_beat:
                return not self._state.heartbeat_failure
            ping = start_call(heartbeat.send_heartbeat)
            clock.wait_for(lambda: ping.done() or bool(stop and stop.is_set()), MAX_WAIT_SECONDS)
            if not ping.done():
                return not self._state.heartbeat_failure
            failure = ping.result()
            # The monitor has just recorded other pings, such as those from before a restart.
            if heartbeat.is_rate_limited:
                failure = ""
        if failure:
            self._warn(f"the heartbeat failed: {failure}")
        if failure != self._state.heartbeat_failure:
            self._state.heartbeat_failure = failure
            self._save()
        return not failure

    def _start_sender(self, destination: AlertDestination) -> BatchSender | None:
        previous = self._senders.pop(destination.key, None)
        if destination.is_pager:
            batches = self._plan_incidents(destination.key)
        else:
            notices = self._state.outbox[destination.key]
            batches = [NoticeBatch(tuple(notices))] if notices else []
        if not batches:
            return None
        build_message = partial(self._deployment.build_message, self._state.target)
        rejected_types = previous.rejected_types if previous else {}
        sender = BatchSender(destination, batches, build_message, rejected_types)
        self._senders[destination.key] = sender
        sender.start()
        return sender

    def _plan_incidents(self, key: str) -> list[NoticeBatch]:
        """Return a pager's incidents to trigger, followed by those that have ended."""
        state = self._state
        by_incident: dict[str, list[Notice]] = {}
        for notice in state.outbox[key]:
            by_incident.setdefault(incidents.get_incident_name(notice), []).append(notice)
        if by_incident.pop("", None):
            state.outbox[key] = [*filter(incidents.get_incident_name, state.outbox[key])]
            self._save()
        opened = dict(state.incidents[key])
        if self._is_copy():  # it must not resolve the incidents in production's stored state
            opened = {
                name: value for name, value in opened.items() if value == self._get_dedup_key(name)
            }
        triggers = []
        for incident, notices in by_incident.items():
            dedup_key = opened.get(incident) or self._get_dedup_key(incident)
            is_event = notices[0].kind == "event"  # which only a person can resolve
            triggers.append(NoticeBatch(notices, "" if is_event else incident, dedup_key))
        opened |= {batch.incident: batch.dedup_key for batch in triggers if batch.incident}
        active = incidents.get_active_incidents(state.findings.values())
        ended = [NoticeBatch((), name, opened[name]) for name in opened if name not in active]
        return triggers + ended[:MAX_RESOLVES_PER_ROUND]

    def _wait_for_senders(
        self, senders: Collection[BatchSender], seconds: float, stop: Event | None = None
    ) -> None:
        def poll() -> bool:
            is_over = all(sender.is_overdue or not sender.is_alive() for sender in senders)
            self._record_progress()
            return is_over or bool(stop and stop.is_set())

        clock.wait_for(poll, seconds)

    def _cancel_senders(self) -> None:
        for sender in self._senders.values():
            sender.is_cancelled = True
        self._record_progress()

    def _record_progress(self) -> None:
        for sender in self._senders.values():
            while not sender.completed.empty():
                self._has_unsaved_progress = True
                self._record_batch(sender.destination, sender.completed.get())
        if self._has_unsaved_progress:
            self._save()
            self._has_unsaved_progress = False

    def _record_batch(self, destination: AlertDestination, batch: NoticeBatch) -> None:
        state = self._state
        key = destination.key
        if not batch.notices:
            state.incidents[key].pop(batch.incident, None)
            return
        delivered = set(batch.notices)
        state.outbox[key] = [notice for notice in state.outbox[key] if notice not in delivered]
        if batch.incident:
            state.incidents[key][batch.incident] = batch.dedup_key
        if batch.is_discarded:
            count = pluralize(len(delivered), "notification")
            self._warn(f"discarded {count} that {destination.name} rejects even when shortened")
        else:
            logger.debug("%s: delivered, notices=%d", destination.name, len(delivered))

    def _save(self) -> None:
        try:
            self._folder.save(self._state)
        except OutputError as error:  # keep notifying even if the disk is full
            self._warn(f"{error.what}: {error.why}")
