"""Find a Kubernetes command's config file from the path recorded in rendered manifests."""

from pathlib import Path

import click

from sturdis.cli.shared.output import Output
from sturdis.errors import UsageError
from sturdis.model.commands import shell_command

DEPLOYING_COMMANDS = ("apply", "grow")
"""Commands that modify a deployment, and so must never guess the config file.

They work on a cluster even without --context.
"""


def find_spec_file(ctx: click.Context) -> Path | None:
    """Return the config file to use without --spec, or None to let `load_spec` decide.

    Raises:
        UsageError: `usage` if the file must be specified explicitly.
    """
    deploys = ctx.info_name in DEPLOYING_COMMANDS
    # Click processes explicit options first, so --context is already known.
    if not deploys and not isinstance(ctx.params.get("context"), str):
        return None
    from sturdis.model.spec import load

    if load.has_default_file():
        return None
    from sturdis.deploy.gitops.recorded import find_recorded_specs

    specs = find_recorded_specs(Path())
    if not specs or Path(load.SPEC_FILE) in specs:  # the latter was rendered from the defaults
        return None
    if deploys or len(specs) > 1:
        raise _spec_required_error(ctx, specs)
    spec = shell_command(str(specs[0]))
    ctx.ensure_object(Output).info(
        f"Using --spec {spec}, because the manifests in this directory were rendered from it."
    )
    return specs[0]


def _spec_required_error(ctx: click.Context, specs: list[Path]) -> UsageError:
    choices = " or ".join(shell_command("--spec", str(spec)) for spec in specs)
    return UsageError(
        "usage",
        f"`{ctx.command_path}` requires --spec in this directory",
        why=f"there is no sturdis.yaml, and the manifests here were rendered from "
        f"{' and '.join(map(str, specs))}",
        do=f"pass {choices}. To use the default settings instead, pass --spec /dev/null",
    )
