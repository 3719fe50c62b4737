"""Implements `sturdis watch`, which checks a server periodically and reports changes."""

import gc
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.redis.bounded import BoundedSocket
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.stores import fail_fast
from sturdis.data.archive.stores.keys import suggest_key_options
from sturdis.errors import (
    AccessError,
    FormatError,
    OutputError,
    SpecError,
    SturdisError,
    UsageError,
)
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis, apply_ignore_rules
from sturdis.health.doctor.observe.routine import DoctorSession
from sturdis.health.doctor.run import doctor
from sturdis.health.watch import digest
from sturdis.health.watch.alerting import (
    auto_restores,
    backed_up_losses,
    counters,
    events,
    ids,
    loss_endings,
    outages,
    protection,
    safety_net,
    sampling,
    tracking,
    visibility,
)
from sturdis.health.watch.history import (
    HISTORY_FILENAME,
    HistoryDatabase,
    RoundMetrics,
    compute_queue_metrics,
    get_memory_reading,
)
from sturdis.health.watch.notices import (
    Notice,
    add_details_command,
    get_urgency,
    is_problem,
    should_alert,
)
from sturdis.health.watch.notify.dispatch import Dispatcher
from sturdis.health.watch.observe import backup, flushes
from sturdis.health.watch.observe.backup import ArchiveView
from sturdis.health.watch.observe.gauges import extract_gauges
from sturdis.health.watch.observe.observer import QueueObserver
from sturdis.health.watch.remote.identity import read_info
from sturdis.health.watch.remote.sync import RemoteState
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.settings import WatchSettings
from sturdis.health.watch.state import StateFolder, WatchState, default_state_dir
from sturdis.health.watch.target import resolve_watch_target
from sturdis.health.watch.view import WatchView
from sturdis.model import ignore
from sturdis.model.bullmq import expectations
from sturdis.model.facts import Unavailable
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, TargetRequest
from sturdis.text.logs import Logger

logger = Logger(__name__)

# Default check intervals in seconds, for regular servers and for providers that bill per command.
DEFAULT_INTERVAL_SECONDS = 60.0
METERED_INTERVAL_SECONDS = 900.0

MAX_STORED_EVENTS = 100

LOSS_DEDUP_CHECKS = 10
"""Suppress the backup process's duplicate report of a data loss for this many checks."""

# Minimum rounds before the next full key scan, after a completed scan and after a timeout.
FULL_SCAN_COOLDOWN_ROUNDS = 30
TIMEOUT_COOLDOWN_ROUNDS = 360

ARCHIVE_CACHE_SECONDS = 600
"""How long to cache the backup summary. Any new notice invalidates the cache."""


class CheckCancelledError(Exception):
    """The check was discarded, because another instance may be sending the alerts by now."""


