"""`archive run --exports`: runs the exporter, and prints its notices."""

import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from sturdis.access.connect.server import at_address
from sturdis.access.local import ports, signals
from sturdis.cli.archive import lifetime
from sturdis.cli.archive.notices import cost_to_dict, format_cost, make_notice_printer
from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.data.archive import notices
from sturdis.data.archive.exports import cost
from sturdis.data.archive.exports.records import DELTA_FORMAT
from sturdis.data.archive.exports.run import (
    ContinuousExporter,
    EventsMissedNotice,
    ExportStoredNotice,
    FormatRaisedNotice,
    JobsLostNotice,
    Notice,
)
from sturdis.data.archive.process.heartbeat import HeartbeatSender, send_heartbeats
from sturdis.data.archive.status.exports_backup import (
    describe_contents,
    describe_coverage,
    describe_restore_test,
    record_to_dict,
)
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.writer.maintenance import MaintenancePolicy
from sturdis.model.target import TargetRequest

STOP_TIMEOUT_SECONDS = 5.0
"""How long to wait for a running request after a stop signal."""


def run(
    output: Output,
    target: TargetRequest,
    address: str,
    *,
    every: float | None,
    adopt: bool,
    maintenance: MaintenancePolicy | None,
    metrics: tuple[str, int] | None,
    full_every: float | None,
    beat: HeartbeatSender | None,
    listener: Callable[[object], None],
    stop: threading.Event,
    **options: Any,
) -> None:
    """Back up a server in export mode until a stop signal is received.

    `metrics` is the host and port of the metrics endpoint. `listener` is called with each notice
    after it is printed. `options` are passed to `ContinuousExporter`.
    """
    store = open_store(address)
    server = at_address(target, reads_only=True)
    show = _make_export_printer(output)

    def notify(notice: Notice) -> None:
        show(notice)
        listener(notice)

    exporter = ContinuousExporter(
        server,
        store,
        notify,
        every=every,
        full_every=full_every,
        adopt=adopt,
        maintenance=maintenance,
        **options,
    )
    with (
        signals.stop_on_signal(stop),
        _serve_metrics(output, exporter, *metrics) if metrics else nullcontext(),
        send_heartbeats(beat, exporter.is_healthy, notify),
    ):
        # An abandoned export is harmless, because it is only valid once its record is stored.
        lifetime.run_until_stopped(
            lambda: exporter.run(stop),
            stop,
            grace_seconds=STOP_TIMEOUT_SECONDS,
            store=str(store),
            has_unstored_writes=exporter.has_unstored_changes,
        )


@contextmanager
def _serve_metrics(
    output: Output, exporter: ContinuousExporter, host: str, port: int
) -> Iterator[None]:
    from sturdis.access.metrics.http import MetricsServer

    host = host.strip("[]")
    is_ipv6 = ":" in host
    try:
        listener = socket.create_server(
            (host, port),
            family=socket.AF_INET6 if is_ipv6 else socket.AF_INET,
            dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6(),  # as with --listen
        )
    except OSError as error:
        raise ports.bind_error(port, error, option="--metrics", address=host) from error
    with MetricsServer(listener, exporter.samples) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url_host = f"[{host}]" if is_ipv6 else host
        url = f"http://{url_host}:{listener.getsockname()[1]}/metrics"
        output.print_event({"event": "archive-metrics", "url": url}, f"archive: metrics at {url}")
        try:
            yield
        finally:
            server.shutdown()


def _make_export_printer(output: Output) -> Callable[[Notice], None]:
    show_other = make_notice_printer(output)

    def show(notice: Notice) -> None:
        match notice:
            case ExportStoredNotice(record=record, is_first=is_first) if output.json:
                daily_cost = cost_to_dict(cost.estimate(record)) if is_first else {}
                output.print_json(
                    {"event": "archive-exported", **record_to_dict(record), **daily_cost}
                )
            case ExportStoredNotice(record=record, is_first=is_first):
                if is_first:
                    headline = f"archive: an export is stored: {describe_contents(record)}"
                    limits_text = screen.format_fields(describe_coverage(record), screen.INDENT)
                    per_job = (
                        cost.COMMANDS_PER_NEW_JOB
                        if record.is_journaled
                        else cost.COMMANDS_PER_CHANGED_JOB
                    )
                    output.info(
                        screen.join_lines(
                            headline, limits_text, format_cost(cost.estimate(record), per_job)
                        )
                    )
            case FormatRaisedNotice():
                output.print_event(
                    {"event": "archive-format", "format": DELTA_FORMAT},
                    f"archive: exports are now stored as deltas (format {DELTA_FORMAT}), which "
                    "Sturdis 0.6.0 and older cannot read. Upgrade everyone who reads this backup",
                )
            case JobsLostNotice(what=what) if output.json:
                output.print_json({"event": "archive-lost", "what": what})
            case EventsMissedNotice(what=what) if output.json:
                output.print_json({"event": "archive-gap", "what": what})
            case JobsLostNotice(what=what):
                output.info(
                    screen.format_advice(what, "warning:", stream=sys.stderr), is_problem=True
                )
            case EventsMissedNotice(what=what):
                output.warning(what)
            case notices.RestoreTestFinished(proof=proof) if not output.json:
                verdict = "restore test " + ("failed: " if proof.differences else "passed: ")
                output.info(
                    f"archive: {verdict}{describe_restore_test(proof)}",
                    is_problem=bool(proof.differences),
                )
            case _:
                show_other(notice)

    return show
