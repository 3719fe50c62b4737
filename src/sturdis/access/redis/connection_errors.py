"""Builds user-facing errors for failed Redis connections."""

from sturdis.access.redis import tls
from sturdis.errors import AccessError, TargetError
from sturdis.model import providers
from sturdis.model.address import Address
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.replies import ErrorReply
from sturdis.model.running_command import suggest

MAX_CLIENTS_ERROR_PREFIX = "ERR max number of clients"
"""Prefix of the error returned when a server has reached `maxclients`."""

PROTECTED_MODE_PREFIX = "DENIED"
"""Prefix of the error returned by a server in protected mode."""

CONNECT_TIMEOUT_SECONDS = 3.0


def unreachable_error(address: Address, error: OSError) -> TargetError:
    """Build the error for a connection that could not be established."""
    if isinstance(error, TimeoutError):
        reason = f"the connection timed out after {CONNECT_TIMEOUT_SECONDS:.0f}s"
    else:
        reason = error.strerror or str(error)
    address_hint = "the socket's path and permissions" if address.path else "the host and port"
    return TargetError(
        "target.unreachable",
        f"cannot connect to {address}",
        address=address,
        why=reason,
        do=f"check {address_hint}, and make sure that the server is running",
    )


def auth_failed_error(address: Address, reply: ErrorReply) -> AccessError:
    """Build the error for a rejected username or password."""
    user = "unix://USER@/PATH" if address.path else "redis://USER@HOST:PORT"
    return AccessError(
        "access.denied",
        f"authentication failed for {address}",
        address=address,
        why=reply.text + _password_hint(address.password or ""),
        server_text=reply.text,
        do=format_login_advice(user),
    )


def format_login_advice(example_url: str) -> str:
    """Return advice on passing credentials. `example_url` shows where the username goes."""
    return (
        "pass the password in REDISCLI_AUTH or with --password-file FILE.\n"
        f"If you use an ACL user, add it to the URL: {example_url}"
    )


def _password_hint(password: str) -> str:
    """Return a hint if the password has surrounding whitespace or quotes, otherwise ""."""
    if password != password.strip():
        end = "ends" if password[-1].isspace() else "starts"
        return f"\nThe password {end} with whitespace, which is sent as part of the password."
    if password[1:] and password[0] == password[-1] and password[0] in "'\"":
        return "\nThe password is wrapped in quotes, which are sent as part of the password."
    return ""


def setup_rejected_error(address: Address, reply: ErrorReply) -> TargetError:
    """Build the error for a server that rejected the connection setup commands."""
    return TargetError(
        "target.refused",
        f"{address} rejected the connection setup",
        address=address,
        why=reply.text,
        server_text=reply.text,
        do="stop the script that is blocking the server. For instructions, run "
        f"`{DEFAULT_COMMANDS.sturdis('doctor')}`"
        " with the same URL, but without the database number"
        if reply.text.startswith("BUSY")
        else "check the database number and the user's ACL permissions",
    )


def quota_exceeded_error(address: Address, reply: ErrorReply) -> TargetError:
    """Build the error for an exhausted provider command quota."""
    return TargetError(
        "target.quota",
        f"{address} is rejecting commands: your plan's quota is used up",
        address=address,
        why=reply.text,
        server_text=reply.text,
        do=providers.RAISE_QUOTA_ADVICE,
    )


def unresponsive_error(address: Address, why: str) -> TargetError:
    """Build the error for a peer that accepts connections but does not respond like Redis."""
    return TargetError(
        "target.silent",
        f"{address} accepts connections but does not respond like a Redis server",
        address=address,
        why=why,
        do="check that this is a Redis port, and that the server is not suspended.\n"
        "If a slow command or CLIENT PAUSE ALL is blocking the server, wait for it to "
        "finish. A restart can lose jobs",
    )


def connection_lost_error(address: Address, why: str) -> TargetError:
    """Build the error for an established connection that was lost."""
    if why.startswith(MAX_CLIENTS_ERROR_PREFIX):
        return TargetError(
            "target.lost",
            f"{address} has reached its connection limit (maxclients)",
            address=address,
            why=why,
            server_text=why,
            do="restart the application with the most connections, not the server.\n"
            f"Then run `{suggest('doctor')}` to see which clients hold the remaining "
            "connections",
        )
    if why.startswith(PROTECTED_MODE_PREFIX):
        return TargetError(
            "target.lost",
            f"{address} does not accept clients from other machines",
            address=address,
            why="DENIED: the server runs in protected mode because it has no password",
            do="set a password, and add it to the server's config file and to every client. Run "
            "this on the server's machine or in its container:\n"
            "  redis-cli config set requirepass PASSWORD",
        )
    return TargetError(
        "target.lost",
        f"lost the connection to {address}",
        address=address,
        why=why,
        do=f"try again. If the error persists, check the server with `{suggest('verify')}`",
    )


def connection_closed_error(address: Address, why: str) -> TargetError:
    """Build the error for a connection that the server closed before its first reply."""
    if address.tls is not None:
        return tls.client_cert_error(address, why)
    return tls.diagnose_missing_tls(address) or connection_lost_error(address, why)
