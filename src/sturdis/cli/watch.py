"""`sturdis watch`: monitor a server and send alerts when something breaks."""

import os
import re
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.options import ServerOptions, pass_server_options
from sturdis.cli.shared.expect import collect_queue_rules, expect_option
from sturdis.cli.shared.ignore import collect_ignore_rules, ignore_option
from sturdis.cli.shared.options import (
    AGE,
    cluster_options,
    connection_options,
    json_option,
    key_option,
    parse_listen_address,
    spec_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.urls import read_heartbeat_url, read_urls
from sturdis.errors import CHECK_FAILED, OK, UsageError
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.text.units import pluralize

if TYPE_CHECKING:
    from sturdis.health.watch.notify.dispatch import DeploymentLabels
    from sturdis.health.watch.run import Watcher
    from sturdis.health.watch.service import WatchService
    from sturdis.health.watch.settings import WatchSettings
    from sturdis.health.watch.view import WatchView
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest

NOTIFY_ENV_VAR = "STURDIS_NOTIFY"
HEARTBEAT_ENV_VAR = "STURDIS_HEARTBEAT"

MIN_INTERVAL_SECONDS = 1
MAX_INTERVAL_SECONDS = 86_400

MAX_SILENCE_SECONDS = 7 * 86_400


def validate_http_url(
    _ctx: click.Context, _parameter: click.Parameter, url: str | None
) -> str | None:
    """Reject a link that is not a plain HTTP or HTTPS URL."""
    if url is not None and not re.fullmatch(r"https?://[^/?@]+([/?].*)?", url):
        raise click.BadParameter(
            "the URL must have the form http(s)://HOST[:PORT][/PATH], without a password."
        )
    if url is not None and not re.fullmatch(r'[!"$-~]+', url):
        raise click.BadParameter("the URL must be ASCII, and must not contain spaces or a #.")
    return url


@click.command(cls=TargetCommand)
@click.option(
    "--notify",
    multiple=True,
    metavar="URL",
    help="Send alerts to this URL, such as a Slack webhook. Use @FILE to read URLs from a file "
    f"(default: ${NOTIFY_ENV_VAR}).",
)
@click.option(
    "--heartbeat",
    metavar="URL",
    help="Ping this URL after each check, so that you notice if the watcher stops. Also accepts "
    f"@FILE (default: ${HEARTBEAT_ENV_VAR}).",
)
@click.option("--name", help="Name of the deployment in alerts (default: its address).")
@click.option(
    "--link",
    callback=validate_http_url,
    metavar="URL",
    help="Public URL of the dashboard, which alerts link to.",
)
@click.option(
    "--board",
    callback=validate_http_url,
    metavar="URL",
    help="URL of your bull-board, which the dashboard links to.",
)
@click.option(
    "--test", is_flag=True, help="Send one test notification and one heartbeat, and exit."
)
@click.option("--once", is_flag=True, help="Run a single check and exit, for example from cron.")
@click.option(
    "--silence",
    type=AGE,
    help="Mute the running watcher's alerts for this long. Pass 0s to unmute.",
)
@click.option(
    "--listen",
    callback=parse_listen_address,
    metavar="[HOST:]PORT",
    help="Serve the dashboard and /metrics on this port.",
)
@click.option("--every", type=AGE, help="Time between checks (default: 1m).")
@click.option(
    "--repeat",
    type=AGE,
    default="4h",
    help="How often to repeat the alert for a critical problem (default: 4h).",
)
@click.option(
    "--archive",
    metavar="STORE",
    help="Also monitor this backup, and include the restore command in alerts.",
)
@key_option
@ignore_option
@expect_option
@click.option("--error-texts", is_flag=True, help="Include the jobs' error messages in alerts.")
@click.option(
    "--state",
    type=click.Path(),
    metavar="DIR|URL",
    help="Directory for the watcher's state and history. Without a persistent disk, pass the URL "
    "of a backup location, such as s3://BUCKET/PREFIX.",
)
@spec_option("the local server's config")
@cluster_options
@connection_options
@pass_server_options
@json_option
@click.pass_obj
def command(
    output: Output,
    *,
    notify: Sequence[str],
    heartbeat: str | None,
    name: str | None,
    link: str | None,
    board: str | None,
    test: bool,
    once: bool,
    silence: float | None,
    listen: tuple[str, int] | None,
    every: float | None,
    repeat: float,
    archive: str | None,
    ignore: Sequence[str],
    expect: Sequence[str] = (),
    error_texts: bool,
    state: str | Path | None,
    target: str | None,
    server_options: ServerOptions,
) -> int:
    """Send an alert when something breaks.

    Checks the server at regular intervals, and never changes it. Sends an alert when an incident
    starts, and again when it is resolved. Activity that is only unusual goes into a daily digest,
    which you can turn off with --ignore watch.digest.
    """
    from sturdis.health.watch.run import Watcher
    from sturdis.health.watch.settings import WatchSettings

    _check_options(every, (test, once, silence is not None), listens_once=bool(listen and once))
    spec = server_options.spec
    target_request = partial(server_options.resolve_target, output, target, "watch")
    state, state_location = parse_state_option(state)
    if silence is not None:
        return _silence_alerts(
            output, silence, [state] if state else _get_state_dirs(target_request(), spec)
        )
    if archive == "":  # probably an unset variable
        output.warning("--archive is empty, so no backup is monitored")
    notify_urls, ping_url = resolve_destinations(notify, heartbeat)
    ignore_rules = load_ignore_rules(output, ignore, spec)
    deployment = build_deployment_info(spec, name, link, board)
    settings = WatchSettings(
        every=every,
        notify=notify_urls,
        heartbeat=ping_url,
        state=state,
        archive=archive,
        ignore=ignore_rules,
        repeat=repeat,
        error_texts=error_texts,
    )
    settings = replace(settings, expect=collect_queue_rules(expect, spec), deployment=deployment)
    settings = replace(settings, spec_error="" if spec else describe_spec_error())
    if test:
        return _send_test_notification(output, settings)
    if state_location:
        from sturdis.health.watch.service import WatchService

        service = WatchService(
            target_request(),
            spec,
            settings,
            state_location,
            warn=output.warning,
            report=output.info,
        )
        return _run_service(output, service, listen, once=once)
    watcher = Watcher(target_request(), spec, settings, output.warning)
    with watcher, _serve_dashboard(output, watcher, listen):
        return (
            _report_check(output, watcher.run_check()) if once else _run(output, watcher, settings)
        )


def parse_state_option(value: str | Path | None) -> tuple[Path | None, str | None]:
    """Return the value of `--state` as either a directory or a backup location."""
    if isinstance(value, str) and "://" in value:
        return None, value
    return None if value is None else Path(value), None


def _check_options(interval: float | None, modes: Sequence[bool], *, listens_once: bool) -> None:
    if interval is not None and not MIN_INTERVAL_SECONDS <= interval <= MAX_INTERVAL_SECONDS:
        raise click.BadParameter("the interval must be between 1s and 1d.", param_hint="'--every'")
    if sum(modes) > 1 or listens_once:
        raise click.UsageError(
            "--test, --once and --silence cannot be combined, and --once cannot be used with "
            "--listen."
        )


def describe_spec_error() -> str:
    """Return the error in the default config file, or an empty string."""
    from sturdis.model.spec.load import load_rules

    _rules, error = load_rules()
    return f"{error.what}: {error.why}" if error else ""


def load_ignore_rules(output: Output, ignore: Sequence[str], spec: "Spec | None") -> Sequence[str]:
    """Return all ignore rules, and warn about unknown IDs."""
    from sturdis.health.watch.alerting import ids

    ignore_rules = collect_ignore_rules(output, ignore, spec)
    for warning in ids.check_rule_ids(ignore_rules):
        output.warning(warning)
    return ignore_rules


def _run_service(
    output: Output, service: "WatchService", listen: tuple[str, int] | None, *, once: bool
) -> int:
    with service, _serve_dashboard(output, service, listen):
        if not once:
            _warn_if_only_printed(output, service.settings)
            service.run(lambda watcher: AlertPrinter(output, watcher, service.settings.ignore).show)
            return OK
        exit_code = _report_check(output, service.run_once())
    return exit_code if service.is_saved else CHECK_FAILED


def _report_check(output: Output, view: "WatchView") -> int:
    _print_alerts(output, view)
    return OK if view.is_delivered and not view.is_heartbeat_lost else CHECK_FAILED


def _warn_if_only_printed(output: Output, settings: "WatchSettings") -> None:
    if not settings.notify:
        output.warning("alerts are only printed here. To send them, pass --notify URL.")


def _run(output: Output, watcher: "Watcher", settings: "WatchSettings") -> int:
    _warn_if_only_printed(output, settings)
    watcher.run(threading.Event(), AlertPrinter(output, watcher, settings.ignore).show)
    return OK


def build_deployment_info(
    spec: "Spec | None", name: str | None = None, page: str | None = None, board: str | None = None
) -> "DeploymentLabels":
    """Return a deployment's name and links, using the config for any that are not given."""
    from sturdis.health.watch.notify.dispatch import DeploymentLabels

    if spec is not None:
        name = name or spec.monitoring.watch.name
        page = page or spec.monitoring.watch.url
        board = board or spec.monitoring.board.url
    return DeploymentLabels(name or "", page or "", board or "")


def _get_state_dirs(request: "TargetRequest | ClusterRequest", spec: "Spec | None") -> list[Path]:
    """Return the default state directories that watchers of this target may use."""
    from sturdis.access.connect.server import locate
    from sturdis.health.watch.state import default_state_dir, get_local_server_name
    from sturdis.health.watch.target import resolve_watch_target
    from sturdis.model.target import TargetRequest

    names = [resolve_watch_target(request, spec).name]
    if isinstance(request, TargetRequest) and (
        local_server := locate(request, reads_only=True).running
    ):
        names.append(get_local_server_name(local_server.at))
    return [default_state_dir(name) for name in names]


def _silence_alerts(output: Output, seconds: float, candidates: Sequence[Path]) -> int:
    from sturdis.health.watch import state
    from sturdis.health.watch.notify import silence
    from sturdis.text.iso_times import format_iso

    if seconds > MAX_SILENCE_SECONDS:
        why = "the maximum is 7d. To ignore a finding permanently, use --ignore."
        raise click.BadParameter(why, param_hint="'--silence'")
    folders = [folder for folder in candidates if state.has_saved_state(folder)]
    if not folders:
        raise UsageError(
            "usage",
            "there is no watcher to silence",
            why=f"no watcher's state was found in {candidates[0]}",
            do="run this command on the watcher's machine or in its container, with the same "
            "address or --state DIR",
        )
    until = time.time() + seconds
    for folder in folders:
        silence.request_silence(folder, until)
    if output.json:
        output.print_json({"silenced_until": format_iso(until) if seconds else None})
    elif seconds:
        output.text(f"Alerts are muted until {format_iso(until)}. Open alerts are sent then.")
    else:
        output.text("Alerts are unmuted. Open alerts are sent at the next check.")
    return OK


@contextmanager
def _serve_dashboard(
    output: Output, watcher: "Watcher | WatchService", listen: tuple[str, int] | None
) -> Iterator[None]:
    if listen is None:
        yield
        return
    from sturdis.health.watch.page.server import PASSWORD_ENV_VAR, DashboardServer

    with DashboardServer(watcher, *listen, os.environ.get(PASSWORD_ENV_VAR)) as page:
        output.info(f"The dashboard is at {page.url} and the metrics are at {page.url}metrics")
        yield


def resolve_destinations(
    notify: Sequence[str], heartbeat: str | None
) -> tuple[list[str], str | None]:
    """Return the notification and heartbeat URLs from the options or the environment."""
    return read_urls(notify, NOTIFY_ENV_VAR), read_heartbeat_url(heartbeat, HEARTBEAT_ENV_VAR)


def _send_test_notification(output: Output, settings: "WatchSettings") -> int:
    from sturdis.health.watch.trial_message import send_test

    if not (settings.notify or settings.heartbeat):
        raise UsageError(
            "usage",
            "--test needs a URL to send the notification to",
            why=f"neither --notify nor {NOTIFY_ENV_VAR} is set",
            do="pass your webhook's URL:\n"
            f"  {DEFAULT_COMMANDS.sturdis('watch', '--test', '--notify', 'URL')}",
        )
    failures = send_test(settings, "sturdis watch")
    if output.json:
        results = [{"name": name, "error": why or None} for name, why in failures.items()]
        output.print_json({"destinations": results})
    else:
        for name, why in failures.items():
            output.text(f"{name}: {f'failed: {why}' if why else 'delivered'}")
    return CHECK_FAILED if any(failures.values()) else OK


class AlertPrinter:
    """Prints each check's alerts, plus a one-time summary of load and unavailable checks."""

    def __init__(self, output: Output, watcher: "Watcher", ignore_rules: Sequence[str]) -> None:
        self._output = output
        self._ignore_rules = ignore_rules
        self._has_shown_cost = False
        view = watcher.view
        state = f"State directory: {watcher.folder.path}"
        if watcher.remote:
            state = f"State location: {watcher.remote.storage}"
        output.info(f"Watching {view.target} every {view.every:g}s. {state}")

    def show(self, view: "WatchView") -> None:
        """Print the results of a check."""
        from sturdis.health.watch.alerting.ids import check_rule_queues

        output = self._output
        if not self._has_shown_cost and (view.memory or view.queues):
            self._has_shown_cost = True
            commands_per_day = float(f"{view.expected_commands * 86_400 / view.every:.2g}")
            output.info(
                f"Found {pluralize(len(view.queues), 'queue')}. Estimated load: about "
                f"{view.expected_commands:,} commands per check, "
                f"or {commands_per_day:,.0f} commands a day. "
                "Each queue with a new problem adds several hundred commands per check."
            )
            for reason in view.unseen:
                output.info(f"Could not be checked: {reason}")
            if view.coverage and view.coverage.is_complete:
                queues = [snapshot.queue for snapshot in view.snapshots]
                for warning in check_rule_queues(self._ignore_rules, queues):
                    output.warning(warning)
        _print_alerts(output, view)


def _print_alerts(output: Output, view: "WatchView") -> None:
    if view.notices:
        message = view.deployment.build_message(view.target, view.notices)
        if output.json:
            output.print_json(message.to_dict())
        else:
            output.text(f"{message.body}\n")
