"""Format doctor findings in full or in brief, merging duplicates across queues."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.cli.doctor.report_summary import ReportSummary
from sturdis.cli.shared import screen
from sturdis.cli.shared.finding_screen import format_details, format_finding, format_sentence
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.problems import DiagnosedProblem, FindingGroup
from sturdis.model.explanation import Explanation, Likelihood
from sturdis.model.precautions import (
    RESTORE_FIRST_PRECAUTION,
)
from sturdis.model.steps import Step, Steps, merge_steps, select_first_step
from sturdis.text.units import capitalize, format_list, pluralize

MAX_DETAILED_QUEUES = 10
"""Maximum number of queues detailed per finding or note. The rest are listed by name."""

MAX_NAMES_SHOWN = 30

MAX_REPEATED_TITLES = 5


def format_problem(problem: DiagnosedProblem, answer: ReportSummary, *, verbose: bool) -> str:
    """Format a problem followed by its related findings, omitting repeated fix steps."""
    main = list(_format_entries(problem.main, answer, verbose=verbose))
    if not problem.related:
        return screen.join_sections(*main)
    related = (
        entry
        for fold in problem.related
        for entry in _format_entries(fold, answer, verbose=verbose, parent=problem.first)
    )
    heading = screen.wrap_paragraph("Part of the same problem:", screen.INDENT)
    return screen.join_sections(*main, screen.join_lines(heading, screen.join_sections(*related)))


def format_brief(warning: DiagnosedProblem, answer: ReportSummary) -> str:
    """Format the title and summary of each finding in a warning."""
    rows: list[str] = []
    inner = 2 * screen.INDENT
    for fold in (warning.main, *warning.related):
        detailed, others = _split_fold(fold)
        summaries = [finding.revise(evidence=(), listing=()) for finding in detailed]
        evidence = _merge_evidence(summaries, answer)
        title = format_title(fold, answer)
        line = (
            f"{title if fold[0].queue else capitalize(title)}. {format_sentence(evidence.summary)}"
        )
        rows += (
            screen.format_labeled_title("", fold[0].id, line.rstrip(), screen.INDENT),
            screen.format_bullets(evidence.listing, inner),
            _format_remaining_queues(others, answer, inner),
        )
    return screen.join_lines(*rows)


def format_other_problems(answer: ReportSummary) -> str:
    """List the current findings that the conclusion does not name, separate problems first."""
    folds = [fold for problem in answer.problems[:1] for fold in _split_by_cause(problem.main)[1:]]
    folds += (problem.main for problem in answer.problems[1:])
    folds += (
        fold for problem in answer.problems for fold in problem.related if fold[0].is_active_problem
    )
    titles = [format_title(fold, answer) for fold in folds[:MAX_REPEATED_TITLES]]
    if omitted_count := len(folds) - len(titles):
        titles.append(f"and {omitted_count:,} more")
    return screen.format_bullets(titles)


def format_conclusion(problem: DiagnosedProblem, answer: ReportSummary) -> str:
    """Repeat the worst problem and its first step, because a terminal shows the last lines."""
    fold = _split_by_cause(problem.main)[0]
    explanation = fold[0].explanation
    summary = format_sentence(explanation.summary)
    if len(_get_queue_names(fold, answer)) > 1:
        summary = format_sentence(f"in {answer.name(fold[0].queue_label)}, {explanation.summary}")
    details = Explanation(
        causes=explanation.get_causes(Likelihood.LIKELY), steps=select_first_step(explanation.steps)
    )
    label = "Problem" if problem.is_wrong_now else "Warning"
    if len(answer.problems) > 1:
        label = "Most urgent problem," if fold[0].queue else "Most urgent problem"
    heading = f"{label}{' in' if fold[0].queue else ':'} {format_title(fold, answer)}"
    return screen.join_lines(
        screen.format_headline(heading),
        screen.wrap_paragraph(summary, screen.INDENT),
        format_details(details, screen.INDENT, "First step:"),
    )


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


def _split_by_cause(fold: FindingGroup) -> list[FindingGroup]:
    """Group findings by their likely cause, since one queue's fix can harm another queue."""
    groups: dict[object, list[Diagnosis]] = {}
    for finding in fold:
        groups.setdefault(finding.explanation.get_causes(Likelihood.LIKELY), []).append(finding)
    return [*groups.values()]


