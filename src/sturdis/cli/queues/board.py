"""`sturdis queues board`: run the bull-board web UI against a server."""

import contextlib
from pathlib import Path

import click

from sturdis.cli.queues.options import ServerOptions, add_server_options
from sturdis.cli.shared import screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import TargetError


@click.command("board", cls=TargetCommand)
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=0,
    metavar="PORT",
    help="Port to listen on, on localhost only (default: a free port).",
)
@click.option(
    "--write", "writes", is_flag=True, help="Allow changing jobs and queues from the dashboard."
)
@click.option(
    "--modules",
    type=click.Path(path_type=Path),
    default=".",
    metavar="DIR",
    help="Load bull-board from DIR/node_modules (default: the current directory).",
)
@add_server_options
@json_option
@click.pass_obj
def board(
    output: Output,
    port: int,
    writes: bool,
    modules: Path,
    target: str | None,
    server_options: ServerOptions,
) -> None:
    """Browse queues and jobs in the bull-board web UI.

    Runs bull-board on this machine until you press Ctrl-C. The dashboard is read-only unless you
    pass --write. Anyone who has its URL can see all jobs.
    """
    from sturdis.access.connect import failover
    from sturdis.queues import board as serving

    command = serving.build_command(modules)
    with server_options.connect(output, target, "queues board", reads_only=not writes) as server:
        if server.unreached:
            raise TargetError(
                "target.cluster",
                f"bull-board cannot show all queues of the Redis Cluster at {server.name}",
                why="; ".join(f"{part}: {why}" for part, why in server.unreached.items()),
                do="list the queues on the reachable masters instead:\n"
                f"  {server.commands.sturdis('queues')}",
            )
        group = server.sentinels if server.kind == "sentinel" else None
        dashboard = serving.BullBoardProcess(
            command,
            server.address,
            port=port,
            writes=writes,
            master_name=group.master_name if group else "",
            sentinels=failover.sentinel_addresses(server) if group else (),
            nodes=server.masters if server.kind == "cluster" else (),
        )
        with dashboard, contextlib.suppress(KeyboardInterrupt):
            text = screen.join_lines(
                screen.format_suggestion(
                    f"Open this URL to browse the queues on {server.name}:", dashboard.url
                ),
                "Press Ctrl-C to stop.",
            )
            output.print_result({"url": dashboard.url, "target": server.name}, text)
            dashboard.wait()
