"""Delivers notifications through a persistent outbox, and sends the heartbeat.

A notice reports an event or a new, ongoing or resolved finding. A silence is a period during which
the user has suspended notifications.
"""

import threading
import time
from collections.abc import Callable, Collection, Sequence

from msgspec import Struct

from sturdis.errors import OutputError
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.notices import Notice, fingerprint
from sturdis.health.watch.notify import incidents, silence
from sturdis.health.watch.notify.delivery import AlertDestination, Webhook
from sturdis.health.watch.notify.message import AlertMessage
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.state import StateFolder, WatchState
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.invocation import sturdis
from sturdis.text.logs import Logger

logger = Logger(__name__)

MAX_UNDELIVERED = 5_000
"""Maximum notices queued for one destination, or during a silence. The oldest are dropped."""

WARMUP_CHECKS = 5
"""The number of full checks before a new watcher resolves unconfirmed pager incidents."""

MAX_RESOLVES_PER_ROUND = 60
"""Maximum number of incidents to resolve per check, to stay well within pager rate limits."""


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

    Args:
        destinations: The destinations to send messages to.
        heartbeat: Pinged after each check if all notices have been delivered.
        deployment: The name and links to show in messages.
        folder: The state directory.
        state: The watcher state, which is modified in place.
        warn: Called with a warning when delivery or saving fails.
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
    ) -> None:
        self._destinations = destinations
        self._heartbeat = heartbeat
        self._deployment = deployment
        self._folder = folder
        self._state = state
        self._warn = warn
        self._save_lock = threading.Lock()
        self.silenced_until: float | None = None
        legacy_incidents = incidents.get_legacy_incident_keys(state.target, state.findings.values())
        state.incidents = {
            pager.key: state.incidents.get(pager.key, dict(legacy_incidents))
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
            steps=make_step("check the heartbeat URL, then test it", f"{sturdis()} watch --test"),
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
        keys = (destination.key for destination in self._destinations)
        state.outbox = {
            key: [*state.outbox.get(key, ()), *notices][-MAX_UNDELIVERED:] for key in keys
        }
        if round_.has_all_queues and state.settled_rounds < WARMUP_CHECKS:
            state.settled_rounds += 1
            if state.settled_rounds == WARMUP_CHECKS:
                self._adopt_incidents(round_.queues)
        self._save()
        return notices

    def _adopt_incidents(self, queues: Collection[str]) -> None:
        """Assume that every possible incident is open, so that stale ones get resolved.

        An earlier watcher may have opened them and then lost its state.
        """
        for open_incidents in self._state.incidents.values():
            for incident in incidents.list_possible_incidents(queues):
                open_incidents.setdefault(incident, self._get_dedup_key(incident))

    def _get_dedup_key(self, incident: str) -> str:
        """Return an incident's deduplication key, which all watchers of a server share."""
        return fingerprint(f"{self._state.target} {self._deployment.name} {incident}")

    def deliver(self) -> bool:
        """Send each destination its queued notices, and return whether all succeeded."""
        destinations = () if self.silenced_until else self._destinations
        delivered = []

        def deliver_to(destination: AlertDestination, finished: threading.Event) -> None:
            try:
                if self._deliver_to(destination):
                    delivered.append(destination)
            finally:
                finished.set()

        pending = []
        try:
            for destination in destinations:
                finished = threading.Event()
                # Unlike an executor's thread, this is abandoned at exit if the caller is a daemon.
                threading.Thread(target=deliver_to, args=(destination, finished)).start()
                pending.append(finished)
            for finished in pending:
                finished.wait()
        except KeyboardInterrupt:
            for finished in pending:  # a message that was sent must be recorded as sent
                finished.wait()
            raise
        return len(delivered) == len(destinations)

    def send_heartbeat(self) -> bool:
        """Send the heartbeat if one is configured. Return False on failure."""
        failure = ""
        if heartbeat := self._heartbeat:
            if time.monotonic() < heartbeat.next_beat:
                return not self._state.heartbeat_failure
            failure = heartbeat.send_heartbeat()
            # The monitor has just recorded other pings, such as those from before a restart.
            if heartbeat.is_rate_limited:
                failure = ""
        if failure:
            self._warn(f"the heartbeat failed: {failure}")
        if failure != self._state.heartbeat_failure:
            self._state.heartbeat_failure = failure
            self._save()
        return not failure

    def _deliver_to(self, destination: AlertDestination) -> bool:
        failure = (
            self._sync_pager_incidents(destination)
            if destination.is_pager
            else self._send(destination)
        )
        if failure:
            logger.debug("%s failed, retrying at the next check", destination.name)
            with self._save_lock:
                self._warn(
                    f"{destination.name} failed, and is retried at the next check: {failure}"
                )
        return not failure

    def _send(self, destination: AlertDestination) -> str:
        state = self._state
        if not (notices := state.outbox[destination.key]):
            return ""
        if not (failure := destination.send(self._deployment.build_message(state.target, notices))):
            logger.debug("%s: delivered, notices=%d", destination.name, len(notices))
            state.outbox[destination.key] = []
            self._save()
        return failure

    def _sync_pager_incidents(self, pager: AlertDestination) -> str:
        """Trigger pager incidents for queued notices, and resolve those that have ended."""
        state = self._state
        open_incidents = dict(state.incidents[pager.key])
        failure = ""
        by_incident: dict[str, list[Notice]] = {}
        for notice in state.outbox[pager.key]:
            by_incident.setdefault(incidents.get_incident_name(notice), []).append(notice)
        by_incident.pop("", None)
        for incident, notices in list(by_incident.items()):
            key = open_incidents.get(incident) or self._get_dedup_key(incident)
            if failure := pager.send(self._deployment.build_message(state.target, notices), key):
                break
            logger.debug("%s: delivered, notices=%d", pager.name, len(notices))
            del by_incident[incident]
            if notices[0].kind != "event":
                open_incidents[incident] = key
        still_open = incidents.get_active_incidents(state.findings.values())
        ended = (
            []
            if failure
            else [incident for incident in open_incidents if incident not in still_open]
        )
        for incident in ended[:MAX_RESOLVES_PER_ROUND]:
            if failure := pager.resolve(open_incidents[incident]):
                break
            del open_incidents[incident]
        unsent = [notice for notices in by_incident.values() for notice in notices]
        if (unsent, open_incidents) != (state.outbox[pager.key], state.incidents[pager.key]):
            state.outbox[pager.key] = unsent
            state.incidents[pager.key] = open_incidents
            self._save()
        return failure

    def _save(self) -> None:
        with self._save_lock:
            try:
                self._folder.save(self._state)
            except OutputError as error:  # keep notifying even if the disk is full
                self._warn(f"{error.what}: {error.why}")
