"""Whether one server can hold the data of another, and what to do if it cannot."""

from collections.abc import Iterator, Mapping

from msgspec import Struct

from sturdis.data.migrate import observed
from sturdis.data.migrate.observed import Observed
from sturdis.model import replies, servers
from sturdis.model.facts import Unseen
from sturdis.model.servers import DATABASES
from sturdis.text.units import listed

MODULE_OF_TYPE = {
    "CMSk-TYPE": "bf",
    "MBbloom--": "bf",
    "MBbloomCF": "bf",
    "ReJSON-RL": "ReJSON",
    "TDIS-TYPE": "bf",
    "TSDB-TYPE": "timeseries",
    "TopK-TYPE": "bf",
    "vectorset": "vectorset",
}
"""The modules that come with Redis 8, by the types of their keys."""

POD_MODULES = (
    "the pods of a Sturdis deployment load none of the modules that the Redis 8 image bundles"
)
"""Added to messages about a module that a pod lacks; docs/decisions/migrate.md#modules."""


class OtherKeys(Struct, frozen=True):
    """The keys of one type that cannot be copied."""

    type: str
    count: int
    example: str


class Inventory(Struct, frozen=True):
    """Properties of a server's data that need a scan of its keys, since INFO lacks them."""

    other_keys: tuple[OtherKeys, ...] = ()
    fields_expire: bool | None = None
    """Whether any hash field has an expiry; None if that was not checked."""
    has_expiry_encoding: bool = False
    """Whether hashes are encoded for expiring fields, as Redis keeps them after the last expiry."""
    idempotent_streams: int = 0
    """Streams that remember message IDs of their producers (XADD IDMP, Redis 8.6)."""
    expiring_hash: str = ""
    """The first hash that was found with an expiring field."""


class Transfer(Struct, frozen=True):
    """A planned transfer of all data between two servers, in a migration or its rollback."""

    sender: Observed
    receiver: Observed
    copies: bool
    inventory: Inventory = Inventory()
    databases: int = DATABASES
    """How many databases the receiver has."""
    libraries: Mapping[bytes, bytes] | Unseen = {}
    names: tuple[str, str] = ("source", "target")
    """The names of sender and receiver in messages."""


def objections(transfer: Transfer) -> Iterator[tuple[str, str]]:
    """Yield each reason why data would be lost in the transfer, with a remedy."""
    sender, receiver, (source, target) = transfer.sender, transfer.receiver, transfer.names
    expire = transfer.inventory.fields_expire
    expire = replies.fields_expire(sender.info) if expire is None else expire
    if expire and not receiver.expires_fields:
        example = transfer.inventory.expiring_hash
        hashes = f"hashes, such as {example}," if example else "hashes"
        persist = f"end these expiries on the {source}: HPERSIST KEY FIELDS 1 FIELD"
        yield (
            f"fields of {hashes} expire by themselves, and {receiver.product} cannot do that",
            f"move to Redis 7.4, Valkey 9 or newer; or {persist}",
        )
    if (highest := sender.highest_database) >= transfer.databases:
        yield (
            f"the {source} uses database {highest}, and the {target} has {transfer.databases}",
            f"set databases {highest + 1} in the {target}'s configuration",
        )
    libraries = transfer.libraries
    has_functions = not (receiver.release.too_old or servers.is_dragonfly(receiver.info))
    if not isinstance(libraries, Unseen) and libraries and not has_functions:
        names = listed([name.decode(errors="replace") for name in libraries], 3)
        yield (
            f"the {source} has functions ({names}), and {receiver.product} cannot have any",
            f"move to Redis 7.0 or newer, or to Valkey; or function delete NAME    on the {source}",
        )
    for keys in transfer.inventory.other_keys:
        yield from _other_keys(transfer, keys)


def _other_keys(transfer: Transfer, keys: OtherKeys) -> Iterator[tuple[str, str]]:
    sender, receiver, (source, target) = transfer.sender, transfer.receiver, transfer.names
    problem = f"the {source} has keys of type {keys.type} ({keys.count:,}, such as {keys.example})"
    delete = f"delete them on the {source} (scan 0 type {keys.type} finds them)"
    module = MODULE_OF_TYPE.get(keys.type)
    if module in sender.modules and module not in receiver.modules:
        pods = f": {POD_MODULES}" if receiver.is_pod else ""
        yield (
            f"{problem}, and the {target} lacks the module {module}{pods}",
            f"move to {sender.product} or newer with that module; or {delete}",
        )
    elif transfer.copies:
        replicate = f"move without --copy to {sender.product} or newer with the same modules; or "
        yield (
            f"{problem}, which only replication can move",
            delete if servers.is_dragonfly(sender.info) else replicate + delete,
        )


def warnings(transfer: Transfer) -> Iterator[str]:
    """Yield warnings about non-key data and features that the receiver will lack."""
    sender, receiver, (source, target) = transfer.sender, transfer.receiver, transfer.names
    if lacking := sorted(sender.modules.keys() - receiver.modules.keys() - {"lua", "vectorset"}):
        pods = f"; {POD_MODULES}" if receiver.is_pod else ""
        yield (
            f"the {target} lacks modules of the {source} ({listed(lacking, 6)}): their commands "
            f"will fail there, and what they store outside of keys is not moved{pods}"
        )
    if transfer.copies and sender.has_search_data:
        yield "search indexes are not copied: create them again afterwards"
    if transfer.copies and (streams := transfer.inventory.idempotent_streams):
        yield (
            f"the idempotency records (XADD IDMP) of {streams:,} streams are not copied: a "
            "producer that repeats a message across the move adds it twice"
        )


def why_copied(sender: Observed, receiver: Observed) -> str:
    """Return why a server cannot replicate another; empty: it can."""
    if observed.can_load(receiver, sender):
        return ""
    if servers.is_dragonfly(sender.info):
        return "Dragonfly has no PSYNC"
    if lacking := observed.lacking_modules(receiver, sender):
        return f"it could not load the data of the module {listed(lacking, 5)}"
    if servers.can_follow(receiver.release, sender.release, relaxed=True):
        return f"{receiver.product} cannot load the expiring hash fields of {sender.product}"
    return f"{receiver.product} cannot replicate {sender.product}"
