"""Render the scripts that run in a pod: startup, probes and job counters."""

import functools
import pkgutil
import re
import textwrap
from collections.abc import Iterable, Iterator
from itertools import chain

from msgspec import Struct

from sturdis.errors import FAMILIES, SpecError
from sturdis.model import liveness, servers
from sturdis.model.aof import guard, resp, stamp
from sturdis.model.aof.scan import TailKind
from sturdis.model.render import metadata, redis_conf, sentinel_conf
from sturdis.model.render.redis_conf import AclUser
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT
from sturdis.model.spec import Spec
from sturdis.text.units import human_bytes

START_ERROR_CODES = (
    "access.no_password",
    "data.corrupt",
    "data.foreign",
    "data.long_tail",
    "data.manifest",
    "data.missing_file",
    "data.newer_server",
    "data.not_writable",
    "data.rdb_only",
    "data.single_file",
    "data.torn_earlier",
    "server.missing",
    "server.too_old",
    "server.unknown",
)
"""Error codes that the start script can report. Each code's family determines the exit code."""

MAX_ANNOTATION_BYTES = 1024
"""Maximum length of an AOF annotation line (such as `#TS:`) accepted by Redis and redis-check-aof.
"""


class ScriptPaths(Struct, frozen=True):
    """File paths used by the scripts. Defaults to the paths inside a pod."""

    data: str = metadata.DATA_FOLDER
    conf: str = f"{metadata.CONFIG_FOLDER}/redis.conf"
    users: str = f"{metadata.RUN_FOLDER}/users.acl"
    """The ACL file, which is written at each start if there are passwords."""
    sentinel_users: str = f"{metadata.RUN_FOLDER}/sentinel-users.acl"


DEFAULT_POD_PATHS = ScriptPaths()


_STANDALONE_FALLBACK_TEMPLATE = """\
# During the change to Sentinel, the pod of the single server already sees this script, but lacks
# the variables of a group. If its container restarts, it must serve alone until it is replaced.
if [ -z "${ADDRESSES+set}" ]; then
set -- --min-replicas-to-write 0
%sfi

"""


def render_start_script(spec: Spec, paths: ScriptPaths = DEFAULT_POD_PATHS) -> str:
    """Render `start.sh` as a POSIX shell script.

    The script either execs the server, or prints an error from `START_ERROR_CODES` and exits with
    the matching exit code.
    """
    head = (
        "# Written by sturdis; edit the spec, not this file.\n"
        "# Runs before each start of the server: cuts off what an interrupted write left at the\n"
        "# end of the append-only file and saves it, or refuses to start:\n"
        "# docs/decisions/persistence.md#start-script\n"
        "set -eu\n\n"
    )
    values = _iter_start_variables(spec, paths)
    users = (
        f"{load_script_part('access.sh')}{_render_acl_function()}"
        if spec.access.password_secret
        else ""
    )
    parts = [*map(load_script_part, ("refuse.sh", "server.sh")), users]
    parts += map(load_script_part, ("folder.sh", "guard.sh", "topology.sh"))
    standalone_script = "".join(map(load_script_part, ("alone.sh", "start.sh")))
    if metadata.is_replicated(spec):
        values = chain(values, _iter_sentinel_variables(spec, paths))
        parts.append(_STANDALONE_FALLBACK_TEMPLATE % standalone_script)
        parts += map(
            load_script_part, ("addresses.sh", "left_over.sh", *MEMBER_SCRIPT_FILES, "master.sh")
        )
    else:
        parts.append(standalone_script)
    return f"{head}{_format_assignments(values)}{''.join(parts)}"


def render_sentinel_script(spec: Spec, paths: ScriptPaths = DEFAULT_POD_PATHS) -> str:
    """Return `sentinel.sh`, the POSIX shell script that execs Sentinel."""
    values = (
        ("exit_statuses", _format_exit_statuses()),
        ("master_name", metadata.master_name(spec)),
        ("server_port", str(REDIS_PORT)),
        ("sentinel_port", str(SENTINEL_PORT)),
        ("data", paths.data),
        ("parts", f"{paths.data}/{guard.AOF_DIRNAME}"),
        ("conf", paths.conf),
        ("acl_file", paths.sentinel_users),
        ("secret", spec.access.password_secret or ""),
    )
    users = f"{load_script_part('access.sh')}{_render_acl_function(redis_conf.SENTINEL_USERS)}"
    rest = map(load_script_part, ("addresses.sh", "topology.sh", "left_over.sh", "sentinel.sh"))
    parts = load_script_part("refuse.sh"), users, *rest
    head = "# Written by sturdis; edit the spec, not this file.\nset -eu\n\n"
    return f"{head}{_format_assignments(values)}{''.join(parts)}"


