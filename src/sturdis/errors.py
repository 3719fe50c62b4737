"""Error codes and exception classes."""

from collections.abc import Collection, Mapping
from typing import ClassVar, Protocol, Self

OK = 0
CHECK_FAILED = 1
USAGE = 2
UNDETERMINED = 3
COMMAND_NOT_FOUND = 127  # Same as shells, env(1) and timeout(1)
BUG = 70  # EX_SOFTWARE from sysexits.h
INTERRUPTED = 130  # 128 + SIGINT, as a shell reports it

CODES: Mapping[str, str] = {
    "usage": "invalid command line",
    "usage.address": "invalid server address",
    "usage.key": "invalid encryption key or recipient for a backup",
    "usage.moment": "invalid restore point",
    "usage.not_agreed": "the plan was not confirmed",
    "usage.store": "invalid backup location",
    "usage.tls": "invalid TLS certificate, key or CA",
    "spec.invalid": "sturdis.yaml is invalid; the problems are listed by line",
    "spec.unreadable": "cannot read the config file",
    "spec.topology": (
        "the command or data directory does not support this topology (single server or Sentinel)"
    ),
    "spec.access": "`render` needs access.passwordSecret or access.open",
    "spec.no_repository": "no Git repository for Argo CD",
    "spec.work_tree": "Git cannot read the output directory's working tree",
    "server.missing": "no suitable server binary found",
    "server.unknown": "the binary is neither Redis nor Valkey",
    "server.too_old": "the server is older than Redis 7.0",
    "server.not_ready": "the server did not start in time",
    "server.misconfigured": "the server did not apply its config file",
    "server.exited": "the server exited",
    "server.no_memory": "there is not enough memory for a temporary server",
    "data.locked": "another server is using the data directory",
    "data.not_writable": "cannot create or write to the directory",
    "data.foreign": "the directory contains unrelated files",
    "data.unknown_server": "cannot determine which server wrote the AOF",
    "data.newer_server": "the chosen server cannot read this data",
    "data.rdb_only": "there is a snapshot but no AOF, so the server would start empty",
    "data.newer_snapshot": "a newer snapshot differs from the AOF",
    "data.single_file": "the AOF has the single-file format used before Redis 7.0",
    "data.manifest": "the manifest is missing, unreadable or wrong",
    "data.missing_file": "a file in the manifest is missing",
    "data.corrupt": "the AOF is corrupt, not merely truncated",
    "data.torn_earlier": "an AOF file other than the last is truncated",
    "data.long_tail": "more than 1 MiB of data follows the last complete command",
    "data.undecided": "cannot determine which server has the newest data",
    "data.changed": "the AOF changed during a copy or repair",
    "data.not_empty": "the destination directory is not empty",
    "data.no_folder": "the directory to repair does not exist",
    "data.no_aof": "the directory to repair contains no AOF",
    "data.no_copy": "the backup needed to undo a repair is missing",
    "data.not_readable": "cannot read the directory to repair",
    "data.no_room": "not enough disk space",
    "data.not_proven": "no server could load the repaired files",
    "port.taken": "the port is in use",
    "port.lost": "another program took the port during startup",
    "port.refused": "no permission to listen on the port",
    "target.none": "no address was given, and no local server is running",
    "target.ambiguous": "no address was given, and several local servers are running",
    "target.unreachable": "cannot connect to the address",
    "target.quota": "the provider's command quota is used up",
    "target.tls": "the TLS connection failed",
    "target.silent": "the connection opened, but Redis did not reply",
    "target.sentinel": "the address is a Sentinel, which has no data",
    "target.cluster": "this command does not support Redis Cluster",
    "target.replica": "this command needs the master, not a replica",
    "target.refused": "the database or an ACL rejects the connection",
    "target.lost": "the connection was lost before the reply",
    "target.no_aof": "the server has no AOF",
    "target.files_elsewhere": "the server's files are remote or unreadable",
    "target.not_allowed": "the server refuses a required command",
    "target.no_room": "a reply exceeds the server's free memory or reply limit",
    "target.nearly_full": "the server is so full that reading could make it evict jobs",
    "target.rewrite_failed": "the AOF rewrite failed",
    "target.in_use": "the server to restore into has keys or clients",
    "target.changed": "a queue changed between the plan and the restore",
    "target.not_healed": "the server still refuses writes",
    "archive.store": "the backup location is unreachable or denies access",
    "archive.none": "there is no backup at this location",
    "archive.foreign": "the backup location contains other data, or another format",
    "archive.key": "the backup is encrypted, and its key was not given",
    "archive.damaged": "a file in the backup is corrupt or missing",
    "archive.moment": "the restore point is not in the backup",
    "archive.refused": "the server refuses replication",
    "archive.no_room": "the server has too little free memory for a replication backlog",
    "archive.stale_snapshot": "replication would leave a stale snapshot on the server",
    "archive.not_restorable": "this machine could not restore a backup in replication mode",
    "archive.not_ours": "the backup may belong to another server",
    "archive.behind": "the backup is behind the server",
    "archive.other_writer": "another process is writing to the same backup",
    "format.newer": "the data was written by a newer version of Sturdis; nothing was changed",
    "access.denied": "wrong username or password",
    "access.unreadable": "cannot read the password file",
    "access.no_password": "a required user has an empty password",
    "output.lost": "cannot write the output",
    "drill.log_lost": "cannot read or write the drill's job log",
    "drill.log_damaged": "a log, journal or record is corrupt",
    "drill.load_failed": "a load process failed to start, or exited",
    "drill.not_ours": "the server was not started by `up` on this machine",
    "drill.not_served": "the server did not recover in time",
    "drill.not_marked": "the server does not allow drills",
    "drill.unknown": "no drill has this name",
    "drill.unreadable": "cannot read the drill file",
    "drill.invalid": "invalid drill file; problems are listed by line",
    "drill.running": "another drill is running",
    "drill.left_behind": "the faults of an interrupted drill are still in place",
    "drill.cut_too_far": "the startup AOF check truncated more than the incomplete write",
    "drill.not_undone": "a fault could not be undone",
    "drill.lacking": "a prerequisite is missing on this machine",
    "drill.hook_failed": "a `--hooks` command failed",
    "drill.no_run": "no such drill run",
    "output.file": "cannot write a requested file",
    "machine.exhausted": "out of memory, threads, processes or file descriptors",
    "machine.socket": "cannot create a temporary socket",
    "machine.unsupported": "the command is not supported on this system",
    "machine.no_board": "bull-board did not start, or is not installed",
    "command.not_found": "cannot start the command after `--`",
    "cluster.none": "there is no kubeconfig, or no current context",
    "cluster.unknown_context": "no such context",
    "cluster.kubeconfig": "invalid kubeconfig or credential plugin",
    "cluster.unreachable": "cannot reach the API server",
    "cluster.lost": "the connection to the API server was lost or timed out",
    "cluster.denied": "the API server rejects the credentials",
    "cluster.forbidden": "the user does not have a required permission",
    "cluster.refused": "the API server rejected a request",
    "cluster.node": "the node is missing, or in the wrong state",
    "cluster.no_pod": "the deployment's pod does not exist",
    "cluster.not_found": "the object to change does not exist",
    "cluster.conflict": "another manager owns or changed a field",
    "cluster.too_old": "the API server is too old",
    "cluster.foreign": "the object exists, and Sturdis did not create it",
    "cluster.gitops": "Argo CD or Flux would revert the change",
    "cluster.claim": "the volume claim differs from sturdis.yaml",
    "cluster.memory": "the data does not fit in the memory set in sturdis.yaml",
    "cluster.storage_class": "no such StorageClass",
    "cluster.not_grown": "the volume was not expanded",
    "cluster.secret": "the password Secret is missing or incomplete",
    "cluster.unsafe_change": "the change could cut off clients, or weaken the running server",
    "cluster.not_serving": "the deployment is not ready",
    "migrate.not_suited": "a server fails the preflight checks",
    "migrate.not_empty": "the destination server already contains data",
    "migrate.running": "another migration uses one of the servers",
    "migrate.unclear": "the servers' roles do not match any stage of a migration",
    "migrate.not_moved": "there is no finished migration to confirm",
    "migrate.not_synced": "replication did not finish in time",
    "migrate.differs": "the jobs differ, so clients were not switched",
    "migrate.clients": "clients are still connected, or cannot be forwarded",
}
"""Maps error codes to descriptions. The prefix before the dot determines the exit code."""

