"""`protect --check`: tries each part once, without disturbing an instance that is running."""

import math
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Literal

from msgspec import Struct, structs

from sturdis.access.connect.server import at_address
from sturdis.access.redis import client
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.ownership import records
from sturdis.data.archive.process.settings import THRIFTY_FLUSH_SECONDS
from sturdis.data.archive.startup import admission, preflight
from sturdis.data.archive.status import observing
from sturdis.data.archive.status.exports_backup import describe_tracking
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.opening import is_bucket, open_store
from sturdis.data.archive.stream import cost
from sturdis.data.archive.stream.restorability import RestoreForecast
from sturdis.data.archive.stream.writer.archiver_state import SEGMENT_INTERVAL_SECONDS
from sturdis.data.restore.auto.server import require_usable
from sturdis.errors import SturdisError
from sturdis.health.doctor.diagnosis import Diagnoses
from sturdis.health.doctor.run import doctor
from sturdis.health.watch.alerting.visibility import SUBJECT_DESCRIPTIONS
from sturdis.health.watch.notices import is_problem, should_alert
from sturdis.health.watch.observe.event_reader import check_bull_events
from sturdis.health.watch.page.server import PASSWORD_ENV_VAR, DashboardServer, is_dashboard_at
from sturdis.health.watch.remote.snapshot import read_snapshot
from sturdis.health.watch.service import WatchService
from sturdis.health.watch.state import default_state_dir, not_writable_error
from sturdis.health.watch.trial_message import send_test
from sturdis.model import servers
from sturdis.model.provisional import CONFIRMATION_HINT, PROVISIONAL_REASON
from sturdis.protect.backup import describe_error
from sturdis.protect.config import ProtectConfig, ServiceLog
from sturdis.protect.retention import choose_retention, describe_retention
from sturdis.text.units import capitalize, format_list, pluralize

if TYPE_CHECKING:
    from sturdis.access.connect.connected_server import ConnectedServer

Status = Literal["ok", "off", "warn", "unknown", "fail"]

MODE_NAMES = {"stream": "replication mode", "exports": "export mode"}

MAX_TITLES_SHOWN = 5


class PartResult(Struct, frozen=True):
    """The result for one part of the service."""

    part: str
    status: Status
    detail: str
    fix: str = ""


def run_checks(
    output: ServiceLog,
    config: ProtectConfig,
    track: Callable[[str], AbstractContextManager[object]],
) -> tuple[list[PartResult], int | None]:
    """Return the results, and the number of queues if it is known. `track` shows progress."""
    checker = _Checker(output, config)
    checks: Mapping[str, Callable[[], Iterator[PartResult]]] = {
        "Redis": checker.check_redis,
        "Backup": checker.check_backup,
        "Restore test": checker.check_restore_test,
        "Key tracking": checker.check_key_tracking,
        "Cost": checker.check_cost,
        "Auto-restore": checker.check_auto_restore,
        "Alerts": checker.check_notifications,
        "Alert state": checker.check_state,
        "Dashboard": checker.check_dashboard,
    }
    results: list[PartResult] = []
    for part, check in checks.items():
        try:
            with track(f"Checking: {part}"):
                results.extend(check())
        except SturdisError as error:
            failure = describe_error(error)
            results.append(PartResult(part, "fail", failure.reason, failure.fix))
    return results, checker.queue_count


