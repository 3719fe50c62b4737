"""Collects facts about a Redis server, including its data files if they are local."""

import operator
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.bullmq.search import QueueSearchResult
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock, data_folder, process, resolving
from sturdis.access.redis import budget, client
from sturdis.access.redis.client import MAX_CONNECTION_SECONDS, RedisConnection
from sturdis.access.redis.interleaving import map_interleaved, read_both
from sturdis.access.redis.work_clock import MAX_NETWORK_SECONDS
from sturdis.errors import TargetError
from sturdis.health.doctor.facts import (
    NOT_SAMPLED,
    AclDenial,
    ClientConnection,
    DiskSample,
    KeyCheck,
    Latency,
    QueueSamples,
    ServerActivity,
    ServerLoadSample,
)
from sturdis.health.doctor.observe import activity as observe_activity
from sturdis.health.doctor.observe import files as observe_files
from sturdis.health.doctor.observe import key_check
from sturdis.health.doctor.observe import queues as observe_queues
from sturdis.health.doctor.observe.job_sizes import add_job_sizes
from sturdis.health.doctor.observe.replicas import ReplicaSampler
from sturdis.health.doctor.observe.routine import DoctorSession, MasterSnapshot
from sturdis.health.doctor.rules.clients import crashes
from sturdis.health.doctor.rules.clients.client_errors import BULLMQ_COMMANDS
from sturdis.health.doctor.rules.redis import transactions
from sturdis.health.doctor.rules.redis.data import DataFiles
from sturdis.health.doctor.rules.redis.server import InspectedServer
from sturdis.health.doctor.rules.redis.slow_server import SamplingTimeout
from sturdis.health.verify.redis_target import RedisTarget
from sturdis.model import providers, servers
from sturdis.model import replies as infos
from sturdis.model.address import Address
from sturdis.model.aof import guard
from sturdis.model.bullmq.queues import MemoryShare
from sturdis.model.facts import (
    HostFacts,
    NotVisible,
    ServerFacts,
    Unavailable,
    failed_search_coverage,
)
from sturdis.model.replies import Command, ErrorReply, Reply, as_text
from sturdis.model.spec import Spec

SAMPLE_INTERVAL_SECONDS = 2.0
"""Sampling interval. This is long enough because an idle worker fetches a job within milliseconds
and everysec starts an fsync every second."""

DISK_POLL_SECONDS = 0.1
"""Disk polling interval."""


def sample_server(
    address: Address,
    *,
    seconds: float = SAMPLE_INTERVAL_SECONDS,
    turns: Callable[[], int | None] = lambda: None,
    routine: DoctorSession | None = None,
    maxmemory: str | None = None,
) -> ServerActivity | Unavailable:
    """Sample a server twice.

    Args:
        address: The server address.
        seconds: The sampling interval.
        turns: Returns how many times the fsync thread has waited for work, if known.
        routine: State shared across repeated `doctor` runs.
        maxmemory: The memory limit in bytes, if INFO hides it.

    Raises:
        AccessError: Authentication failed.
    """
    routine = routine or DoctorSession(repeats=False)
    life_seconds = MAX_CONNECTION_SECONDS + MAX_NETWORK_SECONDS
    if not routine.repeats:  # a single run may check keys for longer
        life_seconds += key_check.SMALL_SERVER_CHECK_BUDGET.seconds
    try:
        with RedisConnection(address, life_seconds=life_seconds) as conn:
            activity = _sample_activity(conn, _SampleInterval(conn, seconds, turns), routine)
    except TargetError as error:
        if error.code == "target.silent" and not routine.repeats:
            return SamplingTimeout(f"the queues could not be read: {error.why}")
        return Unavailable(f"{error.what}: {error.why}")
    if not isinstance(activity, Unavailable):
        if maxmemory is not None:
            activity = replace(activity, after={"maxmemory": maxmemory, **activity.after})
        routine.samples.append(activity)
    return activity


def _sample_queues(
    conn: RedisConnection,
    search: QueueSearchResult,
    snapshot: MasterSnapshot,
    interval: "_SampleInterval",
    routine: DoctorSession,
) -> tuple[
    Sequence[QueueSamples] | Unavailable,
    Sequence[MemoryShare] | Unavailable,
    KeyCheck | Unavailable,
]:
    """Examine all queues, or only the queues selected by `watch` or `--queue`."""
    selector = routine.guide
    repeats = routine.repeats
    scope = selector.focus(conn, snapshot) if selector else None
    names = scope.queues if scope and search.is_glance else None
    if routine.queue_names:
        names = routine.select_named_queues(search.queues)
    check, memory = key_check.check_sample(conn, search, names, routine)
    queues = client.call_or_unavailable(
        lambda: observe_queues.sample_selected_queues(
            conn, search, names, interval.wait, repeats=repeats
        )
    )
    if scope and scope.is_timed and not interval.has_waited:
        interval.wait()
    if selector and interval.has_waited:
        selector.catch_up(conn)
    return queues, memory, check


