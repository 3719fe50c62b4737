"""`sturdis connect`: print BullMQ connection code for a server."""

import click

from sturdis.cli.queues.options import ServerOptions, pass_server_options
from sturdis.cli.shared.options import cluster_options, connection_options, json_option, spec_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand


@click.command(cls=TargetCommand)
@click.option(
    "--node",
    "form",
    flag_value="node",
    default=True,
    help="Print an ES module for Node.js or TypeScript (the default).",
)
@click.option(
    "--commonjs", "form", flag_value="commonjs", help="Print CommonJS code that uses require()."
)
@click.option("--python", "form", flag_value="python", help="Print Python code.")
@click.option(
    "--variables",
    "form",
    flag_value="variables",
    help="Print environment variables. With --context, print an env block for a Kubernetes "
    "container.",
)
@connection_options
@cluster_options
@spec_option()
@pass_server_options
@json_option
@click.pass_obj
def command(output: Output, form: str, target: str | None, server_options: ServerOptions) -> None:
    """Print BullMQ connection code for your application.

    The code includes the retry and timeout settings that keep workers running through a restart or
    a failover. If you pass a Sentinel or a Redis Cluster node, the code connects to the whole
    group. The password is never printed: the code reads it from REDIS_PASSWORD.
    """
    from sturdis.deploy.connect import run
    from sturdis.model.bullmq import connection

    spec = server_options.spec
    login = run.find_login(server_options.resolve_target(output, target, "connect"), spec)
    renderers = {
        "node": connection.render_typescript,
        "commonjs": connection.render_commonjs,
        "python": connection.render_python,
        "variables": connection.render_env_vars,
    }
    text = renderers[form](login)
    if output.json:
        auth_fields = {"password": login.needs_password, "secret": login.secret or None}
        output_fields = {"topology": login.topology, "notes": login.notes, "text": text}
        output.print_json({"target": str(login.address), **auth_fields, **output_fields})
    else:
        for note in login.notes:
            output.warning(note)
        output.text(text.rstrip("\n"))
