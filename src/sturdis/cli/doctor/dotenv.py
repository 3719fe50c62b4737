"""The last resort for doctor's target: REDIS_URL in the project's `.env` file."""

import os
from dataclasses import replace
from pathlib import Path

from sturdis import address as addresses
from sturdis.address import APPLICATION_PASSWORD_VARIABLE, TARGET_VARIABLE, URL_VARIABLE
from sturdis.cli.shared.output import Output
from sturdis.errors import SturdisError
from sturdis.local import dotenv, running
from sturdis.target import APPLICATION_VARIABLES, ClusterRequest, TargetRequest
from sturdis.units import printable


def with_fallback(
    output: Output, request: TargetRequest | ClusterRequest, *, needs_server: bool
) -> TargetRequest | ClusterRequest:
    """Return the request with the address in `.env`, if nothing else names a target.

    Raises:
        SturdisError: The file or its address is unusable. Without `needs_server`, as when a log
            is examined, that is only a warning.
    """
    if isinstance(request, ClusterRequest) or request.address is not None:
        return request
    if TARGET_VARIABLE in os.environ or any(map(os.environ.get, APPLICATION_VARIABLES)):
        return request
    if running.find() or (path := dotenv.find(Path.cwd())) is None:
        return request
    try:
        return _with_address_in(path, request, output)
    except SturdisError as error:
        if needs_server:
            raise
        output.warning(f"{error.what}, so no server is examined")
        return request


def _with_address_in(path: Path, request: TargetRequest, output: Output) -> TargetRequest:
    variables = dotenv.read(path)
    if not (url := dotenv.expand(URL_VARIABLE, variables)):
        return request
    origin = f"{URL_VARIABLE} in {printable(os.path.relpath(path))}"
    address = addresses.parse(url, origin=origin)
    output.aside(f"note: the target is {address.without_login()}, from {origin}")
    has_password = (
        address.password or request.password or os.environ.get(addresses.PASSWORD_VARIABLE)
    )
    if not has_password and (password := dotenv.expand(APPLICATION_PASSWORD_VARIABLE, variables)):
        # Suggested commands do not read .env, so they have to ask for the password.
        commands = replace(request.commands, password_file="-")  # noqa: S106  a file name
        request = replace(request, password=password, commands=commands)
    return replace(request, address=url)
