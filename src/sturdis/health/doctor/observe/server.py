"""Collects facts about a server at an address, and its files if they are on this machine."""

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.bullmq.search import QueueSearch
from sturdis.access.connect.server import Reached, enter
from sturdis.access.local import clock, data_folder, process
from sturdis.access.redis import budget, client
from sturdis.access.redis.client import LINK_SECONDS, Link
from sturdis.errors import TargetError
from sturdis.health.doctor.facts import (
    NOT_SAMPLED,
    Client,
    Denial,
    DiskSample,
    KeyCheck,
    Latency,
    Load,
    QueueSamples,
    ServerActivity,
)
from sturdis.health.doctor.observe import activity as observe_activity
from sturdis.health.doctor.observe import files as observe_files
from sturdis.health.doctor.observe import queues as observe_queues
from sturdis.health.doctor.observe.routine import Glance, Routine
from sturdis.health.doctor.rules import crashes, transactions
from sturdis.health.doctor.rules.client_errors import BULLMQ_COMMANDS
from sturdis.health.doctor.rules.data import DataFiles
from sturdis.health.doctor.rules.server import RunningServer
from sturdis.health.verify.redis_target import RedisTarget
from sturdis.model import providers, servers
from sturdis.model import replies as infos
from sturdis.model.address import Address
from sturdis.model.aof import guard
from sturdis.model.bullmq.queues import MemoryShare
from sturdis.model.facts import Machine, NotVisible, ServerFacts, Unseen, not_searched
from sturdis.model.replies import Command, ErrorReply, Reply, text
from sturdis.model.target import ResolvedTarget

SECONDS = 2.0
"""Time between the two samples: an idle worker fetches a job within milliseconds, and everysec
starts an fsync each second."""

DISK_SECONDS = 0.1
"""Time between two samples of the disk."""


def watch_server(
    address: Address,
    *,
    seconds: float = SECONDS,
    turns: Callable[[], int | None] = lambda: None,
    routine: Routine | None = None,
) -> ServerActivity | Unseen:
    """Sample a server twice.

    Args:
        address: Its address.
        seconds: Time between the samples.
        turns: Returns how often its fsync thread has waited for work, if that is visible.
        routine: As for `doctor`.

    Raises:
        AccessError: The server refuses the credentials.
    """
    routine = routine or Routine(repeats=False)
    life_seconds = LINK_SECONDS
    if not routine.repeats:  # a single run may check keys for longer
        life_seconds += observe_queues.CHECKED_IF_SMALL.seconds
    try:
        with Link(address, life_seconds=life_seconds) as link:
            activity = _sample(link, _Pause(link, seconds, turns), routine)
    except TargetError as error:
        return Unseen(f"{error.what}: {error.why}")
    if not isinstance(activity, Unseen):
        routine.samples.append(activity)
    return activity


def _sample_queues(
    link: Link, search: QueueSearch, snapshot: Glance, interval: "_Pause", routine: Routine
) -> tuple[Sequence[QueueSamples] | Unseen, Sequence[MemoryShare] | Unseen, KeyCheck | Unseen]:
    """Examine all queues, or only the queues selected by `watch`."""
    selector, repeats = routine.guide, routine.repeats
    scope = selector.focus(link, snapshot) if selector else None
    names = scope.queues if scope and search.is_glance else None
    check, memory = observe_queues.check_sample(link, search, names, routine)
    queues = client.seen(
        lambda: observe_queues.watch_some(link, search, names, interval.wait, repeats=repeats)
    )
    if scope and scope.is_timed and not interval.has_waited:
        interval.wait()
    if selector and interval.has_waited:
        selector.catch_up(link)
    return queues, memory, check


_LOADING = "LOADING: the server is loading its data, and refuses other commands until it is done"


