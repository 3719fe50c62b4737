"""Warns when a command's target differs from the server in REDIS_URL or REDIS_HOST."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace

from sturdis.access.local import running
from sturdis.cli.shared.output import Output
from sturdis.errors import SturdisError
from sturdis.model import target as targets
from sturdis.model.address import TARGET_VARIABLE, URL_VARIABLE, Address
from sturdis.model.target import ClusterRequest, RunningUp, TargetRequest


def announce(output: Output, request: TargetRequest | ClusterRequest) -> None:
    """Explain why REDIS_URL is ignored, as a note for an explicit target or else a warning."""
    is_typed = isinstance(request, ClusterRequest) or request.address is not None
    if text := explain(request, os.environ, () if is_typed else running.find()):
        output.aside(f"Note: {text}") if is_typed else output.warning(text)


def warn_of_inherited(output: Output) -> None:
    """Warn if the command run by `sturdis up` inherits variables for another server."""
    variables = (targets.HOST_VARIABLE, targets.PORT_VARIABLE)
    if names := [name for name in variables if os.environ.get(name)]:
        output.warning(
            f"the command inherits {' and '.join(names)}, which may point to another server. Make "
            f"sure that it connects to ${URL_VARIABLE}."
        )


def explain(
    request: TargetRequest | ClusterRequest, environ: Mapping[str, str], found: Sequence[RunningUp]
) -> str:
    """Explain why the application's Redis environment variable is ignored.

    Return an empty string if it is unset, is used, or refers to the same server.
    """
    variable = next((name for name in targets.APPLICATION_VARIABLES if environ.get(name)), None)
    if variable is None:
        return ""
    unused = f"{variable} is ignored"
    if isinstance(request, ClusterRequest):
        return f"{unused} because --context selects the server."
    try:
        chosen = targets.choose(replace(request, fallbacks=()), environ, found)
    except SturdisError:  # either the variable is used as a fallback, or the command fails anyway
        return ""
    named = _named(environ)
    if named is not None and _is_same(named, chosen):
        return ""
    if chosen.origin == targets.TYPED:
        # Under `up -- COMMAND`, the variable is ours, and only repeats STURDIS_TARGET.
        is_ours = named is not None and environ.get(TARGET_VARIABLE) == str(named.without_login())
        return "" if is_ours else f"{unused} because the command line specifies another server."
    shown = chosen.address.without_login()
    how = f'"${URL_VARIABLE}"' if variable == URL_VARIABLE else "redis://HOST:PORT"
    return (
        f"{unused} because {chosen.origin} takes precedence, so this command uses {shown}. To use "
        f"the other server, set {TARGET_VARIABLE}={how}"
    )


def _named(environ: Mapping[str, str]) -> Address | None:
    """Return the server address from the application's environment variables, or None."""
    variables = {name: value for name, value in environ.items() if name != TARGET_VARIABLE}
    request = TargetRequest(fallbacks=targets.APPLICATION_VARIABLES)
    try:
        return targets.choose(request, variables, ()).address
    except SturdisError:
        return None


def _is_same(named: Address, chosen: targets.ResolvedTarget) -> bool:
    used = chosen.address
    if named.db != used.db:
        return False
    if named.path or used.path:
        return named.path == used.path
    if named.reaches(used.host, used.port):
        return True
    # After a failover, the variables set by `sturdis up` still point to the original master.
    up_server = chosen.running.at if chosen.running else None
    return up_server is not None and (
        up_server.answers_at(named) or str(named.without_login()) == up_server.first_url
    )
