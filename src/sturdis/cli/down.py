"""`sturdis down`: end a running `sturdis up`."""

import click

from sturdis.cli.options import json_option
from sturdis.cli.output import Output
from sturdis.cli.targets import TargetCommand


@click.command(cls=TargetCommand)
@json_option
@click.pass_obj
def command(output: Output, target: str | None) -> None:
    """End what `sturdis up` runs on this machine.

    TARGET is its server or one of its sentinels, if several are running. The server saves its data
    first, and `sturdis up` starts it again. If nothing is running, nothing happens.
    """
    from sturdis.up import background

    ended = background.stop(target)
    if output.json:
        output.value({"ended": ended and ended.url, "data": ended and ended.data})
    elif ended is None:
        output.text("nothing is running")
    elif ended.ephemeral:
        output.text(f"ended    {ended.url}; its data is removed")
    else:
        output.text(f"ended    {ended.url}\ndata     {ended.data}")