def _sample(link: Link, interval: "_Pause", routine: Routine) -> ServerActivity | Unseen:
    before = counters(link)
    if isinstance(before, Unseen):
        return before
    if before.get("loading") == "1":
        return Unseen(_LOADING)
    started_at, read_at = time.monotonic(), time.time()
    clients = partial(list_clients, link)
    earlier = clients()
    if not routine.repeats:
        interval.track_disconnects(earlier)
    search = client.seen(lambda: observe_queues.search(link, known=routine.known))
    queues: Sequence[QueueSamples] | Unseen
    memory: Sequence[MemoryShare] | Unseen
    check: KeyCheck | Unseen
    if isinstance(search, Unseen):
        queues = memory = check = search
        coverage = not_searched(search)
        interval.wait()
    else:
        coverage, snapshot = search.coverage, Glance(read_at, before, earlier, search.queues)
        queues, memory, check = _sample_queues(
            link, search, snapshot, interval=interval, routine=routine
        )
    after, latest = (counters(link), clients()) if interval.has_waited else (before, earlier)
    elapsed = time.monotonic() - started_at
    has_time = elapsed < LINK_SECONDS / 2
    # Both samples may fall into the gap between two connections of a reconnecting worker.
    if not isinstance(earlier, Unseen):
        earlier = [*earlier, *interval.disconnected_clients]
    activity = ServerActivity(
        seconds=elapsed,
        before=before,
        after=before if isinstance(after, Unseen) else after,
        disk_samples=interval.disk_samples,
        latencies=_latencies(link.call("LATENCY", "LATEST"), int(time.time())),
        clients=latest,
        queues=queues,
        memory=memory,
        check=check,
        skipped=""
        if isinstance(search, Unseen) or isinstance(queues, Unseen)
        else observe_queues.left_out(search.databases, queues, coverage),
        coverage=coverage,
        denials=() if isinstance(after, Unseen) else _denials(link, after),
        flushes=_flushes(before if isinstance(after, Unseen) else after),
        skipped_at_start=_skipped_at_start(link, before),
        denied_to_default=_denied_to_default(link, before, queues),
        load=interval.load,
        reconnects=observe_activity.follow_readers(earlier, latest, clients) if has_time else (),
        repeats=routine.repeats,
    )
    return interval.add_disconnects(activity)


class _Pause:
    """Measures disk activity and server load while waiting between two queue samples."""

    def __init__(self, link: Link, seconds: float, turns: Callable[[], int | None]) -> None:
        self._link, self._seconds, self._count_fsync_waits = link, seconds, turns
        self.disk_samples: list[DiskSample] = []
        self.load: Load | None = None
        self.has_waited = False
        self._disconnect_tracker: observe_activity.DepartureLog | None = None

    def track_disconnects(self, clients: Sequence[Client] | Unseen) -> None:
        """Poll the connections during each wait from now on, if that is cheap enough."""
        if isinstance(clients, Unseen) or providers.bills_commands(self._link.address):
            return
        if len(clients) <= observe_activity.MOST_TRACKED:
            fetch_clients = partial(list_clients, self._link)
            self._disconnect_tracker = observe_activity.DepartureLog(clients, fetch_clients)

    @property
    def disconnected_clients(self) -> list[Client]:
        """The named connections that closed during tracking."""
        departures = self._disconnect_tracker.get_disconnects() if self._disconnect_tracker else ()
        return [departure.client for departure in departures]

    def add_disconnects(self, activity: ServerActivity) -> ServerActivity:
        """Add the closed connections. Poll a little longer if a worker may be restarting."""
        if (log := self._disconnect_tracker) is None:
            return activity
        activity = replace(activity, departures=log.get_disconnects())
        while crashes.needs_more_time(activity, log.elapsed_seconds):
            clock.sleep(DISK_SECONDS)
            log.poll()
            activity = replace(activity, departures=log.get_disconnects())
        return activity

    def _ticks(self) -> Iterator[None]:
        for _ in _pauses(time.monotonic() + self._seconds):
            if self._disconnect_tracker:
                self._disconnect_tracker.poll()
            yield

    def wait(self) -> None:
        """Wait between two samples, measuring disk and load unless the load is already known."""
        link, self.has_waited = self._link, True
        if self.load is not None:
            for _ in self._ticks():
                pass
            return
        started_at, before = time.monotonic(), counters(link)
        for _ in self._ticks():
            # Metered services expose no disk statistics.
            if not providers.bills_commands(link.address):
                self.disk_samples.append(_sample_disk(link, self._count_fsync_waits))
        after, seconds = counters(link), time.monotonic() - started_at
        if not (isinstance(before, Unseen) or isinstance(after, Unseen)):
            self.load = Load(seconds, before, after, observe_activity.slow_commands(link, after))


def _flushes(info: Mapping[str, str]) -> dict[str, int]:
    names = ["flushall", "flushdb"]
    was_replica = info.get("role") != "master" or {"cmdstat_replicaof", "cmdstat_slaveof"} & {*info}
    if was_replica and servers.is_dragonfly(info):  # it counts each full sync as a FLUSHALL
        names.remove("flushall")
    return {name: calls for name in names if (calls := infos.calls(info, name))}


def counters(link: Link) -> Mapping[str, str] | Unseen:
    """Return INFO merged with commandstats, read in one pipeline so that the counts agree."""
    info_reply, commands = link.call_all([("INFO",), ("INFO", "commandstats")])
    if isinstance(info_reply, ErrorReply):
        return Unseen(f"INFO is refused: {info_reply.text}")
    return infos.parse(text(info_reply)) | infos.parse(text(commands))


ACL_ENTRIES = 32


