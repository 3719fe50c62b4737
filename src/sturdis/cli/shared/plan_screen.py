"""What the screens of `apply`, `grow` and `render` have in common."""

from typing import TYPE_CHECKING

from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output

if TYPE_CHECKING:
    from sturdis.deploy.apply.plan import Step
    from sturdis.model.commands import Commands


def message(label: str, text: str, stream: object = None) -> str:
    """Return a plan's warning or problem: its first line says what is wrong, the rest the fix."""
    what, _, fix = text.partition("\n")
    return screen.problem(label, "", what, fix=fix, stream=stream)


def warn(output: Output, text: str) -> None:
    """Print a plan's warning, which has the form that `message` describes."""
    what, _, fix = text.partition("\n")
    output.warning(what, do=fix)


def title(namespace: str, commands: "Commands") -> str:
    """Return the headline of a plan, which says where it would be carried out."""
    context = f" (context {commands.context})" if commands.context else ""
    return screen.headline(f"Plan for namespace {namespace}{context}")


def step_done(step: "Step") -> str:
    """Return the line for a step that has been carried out."""
    return f"Done: {step.action.value} {step.ref}"
