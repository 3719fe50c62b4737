"""`sturdis status`: show the local servers."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.shared import screen
from sturdis.cli.shared.help import SturdisCommand
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import colorize
from sturdis.errors import CHECK_FAILED, OK
from sturdis.model.commands import DEFAULT_COMMANDS

if TYPE_CHECKING:
    from sturdis.deploy.up.background import LocalServerStatus


@click.command(cls=SturdisCommand)
@json_option
@click.pass_obj
def command(output: Output) -> int:
    """Show the status of local servers.

    Lists each server that `up` is running on this machine, with its URL, uptime, memory usage and
    data directory.

    Exit code: 1 if no server is running, or if a server or sentinel is not responding.
    """
    from sturdis.deploy.up import background

    statuses = background.list_statuses()
    if output.json:
        output.print_json([_status_to_dict(status) for status in statuses])
    elif statuses:
        output.text(screen.join_sections(*map(_format_status, statuses)))
    else:
        start = screen.format_suggestion(
            "Start one in the background:", DEFAULT_COMMANDS.sturdis("up", "-d")
        )
        output.text(
            screen.join_sections(screen.format_headline("No local server is running"), start)
        )
    is_healthy = not any(
        status.trouble or _read_member_status(status)["stopped"] for status in statuses
    )
    return OK if statuses and is_healthy else CHECK_FAILED


def _read_member_status(status: "LocalServerStatus") -> dict[str, list[str]]:
    """Return a Sentinel deployment's stopped members and data backups."""
    from pathlib import Path

    from sturdis.access.local import data_folder, members

    group = data_folder.find_sentinel_dir(Path(status.at.data))
    if group is None:
        return {"stopped": [], "kept": []}
    return {"stopped": members.list_stopped(group), "kept": members.list_backups(group)}


def _status_to_dict(status: "LocalServerStatus") -> dict[str, object]:
    return {
        "target": status.at.url,
        "server": status.at.server,
        "data": status.at.data,
        "metrics": status.at.metrics_url,
        "trouble": status.trouble or None,
        "needs_password": status.needs_password,
        "seconds": status.seconds,
        "used_memory": status.memory,
        "maxmemory": status.limit,
        **_read_member_status(status),
    }


def _describe_health(status: "LocalServerStatus") -> list[tuple[str, str]]:
    from sturdis.model.address import PASSWORD_ENV_VAR
    from sturdis.text.units import format_duration, human_bytes

    if status.needs_password:
        return [("Password", f"required. Set {PASSWORD_ENV_VAR} to see uptime and memory usage")]
    return [
        ("Ping", colorize("PONG", "green")),
        ("Uptime", format_duration(status.seconds)),
        ("Memory", f"{human_bytes(status.memory)} of {human_bytes(status.limit)}"),
    ]


def _format_status(status: "LocalServerStatus") -> str:
    server = status.at
    members = _read_member_status(status)
    if status.trouble:
        headline = screen.format_headline(f"Redis at {server.url} is not responding", "red")
        health = [("Problem", status.trouble)]
    else:
        color = "yellow" if members["stopped"] else "green"
        headline = screen.format_headline(f"Redis is running at {server.url}", color)
        health = _describe_health(status)
    facts = [
        *health,
        ("Server", server.server),
        ("Data", server.data),
        ("Metrics", server.metrics_url),
        ("Stopped", "\n".join(members["stopped"])),
        ("Saved data", "\n".join(members["kept"])),
    ]
    return screen.join_sections(headline, screen.format_fields(facts))
