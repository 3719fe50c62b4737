"""`sturdis queues check`: find stuck jobs and leaked keys."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.coverage import format_gaps, step_progress
from sturdis.cli.queues.options import ServerOptions, add_server_options, queues_argument
from sturdis.cli.shared import screen
from sturdis.cli.shared.ignore import (
    IgnoreSubject,
    collect_ignore_rules,
    ignore_option,
    warn_about_unused_rules,
)
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.text.pasteable import split_commands
from sturdis.text.units import capitalize, human_bytes, pluralize

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from sturdis.model.bullmq.problems import QueueProblem, SuggestedFix
    from sturdis.model.commands import Commands
    from sturdis.queues.check.run import QueueCheckReport

MAX_QUEUES_SHOWN = 3
"""Maximum number of queues listed per problem type, unless queues are specified."""

SEVERITY_COLORS = {"jobs": "red", "leak": "yellow", "note": "green"}
"""Maps the worst problem's severity to the headline color."""

INCOMPLETE_MESSAGE = "The check is incomplete:"


@click.command("check", cls=TargetCommand)
@ignore_option
@add_server_options
@json_option
@queues_argument
@click.pass_obj
def check(
    output: Output,
    target: str | None,
    queues: tuple[str, ...],
    server_options: ServerOptions,
    ignore: tuple[str, ...] = (),
) -> int:
    """Find stuck jobs and leaked keys.

    Inspects every key of the given queues, or of all queues, without changing anything. Use
    `queues repair` to fix the problems that it finds.

    Exit code: 1 if a problem is found, or 3 if none is found but some keys could not be read.
    """
    from sturdis.access.bullmq import scripts
    from sturdis.model.bullmq.queues import parse_queue_name
    from sturdis.queues.check import run as checking

    names = [*map(parse_queue_name, queues)]
    with (
        server_options.connect(
            output, target, "queues check", *queues, reads_only=True
        ) as connected_server,
        connected_server.link() as conn,
        scripts.translate_redis_errors(conn, f"cannot read the queues on {connected_server.name}"),
        step_progress(output) as progress,
    ):
        local_rules = (
            connected_server.running.spec.ignore
            if connected_server.running and not server_options.spec
            else ()
        )
        rules = (*collect_ignore_rules(output, ignore, server_options.spec), *local_rules)
        measure = checking.can_measure_memory(conn)
        report = checking.check(conn, names=names, measure=measure, progress=progress, ignore=rules)
    server = connected_server.name
    commands = connected_server.commands
    warn_about_unused_rules(output, ignore, _iter_ignore_subjects(report))
    if output.json:
        output.print_json({"target": server, **report_to_dict(report, commands)})
    else:
        lines = format_problems(report.problems, commands, shows_all=bool(names))
        output.text(
            screen.join_sections(
                _format_summary(server, report),
                "\n".join(lines).rstrip(),
                format_gaps(INCOMPLETE_MESSAGE, report.gaps),
            )
        )
    return report.exit_status


def _iter_ignore_subjects(report: "QueueCheckReport") -> "Iterator[IgnoreSubject]":
    from sturdis.model.ignore import get_unavailable_ids
    from sturdis.queues.check.run import INCOMPLETE_CHECK_ID

    for problem in (*report.problems, *report.accepted):
        yield problem.ids, problem.queue.name, problem.queue.prefix
    if not report.is_complete:
        yield get_unavailable_ids(INCOMPLETE_CHECK_ID), "", None


def format_problems(
    found: "Sequence[QueueProblem]", commands: "Commands", *, shows_all: bool = False
) -> "Iterator[str]":
    """Yield the problems as text. The effect and the fixes are printed once per kind."""
    from itertools import groupby

    for _kind, group in groupby(found, key=lambda problem: problem.kind):
        first, *others = group
        listed_problems = others if shows_all else others[: MAX_QUEUES_SHOWN - 1]
        yield screen.format_problem(first.severity.value, first.kind.value, format_headline(first))
        for detail in filter(None, (_format_examples(first), first.effect)):
            yield screen.wrap_paragraph(detail, screen.INDENT)
        if fixes := [
            format_fix(suggested_fix, commands, first.queue.db) for suggested_fix in first.fixes
        ]:
            fix = "\n".join((fixes[0], *map(capitalize, fixes[1:])))
            yield screen.format_advice(fix, "Fix:", screen.INDENT)
        if others:
            entries = [
                screen.join_lines(format_headline(other), _format_examples(other))
                for other in listed_problems
            ]
            if hidden_count := len(others) - len(listed_problems):
                entries.append(f"{pluralize(hidden_count, 'more queue')} (use --json to list all)")
            yield screen.wrap_paragraph("Other queues have the same problem:", screen.INDENT)
            yield screen.format_bullets(entries, 2 * screen.INDENT)
        yield ""