def _format_assignments(values: Iterable[tuple[str, str]]) -> str:
    return "".join(f"{name}={_shell_quote(value)}\n" for name, value in values)


RESTORE_TEST_TIMEOUT_SECONDS = 6 * 3600
"""Time limit for a restore test of the backup."""


STORE_TIMEOUT_SECONDS = 600
"""How long a restoring server waits for the backup process to list or read the backup. This is much
longer than the storage timeouts, or a slow connection would restart the download forever."""


def archive_name(spec: Spec) -> str:
    """Return the name of the backup Deployment and Service."""
    return f"{spec.name}-archive"


class ArchiverEndpoint(Struct, frozen=True):
    """The address of the backup process, used to restore a server with an empty volume."""

    host: str
    port: int
    restore_port: int
    """Temporary server port used during a restore, so that clients cannot see incomplete data."""


RESTORE_SCRIPT_VARIABLES = (
    "data", "parts", "conf", "acl_file", "secret", "single_file", "snapshot", "oldest_release",
    "exit_statuses",
)  # fmt: skip
"""Shell variables shared by `start.sh` and `restore.sh`."""


def render_restore_script(
    spec: Spec, archive: ArchiverEndpoint, paths: ScriptPaths = DEFAULT_POD_PATHS
) -> str:
    """Return `restore.sh`, a POSIX shell script that exits once the server can start."""
    has_password = spec.access.password_secret is not None
    values = [
        (name, value)
        for name, value in _iter_start_variables(spec, paths)
        if name in RESTORE_SCRIPT_VARIABLES
    ]
    values += [
        ("work", f"{paths.data}/restored"),
        ("archive", archive.host),
        ("archive_port", str(archive.port)),
        ("restore_port", str(archive.restore_port)),
        ("archive_user", redis_conf.STURDIS_USER.name),
        ("proof_seconds", str(RESTORE_TEST_TIMEOUT_SECONDS)),
        ("store_seconds", str(STORE_TIMEOUT_SECONDS)),
        ("server_port", str(REDIS_PORT)),
        ("sentinel_port", str(SENTINEL_PORT)),
        ("master_name", metadata.master_name(spec) if metadata.is_replicated(spec) else ""),
        ("archive_log", f"kubectl -n {spec.namespace} logs deployment/{archive_name(spec)}"),
    ]
    users = f"{load_script_part('access.sh')}{_render_acl_function()}" if has_password else ""
    parts = (
        *map(load_script_part, ("refuse.sh", "server.sh")),
        users,
        load_script_part("restore.sh"),
    )
    return (
        "# Written by sturdis; edit the spec, not this file.\n"
        "# Runs before start.sh: an empty volume gets back what the archive has:\n"
        "# docs/decisions/archive.md#a-lost-volume\n"
        f"set -eu\n\n{_format_assignments(values)}{''.join(parts)}"
    )


def render_copy_server_script(folder: str) -> str:
    """Return a script that copies the server to `folder`/server so any image can run it."""
    values = (("folder", folder), ("program", f"{folder}/server"))
    return f"set -eu\n{_format_assignments(values)}{load_script_part('copy-server.sh')}"


_AWK_PLACEHOLDER_PATTERN = re.compile(r"'@(.+\.awk)@'")
"""Placeholder for an awk program in a script."""


@functools.cache
def load_script_part(name: str) -> str:
    """Read a file from `scripts/`, dropping the developer notes in its first paragraph."""
    text = (pkgutil.get_data("sturdis.model.render.scripts", name) or b"").decode()
    return _AWK_PLACEHOLDER_PATTERN.sub(_inline_awk_program, text[text.index("\n\n") + 1 :])


def _inline_awk_program(placeholder: re.Match[str]) -> str:
    return f"'{textwrap.indent(load_script_part(placeholder[1]), '    ').rstrip()}'"


