"""Check that a server enforces `--max-loss`.

See docs/decisions/archive.md#bounded-loss.
"""

from collections.abc import Callable
from contextlib import suppress

from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.notices import InSync, MaxLossNotEnforced, Notice
from sturdis.errors import AccessError, TargetError, UsageError
from sturdis.model import liveness, replies
from sturdis.model.address import Address
from sturdis.model.facts import Unavailable


def require_max_loss_settings(server: Address, max_loss: float) -> None:
    """Check that the server stops accepting writes within `max_loss` of losing its archiver.

    Raises:
        UsageError: `usage`.
        TargetError: The server is unreachable.
    """
    with RedisConnection(server) as conn:
        replication = client.info(conn, "replication")
        setting = replies.decode_strings(conn.call("CONFIG", "GET", "min-replicas-max-lag"))
    info = {} if isinstance(replication, Unavailable) else replication
    other_replicas = replies.get_int_field(info, "connected_slaves") - len(
        replies.find_archivers(info)
    )
    lag = liveness.compute_max_replica_lag(max_loss)
    settings = f"min-replicas-to-write 1 and min-replicas-max-lag {lag}"
    advice = (
        f"set {settings}, both in redis.conf and with CONFIG SET. The server then refuses writes "
        "until the backup process is running"
    )
    if info.get("role") == "slave":
        why = "the server is a replica, and its master cannot see the backup process"
        advice = "pass the address of the master"
    elif other_replicas:
        why = (
            f"the server has other replicas ({other_replicas}), and it accepts writes as long as "
            "any of them responds"
        )
        advice = "remove --max-loss"
    elif "min_slaves_good_slaves" not in info:
        why = f"--max-loss needs {settings}, but one of them is not set"
    elif not setting[1:]:
        why = (
            f"--max-loss needs {settings}, but CONFIG GET is refused, so the second setting is "
            "unknown"
        )
        advice = "give the user the +config|get permission, or remove --max-loss"
    elif int(setting[1]) > lag:
        why = (
            f"min-replicas-max-lag is {setting[1]}, but a limit of {max_loss:g}s needs {lag} or "
            "less"
        )
    else:
        return
    headline = f"{server} would not refuse writes in time if its backup fell behind"
    raise UsageError("usage", headline, why=why, do=advice)


def add_settings_recheck(
    notify: Callable[[Notice], None], server: Callable[[], Address], max_loss: float
) -> Callable[[Notice], None]:
    """Wrap `notify` to warn if the required settings are missing after a reconnect."""

    def wrapper(notice: Notice) -> None:
        notify(notice)
        if isinstance(notice, InSync):
            try:
                with suppress(AccessError, TargetError):  # the archiver reports these errors
                    require_max_loss_settings(server(), max_loss)
            except UsageError as error:
                notify(MaxLossNotEnforced(error.what, error.why, error.do))

    return wrapper