_LOADING_MESSAGE = (
    "LOADING: the server is loading its data, and refuses other commands until it is done"
)


def _sample_activity(
    conn: RedisConnection, interval: "_SampleInterval", routine: DoctorSession
) -> ServerActivity | Unavailable:
    before = read_counters(conn)
    if isinstance(before, Unavailable):
        return before
    if before.get("loading") == "1":
        return Unavailable(_LOADING_MESSAGE)
    started_at = time.monotonic()
    read_at = time.time()
    clients = partial(list_clients, conn)
    earlier = clients()
    if not routine.repeats:
        interval.track_disconnects(earlier)
    search = client.call_or_unavailable(lambda: observe_queues.search(conn, known=routine.known))
    queues: Sequence[QueueSamples] | Unavailable
    memory: Sequence[MemoryShare] | Unavailable
    check: KeyCheck | Unavailable
    if isinstance(search, Unavailable):
        queues = memory = check = search
        coverage = failed_search_coverage(search)
        interval.wait()
    else:
        coverage = search.coverage
        snapshot = MasterSnapshot(read_at, before, earlier, search.queues)
        queues, memory, check = _sample_queues(
            conn, search, snapshot, interval=interval, routine=routine
        )
    after, latest = (
        read_both(conn, lambda: read_counters(conn), clients)
        if interval.has_waited
        else (before, earlier)
    )
    elapsed = time.monotonic() - started_at
    has_time = elapsed < MAX_CONNECTION_SECONDS / 2
    # Both samples may fall into the gap between two connections of a reconnecting worker.
    if not isinstance(earlier, Unavailable):
        earlier = [*earlier, *interval.disconnected_clients]
    activity = ServerActivity(
        seconds=elapsed,
        before=before,
        after=before if isinstance(after, Unavailable) else after,
        disk_samples=interval.disk_samples,
        latencies=_parse_latencies(conn.call("LATENCY", "LATEST"), int(time.time())),
        clients=latest,
        queues=queues,
        memory=memory,
        check=check,
        skipped=""
        if isinstance(search, Unavailable) or isinstance(queues, Unavailable)
        else observe_queues.describe_skipped(search.databases, queues, coverage),
        coverage=coverage,
        denials=() if isinstance(after, Unavailable) else _read_acl_denials(conn, after, routine),
        flushes=_count_flushes(before if isinstance(after, Unavailable) else after),
        skipped_at_start=_read_aof_replay_denials(conn, before),
        denied_to_default=_find_default_user_denials(conn, before, queues),
        load=interval.load,
        reconnects=observe_activity.track_reconnects(earlier, latest, clients) if has_time else (),
        repeats=routine.repeats,
        host_addresses=() if routine.repeats else resolving.list_addresses(conn.address.host),
    )
    return add_job_sizes(conn, interval.add_disconnects(activity))


