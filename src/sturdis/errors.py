"""All error codes, and the exceptions that carry them."""

from collections.abc import Collection, Mapping
from typing import ClassVar, Self

OK = 0
CHECK_FAILED = 1
USAGE = 2
UNDETERMINED = 3
COMMAND_NOT_FOUND = 127  # what a shell, env(1) and timeout(1) answer
BUG = 70  # EX_SOFTWARE of sysexits.h
INTERRUPTED = 130  # 128 + SIGINT, as a shell reports it

CODES: Mapping[str, str] = {
    "usage": "invalid command line",
    "usage.address": "invalid server address",
    "usage.key": "unusable key or recipient of an archive",
    "usage.moment": "invalid restore point",
    "usage.not_agreed": "the plan was not confirmed",
    "usage.store": "invalid archive address",
    "usage.tls": "unusable TLS certificate, key or CA",
    "spec.invalid": "invalid spec; problems are listed by line",
    "spec.unreadable": "cannot read the spec file",
    "spec.topology": "the topology does not suit the command or folder",
    "spec.no_repository": "no Git repository for Argo CD",
    "spec.work_tree": "Git cannot read the output work tree",
    "server.missing": "no suitable server binary found",
    "server.unknown": "the binary is neither Redis nor Valkey",
    "server.too_old": "the server is older than Redis 7.0",
    "server.not_ready": "the server did not start in time",
    "server.exited": "the server exited",
    "data.locked": "another server or `up` uses the folder",
    "data.not_writable": "cannot create or write the folder",
    "data.foreign": "the folder contains unrelated files",
    "data.unknown_server": "unknown which server wrote the AOF",
    "data.newer_server": "the chosen server cannot read this data",
    "data.rdb_only": "a snapshot without an AOF would load as empty",
    "data.newer_snapshot": "a newer snapshot differs from the AOF",
    "data.single_file": "single-file AOF from Redis before 7.0",
    "data.manifest": "the manifest is missing, unreadable or wrong",
    "data.missing_file": "a file in the manifest is missing",
    "data.corrupt": "the AOF is corrupt, not merely truncated",
    "data.torn_earlier": "a file before the last is truncated",
    "data.long_tail": "over 1 MiB follows the last complete command",
    "data.undecided": "unknown which server has the newest data",
    "data.changed": "the AOF changed during a copy or repair",
    "data.not_empty": "the destination folder is not empty",
    "data.no_folder": "the folder to repair does not exist",
    "data.no_aof": "the folder to repair has no AOF",
    "data.no_copy": "the backup to undo a repair is missing",
    "data.not_readable": "cannot read the folder to repair",
    "data.no_room": "too little disk space",
    "data.not_proven": "no server loads the repaired files",
    "port.taken": "the port is in use",
    "port.lost": "another program took the port during startup",
    "port.refused": "no permission to listen on the port",
    "target.none": "no target given, and no `up` running",
    "target.ambiguous": "no target given, and several `up` running",
    "target.unreachable": "cannot connect to the address",
    "target.quota": "the provider's quota of commands is used up",
    "target.tls": "the TLS connection failed",
    "target.silent": "connected, but no Redis reply",
    "target.sentinel": "the address is a Sentinel, which has no data",
    "target.cluster": "this command does not support Redis Cluster",
    "target.replica": "this command needs the master, not a replica",
    "target.refused": "the database or an ACL rejects the connection",
    "target.lost": "the connection broke before the reply",
    "target.no_aof": "the server has no AOF",
    "target.files_elsewhere": "the server's files are remote or unreadable",
    "target.not_allowed": "the server refuses a required command",
    "target.no_room": "a reply exceeds the server's free memory or reply limit",
    "target.nearly_full": "the server is so full that reading could make it evict jobs",
    "target.rewrite_failed": "the AOF rewrite failed",
    "target.in_use": "the restore target has keys or clients",
    "target.not_healed": "the server still refuses writes",
    "archive.store": "the store is unreachable or denies access",
    "archive.none": "no archive at this address",
    "archive.foreign": "the store holds other data, or another format",
    "archive.key": "the archive is encrypted, and its key was not given",
    "archive.damaged": "an object is corrupt or missing",
    "archive.moment": "the restore point is not in the archive",
    "archive.refused": "the server refuses replication",
    "archive.no_room": "the server has too little free memory for a replication backlog",
    "archive.not_ours": "the archive may belong to another server",
    "archive.behind": "the archive is behind the server",
    "archive.other_writer": "something else writes to the same archive",
    "format.newer": "written by a newer Sturdis; nothing was changed",
    "access.denied": "wrong user name or password",
    "access.unreadable": "cannot read the password file",
    "access.no_password": "a required user has an empty password",
    "output.lost": "cannot write the output",
    "drill.log_lost": "cannot write or read the ledger",
    "drill.log_damaged": "a log, journal or record is corrupt",
    "drill.load_failed": "a load process failed to start, or exited",
    "drill.not_ours": "the target is not a local `up`",
    "drill.not_served": "the server did not recover in time",
    "drill.not_marked": "the target does not allow drills",
    "drill.unknown": "no drill has this name",
    "drill.unreadable": "cannot read the drill file",
    "drill.invalid": "invalid drill file; problems are listed by line",
    "drill.running": "another drill is running",
    "drill.left_behind": "a killed drill's faults are still in place",
    "drill.cut_too_far": "the guard truncated more than the incomplete tail",
    "drill.not_undone": "a fault could not be undone",
    "drill.lacking": "this machine lacks a prerequisite",
    "drill.hook_failed": "a `--hooks` command failed",
    "drill.no_run": "no such drill run",
    "output.file": "cannot write a requested file",
    "machine.exhausted": "out of memory, threads, processes or file descriptors",
    "machine.socket": "cannot create a temporary socket",
    "machine.unsupported": "this system lacks what the command needs",
    "machine.no_board": "bull-board did not start, or is not installed",
    "command.not_found": "cannot start the command after `--`",
    "cluster.none": "no kubeconfig, or no current context",
    "cluster.unknown_context": "no such context",
    "cluster.kubeconfig": "unusable kubeconfig or credential plugin",
    "cluster.unreachable": "cannot reach the API server",
    "cluster.lost": "the API connection broke or timed out",
    "cluster.denied": "the API server rejects the credentials",
    "cluster.forbidden": "the user lacks a permission",
    "cluster.refused": "the API server rejected a request",
    "cluster.node": "the node is missing, or in the wrong state",
    "cluster.no_pod": "the deployment's pod does not exist",
    "cluster.not_found": "the object to change does not exist",
    "cluster.conflict": "another manager owns or changed a field",
    "cluster.too_old": "the API server is too old",
    "cluster.foreign": "the object exists, and Sturdis did not create it",
    "cluster.gitops": "Argo CD or Flux would revert the change",
    "cluster.claim": "the volume claim differs from the spec",
    "cluster.memory": "the data does not fit into the spec's memory",
    "cluster.storage_class": "no such StorageClass",
    "cluster.not_grown": "the volume was not expanded",
    "cluster.secret": "the password Secret is missing or incomplete",
    "cluster.not_serving": "the deployment is not ready",
    "migrate.not_suited": "a server fails the preflight checks",
    "migrate.not_empty": "the receiving server has data",
    "migrate.running": "another migration uses one of the servers",
    "migrate.unclear": "the servers' roles match no migration state",
    "migrate.not_moved": "no finished migration to confirm",
    "migrate.not_synced": "replication did not finish in time",
    "migrate.differs": "the jobs differ, so clients were not switched",
    "migrate.clients": "clients are still connected, or cannot be forwarded",
}
"""Codes and their meaning. The part before the dot decides the exit status."""