def _iter_start_variables(spec: Spec, paths: ScriptPaths) -> Iterator[tuple[str, str]]:
    parts = f"{paths.data}/{guard.AOF_DIRNAME}"
    secret = spec.access.password_secret
    yield "data", paths.data
    yield "parts", parts
    yield "manifest", f"{parts}/{guard.MANIFEST_FILENAME}"
    yield "conf", paths.conf
    yield "acl_file", paths.users if secret else ""
    if secret:
        yield "secret", secret
    yield "single_file", guard.LEGACY_AOF_FILENAME
    yield "snapshot", guard.SNAPSHOT_FILENAME
    yield "cut_folder", guard.TRUNCATED_TAILS_DIRNAME
    yield "temp_files", guard.TEMP_FILE_PATTERN
    yield "max_cut", str(guard.MAX_TRUNCATE_BYTES)
    yield "annotation_bytes", str(MAX_ANNOTATION_BYTES)
    yield "head_bytes", str(servers.RDB_HEADER_BYTES)
    for tail in (TailKind.NULS, TailKind.OPEN_TRANSACTION, TailKind.TORN_COMMAND):
        yield f"tail_{tail.name.lower()}", tail.value
    yield "never_written", b"|".join(resp.FORBIDDEN_COMMANDS).decode()
    yield "oldest_release", str(_version_to_int(servers.MIN_SUPPORTED_VERSION[:2]))
    yield "rdb_of_releases", " ".join(_iter_rdb_versions())
    yield "newest_shared_rdb", str(servers.MAX_SHARED_RDB_VERSION)
    yield "exit_statuses", _format_exit_statuses()
    yield "offline", _format_offline_instructions(spec)
    yield "repair", "sturdis repair (docs/repair.md, on Kubernetes)"


def _iter_sentinel_variables(spec: Spec, paths: ScriptPaths) -> Iterator[tuple[str, str]]:
    """Yield the extra start script variables for a Sentinel deployment."""
    yield "master_name", metadata.master_name(spec)
    yield "sentinel_port", str(SENTINEL_PORT)
    yield "patience", str(round(sentinel_conf.PROMOTION_TIMEOUT_SECONDS))
    yield "own_conf", f"{paths.data}/redis.conf"
    yield "received", RECEIVED_RDB_FILENAME
    yield "doctor", "sturdis doctor --context CONTEXT shows what each one holds"
    yield from _iter_member_variables(paths.data, paths.users.rpartition("/")[0])


def _iter_member_variables(
    data: str, run_folder: str, port: int = REDIS_PORT
) -> Iterator[tuple[str, str]]:
    """Yield the shell variables that the scripts in `MEMBER_SCRIPT_FILES` need."""
    values = {
        "data": data,
        "parts": f"{data}/{guard.AOF_DIRNAME}",
        "manifest_name": guard.MANIFEST_FILENAME,
        "repaired": guard.REPAIR_RECORD_FILENAME,
        "held": f"{data}/held",
        "held_parts": f"{data}/held/{guard.AOF_DIRNAME}",
        "quick_bytes": STAMP_SEARCH_BYTES,
        "leading": f"{run_folder}/leading",
        "kept_copies": f"{data}/{guard.PRESYNC_BACKUPS_DIRNAME}",
        "most_kept": guard.MAX_PRESYNC_BACKUPS,
        "kept_share": guard.PRESYNC_DISK_DIVISOR,
        "head_bytes": servers.RDB_HEADER_BYTES,
        "library": stamp.LIBRARY_NAME,
        "library_bytes": stamp.MAX_STAMP_SEARCH_BYTES,
        "stamp_prefix": stamp.STAMP_PREFIX,
        "server_port": port,
        "promotable": redis_conf.DEFAULT_REPLICA_PRIORITY,
        "chosen_priority": MANUAL_PROMOTION_PRIORITY,
        "starting": f"{run_folder}/starting",
        "chosen": f"{run_folder}/chosen",
    }
    return ((name, str(value)) for name, value in values.items())


MEMBER_SCRIPT_FILES = ("position.sh", "kept.sh", "members.sh")
"""Script files that the start script and the probe share in a Sentinel deployment."""

MANUAL_PROMOTION_PRIORITY = 2
"""The `replica-priority` of a server that the user has chosen as master."""

STAMP_SEARCH_BYTES = 8 << 20
"""How many bytes at the end of an incremental AOF the probe searches for the replication position
(see `model/aof/stamp`)."""

MISSING_SERVER_WAIT_SECONDS = 5
"""How long two replicas wait for the third server before electing a master."""

STAMP_IDLE_SECONDS = 10
"""How long a master keeps recording its position in the AOF after the last write."""


def render_member_script(
    data: str = metadata.DATA_FOLDER, run_folder: str = metadata.RUN_FOLDER
) -> str:
    """Render a script that prints a pod's role, replication position and old AOFs.

    Each item is printed on its own line. If run with `promote`, the script first marks the pod's
    server for manual promotion.
    """
    parts = map(load_script_part, ("position.sh", "members.sh", "inspect.sh"))
    return f"{_format_assignments(_iter_member_variables(data, run_folder))}{''.join(parts)}"


