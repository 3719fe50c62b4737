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

from sturdis.cli.queues.options import Place, as_place
from sturdis.cli.shared.expect import expect_option, stated
from sturdis.cli.shared.ignore import ignore_option, with_spec
from sturdis.cli.shared.options import (
    AGE,
    cluster_options,
    json_option,
    key_option,
    listen_address,
    reach_options,
    spec_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.urls import heartbeat_url, urls
from sturdis.errors import CHECK_FAILED, OK, UsageError
from sturdis.text.invocation import sturdis
from sturdis.text.units import counted

if TYPE_CHECKING:
    from sturdis.health.watch.notify.dispatch import Deployment
    from sturdis.health.watch.run import Settings, View, Watcher
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest

NOTIFY_VARIABLE, HEARTBEAT_VARIABLE = "STURDIS_NOTIFY", "STURDIS_HEARTBEAT"

SHORTEST_SECONDS, LONGEST_SECONDS = 1, 86_400

LONGEST_SILENCE = 7 * 86_400


def _web_address(_ctx: click.Context, _parameter: click.Parameter, url: str | None) -> str | None:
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
    f"(default: ${NOTIFY_VARIABLE}).",
)
@click.option(
    "--heartbeat",
    metavar="URL",
    help="Ping this URL after each check, so that you notice if the watcher stops. Also accepts "
    f"@FILE (default: ${HEARTBEAT_VARIABLE}).",
)
@click.option("--name", help="Name of the deployment in alerts (default: its address).")
@click.option(
    "--link",
    callback=_web_address,
    metavar="URL",
    help="Public URL of the dashboard, which alerts link to.",
)
@click.option(
    "--board",
    callback=_web_address,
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
    callback=listen_address,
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
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Directory for the watcher's state and history.",
)
@spec_option("the local server's config")
@cluster_options
@reach_options
@as_place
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
    state: Path | None,
    target: str | None,
    place: Place,
) -> int:
    """Send an alert when something breaks.

    Checks the server at regular intervals, and never changes it. Sends an alert when an incident
    starts, and again when it is resolved. Activity that is only unusual goes into a daily digest,
    which you can turn off with --ignore watch.digest.
    """
    from sturdis.health.watch.run import Settings, Watcher

    _check_options(every, (test, once, silence is not None), listens_once=bool(listen and once))
    spec = place.spec
    target_request = partial(place.resolve_target, output, target, "watch")
    if silence is not None:
        return _silence(output, silence, [state] if state else _folders(target_request(), spec))
    notify_urls, ping_url = destinations(notify, heartbeat)
    ignore_rules, deployment = (
        _accepted(output, ignore, spec),
        deployment_of(spec, name, link, board),
    )
    settings = Settings(
        every=every,
        notify=notify_urls,
        heartbeat=ping_url,
        state=state,
        archive=archive,
        ignore=ignore_rules,
        repeat=repeat,
        error_texts=error_texts,
    )
    settings = replace(settings, expect=stated(expect, spec), deployment=deployment)
    settings = replace(settings, spec_error="" if spec else _spec_error())
    if test:
        return _test(output, settings)
    watcher = Watcher(target_request(), spec, settings, output.warning)
    with watcher, _page(output, watcher, listen):
        return _run_once(output, watcher) if once else _run(output, watcher, settings)


def _check_options(interval: float | None, modes: Sequence[bool], *, listens_once: bool) -> None:
    if interval is not None and not SHORTEST_SECONDS <= interval <= LONGEST_SECONDS:
        raise click.BadParameter("the interval must be between 1s and 1d.", param_hint="'--every'")
    if sum(modes) > 1 or listens_once:
        raise click.UsageError(
            "--test, --once and --silence cannot be combined, and --once cannot be used with "
            "--listen."
        )


def _spec_error() -> str:
    from sturdis.model.spec.load import load_rules

    _rules, error = load_rules()
    return f"{error.what}: {error.why}" if error else ""


def _accepted(output: Output, ignore: Sequence[str], spec: "Spec | None") -> Sequence[str]:
    from sturdis.health.watch.alerting import ids

    ignore_rules = with_spec(output, ignore, spec)
    for warning in ids.misspelled_ids(ignore_rules):
        output.warning(warning)
    return ignore_rules


def _run_once(output: Output, watcher: "Watcher") -> int:
    view = watcher.run_check()
    _print_news(output, view)
    return OK if view.is_delivered and not view.is_heartbeat_lost else CHECK_FAILED


def _run(output: Output, watcher: "Watcher", settings: "Settings") -> int:
    if not settings.notify:
        output.warning("alerts are only printed here. To send them, pass --notify URL.")
    watcher.run(threading.Event(), _Printer(output, watcher, settings.ignore).show)
    return OK


