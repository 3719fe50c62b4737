"""Formats doctor's notes, listing the same note on several queues once."""

from collections.abc import Iterable

from sturdis.cli.doctor.folding import MAX_DETAILED_QUEUES, MAX_NAMES_SHOWN
from sturdis.cli.doctor.report_summary import ReportSummary
from sturdis.cli.shared import screen
from sturdis.cli.shared.finding_screen import format_details
from sturdis.health.doctor.notes import Note
from sturdis.model.explanation import Explanation
from sturdis.model.steps import make_step
from sturdis.text.pasteable import neutralize_commands
from sturdis.text.units import capitalize, format_list


def format_notes(notes: Iterable[Note], summary: ReportSummary, *, verbose: bool) -> str:
    """Format notes as a list, grouped by queue."""
    by_kind: dict[str, dict[Explanation, list[str]]] = {}
    for note in dict.fromkeys(notes):
        explanation = note.explanation.revise(subject="")
        if not (verbose or summary.needs_details(note)):
            explanation = explanation.revise(impact="", causes=(), steps=())
        names = by_kind.setdefault(note.kind, {}).setdefault(explanation, [])
        if note.queue_label:
            names.append(neutralize_commands(summary.name(note.queue_label)))

    by_queues: dict[str, list[Explanation]] = {}
    for variants in by_kind.values():
        other_names = []
        for index, (explanation, names) in enumerate(variants.items()):
            if verbose or index < MAX_DETAILED_QUEUES or not names:
                by_queues.setdefault(format_list(names, MAX_NAMES_SHOWN), []).append(explanation)
            else:
                other_names += names
        if other_names:
            example = format_list(next(iter(variants.values())), 1)
            command = summary.result.commands.sturdis("doctor", "--queue", "QUEUE")
            reference = Explanation(
                summary=f"these {len(other_names):,} queues have a note like the one on {example}",
                steps=(make_step("to see it, run", command),),
            )
            by_queues.setdefault(format_list(other_names, MAX_NAMES_SHOWN), []).append(reference)
    return "\n".join(
        _format_note(queues, explanation)
        for queues, explanations in by_queues.items()
        for explanation in explanations
    )


def _format_note(queues: str, explanation: Explanation) -> str:
    text = explanation.observations
    # A note from the backup's status is plain text in the advice format, and may have commands.
    item = screen.format_list_item(f"{queues}: {text}" if queues else capitalize(text))
    return screen.join_lines(item, format_details(explanation, 2 * screen.INDENT))
