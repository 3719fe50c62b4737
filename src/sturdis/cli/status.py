"""`sturdis status`: what runs on this machine."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.shared.help import FoldingCommand
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output, paint
from sturdis.errors import CHECK_FAILED, OK
from sturdis.invocation import sturdis

if TYPE_CHECKING:
    from sturdis.up.background import Status


@click.command(cls=FoldingCommand)
@json_option
@click.pass_obj
def command(output: Output) -> int:
    """Show the local servers that `up` runs.

    Exit status: 1 if none is running, or one does not answer.
    """
    from sturdis.up import background

    found = background.look()
    if output.json:
        output.value([_values(one) for one in found])
    elif found:
        output.text("\n\n".join(map(_text, found)))
    else:
        output.text(f"nothing is running; {sturdis()} up -d    starts it")
    is_well = not any(one.trouble or _members(one)["stopped"] for one in found)
    return OK if found and is_well else CHECK_FAILED


def _members(one: "Status") -> dict[str, list[str]]:
    """Return the members of a Sentinel deployment that do not run, and its kept copies."""
    from pathlib import Path

    from sturdis.local import data_folder, members

    group = data_folder.group_of(Path(one.at.data))
    if group is None:
        return {"stopped": [], "kept": []}
    return {"stopped": members.stopped(group), "kept": members.copies(group)}


def _values(one: "Status") -> dict[str, object]:
    return {
        "url": one.at.url,
        "target": one.at.url,
        "server": one.at.server,
        "data": one.at.data,
        "metrics": one.at.metrics_url,
        "trouble": one.trouble or None,
        "seconds": one.seconds,
        "used_memory": one.memory,
        "maxmemory": one.limit,
        **_members(one),
    }


def _text(one: "Status") -> str:
    from datetime import timedelta

    from sturdis.units import human_bytes

    well = f"{paint('PONG', 'green')}, for {timedelta(seconds=one.seconds)}"
    facts = {
        "redis": f"{one.at.url}  {paint(one.trouble, 'red') if one.trouble else well}",
        "server": one.at.server,
        "memory": f"{human_bytes(one.memory)} of {human_bytes(one.limit)}",
        "data": one.at.data,
        "metrics": one.at.metrics_url,
    }
    if one.trouble:
        del facts["memory"]
    lines = [*facts.items()]
    lines += [(label, text) for label, texts in _members(one).items() for text in texts]
    return "\n".join(f"{label:<9}{text}" for label, text in lines)