def _shell_quote(value: str) -> str:
    return "'" + value.replace("'", "'\\''") + "'"


def _iter_rdb_versions() -> Iterator[str]:
    """Yield the product, version and newest RDB format of each server version, in order."""
    for product, versions in servers.MAX_RDB_VERSIONS.items():
        for version, rdb_version in versions:
            yield f"{product} {_version_to_int(version)} {rdb_version}"


def _version_to_int(version: tuple[int, ...]) -> int:
    major, minor = version
    return major * 1000 + minor


def _format_exit_statuses() -> str:
    families = sorted({code.partition(".")[0] for code in START_ERROR_CODES})
    return " ".join(f"{family}={FAMILIES[family].exit_status}" for family in families)


def _format_offline_instructions(spec: Spec) -> str:
    count = len(metadata.pod_numbers(spec))
    claim = metadata.claim_name(spec) if count == 1 else "data-POD"
    return (
        f"kubectl -n {spec.namespace} scale statefulset {spec.name} --replicas 0, mount its claim "
        f"{claim} in a pod of your own, and scale to {count} afterwards"
    )


def _render_acl_function(users: Iterable[AclUser] = redis_conf.USERS) -> str:
    helpers = ""
    lines = ""
    for user in users:
        rules = f"'{' '.join(user.rules)}'"
        if user is redis_conf.EXPORTER_USER:
            helpers = f"\n{redis_conf.COMMANDLOG_RULE}"
            rules += '"$(commandlog_rule "$server")"'
        previous = f' "${{{user.previous}:-}}"' if user.previous else ""
        lines += f'  add_user {user.name} "${{{user.variable}:-}}" {rules}{previous}\n'
    return f'{helpers}\nwrite_acl() {{\n  umask 077\n  : > "$acl_file"\n{lines}}}\n'


KUBELET_MARGIN_SECONDS = 1
"""The probe times out this many seconds before the kubelet's `liveness.PROBE_SECONDS` limit."""


RECEIVED_RDB_FILENAME = "received.rdb"
"""Name of the RDB file that a replica receives in a full sync, in the data folder."""


PING_SECTION_MARKER = "\n# A server that hangs"
"""Marks the start of the PING section in probe.sh. The certificate reload is inserted before it."""

REPLY_CHECK_MARKER = "\nfor reply in $ready_replies"
"""Marks the start of the reply check in probe.sh. Sentinel tasks are inserted before it."""


def render_probe_script(
    port: int = REDIS_PORT,
    certificate: str = "",
    run_folder: str = metadata.RUN_FOLDER,
    *,
    master_name: str = "",
    longest_script: int = 0,
) -> str:
    """Render `probe.sh alive|ready` as a POSIX shell script.

    The script prints the server's reply. It exits with 0 if the server is alive or ready, 2 on a
    usage error, and another code otherwise.

    Args:
        port: The server's non-TLS port.
        certificate: The TLS certificate directory, or an empty string without TLS.
            The probe reloads the certificate when it changes.
        run_folder: Directory for probe state, such as the loaded certificate's digest.
        master_name: The Sentinel master name, or an empty string without Sentinel.
            If set, the script takes a port as an optional second argument.
        longest_script: How long Sentinel allows the master to be busy, in seconds.
    """
    script = load_script_part("probe.sh")
    assignments = ""
    if certificate:
        before, ping, rest = script.partition(PING_SECTION_MARKER)
        script = f"{before}{load_script_part('certificate.sh')}{ping}{rest}"
        assignments = f"certificate={certificate}\nread_certificate={run_folder}/certificate\n"
    if master_name:
        before, loop, rest = script.partition(REPLY_CHECK_MARKER)
        parts = map(load_script_part, (*MEMBER_SCRIPT_FILES, "duties.sh", "replica.sh"))
        script = f"{before}{''.join(parts)}{loop}{rest}"
        assignments += _format_assignments(
            _iter_member_variables(metadata.DATA_FOLDER, run_folder, port)
        )
        assignments += _format_assignments(
            _iter_sentinel_task_variables(master_name, run_folder, longest_script)
        )
    ready = " ".join(reply.lstrip("+-") for reply in liveness.READY_REPLY_PREFIXES)
    return (
        "# Written by sturdis; edit the spec, not this file.\n"
        "# Tells the kubelet whether the server is alive or ready; see Sturdis' repository:\n"
        "# docs/decisions/supervision.md#probes\n"
        f"port={f'${{2:-{port}}}' if master_name else port}\n"
        f"seconds={round(liveness.PROBE_SECONDS) - KUBELET_MARGIN_SECONDS}\n"
        f"ready_replies='{ready}'\n"
        f"{assignments}{script}"
    )


