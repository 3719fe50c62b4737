"""All error codes, and the exceptions that carry them."""

from collections.abc import Collection, Mapping
from typing import ClassVar

OK = 0
CHECK_FAILED = 1
USAGE = 2
UNDETERMINED = 3
COMMAND_NOT_FOUND = 127  # what a shell, env(1) and timeout(1) answer
BUG = 70  # EX_SOFTWARE of sysexits.h
INTERRUPTED = 130  # 128 + SIGINT, as a shell reports it

CODES: Mapping[str, str] = {
    "usage": "the command line is not valid",
    "usage.address": "a target is not a valid address",
    "usage.moment": "a moment to restore cannot be understood",
    "usage.not_agreed": "the changes were not confirmed",
    "usage.store": "the store of an archive is not a valid address",
    "usage.tls": "a certificate, key or authority for TLS cannot be used",
    "spec.invalid": "the spec has problems, which are listed with their lines",
    "spec.unreadable": "the spec file cannot be read",
    "spec.topology": "the command cannot run with the spec's topology, or the folder has another",
    "spec.no_repository": "no Git repository for Argo CD was named or found",
    "spec.work_tree": "Git cannot read the work tree that is rendered into",
    "server.missing": "no suitable server was found, or not the one that wrote the data",
    "server.unknown": "the chosen program is neither Redis nor Valkey",
    "server.too_old": "the server lacks the multi-part append-only file (Redis before 7.0)",
    "server.not_ready": "the server did not answer PONG within its start budget",
    "server.exited": "the server exited",
    "data.locked": "a running server, or another `up`, is using the folder",
    "data.not_writable": "the data folder cannot be created or written",
    "data.foreign": "the folder contains files that neither Sturdis nor Redis wrote",
    "data.unknown_server": "it is not known which server wrote the append-only file",
    "data.newer_server": "the chosen server cannot read the data, which another one wrote",
    "data.rdb_only": "the folder has a snapshot but no append-only file, and would load as empty",
    "data.newer_snapshot": "a newer snapshot holds something else than the append-only file",
    "data.single_file": "the append-only file is a single file, as Redis before 7.0 wrote it",
    "data.manifest": "the manifest is missing, cannot be read, or does not match the files",
    "data.missing_file": "a file that the manifest names is missing",
    "data.corrupt": "the append-only file is damaged, and not just by an interrupted write",
    "data.torn_earlier": "a file other than the last one is incomplete, and no server loads it",
    "data.long_tail": "more than 1 MiB follows the last complete command, and is not cut unasked",
    "data.undecided": "it is not known which of several servers has the newest data",
    "data.changed": "the append-only file was replaced or changed while it was copied or repaired",
    "data.not_empty": "the destination folder is not empty",
    "data.no_folder": "the folder to repair does not exist, or is a file",
    "data.no_aof": "the folder to repair contains no append-only file",
    "data.no_copy": "the copy that a repair made is missing, so it cannot be undone",
    "data.not_readable": "the folder to repair cannot be read",
    "data.no_room": "the disk has too little space for a copy of the folder, or to test a repair",
    "data.not_proven": "no server loads the result of a repair",
    "port.taken": "the port is already in use",
    "port.lost": "another program took the port just before the server started",
    "port.refused": "this user may not listen on the port",
    "target.none": "no running `up` was found and no target was named",
    "target.ambiguous": "several `up` are running, and no target was named",
    "target.unreachable": "nothing accepts connections at the address",
    "target.tls": "the TLS connection failed: a certificate, or only one side uses TLS",
    "target.silent": "the address accepts connections but does not answer as Redis",
    "target.sentinel": "the address is that of a Sentinel, which has no data",
    "target.cluster": "the target is a Redis Cluster, which this command cannot cover",
    "target.replica": "the target is a replica, and this command needs the master",
    "target.refused": "the server refused the connection because of its database or an ACL",
    "target.lost": "the connection broke before a reply arrived",
    "target.no_aof": "the target has no append-only file",
    "target.files_elsewhere": "the target's files are not here, or this user may not read them",
    "target.not_allowed": "the target refuses a command that is needed",
    "target.rewrite_failed": "the target did not rewrite its append-only file",
    "target.in_use": "the server to restore into has keys, or clients",
    "target.not_healed": "the target still refuses writes; the message says why",
    "archive.store": "the store of an archive cannot be reached, or refuses",
    "archive.none": "there is no archive at the address",
    "archive.foreign": "the store holds something else, or an archive of another format",
    "archive.damaged": "an object of an archive is damaged or missing",
    "archive.moment": "the archive does not hold the moment; the message names the nearest",
    "archive.refused": "the server does not let itself be followed as by a replica",
    "archive.not_ours": "the archive is, or may be, that of another server",
    "archive.behind": "the archive does not get what the server writes",
    "archive.other_writer": "another server or archiver writes to the same place",
    "format.newer": "a newer Sturdis wrote the file or record; nothing was changed",
    "access.denied": "the server refused the user name or password",
    "access.unreadable": "the password file cannot be read",
    "access.no_password": "a user that the deployment needs has an empty password",
    "output.lost": "the output could not be written",
    "drill.log_lost": "the ledger's log cannot be written or read",
    "drill.log_damaged": "a log, the undo journal or the record of a drill is damaged",
    "drill.load_failed": "a load process did not start, or exited",
    "drill.not_ours": "the target of a drill does not belong to an `up` on this machine",
    "drill.not_served": "the server did not recover in time after a fault",
    "drill.not_marked": "the target does not allow drills",
    "drill.unknown": "there is no drill with that name",
    "drill.unreadable": "a drill's file cannot be read",
    "drill.invalid": "a drill's file has problems, which are listed with their lines",
    "drill.running": "another drill is running",
    "drill.left_behind": "an earlier drill was killed, and its changes were not undone",
    "drill.cut_too_far": "the guard cut more than the torn end",
    "drill.not_undone": "a drill's changes could not be undone",
    "drill.lacking": "this machine lacks something that the drill needs",
    "drill.hook_failed": "a command of `--hooks` failed, or could not be started",
    "drill.no_run": "there is no such run of a drill",
    "output.file": "a requested file could not be written",
    "machine.exhausted": "the system ran out of memory, threads, processes or open files",
    "machine.socket": "no socket could be created in a temporary folder",
    "machine.no_board": "bull-board did not start, or Node or its packages are missing",
    "command.not_found": "the command after `--` cannot be started",
    "cluster.none": "no cluster is selected: no kubeconfig, or it has no current context",
    "cluster.unknown_context": "the kubeconfig has no such context",
    "cluster.kubeconfig": "the kubeconfig, or its login helper, cannot be used",
    "cluster.unreachable": "the cluster's API server cannot be reached",
    "cluster.lost": "the connection to the API server broke, or its answer did not arrive in time",
    "cluster.denied": "the API server does not accept the context's credentials",
    "cluster.forbidden": "the context's user lacks a right, which is named",
    "cluster.refused": "the API server refused an object or a request; its reason is given",
    "cluster.node": "a node does not exist, is not off, or is not back",
    "cluster.no_pod": "the deployment's pod does not exist",
    "cluster.not_found": "an object to be changed does not exist",
    "cluster.conflict": "someone else manages fields of an object, or changed it meanwhile",
    "cluster.too_old": "the API server is too old",
    "cluster.foreign": "an object of that name exists, and Sturdis did not apply it",
    "cluster.gitops": "Argo CD or Flux manages the objects, and would revert changes",
    "cluster.claim": "the volume claim differs from the spec in size, class or name",
    "cluster.storage_class": "the cluster has no StorageClass of that name",
    "cluster.not_grown": "the volume cannot grow, or did not in time; the message says why",
    "cluster.secret": "the Secret of `access.passwordSecret` is missing, or lacks a key",
    "cluster.not_serving": "the deployment does not serve; the message says why",
    "migrate.not_suited": "one of the servers does not suit the move; the message lists why",
    "migrate.not_empty": "the server that would receive the data has data of its own",
    "migrate.running": "another process is moving data to or from one of the servers",
    "migrate.unclear": "the servers' roles fit no state of a move",
    "migrate.not_moved": "there is no finished move to confirm",
    "migrate.not_synced": "the target did not receive all data in time",
    "migrate.differs": "the target's jobs differ from the source's, so clients were not moved",
    "migrate.clients": "clients are still connected to the source, or cannot be forwarded",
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
    """An error in the command line."""

    exit_status = USAGE


class SpecError(SturdisError):
    """An error in the spec."""

    exit_status = USAGE


class ServerError(SturdisError):
    """Finding, starting or keeping the server."""

    exit_status = 10


class DataError(SturdisError):
    """The data folder."""

    exit_status = 11


class PortError(SturdisError):
    """The addresses that `up` listens on."""

    exit_status = 12


class TargetError(SturdisError):
    """Reaching the target."""

    exit_status = 13


class ArchiveError(SturdisError):
    """An archive and its store."""

    exit_status = 19


class AccessError(SturdisError):
    """Logging in to the target."""

    exit_status = 14


class OutputError(SturdisError):
    """Writing the output."""

    exit_status = 15


class DrillError(SturdisError):
    """A drill that could not be carried out; what it found is a verdict, not an error."""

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
    """Return for people the closest known word, else all of them."""
    close = closest(word, known)
    return f'did you mean "{close}"?' if close else f"possible are {', '.join(known)}"


def closest(word: str, known: Collection[str]) -> str:
    """Return the known word that `word` may be a misspelling of, or an empty string."""
    import difflib

    more = max(1, len(word) // 3)  # difflib alone takes "tls" for "tools"
    similar = [one for one in known if one.startswith(word) or abs(len(one) - len(word)) <= more]
    return next(iter(difflib.get_close_matches(word, similar, n=1, cutoff=0.6)), "")
