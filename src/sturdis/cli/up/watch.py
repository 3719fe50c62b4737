"""`sturdis up --watch`: run `watch` and its dashboard alongside the local server."""

import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from sturdis.access.local import passwords
from sturdis.cli.shared.output import Output
from sturdis.cli.up.notices import CombinedNoticeHandler, warn_about_watch_failure
from sturdis.cli.watch import build_deployment_info, resolve_destinations
from sturdis.data.archive.notices import Notice as ArchiveNotice
from sturdis.deploy.up.request import UpRequest
from sturdis.deploy.up.supervisor import Notice, ServerReady
from sturdis.errors import SturdisError
from sturdis.health.watch.page.server import DashboardServer
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.health.watch.state import get_local_server_name
from sturdis.health.watch.view import WatchView
from sturdis.model.commands import Commands
from sturdis.model.target import LocalServerInfo, TargetRequest
from sturdis.text import units

SHUTDOWN_TIMEOUT_SECONDS = 10
"""How long to wait on exit for an in-progress check, which may be sending an alert."""


@contextmanager
def attach_watcher(
    output: Output, request: UpRequest, port: int, notify: CombinedNoticeHandler
) -> Iterator[CombinedNoticeHandler]:
    """Wrap `notify` so that `watch` starts once the server is ready, and stops on exit.

    Raises:
        UsageError: `usage`. An invalid notification URL is reported before any
            server starts.
    """
    urls, heartbeat = resolve_destinations((), None)
    interval = units.parse_duration(request.spec.monitoring.watch.every)
    deployment = build_deployment_info(
        request.spec, request.spec.monitoring.watch.name or request.spec.name
    )
    settings = WatchSettings(
        interval, urls, heartbeat, archive=request.archive, deployment=deployment
    )
    settings.create_destinations()
    with ExitStack() as stack:

        def notify_and_watch(notice: Notice | ArchiveNotice) -> None:
            notify(notice)
            if isinstance(notice, ServerReady):
                watcher_context = _run_watcher(
                    output, request, settings, server=notice.serving, port=port
                )
                try:
                    stack.enter_context(watcher_context)
                except SturdisError as error:  # no reason to stop the server
                    warn_about_watch_failure(output, error)

        yield notify_and_watch


def _build_target(server: LocalServerInfo, password: str | None) -> TargetRequest:
    if server.sentinels is None:
        return TargetRequest(server.url, password)
    # Otherwise REDISCLI_AUTH and REDIS_MASTER_NAME apply, which may be set for another server.
    return TargetRequest(
        str(server.sentinels.addresses[0]),
        passwords.read_password(server.password_file).password,
        commands=Commands(password_file=server.password_file),
        master_name=server.sentinels.master_name,
    )


@contextmanager
def _run_watcher(
    output: Output, request: UpRequest, settings: WatchSettings, server: LocalServerInfo, port: int
) -> Iterator[None]:
    event = partial(output.print_event, err=bool(request.command))

    def show(view: WatchView) -> None:
        if view.notices:
            message = view.deployment.build_message(view.target, view.notices)
            event({"event": "message", **message.to_dict()}, f"{message.body}\n")

    with ExitStack() as stack:
        if server.ephemeral:
            state = stack.enter_context(tempfile.TemporaryDirectory(prefix="sturdis-watch-"))
            settings = replace(settings, state=Path(state))
        watcher_settings = replace(settings, name=get_local_server_name(server))
        target = _build_target(server, request.password)
        watcher = stack.enter_context(
            Watcher(target, request.spec, watcher_settings, output.warning)
        )
        dashboard = stack.enter_context(DashboardServer(watcher, "127.0.0.1", port))
        event(
            {"event": "watch", "url": dashboard.url},
            f"sturdis: the dashboard is running at {dashboard.url}",
        )
        stop = threading.Event()
        thread = threading.Thread(target=watcher.run, args=(stop, show), daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join(SHUTDOWN_TIMEOUT_SECONDS)
