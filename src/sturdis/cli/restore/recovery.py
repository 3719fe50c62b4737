"""`sturdis restore --loss`, `--queue` and `--all-queues`: restore jobs to a live server."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from msgspec.structs import replace

from sturdis.access.bullmq.rules import RestorePolicy
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import at_address
from sturdis.cli.archive import loss_screen, unreadable
from sturdis.cli.restore import outdated, point, queues
from sturdis.cli.restore.jobs import RestoreOutput
from sturdis.cli.restore.losses import LossListView
from sturdis.cli.restore.restore_options import RestoreOptions
from sturdis.cli.restore.result import LossResults, RestoreCommandResult, RestoredQueueCheck
from sturdis.cli.shared import rerun, screen
from sturdis.cli.shared.live import spinner
from sturdis.cli.shared.output import CancelledError, Output
from sturdis.cli.shared.progress import show_copy_progress
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.ownership.records import read_provisional_ms
from sturdis.data.archive.status import blocked
from sturdis.data.archive.status.interface import BackupStatus, OpenLoss
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.restore import plan, points
from sturdis.data.restore.queues import by_loss
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions, QueueRestoreRequest
from sturdis.data.restore.queues.run import create_source
from sturdis.errors import (
    OK,
    USAGE,
    SturdisError,
    TargetError,
    UsageError,
)
from sturdis.text import units

if TYPE_CHECKING:
    from sturdis.model.bullmq.queues import Queue


STAYS_OPEN_MESSAGE = "The loss stays open. Add --again to restore the jobs that may have run."
STAYS_OPEN_WHILE_BEHIND_MESSAGE = (
    "The loss stays open. Start the backup process first, since it may find that the skipped jobs "
    "have run. If it does not close the loss, add --again to restore them."
)
SECOND_ROUND_MESSAGE = (
    "A job ID counter was evicted, so new jobs could overwrite older ones until this restore "
    "raised it. Searching the backup again for such jobs."
)


class QueueRestoreSession:
    """Runs the queue restores for one command, then checks for stuck jobs."""

    def __init__(self, output: Output, typed: RestoreOptions) -> None:
        self._output = output
        self._opts = typed
        self._backup = open_backup(typed.store)
        self._source = create_source(self._backup, typed.store)
        self._validate_options()
        self._server = _connect_to_master(
            typed, is_needed=self._source.needs_server or not typed.dry_run
        )
        policy = RestorePolicy(typed.include_removed, typed.new_ids, typed.rerun_active)
        options = QueueRestoreOptions(
            policy=policy,
            pause=typed.pause,
            release=typed.release or 0,
            again=typed.again,
            provisional_ms=read_provisional_ms(self._backup.store),
        )
        self._request = QueueRestoreRequest(
            store=typed.store,
            queues=(),
            wanted=plan.Latest(),
            options=options,
            only=typed.only,
            server=typed.server,
        )
        self._results = LossResults()
        self._affected_queues: dict[str, tuple[ConnectedServer, set[Queue]]] = {}
        """The queues to check, keyed by the server address used to restore them."""

    def restore_queues(self, wanted: plan.RequestedPoint) -> int:
        """Restore the queues selected by `--queue` or `--all-queues` and return the exit code."""
        output = self._output
        opts = self._opts
        source = self._source
        request = replace(self._request, wanted=wanted)
        with self._restore_context():
            request = source.prepare(request, opts.moment, self._server, output.warning)
            point.warn_if_in_future(output, wanted, "nothing was deleted after it")
            if opts.queue:
                names = source.look_up(opts.queue, opts.server, show_copy_progress)
                request = replace(request, queues=names)
            try:
                result = self._recover(request, self._server)
            except points.AmbiguousError as error:
                selection = point.prompt_for_deletion(output, error, yes=opts.yes)
                result = self._recover(
                    replace(request, wanted=selection.point, only=True), self._server
                )
        return self._finish(result.status, details=result.values)

    def restore_requested_losses(self) -> int:
        """Restore the losses that `--loss` selects, and return the exit code."""
        opts = self._opts
        server = self._server
        advice = (
            BackupCommandBuilder.from_server(opts.store, server)
            if server
            else BackupCommandBuilder(opts.store)
        )
        with spinner("Looking for lost jobs"):
            status = self._backup.status(server, advice)
            restarts = outdated.select_reports(self._backup, opts.loss) if server else []
            typed = [name for name in opts.loss if all(name != item.id for item in restarts)]
            # The search for deletions that raise no alert is slow, and stops at any damaged file.
            ids = (name for name in typed if name != by_loss.ALL_LOSSES)
            known_losses = [*status.losses, *filter(None, [status.suspected])]
            has_all_ids = all(any(loss.has_id(name) for loss in known_losses) for name in ids)
            # So is counting the jobs that an unrecorded restart has lost.
            is_only_suspected = status.suspected and not any(
                loss.is_certain for loss in status.losses
            )
            if not has_all_ids or (is_only_suspected and by_loss.ALL_LOSSES in typed):
                status = self._backup.status(server, advice, "restore")
        self._results.problems = [str(fault) for fault in status.faults]
        losses = unreadable.select_losses(status, typed)
        by_loss.require_own_losses(losses, typed)
        # Outdated jobs go first, since they can have the IDs of lost ones.
        for report in restarts:
            assert server is not None  # noqa: S101
            try:
                correction = outdated.correct(self._output, opts, self._backup, server, report)
            except SturdisError as error:
                return self._fail(error)
            self._results.outdated.append(correction)
        damage = by_loss.find_unreadable_backup_error(status)
        is_by_id = by_loss.ALL_LOSSES not in opts.loss
        self._results.is_incomplete = bool(damage or status.comparison_error) and not is_by_id
        if not (losses or restarts):
            self._results.is_incomplete |= bool(status.suspected and status.suspected.jobs)
            return self._finish(error=damage, text=self._format_no_losses(status))
        # A suggested command omits an address that covers all databases even if REDIS_URL ends
        # in /0.
        has_default_db = opts.uses_env and server is not None and server.address.db == 0
        code = self.restore_losses(losses, in_all_databases=has_default_db and is_by_id)
        if damage and not is_by_id:
            what = "it is unknown whether other jobs were lost too"
            self._output.warning(what, why=damage.why, do=damage.do)
        elif self._results.is_incomplete:
            self._output.warning(status.comparison_error)
        return code

    def restore_losses(self, losses: Sequence[OpenLoss], *, in_all_databases: bool = True) -> int:
        """Confirm and restore each loss in turn, and return the exit code.

        `in_all_databases` overrides a database in the address, for losses chosen from a list.
        """
        status = OK
        # Restored jobs go to the front of the queue. Restore newest first so that the oldest run
        # first.
        for number, loss in enumerate(sorted(losses, key=lambda loss: -loss.time_ms)):
            if number and not self._output.json:
                self._output.info("")
            try:
                for result in self._restore_loss(loss, in_all_databases=in_all_databases):
                    status = max(status, result.status)
                    self._results.losses.append({"loss": loss.short_id, **result.values})
            except CancelledError as error:
                if self._output.json:
                    return self._fail(error)
                self._output.error(error)
                status = max(status, USAGE)
            except SturdisError as error:
                return self._fail(error)
        return self._finish(status)

    def _restore_loss(self, loss: OpenLoss, *, in_all_databases: bool) -> Iterator[RestoreOutput]:
        server = self._server
        databases = {queue.db or 0 for queue in loss.queues}
        if server and in_all_databases and databases != {server.address.db}:
            server = server.without_db()
        with self._restore_context():
            request = by_loss.build_loss_request(loss, self._request)
            request = self._source.prepare(request, loss.point, server, self._output.warning)
            result = self._recover(request, server, loss)
            self._suggest_next_step(loss, result, is_current=request.is_current)
            yield result
            if result.needs_second_pass:
                self._output.info(
                    screen.join_sections("", screen.wrap_paragraph(SECOND_ROUND_MESSAGE))
                )
                request = self._source.prepare(request, loss.point, server, self._output.warning)
                second_result = self._recover(request, server, replace(loss, jobs=None))
                if second_result.values["jobs"]:
                    yield second_result

    def _suggest_next_step(
        self, loss: OpenLoss, result: RestoreOutput, *, is_current: bool
    ) -> None:
        """Say how to close a loss that stays open, or how to review the jobs of one that ends."""
        if self._output.json or self._opts.dry_run or loss.is_quiet:
            return
        advice = STAYS_OPEN_MESSAGE if is_current else STAYS_OPEN_WHILE_BEHIND_MESSAGE
        if not loss.is_recorded:  # it cannot be acknowledged yet
            if result.status and result.values["restored_before"]:
                self._output.text(screen.join_sections("", screen.wrap_paragraph(advice)))
            return
        commands = BackupCommandBuilder(self._opts.store)
        if result.values["restored_before"]:
            purpose = f"{advice} If you do not need them, acknowledge the loss:"
            command = loss_screen.format_accept_command(loss, commands)
            self._output.text(screen.format_suggestion(purpose, command))
        elif any(result.values.get(name) for name in ("interrupted", "may_have_run", "reused")):
            purpose = "To list the jobs by their outcome, run:"
            self._output.text(
                screen.format_suggestion(purpose, commands.suggest_listing(loss.short_id))
            )

    def _recover(
        self,
        request: QueueRestoreRequest,
        server: ConnectedServer | None,
        loss: OpenLoss | None = None,
    ) -> RestoreOutput:
        output = self._output
        opts = self._opts
        result, affected = queues.recover(
            output, self._backup, request, server, dry_run=opts.dry_run, yes=opts.yes, loss=loss
        )
        if not output.json:
            output.text(result.text)
        if server and not opts.dry_run:
            self._affected_queues.setdefault(server.name, (server, set()))[1].update(affected)
        return result

    @contextmanager
    def _restore_context(self) -> Iterator[None]:
        try:
            with self._backup.recording_damage():
                yield
        except KeyboardInterrupt:
            if not self._opts.again:
                self._output.info("It is safe to run this again. No job is restored twice.")
            raise

    def _fail(self, error: SturdisError) -> int:
        """Report an error along with anything that was restored or corrected before it."""
        if not (self._results.losses or self._results.outdated):
            raise error
        return self._finish(error=error)

    def _finish(
        self,
        status: int = OK,
        *,
        details: dict[str, object] | None = None,
        error: SturdisError | None = None,
        text: str = "",
    ) -> int:
        """Check the queues, print the result and return the exit code. `--queue` has `details`."""
        server = self._server
        code = RestoreCommandResult(
            store=self._opts.store,
            dry_run=self._opts.dry_run,
            target=server.name if server else None,
            details=details or {},
            by_loss=self._results if details is None else None,
            check=self._report_stuck_jobs(),
            status=status,
            error=error,
        ).report(self._output, text)
        if server and self._affected_queues and not (error or self._output.json):
            outdated.print_remaining(self._output, self._backup, self._opts.store, server)
        return code

    def _report_stuck_jobs(self) -> RestoredQueueCheck:
        """Find and report permanently stuck parent jobs and schedulers."""
        output = self._output
        check = RestoredQueueCheck()
        for server, affected in self._affected_queues.values():
            check_result = self._find_stuck_jobs(server, affected)
            check.stuck += map(loss_screen.stuck_job_to_dict, check_result.stuck)
            check.stuck_unknown += check_result.gaps
            if check_result.stuck and not output.json:
                problems = blocked.describe_problems(check_result.stuck, server.commands)
                output.text("\n" + loss_screen.format_stuck_jobs(problems))
        for gap in check.stuck_unknown:
            output.warning("it is unknown whether all parents and schedulers can run", why=gap)
        return check

    def _find_stuck_jobs(
        self, server: ConnectedServer, affected: "set[Queue]"
    ) -> blocked.StuckCheckResult:
        check_result = None
        try:
            with spinner("Checking the restored queues"), server.link() as conn:
                check_result = blocked.check(conn, affected)
                blocked.record(self._backup.store, conn, check_result)
        except SturdisError as error:
            if check_result is None:
                return blocked.StuckCheckResult(gaps=[f"{error.what}: {error.why}"])
            self._output.warning(
                "cannot record the check of the queues, so `archive status` will not report it",
                why=f"{error.what}: {error.why}",
            )
        return check_result

    def _format_no_losses(self, status: BackupStatus) -> str:
        listing = LossListView(status, self._opts.to_rerun_args())
        uncertain = [*status.losses, *filter(None, [status.suspected])]
        headline = "No losses to restore"
        if status.suspected and status.suspected.jobs:
            jobs = units.pluralize(status.suspected.jobs, "backed-up job")
            headline = f"Nothing was restored, although the server lacks {jobs}"
        elif status.comparison_error:
            headline = "Nothing was restored, and it is unknown whether jobs were lost"
        return screen.join_sections(
            screen.format_headline(headline),
            listing.format_uncertain_losses(uncertain),
            listing.format_warnings(),
        )

    def _validate_options(self) -> None:
        opts = self._opts
        if opts.server and (why := self._source.unused_options.get("--server")):
            raise UsageError(
                "usage", "--server would have no effect", why=why, do="remove --server"
            )
        option = "--all-queues" if opts.all_queues else "--queue"
        conflicts = {
            "--queue": opts.all_queues and opts.queue,
            "a directory": opts.into is not None and not opts.is_server,
            "--replace": opts.replace,
        }
        for other in (other for other, is_set in conflicts.items() if is_set):
            line = rerun.get_command_line().without(*filter(conflicts.get, conflicts))
            if not opts.is_server:
                line = line.with_option("--into", "redis://HOST:PORT")
            raise UsageError(
                "usage",
                f"{option} cannot be combined with {other}",
                why="this option restores lost jobs into a running server, while its workers keep "
                "running",
                do=f"pass the server with --into:\n  {line.render()}",
            )


def _connect_to_master(opts: RestoreOptions, *, is_needed: bool) -> ConnectedServer | None:
    """Connect to the destination master for a queue restore."""
    try:
        server = at_address(opts.target())
    except TargetError as error:
        if not is_needed and error.code == "target.none":
            return None
        raise
    server.require_master("restore")
    return server