def _denials(link: Link, info: Mapping[str, str]) -> tuple[Denial, ...]:
    if not any(infos.errors(info, word) for word in ("WRONGPASS", "NOPERM", "ERR")):
        return ()  # within a script, a denial counts as ERR
    log, users = link.call_all([("ACL", "LOG", ACL_ENTRIES), ("ACL", "USERS")])
    entries = log if isinstance(log, tuple) else ()
    # Ignore denials of Sturdis's own commands, which are unrelated to the application.
    own_name = f" name={infos.CLIENT_NAME} "
    app_entries = (entry for entry in entries if own_name not in " ".join(infos.texts(entry)))
    return tuple(
        _denial(entry, infos.texts(users)) for entry in app_entries if isinstance(entry, tuple)
    )


LOADER = "id=18446744073709551615 "
"""The `client-info` prefix in ACL LOG for the internal client that replays the AOF."""


def _skipped_at_start(link: Link, info: Mapping[str, str]) -> tuple[Denial, ...] | Unseen:
    if not infos.number(info, "unexpected_error_replies"):
        return ()
    log = link.call("ACL", "LOG", 1 << 16)  # read everything, since these entries are the oldest
    if not isinstance(log, tuple):
        return Unseen(f"ACL LOG is refused: {text(log)}")
    entries = (entry for entry in log if isinstance(entry, tuple))
    loader_entries = (
        entry for entry in entries if any(text(word).startswith(LOADER) for word in entry)
    )
    return tuple(_denial(entry, ("default",)) for entry in loader_entries)


WRITES = (
    "HSET f v", "HMSET f v", "HDEL f", "HINCRBY f 1", "RPUSH v", "RPOPLPUSH KEY", "LREM 1 v",
    "ZADD 1 v", "ZREM v", "ZPOPMIN", "XADD * f v", "XTRIM MAXLEN 1", "SADD v", "SREM v", "SET v",
    "INCR", "DEL", "RENAME KEY",
)  # fmt: skip
"""Write commands used by BullMQ's scripts, with the first key omitted. Only passed to ACL DRYRUN.
"""

MOST_QUEUES = 100
"""Maximum number of queues whose keys are tested with ACL DRYRUN."""


def _denied_to_default(
    link: Link, info: Mapping[str, str], queues: Sequence[QueueSamples] | Unseen
) -> tuple[str, ...]:
    """Return the queue writes denied to the `default` user, when logged in as another user."""
    if isinstance(queues, Unseen) or not queues or link.address.username in (None, "default"):
        return ()
    if not transactions.is_checking(info):
        return ()
    keys = [queue.queue.key("wait") for queue in queues[:MOST_QUEUES]]
    commands: list[Command] = [("LPUSH", key, "v") for key in keys]
    for name, *args in map(str.split, WRITES):
        commands.append((name, keys[0], *(keys[0] if word == "KEY" else word for word in args)))
    dry_runs = [("ACL", "DRYRUN", "default", *command) for command in commands]
    if isinstance(link.call(*dry_runs[0]), ErrorReply):  # no permission, or Redis 6
        return ()
    results = zip(commands, link.call_all(dry_runs), strict=True)
    denied = (
        str(command[0]) for command, reply in results if type(reply) is bytes and reply != b"OK"
    )
    return tuple(dict.fromkeys(denied))


def _denial(entry: Sequence[Reply], users: Sequence[str]) -> Denial:
    fields = dict(zip(map(text, entry[::2]), map(text, entry[1::2]), strict=False))
    client_info = infos.parts(fields.get("client-info", ""), between=" ")
    user, age = fields.get("username", ""), fields.get("age-seconds", "").partition(".")[0]
    return Denial(
        reason=fields.get("reason", ""),
        name=fields.get("object", ""),
        user=user if user in users else "",
        command="evalsha" if fields.get("context") == "lua" else client_info.get("cmd", ""),
        host=client_info.get("addr", "").rpartition(":")[0],
        count=infos.number(fields, "count"),
        age=int(age) if age.isdecimal() else 0,
        is_user_missing=bool(users) and user not in users,
    )


def _pauses(deadline: float) -> Iterator[None]:
    """Yield every `DISK_SECONDS` until the monotonic deadline, and at least once."""
    timer = threading.Event()
    while True:
        timer.wait(min(DISK_SECONDS, max(0.0, deadline - time.monotonic())))
        yield
        if time.monotonic() >= deadline:
            return


def _sample_disk(link: Link, turns: Callable[[], int | None]) -> DiskSample:
    count = turns()
    reply = client.info(link, "persistence")
    info = {} if isinstance(reply, Unseen) else reply
    return DiskSample(
        at=time.monotonic(),
        turns=count,
        size=infos.number(info, "aof_current_size"),
        is_syncing=info.get("aof_pending_bio_fsync", "0") not in {"", "0"},
    )