class Watcher(AbstractContextManager["Watcher"]):
    """Monitors one server. Other threads may safely read `view` and `history`.

    Args:
        target: An address or a Kubernetes deployment. Defaults to the local server.
        spec: The expected configuration, as passed to `doctor`.
        settings: The `watch` options.
        warn: Called with a warning when delivery or saving fails. Monitoring continues.
        remote: Mirrors the state to a backup location. Use `WatchService` for that.

    Raises:
        UsageError: An address or URL is invalid.
        TargetError: The target is missing (`target.none`) or ambiguous
            (`target.ambiguous`).
        DataError: The state directory is in use, belongs to another target, or is not
            writable.
        FormatError: The saved state uses a newer format (`format.newer`).
    """

    def __init__(
        self,
        target: TargetRequest | ClusterRequest,
        spec: Spec | None,
        settings: WatchSettings,
        warn: Callable[[str], None] = lambda _text: None,
        remote: RemoteState | None = None,
    ) -> None:
        self.remote = remote
        self._spec = spec
        self._settings = settings
        self._warn = warn
        destinations = settings.shared_destinations
        heartbeat = settings.shared_heartbeat
        self._target = resolve_watch_target(target, spec)
        self._interval = settings.every or (
            METERED_INTERVAL_SECONDS if self._target.is_billed else DEFAULT_INTERVAL_SECONDS
        )
        self._ignore_rules = ignore.parse((*settings.ignore, *self._target.spec.ignore))
        self._queue_rules = expectations.parse((*self._target.spec.expect, *settings.expect))
        self._config_findings = ids.diagnose_invalid_rules(
            settings.spec_error, *self._queue_rules.check_unknown_keys()
        )
        name = settings.name or self._target.name
        with ExitStack() as stack:
            self.folder = stack.enter_context(
                StateFolder(settings.state or default_state_dir(name))
            )
            if remote:
                remote.install(self.folder)
            if (state := self.folder.load(name)) is None:
                warn(f"the state in {self.folder.path} was damaged; open alerts are sent again")
            self._state = state or WatchState(name)
            self._state.is_partial &= remote is not None
            self.history = HistoryDatabase(self.folder.path / HISTORY_FILENAME, self._interval)
            is_direct = not isinstance(target, ClusterRequest)
            observer = QueueObserver(
                self.folder.path, self._interval, self._queue_rules, warn, stays_connected=is_direct
            )
            self._observer = stack.enter_context(observer)
            self.folder.save(self._state)
            self._close = stack.pop_all().close
        self._routine = DoctorSession(error_texts=settings.error_texts, guide=observer)
        deployment = settings.deployment
        self._dispatcher = Dispatcher(
            destinations,
            heartbeat,
            deployment,
            folder=self.folder,
            state=self._state,
            warn=warn,
            is_copy=lambda: bool(settings.backup_process and settings.backup_process.refusal),
        )
        self._doctor_problems: list[Diagnosis] = []
        """The problems that `doctor` found, before the alert rules are applied."""
        self._stop: threading.Event | None = None
        """Only set while checks run in a loop."""
        self._has_logged_in = False
        self._backup_fault_since: float | None = None
        self._is_state_in_backup = bool(
            remote and settings.archive and remote.storage.is_at(settings.archive)
        )
        self.view = WatchView(name, self._interval, deployment=deployment)

    @property
    def _refusal(self) -> protection.ProcessFailure | None:
        """Set if the backup is another deployment's, whose jobs must not be offered here."""
        process = self._settings.backup_process
        return process.refusal if process else None

    @property
    def _backup_advice(self) -> BackupCommandBuilder | None:
        if self._refusal:
            return None
        store = self._settings.archive or self._target.archive
        if store and "://" not in store:  # suggested commands must work from any folder
            store = str(Path(store).expanduser().absolute())
        return self._target.build_advice(store) if store else None

    @property
    def _backup_outage(self) -> str:
        """Why the backup is known to be unreachable. Each request could then block for a minute."""
        return self.remote.storage.outage if self.remote and self._is_state_in_backup else ""

    def __exit__(self, *_error: object) -> None:
        try:
            self._dispatcher.close()
        finally:
            self._close()

    def run(
        self, stop: threading.Event, on_check: Callable[[WatchView], None] = lambda _view: None
    ) -> None:
        """Run checks until `stop` is set, calling `on_check` after each.

        Raises the same errors as a single check.
        """
        self._stop = stop
        while not stop.is_set():
            end = time.monotonic() + self._interval
            on_check(self.run_check())
            if self._state.awaiting_restore:
                end = min(end, time.monotonic() + auto_restores.RECHECK_SECONDS)
            # Each HTTPS request leaves its TLS context in a reference cycle, and the CLI runs the
            # garbage collector rarely.
            gc.collect(1)
            self._observer.wait(stop, end)

    @fail_fast.give_up_after_first_timeout()
    def run_check(self) -> WatchView:
        """Run a single check and deliver all new and pending notices.

        Raises:
            SturdisError: The options or configuration are invalid (first check only).
            CheckCancelledError: Only if the state is in a backup location.
        """
        replies_before = BoundedSocket.replies
        state = self._state
        round_ = self._examine()
        queue_stats = compute_queue_metrics(round_, state.baseline)
        memory = get_memory_reading(round_)
        all_events, notices = self._evaluate_round(round_)
        notices += self._update_digest(round_, queue_stats)
        if self._stop:
            gaps = outages.diagnose_unchecked_period(state.saved_at, round_.began, self._interval)
            all_events += (Notice("event", round_.at, gap) for gap in gaps)
        state.saved_at = round_.at
        self._plan_full_check(round_)
        queued = self._dispatcher.enqueue(
            self._prepare_message([*notices, *self._confirm_setup(round_)], round_),
            round_,
            self._add_details,
        )
        try:
            self.history.record(
                round_.at, queue_stats, memory, [*dict.fromkeys(all_events + notices)]
            )
        except OutputError as error:
            self._warn(f"{error.what}: {error.why}")
        is_delivered = self._dispatcher.deliver(self._stop)
        tracked = [entry for entry in state.findings.values() if entry.is_open]
        tracked.sort(key=lambda entry: -get_urgency(entry.finding))
        commands = BoundedSocket.replies - replies_before
        self.view = WatchView(
            state.target,
            self._interval,
            round_.at,
            findings=[entry.finding for entry in tracked],
            unconfirmed=frozenset(old.finding for old in tracked if not old.consecutive_rounds),
            ended={old.finding: old.ended_at for old in tracked if old.ended_at},
            unseen=[
                unavailable.reason
                for unavailable in apply_ignore_rules(round_.diagnoses, self._ignore_rules).unseen
            ],
            queues=queue_stats,
            counts={name: queue.after.counts for name, queue in round_.queues.items()},
            snapshots=[queue.after for queue in round_.queues.values()],
            memory=memory,
            archive=self._get_archive_view(round_, has_news=bool(notices)),
            commands=commands,
            notices=queued,
            is_delivered=is_delivered,
            coverage=round_.diagnoses.coverage,
            gauges=extract_gauges(round_),
            activity=round_.activity,
            deployment=self._settings.deployment,
            silenced_until=self._dispatcher.silenced_until,
            unusual=self._get_digest_findings(),
            unalerted=self._find_unalerted(
                round_, [entry.finding for entry in tracked if not entry.ended_at]
            ),
            evidence_times=self._date_evidence(tracked, round_.at),
            expected_commands=self._estimate_command_count(round_, commands),
        )
        is_protected = not self._settings.backup_process or protection.is_backup_healthy(tracked)
        if is_delivered and is_protected and not self._dispatcher.send_heartbeat(self._stop):
            self.view = replace(self.view, is_heartbeat_lost=True)
        return self.view

    def _examine(self) -> CheckRound:
        started_at = time.time()
        settings = self._settings
        is_full_scan = self._observer.start_round(self._state.findings.values())
        self._routine.checks_all_keys = self._state.checks_all_keys
        self._routine.backup_outage = self._backup_outage
        if self._stop and not (self._has_logged_in or self._has_alert("clients.denied")):
            self._routine.logged_in_at = started_at
        try:
            with self._routine.collect_samples(is_survey=is_full_scan) as masters:
                diagnoses = doctor(
                    self._target.request,
                    self._spec,
                    store=None if self._refusal else settings.archive,
                    expect=settings.expect,
                    routine=self._routine,
                )
        except SturdisError as error:
            if self.view.at is None and isinstance(error, UsageError | SpecError | FormatError):
                raise
            self._require_turn()
            self._has_logged_in &= not isinstance(error, AccessError)
            unavailable = Unavailable("nothing could be checked without the server")
            finding = outages.diagnose_unreachable(
                error, has_answered=bool(self._state.baseline.nodes)
            )
            return CheckRound(
                started_at, time.time(), Diagnoses(self._target.name, [finding], [unavailable])
            )
        self._require_turn()
        self._has_logged_in = True
        self._target = self._target.resolve_username()
        round_ = counters.expire_counter_findings(
            CheckRound(started_at, time.time(), diagnoses, masters), self._state.rises
        )
        round_ = self._observer.evaluate(round_, self._target.commands, self._is_ignored)
        self._doctor_problems = safety_net.collect_problems(
            round_, self._doctor_problems, diagnoses.found
        )
        return round_

    def _require_turn(self) -> None:
        if self.remote and (not self.remote.may_act() or (self._stop and self._stop.is_set())):
            raise CheckCancelledError

    def _add_own_failures(self, findings: Sequence[Diagnosis]) -> list[Diagnosis]:
        """Add the failures of the heartbeat, the backup process and the stored state."""
        own_findings = [*self._dispatcher.findings(), *self._config_findings]
        if refusal := self._refusal:
            return [*findings, protection.diagnose_refusal(refusal), *own_findings]
        process = self._settings.backup_process
        if process and (advice := self._backup_advice):
            status_command = advice.build_archive_command("status")
            findings = protection.explain_unreadable_backup(findings, status_command)
        if process:
            findings = [*map(protection.explain_denied_login, findings)]
        if process and (failure := process.failure):
            findings = protection.add_process_failure(findings, failure)
        is_explained = self._is_state_in_backup and any(
            finding.faults or finding.id in protection.UNKNOWN_BACKUP_IDS for finding in findings
        )
        if self.remote and (reason := self.remote.failure) and not is_explained:
            own_findings.append(protection.diagnose_unsaved_state(reason))
        return [*findings, *own_findings]

    def _wait_for_backup_process(self, findings: Sequence[Diagnosis], now: float) -> None:
        process = self._settings.backup_process
        if not any(finding.faults for finding in findings):
            self._backup_fault_since = None
        elif process:
            self._backup_fault_since = self._backup_fault_since or now
            self._state.findings = protection.postpone_backup_faults(
                self._state.findings, self._backup_fault_since, now
            )

    def _confirm_setup(self, round_: CheckRound) -> list[Notice]:
        """Return the notice that a new backup has passed its restore test, once."""
        state = self._state
        process = self._settings.backup_process
        advice = self._backup_advice
        if not (process and advice) or state.is_partial or state.confirmed_backup == advice.store:
            return []
        if not protection.is_backup_healthy(state.findings.values()):
            return []
        overview = round_.diagnoses.backup
        if not (overview and overview.restore_test) or overview.restore_test.differences:
            return []
        state.confirmed_backup = advice.store
        notice = protection.build_ready_notice(
            round_, state.findings.values(), process.settings_summary
        )
        return [] if self._is_ignored(notice.finding) else [notice]

    def _evaluate_round(self, round_: CheckRound) -> tuple[list[Notice], list[Notice]]:
        """Update the state from a check result and return (all events, notices to send)."""
        state = self._state
        commands = self._target.commands
        state.baseline, changes, emptied = flushes.detect_events(
            state.baseline,
            round_,
            commands,
            read_info=partial(read_info, self._target.request, self._spec),
            is_ignored=self._is_ignored,
        )
        changes = [change for change in changes if not self._is_intended(change)]
        notified = {subject for old in state.findings.values() for subject in old.notified_subjects}
        all_events, notices = self._report_events(changes, round_, notified)
        state.sight, visibility_findings, round_ = visibility.compare_visibility(
            state.sight, round_, commands, has_store=bool(self._backup_advice)
        )
        detected = self._add_own_failures((*round_.diagnoses.found, *visibility_findings))
        self._wait_for_backup_process(detected, round_.at)
        unignored = [finding for finding in detected if not self._is_ignored(finding)]
        current = []
        for finding in detected:
            if self._is_ignored(finding):
                _log_not_sent(finding, "an ignore rule matches")
            elif not should_alert(finding):
                _log_not_sent(finding, "it belongs in the digest")
            elif state.is_partial and (finding.is_over or not is_problem(finding)):
                _log_not_sent(finding, "the stored state may show that it was already reported")
            elif events.is_covered_by_event(finding, state.events):
                _log_not_sent(finding, "its event was already reported")
            elif loss_endings.is_effect_of_loss(finding, unignored) and not self._has_alert(
                finding.id
            ):
                _log_not_sent(finding, "the restore of an open loss ends it")
            else:
                current.append(outages.add_last_job_counts(finding, state.baseline))
        tracked = state.findings.items()
        active_findings = {key: old for key, old in tracked if not self._is_ignored(old.finding)}
        state.findings, updates = tracking.update_tracked_findings(
            tracked=active_findings,
            round_=round_,
            findings=current,
            repeat_seconds=self._settings.repeat,
            emptied=emptied,
            commands=commands,
        )
        # Frequent checks do not make the backup record a loss any sooner.
        interval = max(DEFAULT_INTERVAL_SECONDS, self._interval, round_.at - round_.began)
        window = LOSS_DEDUP_CHECKS * interval
        for update in updates:
            if events.is_already_reported(update, state.events, window, notified):
                _log_not_sent(update.finding, "the same loss was already reported")
            elif auto_restores.is_closed_by_restore(update, state.events):
                _log_not_sent(update.finding, "its automatic restore was already reported")
            else:
                notices.append(update)
        return all_events, self._add_loss_endings(notices, round_)

    def _add_loss_endings(self, notices: list[Notice], round_: CheckRound) -> list[Notice]:
        state = self._state
        is_paused = loss_endings.is_awaiting_resume(state.findings.values())
        if round_.diagnoses.backup is None or is_paused:
            return notices
        known = [*round_.closed_losses] if state.closed_losses is None else state.closed_losses
        state.closed_losses = [*dict.fromkeys((*known, *round_.closed_losses))][-MAX_STORED_EVENTS:]
        notices = loss_endings.add_loss_endings(notices, round_, known)
        return [notice for notice in notices if not self._is_ignored(notice.finding)]

    def _report_events(
        self, changes: Sequence[events.DetectedEvent], round_: CheckRound, notified: set[str]
    ) -> tuple[list[Notice], list[Notice]]:
        """Add the backup's facts to the events, and return (all events, events to send)."""
        state = self._state
        current = round_.diagnoses.found
        reported = {loss.subject for sent in state.events for loss in sent.finding.losses}
        changes = backed_up_losses.apply_backup_losses(changes, current, notified | reported)
        changes = [
            change
            for change in changes
            if not backed_up_losses.repeats_reported_flush(change, state.events)
        ]
        findings = [change.finding for change in changes]
        if advice := self._backup_advice:
            with suggest_key_options(self._target.key_files):
                findings = backup.add_restore_advice(
                    changes,
                    advice,
                    self._target.key_files,
                    current,
                    may_read=not self._backup_outage,
                )
        all_events = []
        notices = []
        for event, change in zip(findings, changes, strict=True):
            notice = events.throttle_event(event, round_.at, state.events, change.jobs)
            all_events.append(notice or Notice("event", round_.at, event))
            notices += [notice] if notice else []
        restores = auto_restores.iter_unsent_notices(
            auto_restores.select_current_records(round_),
            state.events,
            round_.at,
            self._target.commands,
            restore_steps=next((finding.steps for finding in current if finding.losses), ()),
        )
        repeats = loss_endings.iter_repeat_notices(round_, state.events)
        rates = safety_net.report_usual_failure_rates(round_, state.reported_failure_rates)
        for notice in () if state.is_partial else (*restores, *repeats, *rates):
            if not self._is_ignored(notice.finding):
                all_events.append(notice)
                notices.append(notice)
        state.events = [*state.events, *notices][-MAX_STORED_EVENTS:]
        return all_events, notices

    def _add_details(self, notice: Notice) -> Notice:
        advice = self._backup_advice
        store = advice.store if advice and self._settings.archive else None
        return add_details_command(notice, self._target.commands, store)

    def _prepare_message(self, notices: Sequence[Notice], round_: CheckRound) -> list[Notice]:
        """Return the notices to send now. A restart briefly waits for its automatic restore."""
        advice = self._backup_advice
        notices = [*self._state.awaiting_restore, *notices]
        waiting = auto_restores.select_waiting_notices(
            notices, round_.at, is_backup_stopped=backup.is_backup_stopped(round_.diagnoses.found)
        )
        if not (
            waiting
            and self._stop is not None
            and not self._backup_outage
            and advice
            and backup.may_restore_automatically(advice, self._target.key_files)
        ):
            waiting = []
        self._state.awaiting_restore = waiting
        return auto_restores.merge_with_restarts(
            [notice for notice in notices if notice not in waiting]
        )

    def _update_digest(
        self, round_: CheckRound, queue_stats: Mapping[str, RoundMetrics]
    ) -> list[Notice]:
        """Add a check result to the digest, and return the digest's notices if it is due."""
        state = self._state
        minor = (finding for finding in round_.diagnoses.found if not should_alert(finding))
        state.digest.add(round_, (*round_.unusual, *minor), queue_stats)
        if not state.digest.is_due(round_.at):
            return []
        notices = [Notice("digest", round_.at, finding) for finding in self._get_digest_findings()]
        state.digest = digest.Digest(round_.at)
        return [] if self._ignore_rules.should_ignore((digest.DIGEST_ID,), "", None) else notices

    def _find_unalerted(self, round_: CheckRound, alerts: Sequence[Diagnosis]) -> list[Diagnosis]:
        problems = (*self._doctor_problems, *round_.suspected) if round_.masters else ()
        unignored = (finding for finding in problems if not self._is_ignored(finding))
        return safety_net.exclude_alerted(unignored, alerts)

    def _date_evidence(
        self, tracked: Sequence[tracking.TrackedFinding], now: float
    ) -> dict[Diagnosis, float]:
        """Date each finding. A queue's finding may be carried over, so it is new if it changed."""
        times = dict.fromkeys(self._doctor_problems, now)
        times |= {entry.finding: entry.seen_at for entry in tracked}
        earlier = self.view.evidence_times
        return times | {old: earlier[old] for old in times if old.queue and old in earlier}

    def _estimate_command_count(self, round_: CheckRound, commands: int) -> int:
        """Estimate the commands per check, based on the first check that reaches the server."""
        if self.view.expected_commands or not round_.masters:
            return self.view.expected_commands
        return sampling.estimate_mean_commands(round_, commands)

    def _get_digest_findings(self) -> list[Diagnosis]:
        entries = self._state.digest.findings(self._target.commands)
        return [entry for entry in entries if not self._is_ignored(entry)]

    def _is_intended(self, change: events.DetectedEvent) -> bool:
        """Return whether an event is ignored or is an expected queue drain."""
        if self._is_ignored(change.finding):
            _log_not_sent(change.finding, "an ignore rule matches")
            return True
        if change.finding.id != events.JOBS_LOST_ID:
            return False
        rule_sets = [self._queue_rules]
        if self._backup_advice and not self._backup_outage:
            rule_sets.append(backup.read_drain_rules(self._backup_advice, self._target.key_files))
        if any(expected.for_queue(change.lost[0]).is_drained_on_purpose for expected in rule_sets):
            _log_not_sent(change.finding, "a per-queue rule allows draining")
            return True
        return False

    def _plan_full_check(self, round_: CheckRound) -> None:
        """Schedule a full key scan if an open finding cannot be resolved without one."""
        state = self._state
        state.full_check_in = max(0, state.full_check_in - 1)
        if state.checks_all_keys:
            state.full_check_in = (
                FULL_SCAN_COOLDOWN_ROUNDS if round_.has_all_keys else TIMEOUT_COOLDOWN_ROUNDS
            )
        tracked = state.findings.values()
        needs_full_check = any(tracking.needs_full_check(entry, round_) for entry in tracked)
        state.checks_all_keys = needs_full_check and not state.full_check_in

    def _has_alert(self, finding_id: str) -> bool:
        tracked = self._state.findings.values()
        return any(old.notified_urgency and old.finding.id == finding_id for old in tracked)

    def _is_ignored(self, finding: Diagnosis) -> bool:
        return self._ignore_rules.should_ignore(finding.ids, finding.queue, finding.prefix)

    def _get_archive_view(self, round_: CheckRound, *, has_news: bool) -> ArchiveView | None:
        if not (advice := self._backup_advice):
            if isinstance(self._target.request, ClusterRequest):
                return backup.summarize_deployed_backup(round_.diagnoses, round_.at)
            return None
        if outage := self._backup_outage:
            return ArchiveView(advice.store, round_.at, error=outage)
        archive = self.view.archive
        has_recovered = (
            archive and archive.error and round_.diagnoses.backup and not archive.overview
        )
        if (
            archive is None
            or has_news
            or has_recovered
            or round_.at - archive.at >= ARCHIVE_CACHE_SECONDS
        ):
            previous = None if has_news else archive
            archive = backup.summarize_backup(advice, self._target.key_files, round_.at, previous)
        return backup.apply_check(archive, round_.diagnoses, self._target.key_files)


def _log_not_sent(finding: Diagnosis, reason: str) -> None:
    logger.debug(
        "%s on %s: not sent, because %s", finding.id, finding.queue_label or "the server", reason
    )
