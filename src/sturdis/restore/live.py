"""Copying all keys into a running server that is empty, and that nobody uses yet."""

from collections.abc import Callable, Iterator, Sequence

from sturdis import replies, servers
from sturdis.address import Address
from sturdis.aof import stamp
from sturdis.aof.copying import CopyProgress
from sturdis.commands import PLAIN
from sturdis.errors import TargetError
from sturdis.facts import Unseen
from sturdis.local import signals
from sturdis.migrate import copying, functions
from sturdis.migrate.copying import Dialect
from sturdis.migrate.observed import FIELDS_EXPIRE
from sturdis.redis import client, queues
from sturdis.redis.client import Link, RefusedError, ask, steps
from sturdis.redis.foreign import ForeignChanges
from sturdis.replies import Command, ErrorReply, Reply, text
from sturdis.servers import Release
from sturdis.units import printable

AT_ONCE = 200
"""Keys that are on their way together: a large job has a megabyte."""


def require_unused(link: Link, address: Address) -> None:
    """Refuse a server that has keys, or clients that could take jobs while they arrive.

    Raises:
        TargetError: `target.in_use`, `target.not_allowed`, `target.refused`.
    """
    found = client.info(link, "keyspace")
    clients = link.call("CLIENT", "LIST", "TYPE", "normal")
    for refused in (found, clients):
        if isinstance(refused, Unseen | ErrorReply):
            raise TargetError(
                "target.not_allowed",
                f"whether {address} is empty and unused cannot be seen",
                why=refused.reason if isinstance(refused, Unseen) else refused.text,
                do="name a user who may INFO, CLIENT LIST, RESTORE and UNLINK",
            )
    memory = client.info(link, "memory")
    fields = {} if isinstance(memory, Unseen) else memory
    policy = fields.get("maxmemory_policy", "noeviction")
    if policy != "noeviction" and fields.get("maxmemory", "0") != "0":
        raise TargetError(
            "target.refused",
            f"{address} may delete what is restored",
            why=f"maxmemory-policy is {policy}",
            do="set maxmemory-policy noeviction there, or restore into a folder: --into DIR",
        )
    databases = [] if isinstance(found, Unseen) else [name for name in found if name[:2] == "db"]
    others = sum(" name=sentinel-" not in line for line in text(clients).splitlines()) - 1
    if databases:
        raise _in_use(address, f"it has keys in {', '.join(databases)}", "an empty server")
    if count_libraries(link):
        raise _in_use(address, "it has functions", "an empty server")
    if others > 0:
        why = f"{others} other client{'s are' if others > 1 else ' is'} connected"
        raise _in_use(address, why, "stopped workers and producers")


def count_libraries(link: Link) -> int:
    """Return how many libraries of functions a server shows, but for Sturdis' position stamp."""
    found = link.call("FUNCTION", "LIST")
    return len(found) - _has_stamp(link) if isinstance(found, tuple) else 0


def _has_stamp(link: Link) -> bool:
    found = link.call(*stamp.READ)
    return isinstance(found, tuple) and bool(found)


def release_at(link: Link) -> Release | None:
    """Return the release of a server; None: it does not say, or only calls itself Redis."""
    fields = client.info(link, "server")
    if isinstance(fields, Unseen) or servers.other_product(fields):
        return None
    return servers.release_of(*servers.told(fields))


def dialect_for(source: Link, target: Release | None, address: Address) -> Dialect | None:
    """Return how keys are copied by value; None: the target accepts the source's DUMP.

    Raises:
        TargetError: `target.refused`: the target cannot hold something that the source has.
    """
    release = release_at(source)
    if target is None or release is None or servers.accepts_dump(target, release):
        return None
    keyspace = client.info(source, "keyspace")
    fields_expire = not isinstance(keyspace, Unseen) and replies.fields_expire(keyspace)
    if fields_expire and target.version[:2] < FIELDS_EXPIRE[target.product]:
        raise _cannot_hold(address, f"hash fields have an expiry, which {target} does not know")
    if target.too_old and count_libraries(source):
        raise _cannot_hold(address, f"there are functions, which {target} does not know")
    for db in queues.databases(source):
        with queues.selected(source, db):
            for keys in steps(source):
                kinds = map(text, ask(source, (("TYPE", key) for key in keys)))
                for key, kind in zip(keys, kinds, strict=True):
                    if kind not in copying.FIRST and kind != "none":
                        what = f"{printable(text(key))} has the type {kind}"
                        raise _cannot_hold(address, f"{what}, which only DUMP can copy")
    return Dialect(fields_expire, before_7=target.too_old)