def format_headline(problem: "QueueProblem") -> str:
    """Format a problem's summary, including its size if known."""
    return problem.summary + (f" ({human_bytes(problem.size)})" if problem.size else "")


def format_fix(cure: "SuggestedFix", commands: "Commands", db: int | None = None) -> str:
    """Format a fix as its note, followed by its command (if any) for database `db`."""
    if not cure.words:
        return cure.note
    command = _build_fix_command(cure, commands, db)
    condition, _bare = next(split_commands(command))  # how to select the database, if needed
    return f"{cure.note}, {command}" if condition else f"{cure.note}:\n  {command}"


def _build_fix_command(fix: "SuggestedFix", commands: "Commands", db: int | None) -> str:
    from sturdis.health.doctor.rules.advice import format_db_command

    # `check` and `repair` search all databases. Other commands must specify the queue's database,
    # or they would act on a queue of the same name in the target's database.
    database = None if fix.words[1] in ("check", "repair") else db
    return format_db_command(commands, database, " ".join(fix.words[:2]), *fix.words[2:])


def _format_examples(problem: "QueueProblem") -> str:
    if not problem.examples:
        return problem.evidence and f"{capitalize(problem.evidence)}."
    first, *others = problem.examples
    ellipsis = ", …" if problem.count > len(problem.examples) else ""
    if not problem.evidence:
        return f"Affected: {', '.join(problem.examples)}{ellipsis}"
    return f"Affected: {', '.join((f'{first} ({problem.evidence})', *others))}{ellipsis}"


def _format_summary(server: str, report: "QueueCheckReport") -> str:
    severities = [problem.severity.value for problem in report.problems]
    faults = len(severities) - severities.count("note")
    problems = pluralize(faults, "problem") if faults else "No problems"
    color = next((SEVERITY_COLORS[name] for name in SEVERITY_COLORS if name in severities), "green")
    if not (faults or report.is_complete):
        color = "yellow"
    details = f"Scanned {pluralize(report.keys_checked, 'key')} on {server}."
    if ignored := len(report.accepted) + report.accepts_gaps:
        details += f" {pluralize(ignored, 'finding was', 'findings were')} ignored."
    title = f"{problems} found in {pluralize(len(report.queues), 'queue')}"
    return screen.join_lines(screen.format_headline(title, color), screen.wrap_paragraph(details))


def report_to_dict(report: "QueueCheckReport", commands: "Commands") -> dict[str, object]:
    """Convert a report to a JSON-serializable dict."""
    return {
        "problems": [problem_to_dict(problem, commands) for problem in report.problems],
        "accepted": [problem_to_dict(problem, commands) for problem in report.accepted],
        "queues": len(report.queues),
        "keys": report.keys_checked,
        "complete": report.is_complete,
        "gaps": report.gaps,
        "coverage": report.coverage.to_dict(),
    }


def problem_to_dict(problem: "QueueProblem", commands: "Commands") -> dict[str, object]:
    """Convert a problem to a JSON-serializable dict."""
    return {
        "kind": problem.kind.value,
        "severity": problem.severity.value,
        "prefix": problem.queue.prefix,
        "queue": problem.queue.name,
        "db": problem.queue.db,
        "count": problem.count,
        "bytes": problem.size,
        "summary": problem.summary,
        "examples": problem.examples,
        "evidence": problem.evidence,
        "effect": problem.effect,
        "cures": [
            {
                "command": _build_fix_command(fix, commands, problem.queue.db)
                if fix.words
                else None,
                "note": fix.note,
            }
            for fix in problem.fixes
        ],
    }
