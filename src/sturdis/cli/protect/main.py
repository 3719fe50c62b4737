"""`sturdis protect`: run the backup, the alerts and the dashboard as one service."""

import os
from functools import partial
from typing import Any

import click

from sturdis.cli.protect.options import protect_options
from sturdis.cli.shared.options import (
    ConnectionOptions,
    connection_options,
    json_option,
    key_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import OK
from sturdis.protect.options import ProtectOptions
from sturdis.text import invocation
from sturdis.text.env_values import parse_boolean, read_variable

JSON_ENV_VAR = "STURDIS_JSON"


@click.command(cls=TargetCommand)
@click.option(
    "--check", is_flag=True, help="Test every part, show what is not protected, and exit."
)
@protect_options
@key_option
@connection_options
@json_option
@click.pass_obj
def command(
    output: Output, /, *, check: bool, target: str | None, reach: ConnectionOptions, **values: Any
) -> int:
    """Run the backup, alerts and dashboard as one service.

    Set REDIS_URL, STURDIS_BACKUP and STURDIS_NOTIFY, or pass the matching options. You can leave
    out either the backup or the notifications. The dashboard needs STURDIS_WATCH_PASSWORD.

    With a bucket as the backup location, the service needs no persistent disk. It waits for Redis
    and the bucket at startup, and keeps the other parts running if one part fails.
    """
    if check:
        invocation.suggest_new_containers()
    try:
        from sturdis.cli.protect.config import build_config

        output.json |= bool(read_variable(os.environ, JSON_ENV_VAR, parse_boolean))
        config = build_config(output, ProtectOptions(**values), target, reach)
        if check:
            from sturdis.cli.protect.check_screen import print_results
            from sturdis.cli.shared.progress import track_task
            from sturdis.protect.check import run_checks

            return print_results(output, *run_checks(output, config, partial(track_task, output)))
        from sturdis.protect.run import run_service

        output.logs_to_stdout = True
        return run_service(output, config)
    except KeyboardInterrupt:
        if check:
            raise
        return OK  # a platform can stop the service while it is still starting
    finally:
        output.logs_to_stdout = False  # a traceback is not a routine message
