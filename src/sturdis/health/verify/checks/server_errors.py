"""The errors with which a server refuses work: what each means, its cure, and what that costs."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from sturdis.health.verify.checks.check import Judgement, failed, info, number
from sturdis.health.verify.checks.settings import has_our_file, hidden_settings, where_managed
from sturdis.model import providers, replies
from sturdis.model.address import Address
from sturdis.model.commands import PLAIN, Commands
from sturdis.model.facts import Machine, ServerFacts, Unseen
from sturdis.model.precautions import may_empty
from sturdis.model.report import Finding, Verdict
from sturdis.model.spec import Spec
from sturdis.text.units import human_bytes, lasting


@dataclass(frozen=True)
class Refusal:
    """The meaning of an error reply and its generic remedy, for when no other facts are known."""

    what: str
    do: Callable[[Commands], str]


def restore_replicas(commands: Commands) -> str:
    """Return the advice for NOREPLICAS."""
    return (
        f"bring the replicas back: {commands.redis('info', 'replication')}    shows which are "
        "connected; port=0 is an archiver, silent while it cannot store. Do not lower "
        "min-replicas-to-write before you know that no other server has taken over: what this one "
        "accepts then is lost when it follows the new one"
    )


def _find_master(commands: Commands) -> str:
    return (
        f"{commands.redis('info', 'replication')}    names its master; with reconnectOnError, "
        "clients leave a server that has become a replica"
    )


REFUSALS: Mapping[str, Refusal] = {
    "OOM": Refusal(
        "writes are refused: memory is full",
        lambda _: (
            "free memory first (memory.used says how); do not restart workers before that, since a "
            "starting worker cannot fetch jobs and retries in a loop"
        ),
    ),
    "MISCONF": Refusal(
        "writes are refused: the append-only file could not be written",
        lambda commands: f"fix the disk, then {commands.sturdis('doctor', '--heal')}",
    ),
    "READONLY": Refusal("writes are refused: the server is a replica", _find_master),
    "MASTERDOWN": Refusal("commands are refused: this replica has lost its master", _find_master),
    "NOREPLICAS": Refusal("writes are refused: too few replicas are connected", restore_replicas),
    "CLUSTERDOWN": Refusal(
        "commands are refused: the Redis Cluster is down",
        lambda commands: (
            f"{commands.redis('cluster', 'nodes')}    marks nodes that cannot be reached with "
            "`fail`: restore the network, or start them again on their own data"
        ),
    ),
    "BUSY": Refusal(
        "commands are refused while long scripts run",
        lambda commands: (
            f"{commands.redis('slowlog', 'get')}    shows the scripts and their clients; give "
            "BullMQ's clean() and obliterate() a smaller limit"
        ),
    ),
}
"""The meaning and remedy of each error, by the first word of the reply."""

FAILED_SNAPSHOT = Refusal(
    "writes are refused: the last snapshot failed",
    lambda commands: (
        f"fix the disk or the folder, as the server's log says; then {commands.redis('bgsave')}"
        "    ends the refusal if it succeeds"
    ),
)
"""MISCONF when a failed BGSAVE caused it, rather than a failed AOF write."""


def free_storage(commands: Commands) -> str:
    """Return how to get below the quota of a plan's storage."""
    clean = commands.sturdis("queues clean")
    larger = may_empty("raise the plan")
    return f"{clean}    saves old completed jobs in a file and deletes them\nor {larger}"


def judge_error(reply: str, facts: ServerFacts) -> Judgement:
    """Return the failure of a check whose command got the error `reply`."""
    word = reply.partition(" ")[0]
    if word == "BUSY":
        return _busy(reply, facts)
    if word == "LOADING":
        return _loading(reply, facts)
    if word == "MISCONF" and "RDB" in reply:
        return _failed_snapshot(facts)
    if providers.STORAGE_QUOTA in reply:
        return failed(reply, free_storage(facts.commands), problem="the plan's quota is used up")
    if refusal := REFUSALS.get(word):
        return failed(reply, refusal.do(facts.commands), problem=refusal.what)
    return failed(reply, facts.commands.redis("info"))


def _busy(reply: str, facts: ServerFacts) -> Judgement:
    """Judge a BUSY reply. INFO and CONFIG are refused, so only a spec shows if the AOF is on."""
    redis = facts.commands.redis
    why = "No other command runs meanwhile. Locks expire, so active jobs may be run again."
    if "KILL" not in reply:
        return failed(reply, "wait until it has finished", problem="the server is busy", why=why)
    kill = redis("function" if "FUNCTION KILL" in reply else "script", "kill")
    loses = "the script's writes"
    if not has_our_file(facts):
        loses += "; without an append-only file also ALL JOBS since the last snapshot"
    return failed(
        reply,
        f"{kill}    ends the script if it has not written yet\n"
        "if that answers UNKILLABLE, wait: nothing is lost if the script ends by itself\n"
        f"only if it never does: {redis('shutdown', 'nosave')}    stops the server, which must "
        f"then be started again. This loses {loses}",
        problem="a script blocks the server",
        why=why,
    )