class _SampleInterval:
    """Measures disk activity and server load while waiting between two queue samples."""

    def __init__(
        self, conn: RedisConnection, seconds: float, turns: Callable[[], int | None]
    ) -> None:
        self._conn = conn
        self._seconds = seconds
        self._count_fsync_waits = turns
        self.disk_samples: list[DiskSample] = []
        self.load: ServerLoadSample | None = None
        self.has_waited = False
        self._disconnect_tracker: observe_activity.DisconnectTracker | None = None

    def track_disconnects(self, clients: Sequence[ClientConnection] | Unavailable) -> None:
        """Enable connection polling during waits, unless it would be too expensive."""
        if isinstance(clients, Unavailable) or providers.is_billed_per_command(self._conn.address):
            return
        if len(clients) <= observe_activity.MAX_TRACKED_CONNECTIONS:
            fetch_clients = partial(list_clients, self._conn)
            self._disconnect_tracker = observe_activity.DisconnectTracker(clients, fetch_clients)

    @property
    def disconnected_clients(self) -> list[ClientConnection]:
        """The named connections that closed during tracking."""
        departures = self._disconnect_tracker.get_disconnects() if self._disconnect_tracker else ()
        return [departure.client for departure in departures]

    def add_disconnects(self, activity: ServerActivity) -> ServerActivity:
        """Add the closed connections. Poll a little longer if a worker may be restarting."""
        if (log := self._disconnect_tracker) is None:
            return activity
        activity = replace(activity, departures=log.get_disconnects())
        while crashes.needs_more_time(activity, log.elapsed_seconds):
            clock.sleep(DISK_POLL_SECONDS)
            log.poll()
            activity = replace(activity, departures=log.get_disconnects())
        return replace(activity, congested_clients=[*log.congested.values()])

    def _poll(self, *, samples_disk: bool) -> None:
        """Poll the connections and the disk in one round trip per tick, until the interval ends."""
        probes = [self._disconnect_tracker.poll] if self._disconnect_tracker else []
        if samples_disk:
            probes.append(self._record_disk_sample)
        for _ in _tick_until(time.monotonic() + self._seconds):
            map_interleaved(self._conn, operator.call, probes)

    def _record_disk_sample(self) -> None:
        self.disk_samples.append(_sample_disk(self._conn, self._count_fsync_waits))

    def wait(self) -> None:
        """Wait between two samples, measuring disk and load unless the load is already known."""
        conn = self._conn
        self.has_waited = True
        if self.load is not None:
            self._poll(samples_disk=False)
            return
        started_at = time.monotonic()
        before = read_counters(conn)
        # Metered services expose no disk statistics.
        self._poll(samples_disk=not providers.is_billed_per_command(conn.address))
        after = read_counters(conn)
        seconds = time.monotonic() - started_at
        if not (isinstance(before, Unavailable) or isinstance(after, Unavailable)):
            self.load = ServerLoadSample(
                seconds, before, after, observe_activity.read_slow_commands(conn, after)
            )


def _count_flushes(info: Mapping[str, str]) -> dict[str, int]:
    names = ["flushall", "flushdb"]
    was_replica = info.get("role") != "master" or {"cmdstat_replicaof", "cmdstat_slaveof"} & {*info}
    if was_replica and servers.is_dragonfly(info):  # Dragonfly counts a full sync as a FLUSHALL
        names.remove("flushall")
    return {name: calls for name in names if (calls := infos.sum_command_stats(info, name))}


def read_counters(conn: RedisConnection) -> Mapping[str, str] | Unavailable:
    """Read INFO and commandstats in a single pipeline to get consistent counts."""
    info_reply, commands = conn.call_all([("INFO",), ("INFO", "commandstats")])
    if isinstance(info_reply, ErrorReply):
        return Unavailable(f"INFO is refused: {info_reply.text}")
    fields = infos.parse(as_text(info_reply))
    budget.record_info(conn, fields)
    return fields | infos.parse(as_text(commands))


MAX_ACL_LOG_ENTRIES = 32


def _read_acl_denials(
    conn: RedisConnection, info: Mapping[str, str], routine: DoctorSession
) -> tuple[AclDenial, ...]:
    if not any(infos.get_error_count(info, word) for word in ("WRONGPASS", "NOPERM", "ERR")):
        return ()  # within a script, a denial counts as ERR
    log, users = conn.call_all([("ACL", "LOG", MAX_ACL_LOG_ENTRIES), ("ACL", "USERS")])
    entries = log if isinstance(log, tuple) else ()
    # Ignore denials of Sturdis's own commands, which are unrelated to the application.
    own_name = f" name={infos.CLIENT_NAME} "
    app_entries = (
        entry for entry in entries if own_name not in " ".join(infos.decode_strings(entry))
    )
    denials = (
        _parse_denial(entry, infos.decode_strings(users))
        for entry in app_entries
        if isinstance(entry, tuple)
    )
    # A connection has no name until it has logged in, so only the time can tell whose it was.
    max_age = int(time.time() - routine.logged_in_at)
    return tuple(denial for denial in denials if denial.reason != "auth" or denial.age < max_age)


AOF_CLIENT_PREFIX = "id=18446744073709551615 "
"""The `client-info` prefix in ACL LOG for the internal client that replays the AOF."""


def _read_aof_replay_denials(
    conn: RedisConnection, info: Mapping[str, str]
) -> tuple[AclDenial, ...] | Unavailable:
    if not infos.get_int_field(info, "unexpected_error_replies"):
        return ()
    log = conn.call("ACL", "LOG", 1 << 16)  # read everything, since these entries are the oldest
    if not isinstance(log, tuple):
        return Unavailable(f"ACL LOG is refused: {as_text(log)}")
    entries = (entry for entry in log if isinstance(entry, tuple))
    loader_entries = (
        entry
        for entry in entries
        if any(as_text(word).startswith(AOF_CLIENT_PREFIX) for word in entry)
    )
    return tuple(_parse_denial(entry, ("default",)) for entry in loader_entries)


