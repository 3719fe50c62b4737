"""`sturdis render`: generate Kustomize manifests, a Helm chart or a Compose file."""

import functools
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis import errors
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import plan_screen, screen
from sturdis.cli.shared.help import SturdisCommand
from sturdis.cli.shared.options import json_option, make_command_builder, spec_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import is_terminal
from sturdis.errors import UsageError
from sturdis.text.pasteable import wrap_line
from sturdis.text.units import pluralize

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sturdis.deploy.gitops.tree import RenderPlan
    from sturdis.model.manifests import Manifest
    from sturdis.model.render.operators import OperatorResources
    from sturdis.model.spec import Spec

COMMENT_WIDTH = 98
"""Maximum width of a comment line, excluding the `#` prefix."""


@click.command(cls=SturdisCommand)
@spec_option()
@click.option(
    "-o",
    "--output",
    "folder",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Directory to write the files to (default: the current directory).",
)
@click.option(
    "--check",
    "--dry-run",
    "check",
    is_flag=True,
    help="Show a diff instead of writing files, and exit with code 1 if anything would change.",
)
@click.option(
    "--stdout",
    is_flag=True,
    help="Print the manifests instead of writing files, for example to pipe them to kubectl. "
    "Needs access.passwordSecret or access.open in the config file.",
)
@click.option("--helm", is_flag=True, help="Write a Helm chart to charts/NAME.")
@click.option(
    "--as",
    "form",
    type=click.Choice(["compose", "operator", "dragonfly"]),
    help="Print a Compose file (or write compose.yaml, with -o), or print the custom resources "
    "for redis-operator or dragonfly-operator.",
)
@click.option(
    "-y",
    "--yes",
    is_flag=True,
    help="Do not ask before overwriting edited files or before writing files when problems were "
    "found.",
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

    By default, writes a Kustomize base, an overlay for each environment and an Argo CD Application
    to apps/infrastructure, based on sturdis.yaml. Use --env to select the environment that is
    deployed or printed.
    """
    from sturdis.deploy.gitops import run

    if stdout or form:
        directory_options = {"--check": check, "--output": folder is not None}
        is_writing = form == "compose" and not stdout
        output_option = "--stdout" if form in {None, "compose"} and stdout else "--as"
        _reject_conflicting_options(
            output_option, {"--helm": helm} | ({} if is_writing else directory_options)
        )
    confirm = None if check else functools.partial(_confirm_write, output, yes)
    if form == "compose":
        from sturdis.model.spec.load import load_spec

        spec = load_spec(spec_file, environment)
        if folder is not None or check:
            plan = run.render_compose(
                folder or Path(), spec, environment=environment, confirm=confirm
            )
            return _report_changes(output, plan, check, yes=yes)
        _print_compose(output, spec, environment)
    elif form:
        _print_resources(output, run.operator_resources(form, spec_file, environment))
    elif stdout:
        _print_deployment(output, spec_file, environment)
    else:
        plan = run.render(
            folder or Path(),
            spec_file=spec_file,
            environment=environment,
            confirm=confirm,
            helm=helm,
            commands=make_command_builder(spec_file, None),
        )
        return _report_changes(output, plan, check, yes=yes)
    return errors.OK


def _report_changes(output: Output, plan: "RenderPlan", check: bool, *, yes: bool) -> int:
    """Print the changes, or a diff if `check` is set, and return the exit code."""
    from sturdis.deploy.gitops import tree

    if output.json:
        output.print_json(_plan_to_dict(plan) | {"dry_run": check})
        return errors.CHECK_FAILED if check and plan.changes else errors.OK
    for warning in plan.warnings:
        plan_screen.warn(output, warning)
    if check:
        for warning in (*plan.problems, *plan.notes):
            plan_screen.warn(output, warning)
    text = "\n".join(tree.format_diff(plan)) if check else _format_written_files(plan, yes=yes)
    location = "The current directory" if plan.folder == "." else plan.folder
    output.text(text or screen.format_headline(f"{location} is up to date", "green"))
    if check and plan.changes:
        output.info(screen.DRY_RUN_MESSAGE)
        return errors.CHECK_FAILED
    return errors.OK


def _format_written_files(plan: "RenderPlan", *, yes: bool) -> str:
    """Format the files written and the problems that no prompt has shown, if there are any."""
    rows = [
        (change.change.value + (" (edits lost)" if change.edited else ""), change.path)
        for change in plan.changes
        if change.path != plan.sums_path
    ]
    location = "the current directory" if plan.folder == "." else plan.folder
    headline = f"Updated {pluralize(len(rows), 'file')} in {location}"
    return screen.join_sections(
        screen.format_headline(headline, "green") if rows else "",
        screen.format_table(("Change", "File"), rows),
        *(plan_screen.format_message("problem", problem) for problem in plan.problems if yes),
        screen.join_lines(*(screen.format_advice(note, "Note:") for note in plan.notes)),
    )


def _reject_conflicting_options(output_option: str, flags: "Mapping[str, bool]") -> None:
    if other := next((option for option, is_given in flags.items() if is_given), None):
        raise UsageError(
            "usage",
            f"{other} cannot be combined with {output_option}",
            why=f"{output_option} selects a different kind of output",
            do="remove one of the two options",
        )


def _print_deployment(output: Output, spec_file: Path | None, environment: str | None) -> None:
    from sturdis.model.render import metadata, objects, passwords
    from sturdis.model.spec.load import load_spec

    configured = load_spec(spec_file, environment)
    spec = passwords.choose_secret(configured, passwords.Destination.STDOUT)
    if spec != configured:
        plan_screen.warn(output, passwords.format_secret_advice(spec, metadata.secret_name(spec)))
    _print_manifests(
        output, list(objects.deployment(spec).values()), compact=metadata.is_plain(spec)
    )


def _print_manifests(
    output: Output, manifests: "Sequence[Manifest]", *, compact: bool = False
) -> None:
    if output.json:
        output.print_json(list(manifests))
        return
    from sturdis.model.render import yamltext

    output.text(yamltext.dump_documents(manifests, compact=compact).removesuffix("\n"))


def _print_compose(output: Output, spec: "Spec", environment: str | None) -> None:
    from sturdis.deploy.gitops import compose

    if output.json:
        output.print_json(compose.build_document(spec))
    else:
        output.text(compose.render_yaml(spec, environment).removesuffix("\n"))
    for warning in compose.iter_warnings(spec):
        plan_screen.warn(output, warning)


def _print_resources(output: Output, resources: "OperatorResources") -> None:
    """Print an operator's custom resources, preceded by their drawbacks.

    The drawbacks are YAML comments, so that a saved file keeps them. If stdout is not a terminal,
    or with `--json`, they are printed as warnings.
    """
    if output.json or not is_terminal(sys.stdout):
        for cost in resources.costs:
            output.warning(cost)
    if not output.json:
        for line in "\n".join(resources.costs).splitlines():
            is_command = line.startswith(" ")
            for part in [line] if is_command else wrap_line(line, COMMENT_WIDTH, "  "):
                output.text(f"# {part}")
    _print_manifests(output, resources.objects)


def _confirm_write(output: Output, yes: bool, plan: "RenderPlan") -> None:
    """Show any problems and edits that would be lost, and ask for confirmation.

    Raises:
        UsageError: `usage.not_agreed`.
    """
    edited = screen.join_lines(
        "These files were edited by hand, and the edits would be lost:",
        screen.format_bullets(plan.edited),
    )
    problems = (
        plan_screen.format_message("problem", problem, sys.stderr) for problem in plan.problems
    )
    # With --yes, nobody is asked, and the result lists the problems.
    prompt_problems = () if yes and not output.json else problems
    if text := screen.join_sections(edited if plan.edited else "", *prompt_problems):
        output.text(text, err=True)
    if plan.problems:
        cli_output.confirm(
            "Write the files anyway?",
            yes=yes,
            refused="nothing was written, because a deployed server could lose its data or clients",
            problems=plan.problems if output.json else (),  # otherwise already printed above
            do="fix the problem or undo your change. If nothing is deployed yet, or the change is "
            "intended, run the command again with --yes",
        )
        return
    count = pluralize(len(plan.edited), "file was", "files were")
    cli_output.confirm(
        "Overwrite the edited files?",
        yes=yes,
        refused=f"nothing was written, because {count} edited by hand",
        do="make the change in sturdis.yaml instead, or move the files elsewhere. To overwrite "
        "them, run the command again with --yes",
    )


def _plan_to_dict(plan: "RenderPlan") -> dict[str, object]:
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