def _cannot_hold(address: Address, why: str) -> TargetError:
    return TargetError(
        "target.refused",
        f"{address} cannot hold what the archive has; nothing was written",
        why=why,
        do="restore into a server of the archived release, or into a folder: --into DIR",
    )


def _in_use(address: Address, why: str, wanted: str) -> TargetError:
    return TargetError(
        "target.in_use",
        f"{address} is in use",
        why=why,
        do=f"sturdis restore again with {wanted}, or into a folder: --into DIR",
    )


class Copying:
    """Keys and functions on their way from one server to another.

    Args:
        source: A server whose keys do not change.
        target: One that was empty. Its address names it in errors.
        address: That of the target.
        tell: Called with how many keys were copied.
        dialect: How to copy by value; None: with DUMP and RESTORE.
    """

    def __init__(
        self,
        source: Link,
        target: Link,
        address: Address,
        tell: Callable[[CopyProgress], None],
        dialect: Dialect | None = None,
    ) -> None:
        self._dialect = dialect
        self._source = source
        self._target = target
        self._address = address
        self._tell = tell
        self._written: list[tuple[int, bytes]] = []

    def run(self, databases: Sequence[int], total: int) -> None:
        """Copy everything; if a part is refused, what was written is removed again.

        Keys that others have changed meanwhile stay.

        Raises:
            TargetError: `target.refused`; `target.in_use`; `target.lost`.
        """
        with ForeignChanges(self._target, self._address) as foreign:
            is_over = False
            try:
                self._copy_all(databases, total, foreign)
                is_over = True
            except TargetError as error:
                is_over, why = True, f"{error.why}\n{self._undo(foreign)}"
                raise TargetError(error.code, error.what, why=why, do=error.do) from error
            finally:
                if not is_over:
                    self._undo(foreign)

    def _copy_all(self, databases: Sequence[int], total: int, foreign: ForeignChanges) -> None:
        keyspace = client.info(self._source, "keyspace")
        is_clear = not (isinstance(keyspace, Unseen) or replies.fields_expire(keyspace))
        for db in databases:
            with signals.deferred():  # a reply that nobody reads would be taken for the next
                self._source.call("SELECT", db)
                self._require(self._target.call("SELECT", db), f"database {db}")
            batches = self._keys()
            is_last = False
            while not is_last:
                with signals.deferred():
                    keys = next(batches, ())
                    foreign.passing.update(self._copy(db, keys))
                    theirs = foreign.lasting() if is_clear else 0
                is_last = not keys
                if theirs:  # a worker would take jobs whose data is not there yet
                    why = f"others have changed {theirs} of its keys meanwhile"
                    raise _in_use(self._address, why, "stopped workers and producers")
                self._tell(CopyProgress("copying keys", len(self._written), total))
        with signals.deferred():
            self._copy_functions()  # last: all of them or none, so that none is to be removed

    def _keys(self) -> Iterator[list[bytes]]:
        """Yield each key of the selected database once: it does not change, and is not resized."""
        seen: set[bytes] = set()
        for found in steps(self._source):
            new = [key for key in dict.fromkeys(found) if key not in seen]
            seen.update(new)
            yield from (new[at : at + AT_ONCE] for at in range(0, len(new), AT_ONCE))

    def _copy(self, db: int, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Copy keys, and return those that have an expiry."""
        if self._dialect is not None:
            return self._copy_values(db, keys, self._dialect)
        # in this order, or a key that ends in between would last for ever
        asked = [command for key in keys for command in (("PEXPIRETIME", key), ("DUMP", key))]
        answers = iter(self._source.call_all(asked))
        commands: list[Command] = []
        restored: list[bytes] = []
        passing: list[bytes] = []
        for key, expires, payload in zip(keys, answers, answers, strict=True):
            if isinstance(payload, bytes):  # else its time came meanwhile
                until = max(0, replies.count(expires))
                commands.append(("RESTORE", key, until, payload, "ABSTTL"))
                restored.append(key)
                passing += [key] if until else []
        known = len(self._written)
        self._written += ((db, key) for key in restored)  # if the connection breaks
        pairs = list(zip(restored, self._target.call_all(commands), strict=True))
        self._written[known:] = (
            (db, key) for key, reply in pairs if not isinstance(reply, ErrorReply)
        )
        for key, reply in pairs:
            self._require(reply, text(key))
        return passing

    def _copy_values(self, db: int, keys: Sequence[bytes], dialect: Dialect) -> Sequence[bytes]:
        """Copy keys with ordinary commands, and return those that have an expiry."""
        values = copying.read_values(self._source, keys, dialect)
        if not values:
            return ()
        names = [value.key for value in values]
        existing = self._target.call("EXISTS", *names)
        self._require(existing, "the keys")
        if existing:  # unlike RESTORE, these commands would write over another client's key
            why = f"others have created {replies.count(existing)} of its keys meanwhile"
            raise _in_use(self._address, why, "stopped workers and producers")
        self._written += ((db, key) for key in names)
        try:
            ask(self._target, (command for value in values for command in value.writes))
        except RefusedError as error:
            self._require(ErrorReply(str(error)), "a key")
        return [value.key for value in values if value.expires]

    def _copy_functions(self) -> None:
        if not count_libraries(self._source):
            return
        if self._dialect is not None or _has_stamp(self._source):  # the target has its own
            self._load_functions()
        elif isinstance(payload := self._source.call("FUNCTION", "DUMP"), bytes):
            restored = self._target.call("FUNCTION", "RESTORE", payload, "APPEND")
            self._require(restored, "the functions")

    def _load_functions(self) -> None:
        """Load the libraries from their source code: all of them, or none."""
        found = functions.libraries(self._source)
        loaded: list[bytes] = []
        for name, code in () if isinstance(found, Unseen) else found.items():
            reply = self._target.call("FUNCTION", "LOAD", code)
            if isinstance(reply, ErrorReply):
                ask(self._target, (("FUNCTION", "DELETE", own) for own in loaded))
            self._require(reply, "the functions")
            loaded.append(name)

    def _require(self, reply: Reply, what: str) -> None:
        if isinstance(reply, ErrorReply):
            raise TargetError(
                "target.refused",
                f"{self._address} refuses {what}",
                why=reply.text,
                do=f"restore into a folder, and {PLAIN.sturdis('up', '--data', 'DIR')}",
            )

    def _undo(self, foreign: ForeignChanges) -> str:
        """Remove the keys that nobody else has changed; return what became of them, for people."""
        left = len(self._written)
        try:
            for db in sorted({db for db, _key in self._written}):
                self._target.call("SELECT", db)
                keys = [key for own, key in self._written if own == db]
                for at in range(0, len(keys), AT_ONCE):
                    left -= self._remove(keys[at : at + AT_ONCE], foreign)
        except TargetError:
            pass
        if left:
            return f"keys that stay there, since others may have changed them: {left}"
        return "what was written there is removed again"

    def _remove(self, keys: Sequence[bytes], foreign: ForeignChanges) -> int:
        """Remove keys unless others have changed them, and return how many."""
        own = list(keys)
        while own:
            self._target.call("WATCH", *own)
            changed = foreign.keys()
            left = [] if changed is None else [key for key in own if key not in changed]
            if left != own:
                self._target.call("UNWATCH")
                own = left
                continue
            *_queued, removed = self._target.call_all([("MULTI",), ("UNLINK", *own), ("EXEC",)])
            if isinstance(removed, ErrorReply):
                return 0
            if removed is not None:  # else one was changed since WATCH
                return len(own)
        return 0
