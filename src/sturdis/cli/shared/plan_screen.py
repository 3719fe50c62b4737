"""Output helpers shared by `apply`, `grow` and `render`."""

from typing import TYPE_CHECKING

from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output

if TYPE_CHECKING:
    from sturdis.deploy.apply.plan import ApplyStep
    from sturdis.model.commands import Commands


def format_message(label: str, text: str, stream: object = None) -> str:
    """Format a plan's warning or problem, treating lines after the first as the fix."""
    what, _, fix = text.partition("\n")
    return screen.format_problem(label, "", what, fix=fix, stream=stream)


def warn(output: Output, text: str) -> None:
    """Print a plan's warning, treating lines after the first as the fix."""
    what, _, fix = text.partition("\n")
    output.warning(what, do=fix)


def format_title(namespace: str, commands: "Commands") -> str:
    """Format a plan's headline with its target namespace and context."""
    context = f" (context {commands.context})" if commands.context else ""
    return screen.format_headline(f"Plan for namespace {namespace}{context}")


def format_completed_step(step: "ApplyStep") -> str:
    return f"Done: {step.action.value} {step.ref}"
