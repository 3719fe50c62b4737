"""`sturdis connect`: print the connection that BullMQ needs to reach a server."""

from pathlib import Path

import click

from sturdis.cli.shared.options import (
    ClusterOptions,
    ReachOptions,
    cluster_options,
    json_option,
    named_spec,
    reach_options,
    spec_option,
    typed_spec,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand


@click.command(cls=TargetCommand)
@click.option(
    "--node",
    "form",
    flag_value="node",
    default=True,
    help="Node ES module or TypeScript (default).",
)
@click.option("--commonjs", "form", flag_value="commonjs", help="Node with require.")
@click.option("--python", "form", flag_value="python", help="Python.")
@click.option(
    "--variables",
    "form",
    flag_value="variables",
    help="Environment variables; with --context, a container's env.",
)
@reach_options
@cluster_options
@spec_option()
@json_option
@click.pass_obj
def command(
    output: Output,
    form: str,
    spec_file: Path | None,
    environment: str | None,
    target: str | None,
    reach: ReachOptions,
    where: ClusterOptions,
) -> None:
    """Print BullMQ connection code, ready to paste.

    A sentinel or a Redis Cluster node gives the connection for the whole group. The password is
    never printed: the code reads REDIS_PASSWORD.
    """
    from sturdis.bullmq import connection
    from sturdis.connect import run

    spec = named_spec(spec_file, environment)
    typed = typed_spec(spec_file, environment)
    login = run.find_login(reach.anywhere(output, target, where, "connect", typed=typed), spec)
    forms = {
        "node": connection.typescript,
        "commonjs": connection.commonjs,
        "python": connection.python,
        "variables": connection.variables,
    }
    text = forms[form](login)
    if output.json:
        needs = {"password": login.needs_password, "secret": login.secret or None}
        printed = {"topology": login.topology, "notes": login.notes, "text": text}
        address = str(login.address)
        output.value({"address": address, "target": address, **needs, **printed})
    else:
        for note in login.notes:
            output.warning(note)
        output.text(text.rstrip("\n"))
