"""Keeps the watcher of `protect` running, and reports its failures without relying on it."""

import time
from collections.abc import Callable
from functools import partial
from threading import Event, Thread
from typing import TYPE_CHECKING

from sturdis.access.deadline import start_call
from sturdis.access.local import clock
from sturdis.errors import SturdisError
from sturdis.health.doctor.catalog import get_entry
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.notices import Notice, fingerprint
from sturdis.health.watch.notify.calls import get_pending
from sturdis.health.watch.notify.delivery import AlertDestination
from sturdis.health.watch.notify.dispatch import MAX_WAIT_SECONDS
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.service import WatchService
from sturdis.health.watch.view import WatchView
from sturdis.model.report import Severity
from sturdis.protect.config import ProtectConfig, ServiceLog
from sturdis.text.redaction import redact_passwords

if TYPE_CHECKING:
    from concurrent.futures import Future

MAX_RETRY_SECONDS = 30

FAILURES_BEFORE_ALERT = 3


class AlertSupervisor:
    """Restarts the watcher after an error."""

    def __init__(
        self, output: ServiceLog, config: ProtectConfig, service: WatchService, stop: Event
    ) -> None:
        self._config = config
        self._output = output
        self._service = service
        self._stop = stop
        self._failures = 0
        self._open_alert: Diagnosis | None = None
        self._calls: list[tuple[Notice, Future[str]]] = []
        """The calls since the alert was last opened or resolved that may yet succeed."""

    def run(self) -> None:
        """Run the watcher until `stop` is set."""
        while not self._stop.is_set():
            # A bug ends only this thread, which prints its traceback.
            has_returned = Event()
            attempt = Thread(target=self._run_watcher, args=(has_returned,), name="watcher")
            attempt.start()
            attempt.join()
            if not has_returned.is_set():
                fix = "this is a bug in Sturdis. Please report it, and include the container's log"
                self._report_failure("a check crashed", fix)
            self._stop.wait(min(MAX_RETRY_SECONDS, self._failures))

    def _run_watcher(self, has_returned: Event) -> None:
        try:
            self._service.run(self._make_listener)
        except SturdisError as error:
            self._report_failure(f"{error.what}: {error.why}", error.do)
        has_returned.set()

    def _make_listener(self, watcher: Watcher) -> Callable[[WatchView], None]:
        print_alerts = self._config.make_alert_printer(watcher)

        def on_check(view: WatchView) -> None:
            print_alerts(view)
            self._failures = 0
            self._record_deliveries()
            if alert := self._open_alert:
                recovery = get_entry(alert.id).recovery
                self._send(Notice("resolved", time.time(), alert, recovery=recovery))

        return on_check

    def _report_failure(self, reason: str, fix: str) -> None:
        reason = redact_passwords(reason)
        self._output.warning("alerts are not running, and will be retried", why=reason, do=fix)
        self._failures += 1
        self._record_deliveries()
        if self._open_alert or self._failures < FAILURES_BEFORE_ALERT:
            return
        alert = Diagnosis.create(
            id="watch.failed",
            severity=Severity.CRITICAL,
            title="alerts have stopped",
            summary=reason,
            impact="Problems are not reported until this is fixed.",
            steps=fix,
            since=time.time(),
        )
        self._send(Notice("problem", time.time(), alert))

    def _send(self, notice: Notice) -> None:
        """Send a notice to all destinations at once, without the outbox."""
        settings = self._service.settings
        message = settings.deployment.build_message(self._service.name, [notice])
        incident = fingerprint(f"{self._service.name} {notice.key}")

        def send_to(destination: AlertDestination) -> str:
            if destination.is_pager and notice.is_over:
                return destination.resolve(incident)
            return destination.send(message, incident if destination.is_pager else "")

        calls = [
            start_call(partial(send_to, destination))
            for destination in settings.shared_destinations
        ]
        self._calls += [(notice, call) for call in calls]
        clock.wait_for(
            lambda: self._stop.is_set() or all(call.done() for call in calls), MAX_WAIT_SECONDS
        )

    def _record_deliveries(self) -> None:
        """Open or resolve the alert once any destination has received it, however late."""
        running = []
        for notice, call in self._calls:
            result = (get_pending(call.result()) if call.done() else None) or call
            if not result.done():
                running.append((notice, result))
            elif not result.result():
                self._open_alert = None if notice.is_over else notice.finding
                running.clear()
                break
        self._calls = running