def list_clients(link: Link) -> Sequence[Client] | Unseen:
    """Return the server's connections."""
    return _clients(budget.call_all(link, [("CLIENT", "LIST")])[0], link.db)


def _clients(reply: Reply, own_db: int) -> tuple[Client, ...] | Unseen:
    if isinstance(reply, ErrorReply):
        return Unseen(f"CLIENT LIST is refused: {reply.text}")
    connections = [infos.parts(line, between=" ") for line in text(reply).splitlines()]
    for fields in connections:
        if fields.get("name") == infos.CLIENT_NAME:
            del fields["name"]
            if fields.get("cmd") in BULLMQ_COMMANDS:  # not a producer or worker
                del fields["cmd"]
    return tuple(
        Client(
            address=fields.get("addr", ""),
            name=fields.get("name", ""),
            idle=infos.number(fields, "idle"),
            command=fields.get("cmd", "").lower(),
            flags=fields.get("flags", ""),
            library=fields.get("lib-name", ""),
            pending=infos.number(fields, "omem"),
            queued=infos.number(fields, "qbuf"),
            is_anonymous_resp3=fields.get("lib-name") == "" and fields.get("resp") == "3",
            age=infos.number(fields, "age") if "age" in fields else None,
            db=None if fields.get("db") in {None, str(own_db)} else infos.number(fields, "db"),
        )
        for fields in connections
        # Skip our own.
        if fields.get("name") or not fields.get("cmd", "").lower().startswith("client")
    )


def _latencies(reply: Reply, now: int) -> dict[str, Latency]:
    latencies = {}
    for event in reply if isinstance(reply, tuple) else ():
        match event:
            case (name, int() as timestamp, int() as last, int() as max_ms, *_more):
                latencies[text(name)] = Latency(now - timestamp, last, max_ms)
    return latencies


def look(found: ResolvedTarget, *, has_spec: bool) -> RunningServer:
    """Connect to a resolved target and collect its facts."""
    return observe(enter(found), has_spec=has_spec)


def observe(server: Reached, *, has_spec: bool, routine: Routine | None = None) -> RunningServer:
    """Collect all facts about one server, without writing.

    Args:
        server: The server; of a Redis Cluster, only the node at its address.
        has_spec: Whether a spec describes it.
        routine: As for `doctor`.

    Raises:
        TargetError: No Redis answers at the address.
        AccessError: The server refuses the credentials.
    """
    routine = routine or Routine(repeats=False)
    address, local_server = server.address, server.running
    folder = Path(local_server.at.data) if local_server else None
    facts = RedisTarget(
        address,
        server.commands,
        metrics_url=local_server.at.metrics_url if local_server else None,
        guarded=local_server is not None,
        read_only=True,
        has_spec=has_spec,
        watched_by=server.sentinels,
        known=routine.known,
    ).observe()
    activity = _watch(address, facts, folder, routine)
    log = "" if folder is None else data_folder.end(folder)
    # Periodic checks skip the files, because the read time grows with the dataset.
    files = observe_files.NOT_HERE if routine.repeats else _files(address, facts, folder)
    return RunningServer(target=server.name, server=facts, activity=activity, files=files, log=log)


def _watch(
    address: Address, facts: ServerFacts, folder: Path | None, routine: Routine
) -> ServerActivity | Unseen:
    if isinstance(facts.info, Unseen):
        return NOT_SAMPLED
    is_local = folder is not None or isinstance(facts.machine, Machine)
    pid = facts.info_or_empty.get("process_id", "")
    if not is_local or not pid.isdecimal():
        return watch_server(address, routine=routine)
    return watch_server(address, turns=lambda: process.turns(pid), routine=routine)


def _files(
    address: Address, facts: ServerFacts, folder: Path | None
) -> DataFiles | NotVisible | Unseen:
    """Check the files in `folder`, or if that is None in the `dir` of a local server."""
    if folder is not None:
        return observe_files.look(folder, is_live=True)
    config = facts.config if isinstance(facts.config, Mapping) else {}
    if not isinstance(facts.machine, Machine) or config.get("appendonly") != "yes":
        return observe_files.NOT_HERE
    parts = _setting(address, "appenddirname") or guard.FOLDER
    folder = Path(_setting(address, "dir"))
    if not (folder / parts / guard.MANIFEST).exists():  # renamed, or in a container
        return observe_files.NOT_HERE
    return observe_files.look(folder, is_live=True, parts=parts)


def _setting(address: Address, name: str) -> str:
    try:
        with Link(address) as connection:
            reply = connection.call("CONFIG", "GET", name)
    except TargetError:
        return ""
    return text(reply[1]) if isinstance(reply, tuple) and reply else ""
