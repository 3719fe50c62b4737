"""`sturdis down`: end a running `sturdis up`."""

import click

from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand


@click.command(cls=TargetCommand)
@json_option
@click.pass_obj
def command(output: Output, target: str | None) -> None:
    """Stop the local server.

    Returns when the server has saved its data and exited. TARGET, the server or one of its
    sentinels, is needed only if several are running.
    """
    from sturdis.deploy.up import background

    ended = background.stop(target)
    if output.json:
        url = ended and ended.url
        output.value({"ended": url, "target": url, "data": ended and ended.data})
    elif ended is None:
        output.text("nothing is running")
    elif ended.ephemeral:
        output.text(f"ended    {ended.url}; its data is removed")
    else:
        output.text(f"ended    {ended.url}\ndata     {ended.data}")