def deployment_of(
    spec: "Spec | None", name: str | None = None, page: str | None = None, board: str | None = None
) -> "Deployment":
    """Return a deployment's name and links, using the config for any that are not given."""
    from sturdis.health.watch.notify.dispatch import Deployment

    if spec is not None:
        name, page = name or spec.monitoring.watch.name, page or spec.monitoring.watch.url
        board = board or spec.monitoring.board.url
    return Deployment(name or "", page or "", board or "")


def _folders(request: "TargetRequest | ClusterRequest", spec: "Spec | None") -> list[Path]:
    """Return the default state directories that watchers of this target may use."""
    from sturdis.access.connect.server import locate
    from sturdis.health.watch.run import pinned
    from sturdis.health.watch.state import default_folder, name_beside_up
    from sturdis.model.target import TargetRequest

    names = [pinned(request, spec).name]
    if isinstance(request, TargetRequest) and (
        local_server := locate(request, reads_only=True).running
    ):
        names.append(name_beside_up(local_server.at))
    return [default_folder(name) for name in names]


def _silence(output: Output, seconds: float, candidates: Sequence[Path]) -> int:
    from sturdis.health.watch import state
    from sturdis.health.watch.notices import shown_time
    from sturdis.health.watch.notify import silence

    if seconds > LONGEST_SILENCE:
        why = "the maximum is 7d. To ignore a finding permanently, use --ignore."
        raise click.BadParameter(why, param_hint="'--silence'")
    folders = [folder for folder in candidates if state.is_used(folder)]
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
        silence.request(folder, until)
    if output.json:
        output.print_json({"silenced_until": shown_time(until) if seconds else None})
    elif seconds:
        output.text(f"Alerts are muted until {shown_time(until)}. Open alerts are sent then.")
    else:
        output.text("Alerts are unmuted. Open alerts are sent at the next check.")
    return OK


@contextmanager
def _page(output: Output, watcher: "Watcher", listen: tuple[str, int] | None) -> Iterator[None]:
    if listen is None:
        yield
        return
    from sturdis.health.watch.page.server import PASSWORD_VARIABLE, Page

    with Page(watcher, *listen, os.environ.get(PASSWORD_VARIABLE)) as page:
        output.info(f"The dashboard is at {page.url} and the metrics are at {page.url}metrics")
        yield


def destinations(notify: Sequence[str], heartbeat: str | None) -> tuple[list[str], str | None]:
    """Return the notification and heartbeat URLs from the options or the environment."""
    return urls(notify, NOTIFY_VARIABLE), heartbeat_url(heartbeat, HEARTBEAT_VARIABLE)


def _test(output: Output, settings: "Settings") -> int:
    from sturdis.health.watch.run import send_test

    if not (settings.notify or settings.heartbeat):
        raise UsageError(
            "usage",
            "--test needs a URL to send the notification to",
            why=f"neither --notify nor {NOTIFY_VARIABLE} is set",
            do=f"pass your webhook's URL:\n  {sturdis()} watch --test --notify URL",
        )
    failures = send_test(settings, "sturdis watch")
    if output.json:
        results = [{"name": name, "error": why or None} for name, why in failures.items()]
        output.print_json({"destinations": results})
    else:
        for name, why in failures.items():
            output.text(f"{name}: {f'failed: {why}' if why else 'delivered'}")
    return CHECK_FAILED if any(failures.values()) else OK


class _Printer:
    """Prints each check's alerts, plus a one-time summary of load and unavailable checks."""

    def __init__(self, output: Output, watcher: "Watcher", ignore_rules: Sequence[str]) -> None:
        self._output, self._ignore_rules, self._has_shown_cost = output, ignore_rules, False
        view = watcher.view
        output.info(
            f"Watching {view.target} every {view.every:g}s. State directory: {watcher.folder.path}"
        )

    def show(self, view: "View") -> None:
        from sturdis.health.watch.alerting.ids import misspelled_queues

        output = self._output
        if not self._has_shown_cost and (view.memory or view.queues):
            self._has_shown_cost = True
            commands_per_day = float(f"{view.expected_commands * 86_400 / view.every:.2g}")
            output.info(
                f"Found {counted(len(view.queues), 'queue')}. Estimated load: about "
                f"{view.expected_commands:,} commands per check, or {commands_per_day:,.0f} commands a day. "
                "Each queue with a new problem adds several hundred commands per check."
            )
            for reason in view.unseen:
                output.info(f"Could not be checked: {reason}")
            if view.coverage and view.coverage.is_complete:
                queues = [snapshot.queue for snapshot in view.snapshots]
                for warning in misspelled_queues(self._ignore_rules, queues):
                    output.warning(warning)
        _print_news(output, view)


def _print_news(output: Output, view: "View") -> None:
    if view.told:
        message = view.deployment.build_message(view.target, view.told)
        output.print_json(message.to_dict()) if output.json else output.text(f"{message.body}\n")