OUTAGE_CODES = ("target.unreachable", "target.lost", "target.silent")
"""The errors for a server that is down. A proxy in front of it still accepts connections."""


class _Address(Protocol):
    """The part of `model.address.Address` that errors expose. That module imports this one."""

    @property
    def path(self) -> str: ...


class SturdisError(Exception):
    """Base class for user-facing errors.

    Args:
        code: A key of `CODES`.
        what: What happened, in one line.
        why: The cause, with the evidence.
        do: What to type next.
        server_text: The server's own error reply or log, for code that must tell causes apart.
        address: The address that `what` names, if a connection to it failed.
    """

    exit_status: ClassVar[int] = BUG

    def __init__(
        self,
        code: str,
        what: str,
        *,
        why: str,
        do: str,
        server_text: str = "",
        address: _Address | None = None,
    ) -> None:
        if code not in CODES or not isinstance(self, FAMILIES[code.partition(".")[0]]):
            raise ValueError(f"not an error code of {type(self).__name__}: {code}")
        super().__init__(what)
        self.code = code
        self.what = what
        self.why = why
        self.do = do
        self.server_text = server_text
        self.address = address


class UsageError(SturdisError):
    """Invalid command line."""

    exit_status = USAGE


class SpecError(SturdisError):
    """Invalid config file."""

    exit_status = USAGE


