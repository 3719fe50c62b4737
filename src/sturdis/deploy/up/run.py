"""`sturdis up`: run a local server, or a Sentinel group, until it is stopped."""

from collections.abc import Callable

from sturdis.data.archive.notices import Notice as ArchiveNotice
from sturdis.deploy.up import deployment
from sturdis.deploy.up.request import UpRequest
from sturdis.deploy.up.server_loop import run_server
from sturdis.deploy.up.supervisor import (
    Notice,
    ServerReady,
)
from sturdis.errors import suppress_codes
from sturdis.model import liveness, spec
from sturdis.model.liveness import ServerTimeouts

FREE_PORT_ATTEMPTS = 3
"""Number of start attempts when another process takes the selected free port."""


def up(request: UpRequest, notify: Callable[[Notice | ArchiveNotice], None]) -> int:
    """Run a local deployment until it is stopped by a signal or the user's command exits.

    Args:
        request: The deployment options.
        notify: Called with each user-facing notice. `ServerReady` is sent once, when
            the server is ready. Backup notices come from another thread.

    Returns:
        The command's exit status, or 0 without a command.

    Raises:
        UsageError: A non-loopback address was requested without a password.
        SturdisError: `server.…`, `data.…`, `port.…`, `access.…` or `command.…`.
    """
    if request.spec.topology == "sentinel":
        from sturdis.deploy.up.sentinel import run as several

        return several.up(request, notify)
    deployment.require_password_if_exposed(request)
    for _attempt in range(FREE_PORT_ATTEMPTS - 1):
        with suppress_codes("port.lost"):
            return _up_once(request, notify)
    return _up_once(request, notify)


def _up_once(request: UpRequest, notify: Callable[[Notice | ArchiveNotice], None]) -> int:
    limits = ServerTimeouts(start=liveness.compute_start_timeout(spec.maxmemory(request.spec)))
    with deployment.prepare(request) as prepared:
        return run_server(
            prepared.host, limits, lambda: ServerReady(prepared.announce(notify)), notify
        )
