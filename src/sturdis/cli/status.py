"""`sturdis status`: what runs on this machine."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.shared.help import FoldingCommand
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import paint
from sturdis.errors import CHECK_FAILED, OK
from sturdis.text.invocation import sturdis

if TYPE_CHECKING:
    from sturdis.deploy.up.background import Status


@click.command(cls=FoldingCommand)
@json_option
@click.pass_obj
def command(output: Output) -> int:
    """Show the local servers that `up` runs.

    Exit status: 1 if none is running, or one does not answer.
    """
    from sturdis.deploy.up import background

    statuses = background.look()
    if output.json:
        output.value([_values(status) for status in statuses])
    elif statuses:
        output.text("\n\n".join(map(_text, statuses)))
    else:
        output.text(f"nothing is running; {sturdis()} up -d    starts it")
    is_well = not any(status.trouble or _members(status)["stopped"] for status in statuses)
    return OK if statuses and is_well else CHECK_FAILED


def _members(status: "Status") -> dict[str, list[str]]:
    """Return a Sentinel deployment's stopped members, and the backups of its servers' data."""
    from pathlib import Path

    from sturdis.access.local import data_folder, members

    group = data_folder.group_of(Path(status.at.data))
    if group is None:
        return {"stopped": [], "kept": []}
    return {"stopped": members.stopped(group), "kept": members.copies(group)}


def _values(status: "Status") -> dict[str, object]:
    return {
        "url": status.at.url,
        "target": status.at.url,
        "server": status.at.server,
        "data": status.at.data,
        "metrics": status.at.metrics_url,
        "trouble": status.trouble or None,
        "seconds": status.seconds,
        "used_memory": status.memory,
        "maxmemory": status.limit,
        **_members(status),
    }


def _text(status: "Status") -> str:
    from datetime import timedelta

    from sturdis.text.units import human_bytes

    well = f"{paint('PONG', 'green')}, for {timedelta(seconds=status.seconds)}"
    facts = {
        "redis": f"{status.at.url}  {paint(status.trouble, 'red') if status.trouble else well}",
        "server": status.at.server,
        "memory": f"{human_bytes(status.memory)} of {human_bytes(status.limit)}",
        "data": status.at.data,
        "metrics": status.at.metrics_url,
    }
    if status.trouble:
        del facts["memory"]
    lines = [*facts.items()]
    lines += [(label, text) for label, texts in _members(status).items() for text in texts]
    return "\n".join(f"{label:<9}{text}" for label, text in lines)
