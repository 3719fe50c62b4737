"""`archive run --exports`: runs the exporter, and prints its notices."""

import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from sturdis.access.connect.server import at_address
from sturdis.access.local import ports, signals
from sturdis.cli.archive.notices import cost_text, cost_values, printing
from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.data.archive import notices
from sturdis.data.archive.exports import cost
from sturdis.data.archive.exports.backup import content, describe_proof, limits, record_values
from sturdis.data.archive.exports.run import Exported, Exporter, Lost, Missed, Notice
from sturdis.data.archive.heartbeat import Beat, beating
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.writer.maintenance import Policy
from sturdis.errors import SturdisError
from sturdis.model.target import TargetRequest

POLL_SECONDS = 0.2

STOP_SECONDS = 5.0
"""How long to wait for a running request after a stop signal."""


def run(
    output: Output,
    target: TargetRequest,
    address: str,
    *,
    every: float | None,
    adopt: bool,
    maintenance: Policy | None,
    metrics: tuple[str, int] | None,
    full_every: float | None = None,
    beat: Beat | None = None,
    listener: Callable[[object], None] = lambda _notice: None,
    **options: Any,
) -> None:
    """Back up a server in export mode until a stop signal is received.

    `metrics` is the host and port of the metrics endpoint. `listener` is called with each notice
    after it is printed. `options` are passed to `Exporter`.
    """
    store, server = open_store(address), at_address(target, reads_only=True)
    stop, show = threading.Event(), _printing(output)

    def notify(notice: Notice) -> None:
        show(notice)
        listener(notice)

    exporter = Exporter(
        server, store, notify, every=every, full_every=full_every, adopt=adopt,
        maintenance=maintenance, **options,
    )  # fmt: skip
    with (
        signals.stopping(stop),
        _serving(output, exporter, *metrics) if metrics else nullcontext(),
        beating(beat, exporter.is_healthy, notify),
    ):
        _run_in_thread(exporter, stop)


def _run_in_thread(exporter: Exporter, stop: threading.Event) -> None:
    """Run the exporter in a worker thread so that the main thread can handle signals.

    A request to an unresponsive bucket would block the signal handlers. Abandoning the request is
    safe, because an export is only valid once its record is stored.
    """
    failures: list[SturdisError] = []

    def work() -> None:
        try:
            exporter.run(stop)
        except SturdisError as error:
            failures.append(error)

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    while thread.is_alive() and not stop.is_set():
        thread.join(POLL_SECONDS)
    thread.join(STOP_SECONDS)
    if failures:
        raise failures[0]
    if not stop.is_set():  # the thread has printed its traceback
        raise RuntimeError("the backup process crashed")


@contextmanager
def _serving(output: Output, exporter: Exporter, host: str, port: int) -> Iterator[None]:
    from sturdis.access.metrics.http import MetricsServer

    try:
        listener = socket.create_server((host, port))
    except OSError as error:
        raise ports.refusal(port, error, option="--metrics", address=host) from error
    with MetricsServer(listener, exporter.samples) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://{host}:{listener.getsockname()[1]}/metrics"
        output.print_event({"event": "archive-metrics", "url": url}, f"archive: metrics at {url}")
        try:
            yield
        finally:
            server.shutdown()


def _printing(output: Output) -> Callable[[Notice], None]:
    show_other = printing(output)

    def show(notice: Notice) -> None:
        match notice:
            case Exported(record=record, is_first=is_first) if output.json:
                daily_cost = cost_values(cost.estimate(record)) if is_first else {}
                output.print_json(
                    {"event": "archive-exported", **record_values(record), **daily_cost}
                )
            case Exported(record=record, is_first=is_first):
                if is_first:
                    headline = f"archive: an export is stored: {content(record)}"
                    limits_text = screen.fields(limits(record), screen.INDENT)
                    per_job = cost.OF_NEW_JOB if record.is_journaled else cost.OF_CHANGED_JOB
                    output.info(
                        screen.lines(
                            headline, limits_text, cost_text(cost.estimate(record), per_job)
                        )
                    )
            case Lost(what=what) if output.json:
                output.print_json({"event": "archive-lost", "what": what})
            case Missed(what=what) if output.json:
                output.print_json({"event": "archive-gap", "what": what})
            case Lost(what=what):
                output.info(screen.advice(what, "warning:", stream=sys.stderr))
            case Missed(what=what):
                output.warning(what)
            case notices.Proven(proof=proof) if not output.json:
                verdict = "restore test " + ("failed: " if proof.differences else "passed: ")
                output.info(f"archive: {verdict}{describe_proof(proof)}")
            case _:
                show_other(notice)

    return show
