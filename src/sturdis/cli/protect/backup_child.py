"""The backup process of `protect`: runs the backup, and reports its progress over a socket.

The socket is standard input. It also carries the settings, which may contain a password, and the
supervisor closes it to stop this process.
"""

import gc
import os
import select
import signal
import socket
import sys
from contextlib import suppress
from threading import Thread
from typing import BinaryIO

import msgspec

from sturdis.__main__ import GC_THRESHOLD
from sturdis.access import debug_log
from sturdis.access.local import clock
from sturdis.cli.archive.options import BackupSourceArgs
from sturdis.cli.shared import debug
from sturdis.cli.shared.options import ConnectionOptions
from sturdis.cli.shared.output import Output
from sturdis.errors import OK, SturdisError
from sturdis.model import commands, running_command
from sturdis.model.auto_restore import ServerChecked
from sturdis.model.command_line import CommandLine
from sturdis.protect.messages import BackupProgress, BackupRequest, ProcessState
from sturdis.text import invocation
from sturdis.text.redaction import redact_passwords

STOP_TIMEOUT_SECONDS = 7.0
"""How long the last upload may take. Docker kills a container ten seconds after SIGTERM."""

SIGNAL_DELAY_SECONDS = 0.1

EXPLAINED_CODES = ("archive.store", "archive.behind")
"""The interruptions whose cause the watcher cannot find out by reading."""


def main() -> int:
    """Run the backup until the supervisor closes the socket, and return the exit code."""
    gc.set_threshold(GC_THRESHOLD)
    channel = socket.socket(fileno=os.dup(sys.stdin.fileno()))
    # A temporary server that inherited the socket would hide this process's exit.
    os.dup2(os.open(os.devnull, os.O_RDONLY), sys.stdin.fileno())
    requests = channel.makefile("rb")
    request = msgspec.json.decode(requests.readline(), type=BackupRequest)
    invocation.set_invocation(request.command)
    commands.key_options[:] = request.key_options
    if debug_log.is_requested():
        debug.start()
    _stop_when_closed(requests)

    from sturdis.cli.archive.backup_process import BackupProcess
    from sturdis.data.archive.exports.run import ExportStoredNotice
    from sturdis.data.archive.notices import BackupInterrupted, BackupRecovered, InSync

    def report(progress: BackupProgress) -> None:
        with suppress(OSError):
            channel.sendall(msgspec.json.encode(progress) + b"\n")

    def on_notice(notice: object) -> None:
        if isinstance(notice, InSync | ExportStoredNotice | BackupRecovered):
            report(BackupProgress())
        elif isinstance(notice, BackupInterrupted) and notice.code in EXPLAINED_CODES:
            reason = redact_passwords(f"{notice.what}: {notice.why}")
            report(BackupProgress(notice.code, reason, state="retrying"))
        elif isinstance(notice, ServerChecked):
            report(BackupProgress(checked_run_id=notice.run_id))
        elif isinstance(notice, SturdisError):
            report(_describe_error(notice))

    output = Output()
    output.json = request.json
    output.logs_to_stdout = True
    store = request.settings.store
    reach = ConnectionOptions(request.password_file, request.tls, request.master_name)
    try:
        with running_command.running(lambda: CommandLine("protect"), store):
            target = BackupSourceArgs(store, request.address, reach).server(output, "run")
            BackupProcess(output, target, request.settings, on_notice).run()
    except SturdisError as error:
        report(_describe_error(error))
        return error.exit_status
    return OK


def _describe_error(error: SturdisError) -> BackupProgress:
    from sturdis.data.archive.startup.admission import OtherDeploymentError

    state: ProcessState = "refused" if isinstance(error, OtherDeploymentError) else "exited"
    reason = redact_passwords(f"{error.what}: {error.why}")
    return BackupProgress(error.code, reason, redact_passwords(error.do, keep_users=True), state)


def _stop_when_closed(requests: BinaryIO) -> None:
    signals_received, signal_sink = os.pipe()
    os.set_blocking(signal_sink, False)
    signal.set_wakeup_fd(signal_sink)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    def wait() -> None:
        with suppress(OSError):
            requests.read()
        # systemd and Heroku signal every process, and a second signal would abort the last upload.
        if not select.select([signals_received], [], [], SIGNAL_DELAY_SECONDS)[0]:
            os.kill(os.getpid(), signal.SIGTERM)
        clock.sleep(STOP_TIMEOUT_SECONDS)
        os.kill(os.getpid(), signal.SIGKILL)

    Thread(target=wait, daemon=True).start()


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        sys.exit(main())
