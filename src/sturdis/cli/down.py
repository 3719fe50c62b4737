"""`sturdis down`: stop the local server."""

import click

from sturdis.cli.shared import screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand


@click.command(cls=TargetCommand)
@json_option
@click.pass_obj
def command(output: Output, target: str | None) -> None:
    """Stop the local server.

    Waits until the server has saved its data and exited. If several local servers are running,
    pass TARGET: the address of the server to stop, or of one of its sentinels.
    """
    from sturdis.cli.shared.live import spinner
    from sturdis.deploy.up import background

    with spinner("Stopping Redis"):
        server = background.stop(target)
    if output.json:
        output.print_json({"target": server and server.url, "data": server and server.data})
    elif server is None:
        output.text(screen.format_headline("No local server is running"))
    else:
        data = (
            "Its temporary data was deleted."
            if server.ephemeral
            else f"Its data is in {server.data}"
        )
        output.text(
            screen.join_lines(screen.format_headline(f"Stopped Redis at {server.url}"), data)
        )
