"""The `archive` commands for a store of periodic exports."""

import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext

import msgspec

from sturdis import units
from sturdis.archive import notices
from sturdis.archive.advice import Advice
from sturdis.archive.layout import Proof, shown_time
from sturdis.archive.maintenance import Policy
from sturdis.archive.prune import Expired
from sturdis.archive.store import Store, open_store
from sturdis.cli import archive_encryption
from sturdis.cli.archive_notices import printing
from sturdis.cli.output import Output, hanging, paint
from sturdis.errors import CHECK_FAILED, OK, UNDETERMINED, SturdisError
from sturdis.exports import cost, inventory, storage
from sturdis.exports.inventory import Status, Stored
from sturdis.exports.prove import prove as prove_export
from sturdis.exports.records import Record
from sturdis.exports.run import EVERY, Exported, Exporter, Lost, Notice
from sturdis.local import clock, ports, signals
from sturdis.reach.server import at_address
from sturdis.target import TargetRequest

SHOWN = 10
"""Exports in the text of `archive list`; JSON has all."""

SHOWN_UNKNOWN = 3
"""Deleted queues in the text of `archive status`."""

POLL_SECONDS = 0.2

STOP_SECONDS = 5.0
"""Longest wait for a request that is under way when a signal comes."""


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
) -> None:
    """Export a server until a signal comes; `metrics` is the host and port to serve them at."""
    store, server = open_store(address), at_address(target, reads_only=True)
    stop = threading.Event()
    exporter = Exporter(
        server, store, _printing(output), every=every or EVERY, adopt=adopt,
        maintenance=maintenance, full_every=full_every,
    )  # fmt: skip
    with signals.stopping(stop), _serving(output, exporter, *metrics) if metrics else nullcontext():
        _run_in_thread(exporter, stop)


