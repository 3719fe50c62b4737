"""`archive run --auto-restore`: runs the automatic restore, and prints what it does."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec

from sturdis.access.reach.server import at_address
from sturdis.cli.shared.output import Output
from sturdis.data.restore.auto.run import AutoRestorer, Warned
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.target import TargetRequest


@contextmanager
def running(
    output: Output, target: TargetRequest, store: str, program: str | None
) -> Iterator[Callable[[object], None]]:
    """Restore automatically during the block. Yield a function that takes the backup's notices."""

    def report(notice: AutoRestore | Warned) -> None:
        if isinstance(notice, Warned):
            fix = f"\nFix: {notice.do}" if notice.do else ""
            output.warning(f"{notice.what}.{fix}")
            return
        values = {"event": "archive-auto-restore", **msgspec.to_builtins(notice)}
        lines = [f"archive: {notice.summary}", *(f"  {detail}" for detail in notice.details)]
        output.event(values, "\n".join(lines))

    restorer = AutoRestorer(at_address(target), store, report, program)
    output.aside("archive: jobs that are lost in a restart or failover are restored automatically")
    with restorer.running():
        yield restorer.hear