class _Checker:
    """The checks, in order. Each uses what the earlier ones have found out."""

    def __init__(self, output: ServiceLog, config: ProtectConfig) -> None:
        self._output = output
        self._config = config
        self._options = config.options
        self._service = WatchService(
            config.target,
            None,
            config.watch_settings,
            None,
            warn=output.warning,
            report=output.info,
        )
        self._server: ConnectedServer | None = None
        self._info: Mapping[str, str] = {}
        self._mode: preflight.Mode | None = None
        self._is_backup_writable = self._is_tracked = False
        self._test_exports = list[ExportRecord]()
        self.queue_count: int | None = None

    def check_redis(self) -> Iterator[PartResult]:
        server = at_address(self._config.target, reads_only=True)
        with server.link() as conn:
            info = client.info(conn)
        settings = self._config.watch_settings
        diagnoses = doctor(self._config.target, ignore=settings.ignore, expect=settings.expect)
        with server.link() as conn:
            unseen = (*diagnoses.unseen, *check_bull_events(conn, diagnoses.queues))
        diagnoses = structs.replace(diagnoses, unseen=unseen)
        self._server = server
        self._info = info if isinstance(info, Mapping) else {}
        version = " ".join(servers.get_reported_version(self._info)) if self._info else ""
        yield PartResult(
            "Redis", "ok", f"{server.name}, {capitalize(version) or 'unknown version'}"
        )
        if not any("queues" in fact.ids for fact in diagnoses.unseen):
            self.queue_count = len(diagnoses.queues)
        if self.queue_count == 0:
            fix = "check that REDIS_URL has the server and database that your application uses"
            yield PartResult("Queues", "warn", "no queues were found", fix)
        if settings.spec_error:
            yield PartResult("Rules", "warn", settings.spec_error, "correct the config file")
        yield from _describe_diagnoses(diagnoses)

    def check_backup(self) -> Iterator[PartResult]:
        options = self._options
        if (store := self._config.store) is None:
            yield PartResult(
                "Backup",
                "warn",
                "there is no backup, so lost jobs cannot be restored",
                "set STURDIS_BACKUP",
            )
            return
        can_delete = preflight.probe_location(store)
        self._is_backup_writable = True
        access = f"{options.backup} can be written and read"
        if self._server is None:
            yield PartResult("Backup", "unknown", f"{access}, but Redis could not be checked")
            return
        fallbacks: list[SturdisError] = []
        self._mode = preflight.predict_mode(
            self._server,
            self._info,
            store,
            exports=options.exports,
            adopt=options.adopt,
            binary=options.server,
            on_fallback=fallbacks.append,
        )
        for reason in fallbacks:
            detail = f"only the queues are backed up, because {reason.what} ({reason.why})"
            yield PartResult("Other keys", "warn", detail, f"before the first start, {reason.do}")
        labels = observing.read_labels(os.environ, options.name, adopt=options.adopt)
        if not admission.reject_copy(self._server, store, labels, may_ask=True):
            detail = "another Redis server was just being backed up there. This one has to wait"
            fix = "unless this server replaces the other one, give it its own STURDIS_BACKUP"
            yield PartResult("Handover", "warn", detail, fix)
        retention = choose_retention(store, options.keep, self._output.warning)
        encrypted = "encrypted" if encryption.has_keys(store) else "not encrypted"
        facts = f"{MODE_NAMES[self._mode]}, {describe_retention(retention)}, {encrypted}"
        yield PartResult("Backup", "ok", f"{access} ({facts})")
        if math.isfinite(retention) and not can_delete:
            fix = "allow deleting objects, or set STURDIS_KEEP=forever"
            yield PartResult("Retention", "fail", "old restore points cannot be deleted", fix)
        elif math.isinf(retention) and options.keep is None:
            fix = "set STURDIS_KEEP to a period such as 30d, or to forever"
            yield PartResult("Retention", "warn", "this existing backup is never pruned", fix)
        if records.read_provisional_ms(store) and not options.adopt:
            detail = f"nothing is pruned: {PROVISIONAL_REASON}"
            yield PartResult("Owner", "warn", detail, CONFIRMATION_HINT)
        if not is_bucket(str(store)):
            fix = "use a bucket, or a persistent volume on another disk than the Redis data"
            detail = "the backup is in a local directory, not a bucket, and is lost with its disk"
            yield PartResult("Storage", "warn", detail, fix)

    def check_restore_test(self) -> Iterator[PartResult]:
        if not self._options.backup:
            return
        if not (self._server and self._mode):
            yield PartResult("Restore test", "unknown", "it needs both Redis and the backup")
        elif self._mode == "exports":
            count = preflight.try_export(
                self._server, self._options.server, self._test_exports.append
            )
            jobs = pluralize(count, "job")
            yield PartResult("Restore test", "ok", f"a test export of {jobs} was restored")
        else:
            preflight.try_temporary_server(self._info, self._options.server)
            yield _describe_forecast(
                preflight.predict_restore_test(self._server, self._options.server)
            )

    def check_key_tracking(self) -> Iterator[PartResult]:
        if not (self._server and self._mode == "exports"):
            return
        if refusal := preflight.find_tracking_refusal(self._server, self._test_exports):
            detail = f"changes without an event, such as updateData, can be lost, because {refusal}"
            yield PartResult("Key tracking", "off", detail)
        else:
            self._is_tracked = True
            yield PartResult("Key tracking", "ok", describe_tracking("accepted"))

    def check_cost(self) -> Iterator[PartResult]:
        thrifty = self._options.thrifty
        if self._mode == "stream":
            load = cost.estimate_replication_load(
                THRIFTY_FLUSH_SECONDS if thrifty else SEGMENT_INTERVAL_SECONDS
            )
        elif self._server and self._test_exports:
            load = preflight.estimate_export_load(
                self._server, self._test_exports[0], thrifty=thrifty, is_tracked=self._is_tracked
            )
        else:
            return
        detail = (
            f"on S3, requests would cost about ${load.steady.monthly_dollars:.2f} a month at a few "
            f"jobs a second, or ${load.idle.monthly_dollars:.2f} if idle. Storage is extra"
        )
        yield PartResult("Cost", "ok", detail)

    def check_auto_restore(self) -> Iterator[PartResult]:
        if not self._options.backup:
            return
        if not self._options.auto_restore:
            detail = "you restore lost jobs yourself, unless you set STURDIS_AUTO_RESTORE=true"
            yield PartResult("Auto-restore", "off", detail)
        elif self._server is None:
            yield PartResult("Auto-restore", "unknown", "Redis could not be checked")
        else:
            require_usable(self._server)
            yield PartResult("Auto-restore", "ok", "the Redis user can write to the queues")

    def check_notifications(self) -> Iterator[PartResult]:
        summary = "this notification was sent by protect --check, which prints its own results"
        failures = send_test(self._config.watch_settings, self._service.name, summary)
        heartbeat_failure = failures.pop("heartbeat", None)
        if not failures:
            yield PartResult(
                "Alerts", "warn", "alerts are only written to the log", "set STURDIS_NOTIFY"
            )
        for name, failure in failures.items():
            if failure:
                yield PartResult(
                    "Alerts", "fail", f"{name} failed: {failure}", "check STURDIS_NOTIFY"
                )
            else:
                yield PartResult("Alerts", "ok", f"a test message was delivered to {name}")
        if heartbeat_failure is None:
            detail = "you will not be notified if this container stops"
            yield PartResult("Heartbeat", "warn", detail, "set STURDIS_HEARTBEAT")
        elif heartbeat_failure:
            detail = f"the ping failed: {heartbeat_failure}"
            yield PartResult("Heartbeat", "fail", detail, "check STURDIS_HEARTBEAT")
        else:
            yield PartResult("Heartbeat", "ok", "a ping was delivered")

    def check_state(self) -> Iterator[PartResult]:
        folder = self._config.watch_settings.state or default_state_dir(self._service.name)
        try:
            folder.mkdir(0o700, parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=folder).close()
        except OSError as error:
            raise not_writable_error(str(folder), error) from error
        location = self._config.state_location
        if location and location != self._options.backup:
            preflight.probe_location(open_store(location))
        elif location and not self._is_backup_writable:
            yield PartResult("Alert state", "unknown", "it is kept in the backup location")
            return
        saved = None if location else read_snapshot(folder).decode_state()
        if saved and saved.target != self._service.name:
            detail = f"{folder} contains the state for another server, {saved.target}"
            yield PartResult(
                "Alert state", "fail", detail, "set STURDIS_STATE to another directory"
            )
        elif location or self._options.state:
            yield PartResult("Alert state", "ok", f"kept in {location or folder}")
        else:
            detail = "alerts are sent again after a deployment that wipes the disk"
            yield PartResult("Alert state", "warn", detail, "set STURDIS_BACKUP or STURDIS_STATE")

    def check_dashboard(self) -> Iterator[PartResult]:
        host, port = self._options.listen
        password = os.environ.get(PASSWORD_ENV_VAR)
        if is_dashboard_at(host, port, other_than=self._service.name):
            detail = f"port {port} is in use by an instance for another Redis address"
            fix = "stop that instance, or set PORT or STURDIS_LISTEN"
            yield PartResult("Dashboard", "fail", detail, fix)
            return
        if is_dashboard_at(host, port):
            yield PartResult("Dashboard", "ok", f"a running instance already serves port {port}")
            return
        with DashboardServer(self._service, host, port, password, allow_health_only=True) as server:
            is_health_only = server.is_health_only
        if is_health_only:
            detail = f"port {port} serves only /healthz, unless you set {PASSWORD_ENV_VAR}"
            yield PartResult("Dashboard", "off", detail)
        else:
            access = "with a password" if password else "on this machine only"
            yield PartResult("Dashboard", "ok", f"port {port}, {access}")


