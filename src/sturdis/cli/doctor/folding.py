"""Format doctor findings and notes, merging duplicates across queues."""

import re
from collections.abc import Iterable, Iterator, Sequence

from sturdis.cli.doctor.report_summary import ReportSummary
from sturdis.cli.shared import screen
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.problems import DiagnosedProblem, FindingGroup
from sturdis.health.doctor.rules.advice import join_steps
from sturdis.model.precautions import (
    EXPORT_FIRST_MESSAGE,
    RESTORE_AFTER_MESSAGE,
    RESTORE_FIRST_MESSAGE,
)
from sturdis.text.pasteable import COMMAND_INDENT, neutralize_commands, split_advice_steps
from sturdis.text.units import capitalize, format_list, pluralize

MAX_DETAILED_QUEUES = 10
"""Maximum number of queues detailed per finding or note. The rest are listed by name."""

MAX_NAMES_SHOWN = 30


def format_problem(problem: DiagnosedProblem, answer: ReportSummary, *, verbose: bool) -> str:
    """Format a problem followed by its related findings, omitting repeated fix steps."""
    main = list(_format_entries(problem.main, answer, set(), verbose=verbose))
    if not problem.related:
        return screen.join_sections(*main)
    # Never deduplicate the export and restore steps around a step that may empty the server.
    main_steps = split_advice_steps(problem.first.summarize().do)
    printed_steps = {
        step.lower()
        for step in main_steps
        if not step.startswith((EXPORT_FIRST_MESSAGE, RESTORE_AFTER_MESSAGE))
    }
    if problem.first.losses:
        printed_steps.add(RESTORE_FIRST_MESSAGE.lower())
    indent = 2 * screen.INDENT
    related = (
        entry
        for fold in problem.related
        for entry in _format_entries(fold, answer, printed_steps, verbose=verbose, indent=indent)
    )
    heading = screen.wrap_paragraph("Part of the same problem:", screen.INDENT)
    return screen.join_sections(*main, screen.join_lines(heading, screen.join_sections(*related)))


def format_title(fold: FindingGroup, answer: ReportSummary) -> str:
    """Format a finding's title, including the affected queues and node."""
    first = fold[0]
    queue_names = _get_queue_names(fold, answer)
    where = (
        format_list(queue_names, 3)
        if len(queue_names) <= MAX_DETAILED_QUEUES
        else pluralize(len(queue_names), "queue")
    )
    return (
        (f"{where}: " if where else "") + first.what + (f", on {first.node}" if first.node else "")
    )


def _format_entries(
    fold: FindingGroup,
    answer: ReportSummary,
    printed_steps: set[str],
    *,
    verbose: bool,
    indent: str = "",
) -> Iterator[str]:
    """Yield one formatted entry per distinct explanation in a group of findings."""
    by_why: dict[str, list[Diagnosis]] = {}
    # Server-level findings are few and have no queue name to list, so show them all.
    detail_count = len(fold) if not fold[0].queue else MAX_DETAILED_QUEUES
    for finding in fold[:detail_count]:
        finding = finding if verbose else finding.summarize()  # noqa: PLW2901
        by_why.setdefault(finding.why, []).append(finding)
    for why, findings in by_why.items():
        yield screen.format_finding(
            findings[0].severity.value,
            findings[0].id,
            format_title(fold if len(by_why) == 1 else findings, answer),
            seen=_format_evidence(findings, answer),
            why=why,
            fix=_merge_steps((finding.do for finding in findings), printed_steps),
            indent=indent,
        )
    if others := _get_queue_names(fold[detail_count:], answer):
        yield _format_remaining_queues(others, answer, indent + screen.INDENT)


def _get_queue_names(fold: FindingGroup, answer: ReportSummary) -> list[str]:
    return list(dict.fromkeys(answer.name(finding.place) for finding in fold if finding.queue))


def _format_evidence(findings: Sequence[Diagnosis], answer: ReportSummary) -> str:
    observed = [(finding, finding.seen.removeprefix(f"{finding.place}: ")) for finding in findings]
    if len(_get_queue_names(findings, answer)) <= 1:
        return "\n".join(dict.fromkeys(evidence for _finding, evidence in observed))
    by_queue = (f"{answer.name(finding.place)}: {evidence}" for finding, evidence in observed)
    return "\n".join(("", *dict.fromkeys(by_queue)))


def _merge_steps(advices: Iterable[str], printed_steps: set[str]) -> str:
    """Combine the fix steps of several queues, merging steps that differ only in the command."""
    advices = list(dict.fromkeys(advices))
    split = [
        [step.partition(f"\n{COMMAND_INDENT}") for step in split_advice_steps(advice)]
        for advice in advices
    ]
    prose = [[line for line, _break, _commands in queue_steps] for queue_steps in split]
    if all(lines == prose[0] for lines in prose):
        merged = [
            f"\n{COMMAND_INDENT}".join(
                (variants[0][0], *dict.fromkeys(filter(None, (step[2] for step in variants))))
            )
            for variants in zip(*split, strict=True)
        ]
    else:
        # A step with a command stays below the line that it belongs to, such as an error's text.
        merged = []
        seen = set()
        for step in (step for advice in advices for step in split_advice_steps(advice)):
            if step.lower() not in seen:
                merged.append(step)
            seen.add(step.lower())
    remaining = [step for step in merged if step.lower() not in printed_steps]
    if remaining[:1] != merged[:1] and remaining:  # it now follows "Fix:"
        remaining[0] = re.sub(r"^[A-Z](?=[a-z]+\b)", lambda letter: letter[0].lower(), remaining[0])
    return join_steps(*remaining)


def _format_remaining_queues(names: Sequence[str], answer: ReportSummary, indent: str) -> str:
    purpose = (
        f"The same applies to {pluralize(len(names), 'more queue')}: "
        f"{format_list(names, MAX_NAMES_SHOWN)}. "
        "For the details of one, run:"
    )
    command = answer.result.commands.sturdis("doctor", "--queue", "QUEUE")
    return screen.format_suggestion(purpose, command, indent=indent)


def format_notes(notes: Iterable[tuple[str, str]], answer: ReportSummary) -> str:
    """Format (queue, note) pairs as a list, grouped by queue."""
    by_shape: dict[str, dict[str, list[str]]] = {}
    for queue_name, note in dict.fromkeys(notes):
        # Notes of one kind differ in their numbers, and in the names and ids that follow.
        shape = " ".join(re.sub(r"\S*\d\S*", "", note).split()[:6]) if queue_name else note
        by_shape.setdefault(shape, {}).setdefault(note, []).append(
            neutralize_commands(answer.name(queue_name))
        )
    items: list[tuple[str, str]] = []
    for by_text in by_shape.values():
        entries = list(by_text.items())
        items += (
            (format_list(names, MAX_NAMES_SHOWN), note)
            for note, names in entries[:MAX_DETAILED_QUEUES]
        )
        if others := [name for _note, names in entries[MAX_DETAILED_QUEUES:] for name in names]:
            command = answer.result.commands.sturdis("doctor", "--queue", "QUEUE")
            message = f"these {len(others):,} queues have a note like the one on {entries[0][1][0]}"
            items.append(
                (format_list(others, MAX_NAMES_SHOWN), f"{message}. To see it, run:\n  {command}")
            )
    order = {names: rank for rank, names in enumerate(dict.fromkeys(names for names, _ in items))}
    items.sort(key=lambda item: (not item[0], order[item[0]]))
    return screen.join_lines(
        *(
            screen.format_list_item(f"{names}: {note}" if names else capitalize(note))
            for names, note in items
        )
    )
