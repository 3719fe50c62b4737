"""Checks whether one server can hold another server's data, and suggests fixes."""

from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct

from sturdis.data.migrate import server_state
from sturdis.data.migrate.server_state import ServerState
from sturdis.model import replies, servers
from sturdis.model.facts import Unavailable
from sturdis.model.modules import BUILT_IN_MODULES, MODULE_BY_KEY_TYPE
from sturdis.model.servers import DEFAULT_DATABASE_COUNT
from sturdis.text.units import format_list, pluralize

POD_MODULES_MESSAGE = "Sturdis pods do not load the modules that are bundled with the Redis 8 image"
"""Note appended to missing module errors. See docs/decisions/migrate.md#modules."""


class UnsupportedKeys(Struct, frozen=True):
    """The keys of one type that cannot be copied."""

    type: str
    count: int
    example: str


class Inventory(Struct, frozen=True):
    """Dataset properties that are not in INFO and require a key scan."""

    other_keys: tuple[UnsupportedKeys, ...] = ()
    fields_expire: bool | None = None
    """Whether any hash field has an expiry, or None if not checked."""
    has_expiry_encoding: bool = False
    """Whether any hash uses the field-expiry encoding, which outlasts the expiring fields."""
    idempotent_streams: int = 0
    """Number of streams that track producer message IDs (XADD IDMP, Redis 8.6)."""
    expiring_hash: str = ""
    """The first hash that was found with an expiring field."""


class DataTransfer(Struct, frozen=True):
    """A planned transfer of all data between two servers, in a migration or its rollback."""

    sender: ServerState
    receiver: ServerState
    copies: bool
    inventory: Inventory = Inventory()
    databases: int = DEFAULT_DATABASE_COUNT
    """Number of databases on the receiving server."""
    libraries: Mapping[bytes, bytes] | Unavailable = {}
    names: tuple[str, str] = ("old server", "new server")
    """Display names of the sender and receiver."""


def join_advice(remedies: Iterable[str]) -> str:
    """Join several suggested fixes into one error hint, each on its own line."""
    return "\nAlso ".join(remedies)


def find_incompatibilities(transfer: DataTransfer) -> Iterator[tuple[str, str]]:
    """Yield (problem, fix) for each incompatibility that would lose data."""
    sender = transfer.sender
    receiver = transfer.receiver
    (source, target) = transfer.names
    has_expiring_fields = transfer.inventory.fields_expire
    has_expiring_fields = (
        replies.has_expiring_hash_fields(sender.info)
        if has_expiring_fields is None
        else has_expiring_fields
    )
    if has_expiring_fields and not receiver.supports_field_expiry:
        example = transfer.inventory.expiring_hash
        hashes = f"some hashes (such as {example})" if example else "some hashes"
        persist_advice = (
            f"remove the expiration times on the {source} with `HPERSIST KEY FIELDS 1 FIELD`"
        )
        yield (
            f"{hashes} have fields that expire, which {receiver.product} does not support",
            f"migrate to Redis 7.4, Valkey 9 or later, or {persist_advice}",
        )
    if (highest_db := sender.highest_database) >= transfer.databases:
        yield (
            (
                f"the {source} uses database {highest_db}, but the {target} has only "
                f"{pluralize(transfer.databases, 'database')}"
            ),
            f"set `databases {highest_db + 1}` in the {target}'s configuration",
        )
    libraries = transfer.libraries
    has_functions = not (receiver.release.is_too_old or servers.is_dragonfly(receiver.info))
    if not isinstance(libraries, Unavailable) and libraries and not has_functions:
        names = format_list([name.decode(errors="replace") for name in libraries], 3)
        yield (
            (
                f"the {source} has function libraries ({names}), which {receiver.product} does not "
                "support"
            ),
            (
                f"migrate to Valkey or to Redis 7.0 or later, or delete the libraries on the "
                f"{source} with `FUNCTION DELETE NAME`"
            ),
        )
    for keys in transfer.inventory.other_keys:
        yield from _check_unsupported_keys(transfer, keys)


def _check_unsupported_keys(
    transfer: DataTransfer, keys: UnsupportedKeys
) -> Iterator[tuple[str, str]]:
    sender = transfer.sender
    receiver = transfer.receiver
    (source, target) = transfer.names
    problem = (
        f"the {source} has {pluralize(keys.count, 'key')} of type {keys.type} (such as "
        f"{keys.example})"
    )
    delete_advice = f"delete these keys on the {source} (find them with `SCAN 0 TYPE {keys.type}`)"
    module = MODULE_BY_KEY_TYPE.get(keys.type)
    if module in sender.modules and module not in receiver.modules:
        pod_note = f". {POD_MODULES_MESSAGE}" if receiver.is_pod else ""
        yield (
            f"{problem}, but the {target} does not have the {module} module{pod_note}",
            f"migrate to {sender.product} or later with that module, or {delete_advice}",
        )
    elif transfer.copies:
        replicate_advice = (
            f"migrate without --copy to {sender.product} or later with the same modules, or "
        )
        yield (
            f"{problem}, which can only be migrated by replication",
            delete_advice
            if servers.is_dragonfly(sender.info)
            else replicate_advice + delete_advice,
        )


def iter_warnings(transfer: DataTransfer) -> Iterator[str]:
    """Yield warnings about non-key data and features that the receiver will lack."""
    sender = transfer.sender
    receiver = transfer.receiver
    (source, target) = transfer.names
    if missing := sorted(sender.modules.keys() - receiver.modules.keys() - BUILT_IN_MODULES):
        pod_note = f". {POD_MODULES_MESSAGE}" if receiver.is_pod else ""
        yield (
            f"the {target} is missing modules that the {source} has ({format_list(missing, 6)}). "
            "Their "
            "commands will fail, and any data they store outside of keys will not be "
            f"migrated{pod_note}"
        )
    if transfer.copies and sender.has_search_data:
        yield "search indexes are not copied, so you must recreate them after the migration"
    if transfer.copies and (streams := transfer.inventory.idempotent_streams):
        yield (
            "the idempotency records (XADD IDMP) of "
            f"{pluralize(streams, 'stream')} are not copied. "
            "If a producer resends a message after the migration, it is added twice"
        )


def get_copy_reason(sender: ServerState, receiver: ServerState) -> str:
    """Return why replication is impossible, or an empty string if it is possible."""
    if server_state.can_load(receiver, sender):
        return ""
    if servers.is_dragonfly(sender.info):
        return "Dragonfly does not support PSYNC"
    if missing := server_state.find_missing_modules(receiver, sender):
        return (
            f"{receiver.product} cannot load data without these modules: {format_list(missing, 5)}"
        )
    if servers.can_replicate(receiver.release, sender.release, relaxed=True):
        return f"{receiver.product} cannot load the expiring hash fields of {sender.product}"
    return f"{receiver.product} cannot replicate from {sender.product}"