def _describe_forecast(forecast: RestoreForecast) -> PartResult:
    if forecast.scope == "nothing":
        detail = f"not even the queues can be restored here, because {forecast.why}"
        fix = f"{forecast.fix}, or set STURDIS_EXPORTS=true and use an empty location"
        return PartResult("Restore test", "fail", detail, fix)
    if forecast.scope == "queues":
        detail = (
            f"all keys are backed up, but only the queues will be tested, because {forecast.why}"
        )
        return PartResult("Restore test", "warn", detail, f"to test all keys, {forecast.fix}")
    detail = "a temporary Redis server starts. The first full test runs after the deployment"
    return PartResult("Restore test", "ok", detail)


def _describe_diagnoses(diagnoses: Diagnoses) -> Iterator[PartResult]:
    """Yield what alerts would not cover, and what they would report at once."""
    for fact in diagnoses.unseen:
        if subjects := [
            SUBJECT_DESCRIPTIONS[name] for name in fact.ids if name in SUBJECT_DESCRIPTIONS
        ]:
            yield PartResult(
                "Monitoring",
                "fail" if {"queues", "activity"} & {*fact.ids} else "warn",
                f"{subjects[0]} cannot be checked: {fact.reason}",
                "give the Redis user the permissions in docs/security.md, if your provider allows",
            )
    findings = [finding for finding in diagnoses.found if should_alert(finding)]
    for part, command, is_current in (("Problems", "doctor", True), ("Settings", "verify", False)):
        titles = {finding.title: None for finding in findings if is_problem(finding) == is_current}
        if titles:
            fix = f"see the details and fixes:\n  {diagnoses.commands.sturdis(command)}"
            yield PartResult(part, "warn", format_list([*titles], MAX_TITLES_SHOWN), fix)