def _iter_sentinel_task_variables(
    master_name: str, run_folder: str, longest_script: int
) -> Iterator[tuple[str, str]]:
    yield "master_name", master_name
    yield "sentinel_port", str(SENTINEL_PORT)
    yield "down_after_ended", str(sentinel_conf.DOWN_AFTER_MS)
    yield "down_after_busy", str(sentinel_conf.compute_down_after_ms(longest_script))
    yield "suspended", str(sentinel_conf.SUSPENDED_DOWN_AFTER_MS)
    yield "received", f"{metadata.DATA_FOLDER}/{RECEIVED_RDB_FILENAME}"
    yield "stamped", f"{run_folder}/stamped"
    yield "library_code", stamp.LIBRARY_CODE
    yield "history_digits", str(stamp.SHORT_REPLID_LENGTH)
    yield "quiet_seconds", str(STAMP_IDLE_SECONDS)
    yield "absent_seconds", str(MISSING_SERVER_WAIT_SECONDS)


QUEUE_SCRIPT_FILENAME = "queues.lua"
"""File name of the job counting script, passed to the exporter via REDIS_EXPORTER_SCRIPT."""

ALL_QUEUES_SCRIPT_FILENAME = "every-queue.lua"
"""Name of the script that automatically discovers queues for the alerts."""

DEFAULT_QUEUE_PREFIX = "bull"
"""BullMQ's default prefix."""

WAITING_COUNT_COMMANDS = {"wait": "LLEN", "prioritized": "ZCARD", "paused": "LLEN"}
"""Maps the keys that hold waiting jobs to their count commands. BullMQ 5 and older use `paused`
while a queue is paused."""

MAX_SCRIPT_BYTES = 512 << 10
"""Half of the ConfigMap size limit, which is enough for 1000 queue names of 256 characters."""

_QUEUE_SCRIPT_TEMPLATE = """\
#!lua flags=no-writes
-- Written by sturdis from monitoring.queues; edit the spec, not this file.
local queues = {%s}
local parts = {%s}
local waiting = {}
for _, queue in ipairs(queues) do
  local jobs = 0
  for part, count in pairs(parts) do
    local length = redis.pcall(count, "%s:" .. queue .. ":" .. part)
    -- a key of another type does not belong to a queue
    if type(length) == "number" then jobs = jobs + length end
  end
  waiting[#waiting + 1] = queue
  waiting[#waiting + 1] = tostring(jobs)
end
return waiting
"""


def render_queue_script(spec: Spec) -> str:
    """Return the Lua script that counts the waiting jobs of `monitoring.queues`.

    Raises:
        SpecError: The script is too long for a ConfigMap.
    """
    queues = "".join(f"\n  {_lua_quote(queue)}," for queue in spec.monitoring.queues)
    parts = ", ".join(f'{part} = "{count}"' for part, count in WAITING_COUNT_COMMANDS.items())
    script = _QUEUE_SCRIPT_TEMPLATE % (f"{queues}\n" if queues else "", parts, DEFAULT_QUEUE_PREFIX)
    if len(script) > MAX_SCRIPT_BYTES:
        raise SpecError(
            "spec.invalid",
            f"monitoring.queues is too long ({len(spec.monitoring.queues):,} queue names)",
            why=f"the script that counts their jobs would be {human_bytes(len(script))}, and the "
            f"maximum is {human_bytes(MAX_SCRIPT_BYTES)}",
            do="list only the queues whose depth you want alerts for",
        )
    return script


def load_all_queues_script() -> str:
    """Return the Lua script that finds all queues, and counts their jobs for the alerts."""
    return (
        pkgutil.get_data("sturdis.model.render.scripts", ALL_QUEUES_SCRIPT_FILENAME) or b""
    ).decode()


def _lua_quote(text: str) -> str:
    """Quote text as a Lua 5.1 string literal, escaping everything but printable ASCII."""
    plain = {byte for byte in range(0x20, 0x7F) if chr(byte) not in '"\\'}
    escaped_chars = (chr(byte) if byte in plain else f"\\{byte:03d}" for byte in text.encode())
    return f'"{"".join(escaped_chars)}"'
