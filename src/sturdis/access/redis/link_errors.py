"""The errors of a connection to Redis."""

from sturdis.access.redis import tls
from sturdis.errors import AccessError, TargetError
from sturdis.model import providers
from sturdis.model.address import Address
from sturdis.model.replies import ErrorReply
from sturdis.text.invocation import sturdis

TOO_MANY = "ERR max number of clients"
"""Prefix of the error with which a server at `maxclients` rejects any connection."""

PROTECTED = "DENIED"
"""Prefix of the error with which a server in protected mode rejects a connection."""

CONNECT_SECONDS = 3.0
"""Longest wait for a connection."""


def unreachable(address: Address, error: OSError) -> TargetError:
    """Return the error that there is no connection."""
    if isinstance(error, TimeoutError):
        reason = f"no connection within {CONNECT_SECONDS:.0f}s"
    else:
        reason = error.strerror or str(error)
    place = "the socket's path and permissions" if address.path else "host and port"
    return TargetError(
        "target.unreachable",
        f"nothing accepts connections at {address}",
        why=reason,
        do=f"check {place}; `{sturdis()} up` starts a server on this machine",
    )


def login_refused(address: Address, reply: ErrorReply) -> AccessError:
    """Return the error that the user name or password is refused."""
    user = "unix://USER@/PATH" if address.path else "redis://USER@HOST:PORT"
    return AccessError(
        "access.denied",
        f"{address} refuses the login",
        why=reply.text + _password_hint(address.password or ""),
        do=f"set the password with REDISCLI_AUTH or --password-file FILE, and the user in {user}",
    )


def _password_hint(password: str) -> str:
    """Return a hint if the password has white space or quotes around it; otherwise ""."""
    if password != password.strip():
        end = "ends" if password[-1].isspace() else "begins"
        return f"\nthe password {end} with white space, which is sent as part of it"
    if password[1:] and password[0] == password[-1] and password[0] in "'\"":
        return "\nthe password is in quotes, which are sent as part of it"
    return ""


def connection_refused(address: Address, reply: ErrorReply) -> TargetError:
    """Return the error that the server accepted the connection, but refused its first commands."""
    return TargetError(
        "target.refused",
        f"{address} refused to open the connection",
        why=reply.text,
        do=f"a script blocks the server: `{sturdis()} doctor` with the address without its "
        "database says how to end it"
        if reply.text.startswith("BUSY")
        else "check the number of the database, and the user's ACL",
    )


def quota_used_up(address: Address, reply: ErrorReply) -> TargetError:
    """Return the error that the provider refuses commands until its quota renews."""
    return TargetError(
        "target.quota",
        f"{address} refuses commands: the plan's quota is used up",
        why=reply.text,
        do=providers.RAISE_QUOTA,
    )


def not_heard(address: Address, why: str) -> TargetError:
    """Return the error that something listens at the address, but does not answer as Redis."""
    return TargetError(
        "target.silent",
        f"{address} accepts connections but does not answer as Redis",
        why=why,
        do="check that it is the port of a Redis, and that the server is not suspended. A slow "
        "command or CLIENT PAUSE ALL ends by itself: wait, since a restart may lose jobs",
    )


def connection_lost(address: Address, why: str) -> TargetError:
    """Return the error that an open connection broke."""
    if why.startswith(TOO_MANY):
        return TargetError(
            "target.lost",
            f"{address} accepts no more connections: maxclients is reached",
            why=why,
            do="restart the application with the most connections, not the server; then "
            f"`{sturdis()} doctor` shows who holds the rest",
        )
    if why.startswith(PROTECTED):
        return TargetError(
            "target.lost",
            f"{address} refuses clients from other machines",
            why="DENIED: it runs in protected mode, since it has no password",
            do="set one from the server's own machine or container: `redis-cli config set "
            "requirepass PASSWORD`, and in its configuration. Every client then needs it",
        )
    return TargetError(
        "target.lost",
        f"the connection to {address} broke",
        why=why,
        do=f"try again; `{sturdis()} verify` shows whether the server is healthy",
    )


def connection_closed(address: Address, why: str) -> TargetError:
    """Return the error that the other side closed the connection before any reply."""
    if address.tls is not None:
        return tls.refused_certificate(address, why)
    return tls.expected(address) or connection_lost(address, why)