BULLMQ_WRITE_COMMANDS = (
    "HSET f v", "HMSET f v", "HDEL f", "HINCRBY f 1", "RPUSH v", "RPOPLPUSH KEY", "LREM 1 v",
    "ZADD 1 v", "ZREM v", "ZPOPMIN", "XADD * f v", "XTRIM MAXLEN 1", "SADD v", "SREM v", "SET v",
    "INCR", "DEL", "RENAME KEY",
)  # fmt: skip
"""Write commands used by BullMQ's scripts, with the first key omitted. Only passed to ACL DRYRUN.
"""

MAX_DRY_RUN_QUEUES = 100
"""Maximum number of queues whose keys are tested with ACL DRYRUN."""


def _find_default_user_denials(
    conn: RedisConnection, info: Mapping[str, str], queues: Sequence[QueueSamples] | Unavailable
) -> tuple[str, ...]:
    """Return the queue writes denied to the `default` user, when logged in as another user."""
    if isinstance(queues, Unavailable) or not queues or conn.address.username in (None, "default"):
        return ()
    if not transactions.has_aof_acl_bug(info):
        return ()
    keys = [queue.queue.key("wait") for queue in queues[:MAX_DRY_RUN_QUEUES]]
    commands: list[Command] = [("LPUSH", key, "v") for key in keys]
    for name, *args in map(str.split, BULLMQ_WRITE_COMMANDS):
        commands.append((name, keys[0], *(keys[0] if word == "KEY" else word for word in args)))
    dry_runs = [("ACL", "DRYRUN", "default", *command) for command in commands]
    if isinstance(conn.call(*dry_runs[0]), ErrorReply):  # no permission, or Redis 6
        return ()
    results = zip(commands, conn.call_all(dry_runs), strict=True)
    denied = (
        str(command[0]) for command, reply in results if type(reply) is bytes and reply != b"OK"
    )
    return tuple(dict.fromkeys(denied))


def _parse_denial(entry: Sequence[Reply], users: Sequence[str]) -> AclDenial:
    fields = dict(zip(map(as_text, entry[::2]), map(as_text, entry[1::2]), strict=False))
    client_info = infos.parse_subfields(fields.get("client-info", ""), between=" ")
    user = fields.get("username", "")
    age = fields.get("age-seconds", "").partition(".")[0]
    return AclDenial(
        reason=fields.get("reason", ""),
        name=fields.get("object", ""),
        user=user if user in users else "",
        command="evalsha" if fields.get("context") == "lua" else client_info.get("cmd", ""),
        host=client_info.get("addr", "").rpartition(":")[0],
        count=infos.get_int_field(fields, "count"),
        age=int(age) if age.isdecimal() else 0,
        is_user_missing=bool(users) and user not in users,
    )


def _tick_until(deadline: float) -> Iterator[None]:
    """Yield every `DISK_POLL_SECONDS` until the monotonic deadline, and at least once."""
    timer = threading.Event()
    while True:
        timer.wait(min(DISK_POLL_SECONDS, max(0.0, deadline - time.monotonic())))
        yield
        if time.monotonic() >= deadline:
            return


def _sample_disk(conn: RedisConnection, turns: Callable[[], int | None]) -> DiskSample:
    count = turns()
    reply = client.info(conn, "persistence")
    info = {} if isinstance(reply, Unavailable) else reply
    return DiskSample(
        at=time.monotonic(),
        turns=count,
        size=infos.get_int_field(info, "aof_current_size"),
        is_syncing=info.get("aof_pending_bio_fsync", "0") not in {"", "0"},
    )


def list_clients(conn: RedisConnection) -> Sequence[ClientConnection] | Unavailable:
    """Return the server's connections."""
    return _parse_client_list(budget.call_all(conn, [("CLIENT", "LIST")])[0], conn.db)