class ServerError(SturdisError):
    """The server could not be found, started or kept running."""

    exit_status = 10


class DataError(SturdisError):
    """A problem with the data directory."""

    exit_status = 11


class PortError(SturdisError):
    """The local server cannot listen on a port."""

    exit_status = 12


class TargetError(SturdisError):
    """The server is unreachable or cannot be used."""

    exit_status = 13


class ArchiveError(SturdisError):
    """A problem with a backup or its location."""

    exit_status = 19
    object_name = ""
    """Name of the damaged or missing object or chain, if the error is about one."""
    is_recorded = False
    """Whether an attempt was made to record the damage at the backup location."""

    def about(self, object_name: str) -> Self:
        """Set the name of the affected object and return the error."""
        self.object_name = object_name
        return self


class AccessError(SturdisError):
    """Authentication with the server failed."""

    exit_status = 14


class OutputError(SturdisError):
    """The output could not be written."""

    exit_status = 15


class DrillError(SturdisError):
    """A drill could not run.

    A drill that did run produces a verdict instead of an error.
    """

    exit_status = 16


class MachineError(SturdisError):
    """A required system resource is unavailable."""

    exit_status = 17


class CommandError(SturdisError):
    """The command passed to `sturdis up` could not be started."""

    exit_status = COMMAND_NOT_FOUND


class ClusterError(SturdisError):
    """A problem with a Kubernetes cluster or its objects."""

    exit_status = 18


class MigrateError(SturdisError):
    """A migration to another server failed."""

    exit_status = 20


class FormatError(SturdisError):
    """The data was written by a newer version of Sturdis."""

    exit_status = 21


FAMILIES: Mapping[str, type[SturdisError]] = {
    "usage": UsageError,
    "spec": SpecError,
    "server": ServerError,
    "data": DataError,
    "port": PortError,
    "target": TargetError,
    "access": AccessError,
    "archive": ArchiveError,
    "output": OutputError,
    "drill": DrillError,
    "machine": MachineError,
    "command": CommandError,
    "cluster": ClusterError,
    "migrate": MigrateError,
    "format": FormatError,
}
"""Maps each error code prefix to its exception class."""


def did_you_mean(word: str, known: Collection[str]) -> str:
    """Return a hint with the closest match, or with all valid values if none is close."""
    suggestion = closest(word, known)
    return f'did you mean "{suggestion}"?' if suggestion else f"valid values are {', '.join(known)}"


def closest(word: str, known: Collection[str]) -> str:
    """Return the closest match for a misspelled word, or an empty string."""
    import difflib

    tolerance = max(1, len(word) // 3)  # difflib alone would match "tls" to "tools".
    similar = [
        candidate
        for candidate in known
        if candidate.startswith(word) or abs(len(candidate) - len(word)) <= tolerance
    ]
    return next(iter(difflib.get_close_matches(word, similar, n=1, cutoff=0.6)), "")


class suppress_codes:  # noqa: N801  named like `contextlib.suppress`
    """A context manager that suppresses Sturdis errors with any of the given codes."""

    def __init__(self, *codes: str) -> None:
        self._codes = codes

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        return isinstance(error, SturdisError) and error.code in self._codes