class SturdisError(Exception):
    """An error for the user.

    Args:
        code: A key of `CODES`.
        what: What happened, in one line.
        why: The cause, with the evidence.
        do: What to type next.
    """

    exit_status: ClassVar[int] = BUG

    def __init__(self, code: str, what: str, *, why: str, do: str) -> None:
        if code not in CODES or not isinstance(self, FAMILIES[code.partition(".")[0]]):
            raise ValueError(f"not an error code of {type(self).__name__}: {code}")
        super().__init__(what)
        self.code = code
        self.what = what
        self.why = why
        self.do = do


class UsageError(SturdisError):
    """Invalid command line."""

    exit_status = USAGE


class SpecError(SturdisError):
    """Invalid spec."""

    exit_status = USAGE


class ServerError(SturdisError):
    """Finding, starting or running the server."""

    exit_status = 10


class DataError(SturdisError):
    """The data folder."""

    exit_status = 11


class PortError(SturdisError):
    """The ports that `up` listens on."""

    exit_status = 12


class TargetError(SturdisError):
    """Reaching the target."""

    exit_status = 13


class ArchiveError(SturdisError):
    """An archive and its store."""

    exit_status = 19
    object_name = ""
    """The damaged or missing object, or its chain; empty for other errors."""
    is_recorded = False
    """Whether the damage was noted in the store, or that was tried."""

    def about(self, object_name: str) -> Self:
        """Name the object that the error is about, and return the error."""
        self.object_name = object_name
        return self


class AccessError(SturdisError):
    """Logging in to the target."""

    exit_status = 14


class OutputError(SturdisError):
    """Writing the output."""

    exit_status = 15


class DrillError(SturdisError):
    """A drill could not run.

    The result of one that ran is a verdict, not an error.
    """

    exit_status = 16


class MachineError(SturdisError):
    """The system's resources."""

    exit_status = 17


class CommandError(SturdisError):
    """The command for `up` to run."""

    exit_status = COMMAND_NOT_FOUND


class ClusterError(SturdisError):
    """A Kubernetes cluster and its objects."""

    exit_status = 18


class MigrateError(SturdisError):
    """Moving data to another server."""

    exit_status = 20


class FormatError(SturdisError):
    """Stored data in a format that a newer Sturdis wrote."""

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
"""The exceptions by the first part of their codes."""


def did_you_mean(word: str, known: Collection[str]) -> str:
    """Return a hint that names the closest known word, or else all of them."""
    close = closest(word, known)
    return f'did you mean "{close}"?' if close else f"possible are {', '.join(known)}"


def closest(word: str, known: Collection[str]) -> str:
    """Return the known word that `word` may be a misspelling of, or an empty string."""
    import difflib

    tolerance = max(1, len(word) // 3)  # difflib alone takes "tls" for "tools"
    similar = [
        candidate
        for candidate in known
        if candidate.startswith(word) or abs(len(candidate) - len(word)) <= tolerance
    ]
    return next(iter(difflib.get_close_matches(word, similar, n=1, cutoff=0.6)), "")


class suppress_codes:  # noqa: N801  named like `contextlib.suppress`
    """A context manager that ends its block quietly at an error with one of the codes."""

    def __init__(self, *codes: str) -> None:
        self._codes = codes

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        return isinstance(error, SturdisError) and error.code in self._codes
