"""`sturdis queues check`: finds stuck jobs and leaked keys."""

import shutil
import sys
import textwrap
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.coverage import step_progress
from sturdis.cli.queues.options import Place, place_options, queues_argument
from sturdis.cli.shared.ignore import Subject, ignore_option, warn_of_unused, with_spec
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.terminal import is_terminal, paint
from sturdis.text.units import human_bytes

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from sturdis.model.bullmq.problems import Cure, Problem
    from sturdis.model.commands import Commands
    from sturdis.queues.check.run import Report

SHOWN = 3
"""Queues that are listed for each kind of problem, unless queues are named."""

COLORS = {"jobs": "red", "leak": "yellow", "note": "cyan"}


@click.command("check", cls=TargetCommand)
@ignore_option
@place_options
@json_option
@queues_argument
@click.pass_obj
def check(
    output: Output,
    target: str | None,
    queues: tuple[str, ...],
    place: Place,
    ignore: tuple[str, ...] = (),
) -> int:
    """Find stuck jobs and leaked keys.

    Accounts for every key of the named queues, or of all, and changes nothing. Exits with 1 if it
    finds a problem, and with 3 if it finds none but could not read everything.
    """
    from sturdis.access.bullmq import scripts
    from sturdis.model.bullmq.queues import named
    from sturdis.queues.check import run as checking

    names = [*map(named, queues)]
    with (
        place.reached(output, target, "queues check", *queues, reads_only=True) as reached,
        reached.link() as link,
        scripts.allowed(link, f"{reached.name} refuses to show its queues"),
        step_progress(output) as progress,
    ):
        of_up = reached.running.spec.ignore if reached.running and not place.spec else ()
        rules = (*with_spec(output, ignore, place.spec), *of_up)
        measure = checking.can_measure(link)
        report = checking.check(link, names=names, measure=measure, progress=progress, ignore=rules)
    server, commands = reached.name, reached.commands
    warn_of_unused(output, ignore, _subjects(report))
    if output.json:
        output.value({"target": server, **report_values(report, commands)})
    else:
        lines = problem_lines(report.problems, commands, shows_all=bool(names))
        output.text("\n".join([*lines, *_summary(server, report)]))
    return report.exit_status


def _subjects(report: "Report") -> "Iterator[Subject]":
    from sturdis.model.ignore import unseen_ids
    from sturdis.queues.check.run import GAPS

    for problem in (*report.problems, *report.accepted):
        yield problem.ids, problem.queue.name, problem.queue.prefix
    if not report.is_complete:
        yield unseen_ids(GAPS), "", None


def problem_lines(
    found: "Sequence[Problem]", commands: "Commands", *, shows_all: bool = False
) -> "Iterator[str]":
    """Yield the problems as text. The effect and the fixes are printed once per kind."""
    from itertools import groupby

    for _kind, group in groupby(found, key=lambda problem: problem.kind):
        problems = [*group]
        shown = problems if shows_all else problems[:SHOWN]
        for problem in shown:
            severity = problem.severity.value
            yield f"{paint(severity, COLORS[severity])}  {headline(problem)} [{problem.kind.value}]"
            yield from _wrapped(_examples(problem))
        if more := len(problems) - len(shown):
            yield f"      the same in {more:,} more queues; --json lists all"
        yield from _wrapped(problems[0].effect)
        db = problems[0].queue.db
        yield from (f"      {cure_line(cure, commands, db)}" for cure in problems[0].cure)
        yield ""


def headline(problem: "Problem") -> str:
    """Return the summary of a problem with its size."""
    return problem.summary + (f" ({human_bytes(problem.size)})" if problem.size else "")


def cure_line(cure: "Cure", commands: "Commands", db: int | None = None) -> str:
    """Format a suggested fix: its command for database `db`, if it has one, and its note."""
    return f"{_command(cure, commands, db)}    {cure.note}" if cure.words else cure.note


def _command(cure: "Cure", commands: "Commands", db: int | None) -> str:
    from sturdis.health.doctor.judge.advice import in_database

    # `check` and `repair` search all databases. Other commands must name the queue's database, or
    # they would act on a queue of the same name in the target's.
    database = None if cure.words[1] in ("check", "repair") else db
    return in_database(commands, database, " ".join(cure.words[:2]), *cure.words[2:])


def _examples(problem: "Problem") -> str:
    if not problem.examples:
        return problem.evidence
    first, *others = problem.examples
    more = ", …" if problem.count > len(problem.examples) else ""
    if not problem.evidence:
        return ", ".join(problem.examples) + more
    return f"{first}: {problem.evidence}" + (f"; also {', '.join(others)}{more}" if others else "")


def _wrapped(text: str) -> list[str]:
    width = min(100, shutil.get_terminal_size().columns) if is_terminal(sys.stdout) else 10_000
    indent = " " * 6
    return textwrap.wrap(
        text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False
    )


def _summary(server: str, report: "Report") -> "Iterator[str]":
    faults = sum(problem.severity.value != "note" for problem in report.problems)
    problems = "1 problem" if faults == 1 else f"{faults or 'no'} problems"
    queues = "1 queue" if len(report.queues) == 1 else f"{len(report.queues):,} queues"
    count = len(report.accepted) + report.accepts_gaps
    accepted = f"; {count:,} accepted" if count else ""
    yield f"{server}: {problems} in {queues} ({report.keys_checked:,} keys scanned){accepted}"
    yield from (f"incomplete: {gap}" for gap in report.gaps)


def report_values(report: "Report", commands: "Commands") -> dict[str, object]:
    """Return a report for JSON."""
    return {
        "problems": [problem_values(problem, commands) for problem in report.problems],
        "accepted": [problem_values(problem, commands) for problem in report.accepted],
        "queues": len(report.queues),
        "keys": report.keys_checked,
        "complete": report.is_complete,
        "gaps": report.gaps,
        "coverage": report.coverage.values(),
    }


def problem_values(problem: "Problem", commands: "Commands") -> dict[str, object]:
    """Return a problem for JSON."""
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
                "command": _command(cure, commands, problem.queue.db) if cure.words else None,
                "note": cure.note,
            }
            for cure in problem.cure
        ],
    }