def _run_in_thread(exporter: Exporter, stop: threading.Event) -> None:
    """Keep the main thread free for signals: a request to a silent bucket blocks their handlers.

    Abandoning that request is safe, since an export counts only once its record is stored.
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
        raise RuntimeError("the exporter has crashed")


@contextmanager
def _serving(output: Output, exporter: Exporter, host: str, port: int) -> Iterator[None]:
    from sturdis.metrics.http import MetricsServer

    try:
        listener = socket.create_server((host, port))
    except OSError as error:
        raise ports.refusal(port, error, option="--metrics", address=host) from error
    with MetricsServer(listener, exporter.samples) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://{host}:{listener.getsockname()[1]}/metrics"
        if output.json:
            output.value({"event": "archive-metrics", "url": url})
        else:
            output.aside(f"archive: metrics at {url}")
        try:
            yield
        finally:
            server.shutdown()


def _printing(output: Output) -> Callable[[Notice], None]:
    show_other = printing(output)

    def show(notice: Notice) -> None:
        match notice:
            case Exported(record=record, is_first=is_first) if output.json:
                daily = (
                    {"commands_a_day": msgspec.to_builtins(cost.of_a_day(record))}
                    if is_first
                    else {}
                )
                output.value({"event": "archive-exported", **_record_values(record), **daily})
            case Exported(record=record, is_first=is_first):
                if is_first:
                    lines = (f"archive: an export is stored: {_content(record)}", *_limits(record))
                    output.aside("\n".join((*lines, *_cost(record))))
            case Lost(what=what) if output.json:
                output.value({"event": "archive-lost", "what": what})
            case Lost(what=what):
                output.warning(what)
            case notices.Proven(proof=proof) if not output.json:
                output.aside(f"archive: {_proof_text(proof)}")
            case _:
                show_other(notice)

    return show


def _content(record: Record) -> str:
    masters = f" on {record.masters} masters" if record.masters > 1 else ""
    queues = f"{len(record.queues):,} queue{'s' * (len(record.queues) != 1)}"
    return f"{record.jobs:,} jobs in {queues}{masters}"


def _limits(record: Record) -> Iterator[str]:
    every, window = (units.lasting(ms / 1000) for ms in (record.every_ms, record.window_ms + 499))
    yield f"covers   the queues' jobs, schedulers and settings, every {every}; no other keys"
    yield f"can lose the jobs added in the last {window}; jobs that ran in that time may run again"
    if record.full_every_ms:
        full = units.lasting(record.full_every_ms / 1000)
        yield f"can lack changes without an event, such as updateData, of the last {full}"


def _cost(full: Record) -> Iterator[str]:
    day = cost.of_a_day(full)
    if day.idle == day.busy:
        yield f"sends    about {day.idle:,} commands a day; a longer --every sends fewer"
        return
    yield f"sends    about {day.idle:,} commands a day while no job changes"
    each = f"{cost.OF_CHANGED_JOB} more for each job that changes"
    yield f"         about {day.busy:,} if all queues are busy, and {each}"


def _record_values(record: Record) -> dict[str, object]:
    return {
        "time_ms": record.time_ms,
        "took_ms": record.took_ms,
        "max_loss_ms": record.window_ms,
        "full_export_ms": record.full_ms or record.time_ms,
        "commands": record.commands or None,
        "masters": record.masters,
        "jobs": record.jobs,
        "queues": [
            {"prefix": one.prefix, "queue": one.queue, "db": one.db, "counts": one.counts}
            for one in record.queues
        ],
    }


def status(output: Output, store: Store, target: TargetRequest | None) -> int:
    """Print whether the exports are restorable and current, and return the exit status."""
    found = inventory.status(store, None if target is None else at_address(target, reads_only=True))
    if output.json:
        newest = found.newest and _record_values(found.newest)
        values = {"chain": None, "behind": None, "proof": msgspec.to_builtins(found.proof)}
        checked = {"problems": found.problems, "server_checked": target is not None}
        losses = msgspec.to_builtins(found.held)
        output.value(
            {"export": newest, **values, **checked, "losses": losses}
            | archive_encryption.values(store)
        )
    else:
        output.text(hanging(_status_lines(found, store, has_server=target is not None)))
    return CHECK_FAILED if found.problems else OK


def _status_lines(found: Status, store: Store, *, has_server: bool) -> Iterator[str]:
    how = found.advice or Advice(str(store))
    if record := found.newest:
        yield f"exported {shown_time(record.time_ms)}, {_age(record.time_ms)}: {_content(record)}"
        yield from _limits(record)
    yield from archive_encryption.lines(store)
    if not has_server:
        yield f"server   not compared; name it: {how.archive('status')}"
    if found.proof is None:
        yield f"proven   never; `{how.archive('prove')}` restores the last export and counts"
    elif not found.proof.differences:
        yield f"proven   {_age(found.proof.time_ms)}"
    minor = [one for one in found.held if not one.is_major]
    if earlier := len(minor[:-SHOWN_UNKNOWN]):
        yield f"unknown  {earlier} earlier deletions, whose exports are kept too; --json shows all"
    for loss in minor[-SHOWN_UNKNOWN:]:
        yield f"unknown  {inventory.describe_loss(loss, store, how.target, how.options)}"
    yield from (f"{paint('problem', 'red')}  {problem}" for problem in found.problems)


def _age(time_ms: int) -> str:
    return f"{units.lasting((clock.now_ms() - time_ms) / 1000)} ago"


def list_exports(output: Output, store: Store, *, verify: bool = False) -> int:
    """Print the exports, each read in full with `verify`, and return the exit status."""
    values, is_whole, is_read = [], True, True
    last = 0 if output.json or verify else SHOWN
    if last and (earlier := len(storage.listing(store).times) - last) > 0:
        output.text(f"{earlier} earlier; --json shows all")
    for one in inventory.list_exports(store, last, verify=verify):
        is_whole &= bool(one.unknown) or not one.problems
        is_read &= not one.unknown
        if output.json:
            known = _record_values(one.record) if one.record else {"time_ms": one.time_ms}
            verdicts = {"problems": one.problems, "unknown": one.unknown or None}
            values.append(known | {"size": one.size} | verdicts)
        elif one.unknown:
            output.text(f"unknown  {shown_time(one.time_ms)}  export, not read: {one.unknown}")
        else:
            verdict = paint("damaged", "red") if one.problems else paint("whole  ", "green")
            output.text(f"{verdict}  {_stored_text(one)}" if verify else _stored_text(one))
    if output.json:
        output.value(values)
    if verify and not is_whole:
        return CHECK_FAILED
    return UNDETERMINED if verify and not is_read else OK


def _stored_text(one: Stored) -> str:
    content = f", {_content(one.record)}" if one.record else ""
    head = f"{shown_time(one.time_ms)}  export, {units.human_bytes(one.size)}{content}"
    return "\n".join((head, *(f"  {paint('problem', 'red')}  {text}" for text in one.problems)))


def prove(output: Output, store: Store, target: TargetRequest, program: str | None) -> int:
    """Test-restore the newest export, print the result, and return the exit status."""
    server = at_address(target, reads_only=True)
    newest, proof = inventory.status(store).newest, None
    if newest is not None:
        with signals.unwinding():
            proof = prove_export(store, newest, program)
    problems = inventory.status(store, server).problems
    if output.json:
        output.value((msgspec.to_builtins(proof) or {}) | {"differences": problems})
    elif problems or proof is None:
        output.text("\n".join((paint("not proven", "red"), *(f"  {one}" for one in problems))))
    else:
        output.text(_proof_text(proof))
    return CHECK_FAILED if problems else OK


def _proof_text(proof: Proof) -> str:
    if proof.differences:
        return f"the export of {proof.position} does not restore: {'; '.join(proof.differences)}"
    return f"proven: the export of {proof.position} restores all its {proof.jobs:,} jobs"


def prune(
    output: Output, store: Store, days: float, agree: Callable[[Expired], None], *, dry_run: bool
) -> Expired:
    """Remove the exports that are older than `days`, and warn of those that stay."""
    since = clock.now_ms() - round(days * 86_400_000)
    found, held = inventory.prune(store, since, agree, dry_run=dry_run)
    for loss in held:
        output.warning(f"an older export is kept, since {inventory.describe_loss(loss, store)}")
    return found


def accept(
    output: Output, store: Store, queues: Sequence[str] = (), point: str | None = None
) -> None:
    """Accept the loss of queues, so that their last exports are pruned like the others."""
    found = inventory.accept(store, queues, point)
    if output.json:
        output.value({"accepted": msgspec.to_builtins(found) or None})
        return
    for loss in found:
        names = units.listed([queue.short for queue in loss.queues], 3)
        output.text(f"accepted the loss of {names} after {shown_time(loss.export_ms)}")
    if not found:
        output.text("nothing to accept; a loss counts once the next export is stored")