def _loading(reply: str, facts: ServerFacts) -> Judgement:
    fields = facts.seen_info
    evidence = reply
    if replies.number(fields, "loading_loaded_bytes") and "loading_loaded_perc" in fields:
        left = lasting(replies.number(fields, "loading_eta_seconds"))
        evidence += f": {fields['loading_loaded_perc'].rstrip('%')}% done, about {left} left"
    return failed(
        evidence,
        "wait; do not restart it, or the load begins again. If a health check keeps restarting it, "
        "give that more time (start_period in Compose, startupProbe in Kubernetes)",
        problem="the server is still loading its data",
        why="Commands are refused until the load is complete. Stored jobs are not affected.",
    )


SYSTEM_FOLDER = re.compile(r"/etc/?$|/etc/cron|/var/spool/cron|.*/\.ssh/?$")
"""Folders that intruders set as `dir`, so that a snapshot installs a cron job or an SSH key."""


def _failed_snapshot(facts: ServerFacts) -> Judgement:
    fields = facts.seen_info
    folder = facts.config.get("dir") if isinstance(facts.config, Mapping) else None
    evidence = "MISCONF: the last RDB snapshot failed"
    if folder == "":
        evidence += "; the server's folder no longer exists"
    elif folder is not None:
        evidence += f" in {folder}"
    if isinstance(facts.machine, Machine) and isinstance(facts.machine.disk_free, int):
        evidence += f", where {human_bytes(facts.machine.disk_free)} are free"
    if fields.get("aof_enabled") == "0" and "rdb_changes_since_last_save" in fields:
        evidence += f"; {fields['rdb_changes_since_last_save']} changes are in memory only"
    return failed(
        evidence,
        f"do not restart the server; {_fix_snapshots(folder, facts)}",
        problem=FAILED_SNAPSHOT.what,
        why="With stop-writes-on-bgsave-error, writes are refused until a snapshot succeeds.",
    )


def _fix_snapshots(folder: str | None, facts: ServerFacts) -> str:
    commands = facts.commands
    if hidden_settings(facts):
        return (
            f"free disk space or memory {where_managed(facts)}. Writes are accepted again after "
            "the next snapshot that succeeds"
        )
    accept = commands.redis("config", "set", "stop-writes-on-bgsave-error", "no")
    move = commands.sturdis("migrate", "--copy", "--from", facts.address, "--to", "ADDRESS")
    move_away = f"\n{accept}    accepts writes again, which no restart would load\n{move}    "
    move_away += "then moves all jobs to a new server"
    if folder == "":
        return f"it cannot save to a deleted folder, even one that is created again{move_away}"
    if folder and SYSTEM_FOLDER.match(folder):
        return (
            f"do NOT make {folder} writable: intruders set such a folder to take over the machine. "
            f"Close the port to others, and give the next server a password{move_away}"
        )
    has_file = facts.seen_info.get("aof_enabled") == "1"
    cost = "the append-only file keeps them" if has_file else "until then, a restart loses them"
    return (
        "its log names the cause: a full disk, no permission to write the folder, or no memory "
        f"to fork. Fix that, then\n{commands.redis('bgsave')}    ends the refusal\n"
        f"or, until that is fixed: {accept}    accepts writes at once; {cost}"
    )


def judge_pause(facts: ServerFacts) -> Judgement:
    """Return the failure of a server whose writes are paused by CLIENT PAUSE or FAILOVER."""
    redis = facts.commands.redis
    state = facts.seen_info.get("master_failover_state", "no-failover")
    evidence = "a command that counts as a write is held back, while reads are answered"
    do = (
        "a pause ends by itself. Unless a failover, upgrade or migration is under way: "
        f"{redis('client', 'unpause')}    ends it now; during one, what is written then may be lost"
    )
    if state != "no-failover":
        evidence += f"; FAILOVER is in the state {state}"
        do = f"wait for the replica to catch up; or {redis('failover', 'abort')}    keeps this "
        do += "server the master. Then check that the replica has not become one, too"
    return failed(
        evidence,
        do,
        problem="writes are paused",
        why="During CLIENT PAUSE, producers and workers hang without an error, and locks expire.",
    )


