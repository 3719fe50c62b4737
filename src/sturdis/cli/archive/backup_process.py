"""Runs the backup and its companions for `archive run` and `protect`, and prints their notices."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from threading import Event
from typing import TYPE_CHECKING

from msgspec.structs import replace

from sturdis.access.connect.server import at_address
from sturdis.access.local import signals
from sturdis.cli.archive import lifetime, outdated_screen
from sturdis.cli.archive.notices import cost_to_dict, format_cost, make_notice_printer
from sturdis.cli.archive.options import HEARTBEAT_ENV_VAR
from sturdis.cli.shared.expect import load_queue_rules
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.urls import read_heartbeat_url
from sturdis.data.archive.exports import storage
from sturdis.data.archive.notices import InSync, Notice
from sturdis.data.archive.process.heartbeat import HeartbeatSender
from sturdis.data.archive.process.settings import THRIFTY_FLUSH_SECONDS, BackupSettings
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import cost, run
from sturdis.data.archive.stream.writer.archiver_state import SEGMENT_INTERVAL_SECONDS
from sturdis.data.archive.stream.writer.maintenance import MaintenancePolicy
from sturdis.data.restore.outdated.monitor import RestartMonitor
from sturdis.errors import ArchiveError, SturdisError, UsageError
from sturdis.model.target import TargetRequest

if TYPE_CHECKING:
    from sturdis.data.archive.startup.keeper import OwnerKeeper
    from sturdis.data.restore.auto.run import AutoRestorer

MAX_FLUSH_SECONDS = 60.0
"""The maximum `--every` value in replication mode."""

TAKEOVER_TIMEOUT_SECONDS = 180.0
"""How long to wait for another backup process to exit, since rolling deploys overlap."""

STOP_TIMEOUT_SECONDS = 6.0

UNSAFE_REPLICATION_CODES = ("archive.no_room", "archive.stale_snapshot", "archive.not_restorable")
"""Error codes meaning that replication mode needs a change to the server or this machine."""

EXPORT_FALLBACK_CODES = (
    "archive.refused",
    "archive.foreign",
    "target.cluster",
    *UNSAFE_REPLICATION_CODES,
)
"""Error codes that trigger a fallback to export mode.

