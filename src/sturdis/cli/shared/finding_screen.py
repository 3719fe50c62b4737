"""Formats a finding of `doctor` or `verify` from its parts."""

from collections.abc import Sequence

from sturdis.cli.shared import screen
from sturdis.model.explanation import Cause, Explanation, iter_cause_lists
from sturdis.model.report import Finding
from sturdis.model.steps import Step, iter_step_lines
from sturdis.text.pasteable import ensure_period
from sturdis.text.units import capitalize


def format_finding(
    label: str, code: str, title: str, explanation: Explanation | None = None, *, indent: str = ""
) -> str:
    """Format a finding's title, followed by every part of the explanation.

    Args:
        label: The severity or verdict, such as "critical" or "warn".
        code: The finding's ID.
        title: The title, prefixed with the queue name if applicable.
        explanation: The parts to show.
        indent: The prefix for each line.
    """
    heading = screen.format_labeled_title(label, code, title, indent)
    if explanation is None:
        return heading
    inner = indent + screen.INDENT
    return screen.join_lines(
        heading,
        screen.wrap_paragraph(format_sentence(explanation.observations), inner),
        format_details(explanation, inner, "Fix:"),
    )


def format_check_result(finding: Finding, indent: str = "") -> str:
    """Format a check that needs no fix. Its evidence is often a raw value, such as a setting."""
    return screen.join_lines(
        screen.format_labeled_title(finding.verdict.value, finding.check, finding.title, indent),
        screen.wrap_paragraph(f"Observed: {finding.explanation.seen}", indent + screen.INDENT),
    )


def format_sentence(text: str) -> str:
    """Capitalize a summary, and add a period unless it ends with text that a user might copy."""
    return ensure_period(capitalize(text))


def format_details(explanation: Explanation, indent: str, step_label: str = "") -> str:
    """Format the parts that follow the summary and evidence."""
    return screen.join_lines(
        screen.format_bullets(explanation.listing, indent + screen.INDENT),
        screen.wrap_paragraph(explanation.impact, indent),
        _format_causes(explanation.causes, indent),
        format_steps(explanation.steps, step_label, indent),
    )


def _format_causes(causes: Sequence[Cause], indent: str) -> str:
    rows = []
    for heading, items in iter_cause_lists(causes):
        rows.append(screen.wrap_paragraph(heading, indent))
        rows.append(screen.format_bullets(items, indent + screen.INDENT))
    return screen.join_lines(*rows)


def format_steps(steps: Sequence[Step], label: str = "", indent: str = "") -> str:
    """Format steps with their precautions, with each command on its own line."""
    return "\n".join(
        screen.format_command(line, indent) if is_command else screen.wrap_paragraph(line, indent)
        for line, is_command in iter_step_lines(steps, label)
    )
