"""`sturdis status`: show the local servers."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.shared import screen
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
    """Show the status of local servers.

    Lists each server that `up` is running on this machine, with its URL, uptime, memory usage and
    data directory.

    Exit code: 1 if no server is running, or if a server or sentinel is not responding.
    """
    from sturdis.deploy.up import background

    statuses = background.look()
    if output.json:
        output.print_json([_values(status) for status in statuses])
    elif statuses:
        output.text(screen.sections(*map(_text, statuses)))
    else:
        start = screen.suggestion("Start one in the background:", f"{sturdis()} up -d")
        output.text(screen.sections(screen.headline("No local server is running"), start))
    is_healthy = not any(status.trouble or _members(status)["stopped"] for status in statuses)
    return OK if statuses and is_healthy else CHECK_FAILED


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
    from sturdis.text.units import human_bytes, lasting

    server, members = status.at, _members(status)
    if status.trouble:
        headline = screen.headline(f"Redis at {server.url} is not responding", "red")
        health = [("Problem", status.trouble)]
    else:
        color = "yellow" if members["stopped"] else "green"
        headline = screen.headline(f"Redis is running at {server.url}", color)
        health = [
            ("Ping", paint("PONG", "green")),
            ("Uptime", lasting(status.seconds)),
            ("Memory", f"{human_bytes(status.memory)} of {human_bytes(status.limit)}"),
        ]
    facts = [
        *health,
        ("Server", server.server),
        ("Data", server.data),
        ("Metrics", server.metrics_url),
        ("Stopped", "\n".join(members["stopped"])),
        ("Saved data", "\n".join(members["kept"])),
    ]
    return screen.sections(headline, screen.fields(facts))
