"""List losses and ask which to restore, for a plain `sturdis restore STORE --into SERVER`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import click

from sturdis.cli.archive import loss_screen, outdated_screen
from sturdis.cli.restore.result import RestoreCommandResult
from sturdis.cli.shared import screen
from sturdis.cli.shared.output import CancelledError, Output
from sturdis.data.archive.status.interface import BackupStatus, OpenLoss
from sturdis.data.restore.queues import by_loss
from sturdis.data.restore.queues.offer import RestoreOffer
from sturdis.errors import SturdisError
from sturdis.text import units
from sturdis.text.redaction import redact_passwords

MAX_AUTO_SELECTED_LOSSES = 5
"""Maximum number of confirmed losses to offer one by one without a selection prompt."""


@dataclass(frozen=True)
class LossListView:
    """Displays the losses that can be restored from a backup."""

    status: BackupStatus
    options: Sequence[str] = ()
    """Command-line options to include in each suggested command."""

    def build_command(self, loss: OpenLoss) -> str:
        """Return the command that restores one loss."""
        return loss_screen.format_restore_command(loss, self.status.advice, self.options)

    def format_losses(self, offer: RestoreOffer) -> str:
        """Format the losses with their restore commands, followed by any backup warnings."""
        confirmed = offer.confirmed_losses
        purpose = "To restore a loss, run its command:" if confirmed[1:] else "Restore the jobs:"
        return screen.join_sections(
            _format_overview(offer, confirmed),
            screen.format_suggestion(purpose, *map(self.build_command, confirmed))
            if confirmed
            else "",
            self.format_uncertain_losses(offer.doubtful_losses),
            self.format_warnings(offer),
        )

    def format_uncertain_losses(self, losses: Sequence[OpenLoss]) -> str:
        """Explain why each loss is not restored by default, and how to restore it anyway."""
        return screen.join_lines(
            *(
                screen.format_suggestion(
                    f"{loss_screen.format_note(loss)}\nTo restore it anyway, run:",
                    self.build_command(loss),
                )
                for loss in losses
            )
        )

    def format_warnings(self, offer: RestoreOffer | None = None) -> str:
        """Format the backup's faults, outdated jobs and notes."""
        notes = [*self.status.notes]
        if offer and offer.earlier:
            earlier = units.pluralize(len(offer.earlier), "earlier deletion")
            notes.append(f"{earlier} raised no alert either. Use --json to list all.")
        faults = loss_screen.format_faults(self.status.faults, "warning")
        outdated = outdated_screen.format_summaries(self.status.outdated)
        return screen.join_sections(faults, outdated, loss_screen.format_notes(notes))

    def to_dict(self, offer: RestoreOffer) -> dict[str, object]:
        """Convert the losses and the backup's warnings to a JSON-serializable dict."""
        return self.build_result(offer).to_dict()

    def build_result(
        self, offer: RestoreOffer, error: SturdisError | None = None
    ) -> RestoreCommandResult:
        """Return the result of a command that only lists the losses."""
        status = self.status
        losses = [
            loss_screen.loss_to_dict(loss, status.advice, self.options)
            for loss in (*offer.earlier, *offer.losses)
        ]
        warning_fields = {
            "problems": [str(fault) for fault in status.faults],
            "notes": status.notes,
        }
        return RestoreCommandResult(
            store=status.advice.store,
            dry_run="--dry-run" in self.options,
            details={"losses": losses, **warning_fields},
            error=error,
        )

    def report_unreadable_backup(self, output: Output, offer: RestoreOffer) -> int | None:
        """Print an error and return its exit code, if damage may be why no loss is listed."""
        error = None if offer.losses else by_loss.find_unreadable_backup_error(self.status)
        return self.build_result(offer, error).report(output) if error else None

    def print_without_restoring(self, output: Output, offer: RestoreOffer) -> int:
        """Print the restore commands and why nothing was restored. Return the exit code."""
        error = offer.refusal
        assert error is not None  # noqa: S101  otherwise all data is restored
        result = self.build_result(offer, error)
        if not output.json:
            output.text(self.format_losses(offer))
            output.info("")
        # Do not report a list of losses or an unsupported backup mode as an error.
        if not output.json and (offer.losses or error.code == "archive.foreign"):
            output.info(_format_error_as_prose(error))
            return result.exit_code
        return result.report(output)

    def print_dry_run(
        self, output: Output, offer: RestoreOffer, point: Mapping[str, object]
    ) -> int:
        """Print a dry run's losses, and return the exit code. `point` holds more JSON fields."""
        error = offer.refusal
        assert error is not None  # noqa: S101  otherwise all data would be restored
        if offer.losses:
            advice = screen.wrap_paragraph("To restore a loss, run its command without --dry-run.")
        elif error.code in {"target.in_use", "archive.foreign"}:
            # These only rule out a full restore, which a server without losses does not need.
            advice = screen.join_lines(
                screen.wrap_paragraph("Without --dry-run, nothing would be restored either."),
                _format_steps(error),
            )
        else:
            advice = _format_error_as_prose(error, "without --dry-run, this command fails: ")
        text = screen.join_sections(
            self.format_losses(offer), screen.join_lines(screen.DRY_RUN_MESSAGE, advice)
        )
        result = self.build_result(offer)
        details = {**point, **result.details}
        return replace(result, details=details, refusal=error).report(output, text)

    def select_losses(
        self, output: Output, offer: RestoreOffer, *, is_dry_run: bool = False
    ) -> list[OpenLoss]:
        """Show the losses and return the selected ones, prompting the user if necessary.

        Raises:
            CancelledError: `usage.not_agreed` if nothing is selected, except in a dry run.
        """
        confirmed = offer.confirmed_losses
        if 0 < len(confirmed) <= MAX_AUTO_SELECTED_LOSSES:
            text = screen.join_sections(
                _format_overview(offer, confirmed),
                self.format_uncertain_losses(offer.doubtful_losses),
                self.format_warnings(offer),
            )
            output.text(f"{text}\n", err=True)
            return confirmed
        text = screen.join_sections(
            _format_overview(offer, offer.losses, is_numbered=True), self.format_warnings(offer)
        )
        output.text(f"{text}\n", err=True)
        is_all = len(offer.default) == len(offer.losses) > 1
        numbers: list[int] = click.prompt(
            "Restore which? (numbers, all or none)",
            default="all" if is_all else " ".join(map(str, offer.default)) or "none",
            value_proc=lambda answer: parse_choice(answer, len(offer.losses)),
            err=True,
        )
        if not numbers and not is_dry_run:
            raise CancelledError(
                "usage.not_agreed",
                "nothing was restored",
                why="no loss was chosen",
                do="run the command again. The backup keeps the jobs until you restore them or "
                "acknowledge the loss",
            )
        return [offer.losses[number - 1] for number in numbers]