def _split_fold(fold: FindingGroup) -> tuple[FindingGroup, FindingGroup]:
    """Return the findings to describe, and those whose queues are only listed."""
    # Server-level findings are few and have no queue name to list, so show them all.
    count = MAX_DETAILED_QUEUES if fold[0].queue else len(fold)
    return fold[:count], fold[count:]


def _format_entries(
    fold: FindingGroup, answer: ReportSummary, *, verbose: bool, parent: Diagnosis | None = None
) -> Iterator[str]:
    """Yield one formatted entry per distinct explanation in a group of findings."""
    indent = 2 * screen.INDENT if parent else ""
    detailed, others = (fold, ()) if verbose else _split_fold(fold)
    by_causes: dict[object, list[Diagnosis]] = {}
    for finding in detailed if verbose else map(Diagnosis.summarize, detailed):
        key = (finding.explanation.impact, finding.explanation.causes)
        by_causes.setdefault(key, []).append(finding)
    for findings in by_causes.values():
        first = findings[0]
        steps = merge_steps(finding.steps for finding in findings)
        explanation = _merge_evidence(findings, answer).revise(
            impact=first.explanation.impact,
            causes=first.explanation.causes,
            steps=_drop_printed_steps(steps, parent) if parent else steps,
        )
        title = format_title(fold if len(by_causes) == 1 else findings, answer)
        yield format_finding(first.severity.value, first.id, title, explanation, indent=indent)
    yield _format_remaining_queues(others, answer, indent + screen.INDENT)


def _drop_printed_steps(steps: Steps, parent: Diagnosis) -> Iterator[Step]:
    """Omit the steps that were already printed for the problem's main finding."""
    printed = {(step.text, step.commands) for step in parent.summarize().steps}
    # The advice to restore first is needed once, and not at all below a restore command.
    has_advice = any(
        RESTORE_FIRST_PRECAUTION in step.precautions for step in parent.summarize().steps
    )
    redundant = (RESTORE_FIRST_PRECAUTION,) if parent.losses or has_advice else ()
    printed.update((precaution.text, precaution.commands) for precaution in redundant)
    for step in steps:
        if (step.text, step.commands) not in printed:
            precautions = tuple(item for item in step.precautions if item not in redundant)
            yield replace(step, precautions=precautions)


def _get_queue_names(fold: FindingGroup, answer: ReportSummary) -> list[str]:
    return list(
        dict.fromkeys(answer.name(finding.queue_label) for finding in fold if finding.queue)
    )


def _merge_evidence(findings: Sequence[Diagnosis], answer: ReportSummary) -> Explanation:
    """Return the evidence of a single finding, or else a list item for each finding."""
    distinct = {
        finding.explanation.revise(subject="", impact="", causes=(), steps=())
        for finding in findings
    }
    has_several_queues = len(_get_queue_names(findings, answer)) > 1
    if len(distinct) == 1 and not has_several_queues:
        return distinct.pop()
    items = []
    for finding in findings:
        subject = answer.name(finding.queue_label) if has_several_queues else ""
        items.append(finding.explanation.revise(subject=subject).seen)
    return Explanation(listing=tuple(dict.fromkeys(items)))


def _format_remaining_queues(fold: FindingGroup, answer: ReportSummary, indent: str) -> str:
    names = _get_queue_names(fold, answer)
    if not names:
        return ""
    purpose = (
        f"The same applies to {pluralize(len(names), 'more queue')}: "
        f"{format_list(names, MAX_NAMES_SHOWN)}. "
        "For the details of one, run:"
    )
    command = answer.result.commands.sturdis("doctor", "--queue", "QUEUE")
    return screen.format_suggestion(purpose, command, indent=indent)