def _parse_client_list(reply: Reply, own_db: int) -> tuple[ClientConnection, ...] | Unavailable:
    if isinstance(reply, ErrorReply):
        return Unavailable(f"CLIENT LIST is refused: {reply.text}")
    connections = [infos.parse_subfields(line, between=" ") for line in as_text(reply).splitlines()]
    for fields in connections:
        if fields.get("name") == infos.CLIENT_NAME:
            del fields["name"]
            if fields.get("cmd") in BULLMQ_COMMANDS:  # not a producer or worker
                del fields["cmd"]
    return tuple(
        ClientConnection(
            address=fields.get("addr", ""),
            name=fields.get("name", ""),
            idle=infos.get_int_field(fields, "idle"),
            command=fields.get("cmd", "").lower(),
            flags=fields.get("flags", ""),
            library=fields.get("lib-name", ""),
            pending=infos.get_int_field(fields, "omem"),
            queued=infos.get_int_field(fields, "qbuf"),
            is_anonymous_resp3=fields.get("lib-name") == "" and fields.get("resp") == "3",
            age=infos.get_int_field(fields, "age") if "age" in fields else None,
            db=None
            if fields.get("db") in {None, str(own_db)}
            else infos.get_int_field(fields, "db"),
        )
        for fields in connections
        # Skip our own.
        if fields.get("name") or not fields.get("cmd", "").lower().startswith("client")
    )


def _parse_latencies(reply: Reply, now: int) -> dict[str, Latency]:
    latencies = {}
    for event in reply if isinstance(reply, tuple) else ():
        match event:
            case (name, int() as timestamp, int() as last, int() as max_ms, *_more):
                latencies[as_text(name)] = Latency(now - timestamp, last, max_ms)
    return latencies


def inspect_server(
    server: ConnectedServer,
    *,
    has_spec: bool,
    routine: DoctorSession | None = None,
    spec: Spec | None = None,
) -> InspectedServer:
    """Collect all facts about a server without modifying it.

    Args:
        server: The server. For Redis Cluster, only the addressed node is inspected.
        has_spec: Whether the server is defined in a config file.
        routine: State shared across repeated `doctor` runs.
        spec: The config file, which may state a memory limit that the server hides.

    Raises:
        TargetError: No Redis server is reachable at the address.
        AccessError: Authentication failed.
    """
    routine = routine or DoctorSession(repeats=False)
    address = server.address
    local_server = server.running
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
        spec=spec,
    ).observe()
    replicas = ReplicaSampler(SAMPLE_INTERVAL_SECONDS, list_clients)
    if not routine.repeats:
        replicas.start(address, facts.info_or_empty)
    activity = _collect_activity(address, facts, folder, routine)
    if isinstance(activity, ServerActivity) and (replica_samples := replicas.collect()):
        activity = replace(activity, replicas=replica_samples)
    log = "" if folder is None else data_folder.read_log_tail(folder)
    # Periodic checks skip the files, because the read time grows with the dataset.
    files = (
        observe_files.FILES_NOT_LOCAL if routine.repeats else _inspect_files(address, facts, folder)
    )
    return InspectedServer(
        target=server.name, server=facts, activity=activity, files=files, log=log
    )


def _collect_activity(
    address: Address, facts: ServerFacts, folder: Path | None, routine: DoctorSession
) -> ServerActivity | Unavailable:
    if isinstance(facts.info, Unavailable):
        return NOT_SAMPLED
    is_local = folder is not None or isinstance(facts.machine, HostFacts)
    pid = facts.info_or_empty.get("process_id", "")
    maxmemory = facts.info["maxmemory"] if facts.maxmemory_source else None
    sample = partial(sample_server, address, routine=routine, maxmemory=maxmemory)
    if not is_local or not pid.isdecimal():
        return sample()
    return sample(turns=lambda: process.count_fsync_switches(pid))


def _inspect_files(
    address: Address, facts: ServerFacts, folder: Path | None
) -> DataFiles | NotVisible | Unavailable:
    """Check the data files in `folder`, which defaults to a local server's `dir` setting."""
    if folder is not None:
        return observe_files.inspect_aof(folder, is_live=True)
    config = facts.config if isinstance(facts.config, Mapping) else {}
    if not isinstance(facts.machine, HostFacts) or config.get("appendonly") != "yes":
        return observe_files.FILES_NOT_LOCAL
    parts = _read_setting(address, "appenddirname") or guard.AOF_DIRNAME
    folder = Path(_read_setting(address, "dir"))
    if not (folder / parts / guard.MANIFEST_FILENAME).exists():  # renamed, or in a container
        return observe_files.FILES_NOT_LOCAL
    return observe_files.inspect_aof(folder, is_live=True, parts=parts)


def _read_setting(address: Address, name: str) -> str:
    try:
        with RedisConnection(address) as connection:
            reply = connection.call("CONFIG", "GET", name)
    except TargetError:
        return ""
    return as_text(reply[1]) if isinstance(reply, tuple) and reply else ""