def _format_overview(
    offer: RestoreOffer, annotated_losses: Sequence[OpenLoss], *, is_numbered: bool = False
) -> str:
    """Format the headline, the table of losses, and notes on the given losses."""
    confirmed = offer.confirmed_losses
    if not offer.losses:
        headline = screen.format_headline("No lost jobs found")
    elif not confirmed:
        headline = screen.format_headline("Redis may have lost jobs", "yellow")
    elif any(loss.jobs is None for loss in confirmed):
        headline = screen.format_headline("Redis has lost data that the backup contains", "red")
    else:
        jobs = units.pluralize(sum(loss.jobs or 0 for loss in confirmed), "unfinished job")
        headline = screen.format_headline(f"Redis has lost {jobs}", "red")
    return screen.join_sections(
        headline,
        loss_screen.format_table(offer.losses, is_numbered=is_numbered),
        screen.join_lines(
            *(screen.wrap_paragraph(loss_screen.format_note(loss)) for loss in annotated_losses)
        ),
    )


def _format_error_as_prose(error: SturdisError, prefix: str = "") -> str:
    """Format an error as plain sentences, with passwords redacted."""
    reason = redact_passwords(f"{prefix}{error.what}: {error.why}")
    return screen.join_lines(
        screen.wrap_paragraph(loss_screen.format_sentence(reason)), _format_steps(error)
    )


def _format_steps(error: SturdisError) -> str:
    return screen.format_advice(units.capitalize(redact_passwords(error.do, keep_users=True)))


def parse_choice(answer: str, count: int) -> list[int]:
    """Parse a response such as `1, 3`, `all` or `none` into a sorted list of numbers.

    Raises:
        click.BadParameter: The response is invalid, which makes click prompt again.
    """
    words = answer.lower().replace(",", " ").split()
    numbers = range(1, count + 1)
    if words in (["all"], ["a"]):
        return [*numbers]
    if words in (["none"], ["no"], ["n"], ["q"]):
        return []
    if not words or not set(words) <= {str(number) for number in numbers}:
        raise click.BadParameter(f'enter numbers from 1 to {count}, "all" or "none"')
    return sorted({int(word) for word in words})
