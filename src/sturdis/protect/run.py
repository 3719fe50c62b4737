"""Starts the parts of `protect`, and stops them within the platform's time limit."""

import os
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from threading import Event, Thread

from sturdis.access import deadline, system
from sturdis.access.local import clock, signals
from sturdis.errors import OK, SturdisError
from sturdis.health.watch.page.server import PASSWORD_ENV_VAR, DashboardServer
from sturdis.health.watch.remote.identity import read_info
from sturdis.health.watch.service import WatchService
from sturdis.protect.alerts import AlertSupervisor
from sturdis.protect.backup import BackupSupervisor
from sturdis.protect.config import ProtectConfig, ServiceLog
from sturdis.protect.readiness import RestoreReadiness

FIRST_CHECK_DELAY_SECONDS = 15.0
"""How long the first check waits for the backup, and for a Redis that starts at the same time."""

CHECK_STOP_SECONDS = 3.0
"""How long a check may take to finish sending its alerts at shutdown."""

STOP_SECONDS = 8.0

EXIT_SECONDS = 9.0
"""Platforms kill the process ten seconds after the signal."""

SIGNAL_POLL_SECONDS = 0.25

LISTEN_RETRY_SECONDS = 2.0


def run_service(output: ServiceLog, config: ProtectConfig) -> int:
    """Run until a stop signal arrives, and return the exit code."""
    stop = Event()
    backup = BackupSupervisor(output, config, config.store) if config.store else None
    settings = replace(config.watch_settings, backup_process=backup)
    service = WatchService(
        config.target,
        None,
        settings,
        config.state_location,
        warn=output.warning,
        report=output.info,
    )
    if not backup:
        output.warning(
            "no backup is configured, so lost jobs cannot be restored. Set STURDIS_BACKUP."
        )
    if not settings.notify:
        output.warning("alerts are only printed here. To send them, set STURDIS_NOTIFY.")

    def run_alerts() -> None:
        if backup:
            clock.wait_for(
                lambda: backup.has_started.is_set() or backup.refusal is not None,
                FIRST_CHECK_DELAY_SECONDS,
                every=SIGNAL_POLL_SECONDS,
            )
        AlertSupervisor(output, config, service, stop).run()

    # Repeated signals are harmless: Heroku sends one, and the npm launcher forwards another.
    received_signals: list[int] = []
    for number in system.STOP_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda number, _frame: received_signals.append(number))

    is_ready = _create_readiness_check(config, backup)
    with service:
        if backup:
            _start_thread(backup.run)
        _start_thread(
            lambda: _serve_dashboard(output, service, config.options.listen, stop, is_ready)
        )
        alerts = _start_thread(run_alerts)
        while not received_signals:
            stop.wait(SIGNAL_POLL_SECONDS)

        signals.ignore()  # Python resets its handlers while it exits
        stop.set()
        exit_timer = deadline.exit_within(EXIT_SECONDS, OK)
        stopped_at = time.monotonic()
        if backup:
            backup.request_stop()
        service.stop()
        if service.watcher:
            alerts.join(CHECK_STOP_SECONDS)
    if not backup:
        return OK
    exit_code = backup.wait_for_exit(max(0, stopped_at + STOP_SECONDS - time.monotonic()))
    exit_timer.args = (exit_code,)  # in case a thread still delays the exit
    return exit_code


def _create_readiness_check(
    config: ProtectConfig, backup: BackupSupervisor | None
) -> Callable[[], bool]:
    if not (backup and config.options.auto_restore):
        return lambda: True
    target = replace(config.target, on_eviction_risk=None)
    return RestoreReadiness(backup, lambda: read_info(target, None).get("run_id", "")).is_ready


def _start_thread(work: Callable[[], None]) -> Thread:
    """Start a daemon thread, so that a request that hangs cannot delay the exit."""
    thread = Thread(target=work, daemon=True)
    thread.start()
    return thread


def _serve_dashboard(
    output: ServiceLog,
    service: WatchService,
    listen: tuple[str, int],
    stop: Event,
    is_ready: Callable[[], bool],
) -> None:
    """Serve the dashboard as soon as its port is free. The previous instance may still hold it."""
    password = os.environ.get(PASSWORD_ENV_VAR)
    has_warned = False
    while not stop.is_set():
        try:
            with DashboardServer(
                service, *listen, password, allow_health_only=True, is_ready=is_ready
            ) as dashboard:
                if dashboard.is_health_only:
                    output.info(
                        f"Only {dashboard.url}healthz is served. For the dashboard, set "
                        f"{PASSWORD_ENV_VAR}."
                    )
                else:
                    output.info(f"The dashboard is at {dashboard.url}")
                stop.wait()
        except SturdisError as error:
            if not has_warned:
                output.warning(
                    "the dashboard and /healthz are not served, and will be retried",
                    why=f"{error.what}: {error.why}",
                    do="free the port, or set PORT or STURDIS_LISTEN",
                )
            has_warned = True
            stop.wait(LISTEN_RETRY_SECONDS)