def judge_replica(spec: Spec, facts: ServerFacts, master: Address) -> Judgement:
    """Return the failure of a server that replicates `master`.

    Raises:
        UndecidedError: The state of its link is not known.
    """
    link = info(facts, "master_link_status")
    evidence = f"replica of {master}, link {link}"
    is_syncing = facts.seen_info.get("master_sync_in_progress") == "1"
    if link == "up" or is_syncing:
        return failed(
            evidence + (", full resync in progress" if is_syncing else ""),
            "connect clients to the master, or to the primary endpoint of a managed service: "
            + PLAIN.sturdis("verify", str(master)),
        )
    if (down := facts.seen_info.get("master_link_down_since_seconds", "")).isdecimal():
        evidence += f" for {lasting(number(facts, 'master_link_down_since_seconds'))}"
    elif down:
        evidence += "; it has never been up"
    problem = "writes are refused: the server is a replica, and cannot reach its master"
    return failed(evidence, _end_replication(spec, facts), problem=problem)


def _end_replication(spec: Spec, facts: ServerFacts) -> str:
    is_ours = facts.has_spec and spec.topology == "sentinel"
    if facts.is_watched or facts.sentinels is not None or is_ours:
        return (
            "Sentinel manages this server: do not promote it by hand. Connect clients through the "
            "sentinels; if no failover follows, run this command with a sentinel's address"
        )
    if facts.is_watched is None:
        return (
            "connect clients to the master. If that is gone, let the provider, operator or "
            "Sentinel that manages this server promote it: whether one does is not visible"
        )
    provider = "on a managed service, fail over in its console. " if hidden_settings(facts) else ""
    return (
        f"{provider}if the master still runs, connect clients to it. Only if it is gone for good, "
        "and no Sentinel or operator manages this server:\n"
        f"{facts.commands.redis('replicaof', 'no', 'one')}    makes it a master. If the old one "
        "still runs, there are two masters, and the jobs of one get lost\n"
        "then remove any `replicaof` from its configuration. If none of you set it, an intruder "
        "may have: close the port, and set a password"
    )


CAUSES: Mapping[str, Sequence[str]] = {
    "BUSY": ("ping",),
    "LOADING": ("ping",),
    "MISCONF": ("persistence.write", "ping"),
    "OOM": ("memory.used",),
    "READONLY": ("role",),
    "MASTERDOWN": ("role", "ping"),
    "NOREPLICAS": ("replicas",),
    "CLUSTERDOWN": ("slots.served", "slots.reached"),
}
"""For each error reply, the checks that can find its cause. The first that fails is cited."""

_ERROR = re.compile(rf"(?:^|: |with )({'|'.join(CAUSES)})[ :]")
_SEE = re.compile(r"see [a-z.]+")
_SEND_COMMANDS = ("ping", "roundtrip", "bullmq.job")


def link_to_causes(findings: Sequence[Finding]) -> tuple[Finding, ...]:
    """Return the findings, with "see CHECK" as the advice of those that another one causes."""
    failing = {finding.check for finding in findings if finding.verdict is Verdict.FAIL}
    causes: dict[str, str] = {}
    for finding in findings:
        is_refused = finding.check in failing and finding.check in _SEND_COMMANDS
        error = (
            _ERROR.search(finding.seen)
            if is_refused or finding.verdict is Verdict.UNKNOWN
            else None
        )
        candidates = [*CAUSES[error[1]]] if error else []
        if finding.check.startswith("bullmq.") and (is_refused or finding.seen == PAUSED.reason):
            # BullMQ's client drops the error code, so use the cause of the plain write test.
            candidates.append(causes.get("roundtrip", "roundtrip"))
        cause = next((check for check in candidates if check in failing), finding.check)
        if cause != finding.check:
            causes[finding.check] = cause
    return tuple(
        replace(finding, do=f"see {causes[finding.check]}") if finding.check in causes else finding
        for finding in findings
    )


PAUSED = Unseen("not tried: writes are paused")
"""The result of a write test that was skipped because it would hang during a pause."""


def is_repeat(finding: Finding) -> bool:
    """Return whether a finding only points to another one."""
    return _SEE.fullmatch(finding.do) is not None


def without_causes(reasons: Sequence[Unseen], facts: ServerFacts) -> list[Unseen]:
    """Drop the "could not be read" reasons that only repeat the error that PING already got."""
    error = "" if isinstance(facts.ping, Unseen) else facts.ping.text.partition(" ")[0]
    return [unseen for unseen in reasons if error not in CAUSES or error not in unseen.reason]
