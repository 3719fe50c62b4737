"""`sturdis render`: the spec as Kustomize manifests, a Helm chart or a Compose file."""

import functools
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis import errors
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.help import FoldingCommand
from sturdis.cli.shared.options import json_option, spec_option, typed_spec
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import is_terminal
from sturdis.errors import UsageError
from sturdis.text.pasteable import wrapped

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sturdis.deploy.gitops.tree import RenderPlan
    from sturdis.model.manifests import Manifest
    from sturdis.model.render.operators import OperatorResources
    from sturdis.model.spec import Spec

COMMENT_WIDTH = 98
"""Longest line of a comment, without its sign."""


@click.command(cls=FoldingCommand)
@spec_option()
@click.option(
    "-o",
    "--output",
    "folder",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Folder to write into (default: the current one).",
)
@click.option(
    "--check",
    "--dry-run",
    "check",
    is_flag=True,
    help="Write nothing; show the diff, and exit with 1 if there is one.",
)
@click.option("--stdout", is_flag=True, help="Print the manifests, for kubectl apply -f -.")
@click.option("--helm", is_flag=True, help="Write a Helm chart to charts/NAME.")
@click.option(
    "--as",
    "form",
    type=click.Choice(["compose", "operator", "dragonfly"]),
    help="Print a Compose file (with -o: write compose.yaml), or the custom resources for "
    "redis-operator or dragonfly-operator.",
)
@click.option(
    "-y", "--yes", is_flag=True, help="Overwrite edited files, and accept the problems shown."
)
@json_option
@click.pass_obj
def command(
    output: Output,
    spec_file: Path | None,
    environment: str | None,
    folder: Path | None,
    check: bool,
    stdout: bool,
    helm: bool,
    form: str | None,
    yes: bool,
) -> int:
    """Write Kubernetes manifests, a Helm chart or a Compose file.

    By default: a Kustomize base, an overlay for each environment and an Argo CD Application, in
    apps/infrastructure. --env selects the environment that is deployed or printed.
    """
    from sturdis.deploy.gitops import run

    if stdout or form:
        of_folders = {"--check": check, "--output": folder is not None}
        is_writing = form == "compose" and not stdout
        printing = "--stdout" if form in {None, "compose"} and stdout else "--as"
        _refuse_together(printing, {"--helm": helm} | ({} if is_writing else of_folders))
    agree = None if check else functools.partial(_agree, output, yes)
    if form == "compose":
        from sturdis.model.spec.load import load_spec

        spec = load_spec(spec_file, environment)
        if folder is not None or check:
            plan = run.render_compose(folder or Path(), spec, environment=environment, agree=agree)
            return _report(output, plan, check)
        _print_compose(output, spec, environment)
    elif form:
        _print_resources(output, run.operator_resources(form, spec_file, environment))
    elif stdout:
        _print_deployment(output, spec_file, environment)
    else:
        plan = run.render(
            folder or Path(), spec_file=spec_file, environment=environment, agree=agree, helm=helm,
            commands=typed_spec(spec_file, None),
        )  # fmt: skip
        return _report(output, plan, check)
    return errors.OK


def _report(output: Output, plan: "RenderPlan", check: bool) -> int:
    """Print the changes, or with `check` the diff; return the exit status."""
    from sturdis.deploy.gitops import tree

    if output.json:
        output.value(_values(plan))
        return errors.CHECK_FAILED if check and plan.changes else errors.OK
    for warning in plan.warnings:
        output.warning(warning)
    if check:
        for warning in (*plan.problems, *plan.notes):
            output.warning(warning)
    text = "\n".join(tree.difference(plan)) if check else str(plan)
    output.text(text or f"{plan.folder} is up to date")
    return errors.CHECK_FAILED if check and plan.changes else errors.OK


def _refuse_together(printing: str, given: "Mapping[str, bool]") -> None:
    if other := next((option for option, is_given in given.items() if is_given), None):
        raise UsageError(
            "usage",
            f"{other} and {printing} exclude each other",
            why=f"{printing} selects another output",
            do="leave one of them out",
        )


def _print_deployment(output: Output, spec_file: Path | None, environment: str | None) -> None:
    from sturdis.model.render import metadata, objects
    from sturdis.model.spec.load import load_spec

    spec = load_spec(spec_file, environment)
    _print(output, list(objects.deployment(spec).values()), compact=metadata.is_plain(spec))


def _print(output: Output, manifests: "Sequence[Manifest]", *, compact: bool = False) -> None:
    if output.json:
        output.value(list(manifests))
        return
    from sturdis.model.render import yamltext

    output.text(yamltext.stream(manifests, compact=compact).removesuffix("\n"))


def _print_compose(output: Output, spec: "Spec", environment: str | None) -> None:
    from sturdis.deploy.gitops import compose

    if output.json:
        output.value(compose.model(spec))
    else:
        output.text(compose.text(spec, environment).removesuffix("\n"))
    for warning in compose.warnings(spec):
        output.warning(warning)


def _print_resources(output: Output, resources: "OperatorResources") -> None:
    """Print the drawbacks of an operator's custom resources, and then the resources.

    The drawbacks are YAML comments, so that a saved file keeps them. If stdout is not a terminal,
    or with `--json`, they are printed as warnings.
    """
    if output.json or not is_terminal(sys.stdout):
        for cost in resources.costs:
            output.warning(cost)
    if not output.json:
        lines = (line for cost in resources.costs for line in wrapped(cost, COMMENT_WIDTH, "  "))
        output.text("\n".join(f"# {line}" for line in lines))
    _print(output, resources.objects)


def _agree(output: Output, yes: bool, plan: "RenderPlan") -> None:
    """Show what would be lost, and problems; return when the user agrees.

    Raises:
        UsageError: `usage.not_agreed`.
    """
    edited = (f"edited   {path}    the edits would be lost" for path in plan.edited)
    output.text("\n".join((*edited, *(f"problem  {one}" for one in plan.problems))), err=True)
    if plan.problems:
        cli_output.ask(
            "Write it anyway?",
            yes=yes,
            refused="nothing was written: a deployed server could lose its data or clients",
            problems=plan.problems if output.json else (),  # else they stand just above
            do="do as the problem says, or undo the change; if nothing is deployed "
            "yet, or the change is intended, repeat the command with --yes",
        )
        return
    count = "1 file was" if len(plan.edited) == 1 else f"{len(plan.edited)} files were"
    cli_output.ask(
        "Overwrite the edited files?",
        yes=yes,
        refused=f"nothing was written: {count} edited by hand",
        do="make the change in the spec, or move the files away, or repeat the command with --yes",
    )


def _values(plan: "RenderPlan") -> dict[str, object]:
    return {
        "folder": plan.folder,
        "changes": [
            {"path": change.path, "change": change.change.value, "edited": change.edited}
            for change in plan.changes
        ],
        "problems": list(plan.problems),
        "notes": list(plan.notes),
        "warnings": list(plan.warnings),
    }
