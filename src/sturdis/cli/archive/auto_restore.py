"""`archive run --auto-restore`: run the automatic restore and report its progress."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import msgspec

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.cli.shared.output import Output
from sturdis.data.restore.auto import decision
from sturdis.data.restore.auto import server as live
from sturdis.data.restore.auto.observer import find_last_write_ms
from sturdis.data.restore.auto.restoring import AutoRestoreProgress
from sturdis.data.restore.auto.run import AutoRestoreNotice, AutoRestorer, AutoRestoreWarning
from sturdis.errors import OUTAGE_CODES, TargetError
from sturdis.model.target import TargetRequest
from sturdis.text import units

STARTUP_TIMEOUT_SECONDS = 180.0
"""How long to wait for a server that starts together with this process."""

RETRY_SECONDS = 0.5


@contextmanager
def run_auto_restorer(
    output: Output,
    target: TargetRequest,
    store: str,
    program: str | None,
    max_unobserved: float | None = None,
) -> Iterator[AutoRestorer]:
    """Run the automatic restorer for the duration of the block.

    The caller must forward the backup's notices to the restorer.
    """
    limit_ms = decision.MAX_UNOBSERVED_MS if max_unobserved is None else 1000 * max_unobserved
    if limit_ms > decision.MAX_AGE_MS:
        max_age = units.format_duration(decision.MAX_AGE_MS / 1000)
        output.warning(
            f"--max-unobserved is limited to {max_age}. After a longer outage, nothing is restored "
            "automatically."
        )
    # Without an earlier backup, a wrong address is likelier than a restart.
    if _is_starting(target) and find_last_write_ms(store):
        output.info(
            f"archive: waiting up to {units.format_duration(STARTUP_TIMEOUT_SECONDS)} "
            "for the server to start"
        )
        clock.wait_for(
            lambda: not _is_starting(target), STARTUP_TIMEOUT_SECONDS, every=RETRY_SECONDS
        )
    report = partial(_print_notice, output)
    restorer = AutoRestorer(
        server=at_address(target),
        address=store,
        report=report,
        program=program,
        max_unobserved_ms=round(limit_ms),
    )
    output.info("archive: jobs that are lost in a restart or failover are restored automatically")
    with restorer.running():
        yield restorer


def _is_starting(target: TargetRequest) -> bool:
    try:
        return live.is_loading(at_address(target))
    except TargetError as error:
        return error.code in OUTAGE_CODES


def _print_notice(output: Output, notice: AutoRestoreNotice) -> None:
    if isinstance(notice, AutoRestoreWarning):
        fix = f"\nFix: {notice.do}" if notice.do else ""
        output.warning(f"{notice.what}.{fix}")
        return
    values = msgspec.to_builtins(notice)
    if isinstance(notice, AutoRestoreProgress):
        text = "archive: reading the lost jobs from the backup"
        if notice.total:
            text = f"archive: restoring job {notice.restored:,} of {notice.total:,}"
        output.print_event({"event": "archive-auto-restore-progress", **values}, text)
        return
    lines = [f"archive: {notice.summary}", *(f"  {detail}" for detail in notice.details)]
    output.print_event({"event": "archive-auto-restore", **values}, "\n".join(lines))
