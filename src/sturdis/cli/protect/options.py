"""The options of `protect`. Each can also be set with an environment variable."""

import functools
import math
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from sturdis.cli import watch
from sturdis.cli.protect.rule_lists import parse_ignore_rules, parse_queue_rules
from sturdis.cli.shared.options import AGE, Command, EnvironmentOption, parse_listen_address
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.urls import load_single_url, load_urls

if TYPE_CHECKING:
    from sturdis.data.archive.stores.store import Store

DEFAULT_PORT = 9180

KEEP_FOREVER = "forever"

_MINUTES_OR_MONTHS = re.compile(r"([0-9]*\.?[0-9]+)\.?\s*m(?![a-z])", re.IGNORECASE)


def _option(
    flag: str, text: str, *other_variables: str, **settings: Any
) -> Callable[[Command], Command]:
    variable = "STURDIS_" + flag.partition("/")[0].removeprefix("--").upper().replace("-", "_")
    return click.option(
        flag,
        cls=EnvironmentOption,
        envvar=[variable, *other_variables],
        help=f"{text} Also set by ${variable}.",
        **settings,
    )


def _parse_retention(ctx: click.Context, option: click.Parameter, text: str | None) -> float | None:
    if text is None:
        return None
    if text.strip().lower() == KEEP_FOREVER:
        return math.inf
    if text.strip().isalpha():
        raise click.BadParameter(
            f"expected a period such as 30d. To keep everything, use {KEEP_FOREVER}."
        )
    if re.fullmatch(r"[0-9.]*[1-9][0-9.]*", number := text.strip()):
        raise click.BadParameter(
            f"the unit is missing. Write {number}d for days, or {number}h for hours."
        )
    # Next to hours or seconds, and in ISO 8601's PT30M, the unit can only be minutes.
    has_time_unit = re.search(r"[0-9]\s*[hs]|T[0-9]", text, re.IGNORECASE)
    if (match := _MINUTES_OR_MONTHS.search(text)) and not has_time_unit:
        count = float(match[1])
        raise click.BadParameter(
            f"{match[0]} could mean minutes or months. Write {30 * count:g}d for months, or "
            f"{count:g}min for minutes."
        )
    if seconds := AGE.convert(text, option, ctx):
        return seconds
    raise click.BadParameter(f"the period cannot be zero. To keep everything, use {KEEP_FOREVER}.")


def _resolve_location(ctx: click.Context, option: click.Parameter, text: str | None) -> str | None:
    if not text or ctx.resilient_parsing:
        return None
    from sturdis.data.archive.stores.location import has_backup, resolve_location

    name = option.get_error_hint(ctx).strip("'")
    is_in_use = _has_alert_state if option.name == "state" else has_backup
    return resolve_location(text, name, ctx.ensure_object(Output).warning, is_in_use)


def _has_alert_state(store: "Store") -> bool:
    from sturdis.data.archive.layout import WATCH_PREFIX
    from sturdis.data.archive.stores.store import exists
    from sturdis.health.watch.state import STATE_FILENAME

    return exists(store, STATE_FILENAME) or bool(store.objects(WATCH_PREFIX))


def _parse_listen(ctx: click.Context, option: click.Parameter, text: str) -> tuple[str, int] | None:
    return parse_listen_address(ctx, option, text if ":" in text else f"[::]:{text}")


def _check_interval(
    _ctx: click.Context, _option: click.Parameter, seconds: float | None
) -> float | None:
    if seconds is None or watch.MIN_INTERVAL_SECONDS <= seconds <= watch.MAX_INTERVAL_SECONDS:
        return seconds
    raise click.BadParameter("the interval must be between 1s and 1d.")


def _reject_zero(
    _ctx: click.Context, _option: click.Parameter, seconds: float | None
) -> float | None:
    if seconds == 0:
        raise click.BadParameter("the interval cannot be zero.")
    return seconds


OPTIONS = (
    _option(
        "--backup",
        "Backup location, such as s3://BUCKET/PREFIX or a directory.",
        parse=str,
        callback=_resolve_location,
        metavar="STORE",
    ),
    _option(
        "--notify",
        "Send alerts to this URL, such as a Slack webhook, or to the URLs in @FILE.",
        parse=load_urls,
        multiple=True,
        metavar="URL",
    ),
    _option(
        "--heartbeat",
        "Ping this URL while both the backup and the alerts work.",
        parse=load_single_url,
        metavar="URL",
    ),
    _option(
        "--auto-restore",
        "Restore the jobs automatically if Redis loses them in a restart or failover. Jobs that "
        "were active may run again.",
        is_flag=True,
    ),
    _option(
        "--keep",
        f"How long to keep restore points, or {KEEP_FOREVER} (default: 30d for a new backup, and "
        "the previous setting for an existing backup).",
        callback=_parse_retention,
        metavar="AGE",
    ),
    _option(
        "--max-unobserved",
        "With --auto-restore, how long Redis may have worked without being backed up. Raise this "
        "only if your jobs can safely run twice (default: 5s).",
        type=AGE,
    ),
    _option("--exports", "Use export mode, even if Redis allows replication.", is_flag=True),
    _option(
        "--thrifty/--no-thrifty",
        "Save changes every 15s instead of every second, which costs far less.",
        default=None,
    ),
    _option("--adopt", "Continue an existing backup after its server was replaced.", is_flag=True),
    _option(
        "--snapshot-every",
        "How often to run a restore test and take a snapshot (default: 1d).",
        type=AGE,
        callback=_reject_zero,
    ),
    _option(
        "--server",
        "Redis or Valkey binary for restore tests (default: an installed one).",
        metavar="PATH",
    ),
    _option("--name", "Name of the deployment in alerts (default: its address)."),
    _option(
        "--link",
        "Public URL of the dashboard, which alerts link to.",
        callback=watch.validate_http_url,
        metavar="URL",
    ),
    _option(
        "--board",
        "URL of your bull-board, which the dashboard links to.",
        callback=watch.validate_http_url,
        metavar="URL",
    ),
    _option(
        "--listen",
        f"Address of the dashboard and /healthz (default: $PORT or {DEFAULT_PORT}, on all "
        "interfaces).",
        "PORT",
        default=str(DEFAULT_PORT),
        callback=_parse_listen,
        metavar="[HOST:]PORT",
    ),
    _option("--every", "Time between checks (default: 1m).", type=AGE, callback=_check_interval),
    _option(
        "--repeat",
        "How often to repeat the alert for a critical problem (default: 4h).",
        type=AGE,
        default="4h",
    ),
    _option(
        "--ignore",
        "Ignore a finding by its ID, optionally for a single queue.",
        multiple=True,
        parse=parse_ignore_rules,
        metavar="ID[:QUEUE]",
    ),
    _option(
        "--expect",
        "Set a per-queue rule: maxWait, workers, failures, runsEvery, polling or drained.",
        multiple=True,
        parse=parse_queue_rules,
        metavar="QUEUE:KEY=VALUE",
    ),
    _option("--error-texts", "Include the jobs' error messages in alerts.", is_flag=True),
    _option(
        "--state",
        "Directory or bucket for the alert state (default: the backup location).",
        parse=str,
        callback=_resolve_location,
        metavar="DIR|URL",
    ),
)


def protect_options(command: Command) -> Command:
    """Add `OPTIONS` to a command."""
    return functools.reduce(lambda inner, option: option(inner), reversed(OPTIONS), command)