Either replication is unavailable or the existing backup already uses export mode."""


class BackupProcess:
    """Backs up a server until a stop signal arrives.

    Args:
        output: Prints the notices.
        target: The server to back up.
        settings: The backup's settings.
        supervisor: Called with each notice, if `protect` has started this process.
    """

    def __init__(
        self,
        output: Output,
        target: TargetRequest,
        settings: BackupSettings,
        supervisor: Callable[[object], None] | None = None,
    ) -> None:
        self._output = output
        self._target = target
        self._settings = replace(settings, expect=load_queue_rules(output, settings.expect))
        self._supervisor = supervisor
        self._beat = _make_heartbeat(settings.heartbeat)
        self._stop = Event()
        self._restorer: AutoRestorer | None = None
        self._keeper: OwnerKeeper | None = None
        self._monitor = RestartMonitor(
            connect=lambda: at_address(target, reads_only=not settings.auto_restore),
            address=settings.store,
            program=settings.server,
            report=partial(outdated_screen.print_notice, output),
        )

    def run(self) -> None:
        """Run in replication mode if the server allows it, and otherwise in export mode."""
        with ExitStack() as stack:
            self._start_companions(stack)
            if not self._stop.is_set() and (self._settings.exports or not self._try_replication()):
                self._run_exports()

    def _start_companions(self, stack: ExitStack) -> None:
        """Start the restorer, claim the backup, and adjust the settings to the outcome."""
        output = self._output
        settings = self._settings
        restorer = keeper = None
        # The restorer only observes until the backup runs. It starts first, or the wait for the
        # backup would count as unobserved time.
        if settings.auto_restore:
            from sturdis.cli.archive.auto_restore import run_auto_restorer

            restoring = run_auto_restorer(
                output, self._target, settings.store, settings.server, settings.max_unobserved
            )
            restorer = self._restorer = stack.enter_context(restoring)
        if settings.serve is None:  # otherwise the backup's marker names its only server
            ownership = lifetime.own_backup(
                output,
                self._target,
                settings.store,
                self._stop,
                adopt=settings.adopt,
                supervisor=self._supervisor,
            )
            keeper = self._keeper = stack.enter_context(ownership)
        if keeper and keeper.has_reclaimed:
            self._settings = replace(self._settings, adopt=True)
        if keeper and keeper.record.provisional_ms and settings.keep:
            # A returning owner inherits the recorded retention, so a possible copy must keep it.
            self._settings = replace(self._settings, keep=lifetime.read_retention(settings.store))
        if restorer and self._supervisor:
            restorer.on_checked = self._supervisor
        if restorer and keeper:
            restorer.get_owner = lambda: keeper.record
        stack.enter_context(self._monitor.running())
        if restorer:
            restorer.monitor = self._monitor

    def _dispatch(self, notice: object) -> None:
        for companion in (self._monitor, self._keeper, self._restorer):
            if companion:
                companion.on_notice(notice)
        if self._supervisor:
            self._supervisor(notice)

    @property
    def _policy(self) -> MaintenancePolicy | None:
        settings = self._settings
        if settings.no_snapshots:
            return None
        return MaintenancePolicy(settings.keep, settings.snapshot_every, settings.server)

    def _try_replication(self) -> bool:
        """Run the backup in replication mode, or return False to fall back to export mode."""
        output = self._output
        settings = self._settings
        needs_replica = settings.serve is not None or settings.max_loss is not None
        try:
            with signals.stop_on_signal(self._stop):
                self._run_replication()
        except SturdisError as error:
            if needs_replica or error.code not in EXPORT_FALLBACK_CODES:
                raise
            store = open_store(settings.store)
            try:
                is_new = not storage.require_usable(store).times
            except ArchiveError:  # a replication-mode backup cannot switch to export mode
                raise error from None
            why = f"{error.what} ({error.why})" if is_new else f"{store} is a backup in export mode"
            text = f"archive: {why}, so only the queues are backed up, as with --exports"
            output.print_event({"event": "archive-kind", "kind": "exports", "why": why}, text)
            if is_new and error.code in UNSAFE_REPLICATION_CODES:
                output.info(f"archive: for replication mode, {error.do}, and use a new location")
            if settings.every is not None:
                output.warning(
                    "--every is ignored. Pass it with --exports to set the time between exports."
                )
            return False
        return True

    def _run_replication(self) -> None:
        settings = self._settings
        every = settings.every or (
            THRIFTY_FLUSH_SECONDS if settings.thrifty else SEGMENT_INTERVAL_SECONDS
        )
        if every > MAX_FLUSH_SECONDS:
            raise UsageError(
                "usage",
                "--every is too long",
                why=f"writes are buffered in memory for at most {MAX_FLUSH_SECONDS:.0f}s",
                do="use a shorter interval, or add --exports",
            )
        notify = _make_stream_printer(
            self._output, every, self._dispatch, health_events=settings.serve is not None
        )
        arguments = (self._target, settings.store, notify, self._stop)
        if settings.serve is not None:
            from sturdis.data.restore import serving

            serving.run(
                *arguments,
                port=settings.serve,
                authority=settings.cluster_ca,
                every=every,
                keep=settings.keep,
                max_loss=settings.max_loss,
                sentinel=settings.sentinel,
                expect=settings.expect,
            )
            return
        has_buffered_writes = Event()
        backup = partial(
            run.run,
            *arguments,
            every=every,
            adopt=settings.adopt,
            max_loss=settings.max_loss,
            maintenance=self._policy,
            expect=settings.expect,
            beat=self._beat,
            patience=TAKEOVER_TIMEOUT_SECONDS,
            refuse_stale_snapshot=settings.max_loss is None,
            refuse_unrestorable=settings.max_loss is None,
            auto_restore=settings.auto_restore,
            has_buffered_writes=has_buffered_writes,
        )
        lifetime.run_until_stopped(
            backup,
            self._stop,
            grace_seconds=STOP_TIMEOUT_SECONDS,
            store=settings.store,
            has_unstored_writes=has_buffered_writes.is_set,
        )

    def _run_exports(self) -> None:
        from sturdis.cli.archive import exports

        settings = self._settings
        restorer = self._restorer
        keeper = self._keeper
        exports.run(
            self._output,
            self._target,
            settings.store,
            adopt=settings.adopt,
            every=settings.every if settings.exports else None,
            maintenance=self._policy,
            metrics=settings.metrics,
            full_every=settings.full_every,
            thrifty=settings.thrifty,
            beat=self._beat,
            expect=settings.expect,
            listener=self._dispatch,
            stop=self._stop,
            auto_restore=settings.auto_restore,
            is_restoring=lambda: restorer is not None and restorer.is_restoring,
            wait_for_copy=lambda: keeper is not None and keeper.wait_for_displaced_copy(),
        )


def _make_heartbeat(option_value: str | None) -> HeartbeatSender | None:
    if (url := read_heartbeat_url(option_value, HEARTBEAT_ENV_VAR)) is None:
        return None
    from sturdis.health.watch.notify.delivery import Webhook

    return Webhook(url, "the URL of the heartbeat").send_heartbeat


def _make_stream_printer(
    output: Output, every: float, listener: Callable[[object], None], *, health_events: bool
) -> Callable[[Notice], None]:
    """Return a callback that prints notices, plus a cost estimate when replication starts."""
    show = make_notice_printer(output, segments=True, health_events=health_events)
    has_started = False

    def notify(notice: Notice) -> None:
        nonlocal has_started
        show(notice)
        listener(notice)
        if isinstance(notice, InSync) and not has_started:
            has_started, estimate = True, cost.estimate_replication_load(every)
            values = {"event": "archive-cost", **cost_to_dict(estimate)}
            output.print_event(values, format_cost(estimate))

    return notify
