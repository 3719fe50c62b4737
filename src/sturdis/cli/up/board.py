"""`sturdis up --board`: run bull-board alongside the local server."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from sturdis.cli.shared.output import Output
from sturdis.cli.up.notices import CombinedNoticeHandler
from sturdis.data.archive.notices import Notice as ArchiveNotice
from sturdis.deploy.up.supervisor import Notice, ServerReady
from sturdis.model.address import Address
from sturdis.queues import board


@contextmanager
def attach_board(
    output: Output, password: str | None, notify: CombinedNoticeHandler, *, beside_command: bool
) -> Iterator[CombinedNoticeHandler]:
    """Wrap `notify` so that bull-board starts once the server is ready, and stops on exit.

    Raises:
        MachineError: `machine.no_board`. A missing package is reported before any
            server starts.
    """
    command = board.build_command(Path())
    with ExitStack() as stack:

        def notify_and_serve(notice: Notice | ArchiveNotice) -> None:
            notify(notice)
            if isinstance(notice, ServerReady):
                address = Address(notice.serving.host, notice.serving.port, password=password)
                dashboard = stack.enter_context(board.BullBoardProcess(command, address))
                text = f"sturdis: bull-board is running at {dashboard.url}"
                output.print_event(
                    {"event": "board", "url": dashboard.url}, text, err=beside_command
                )

        yield notify_and_serve
