"""Explains Redis error replies, how to fix them, and the risks of each fix."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from sturdis.health.verify.checks.advice import (
    DO_NOT_RESTART,
    guard_steps,
    make_risky_step,
    suggest_info,
)
from sturdis.health.verify.checks.check import (
    PAUSED_VARIANT,
    CheckResult,
    fail_result,
    get_info_field,
    get_info_int,
)
from sturdis.health.verify.checks.settings import (
    explain_hidden_settings,
    get_settings_location,
    is_sturdis_managed,
)
from sturdis.model import providers, replies
from sturdis.model.address import Address
from sturdis.model.commands import Commands
from sturdis.model.facts import HostFacts, ServerFacts, Unavailable
from sturdis.model.report import Finding, Verdict
from sturdis.model.spec import Spec
from sturdis.model.steps import Precaution, Step, Steps, collect_steps, keep_together, make_step
from sturdis.text.units import format_duration, human_bytes


@dataclass(frozen=True)
class ServerErrorAdvice:
    """A generic explanation and fix for an error reply, used when nothing else is known."""

    what: str
    do: Callable[[Commands], Step | Steps]


def suggest_restoring_replicas(commands: Commands) -> Steps:
    """Return the advice for NOREPLICAS."""
    return collect_steps(
        make_step(
            "start or reconnect the missing replicas. To see which are connected",
            commands.redis("info", "replication"),
        ),
        (
            "a replica with port=0 is a backup process. It stops acknowledging writes while it "
            "cannot write to the backup location"
        ),
        (
            "do not lower min-replicas-to-write until you are sure that no other server has "
            "become the master. Otherwise, all writes to this server are lost when it starts "
            "replicating from the new master"
        ),
    )


def _suggest_using_master(commands: Commands) -> Steps:
    return collect_steps(
        make_step(
            "connect your clients to the master. To find its address",
            commands.redis("info", "replication"),
        ),
        (
            "set reconnectOnError in your clients, so that they reconnect when a server becomes "
            "a replica"
        ),
    )


ADVICE_BY_ERROR: Mapping[str, ServerErrorAdvice] = {
    "OOM": ServerErrorAdvice(
        "writes are refused: memory is full",
        lambda _: make_step(
            "free some memory (see memory.used for what uses it). Do not restart workers before "
            "that, because a new worker cannot fetch jobs and retries in a loop"
        ),
    ),
    "MISCONF": ServerErrorAdvice(
        "writes are refused: the append-only file could not be written",
        lambda commands: make_step(
            "fix the disk, then repair the append-only file", commands.sturdis("doctor", "--heal")
        ),
    ),
    "READONLY": ServerErrorAdvice(
        "writes are refused: the server is a replica", _suggest_using_master
    ),
    "MASTERDOWN": ServerErrorAdvice(
        "commands are refused: this replica has lost its master", _suggest_using_master
    ),
    "NOREPLICAS": ServerErrorAdvice(
        "writes are refused: too few replicas are connected", suggest_restoring_replicas
    ),
    "CLUSTERDOWN": ServerErrorAdvice(
        "commands are refused: the Redis Cluster is down",
        lambda commands: make_step(
            (
                "restore the network, or restart the failed nodes with their existing data. "
                "Unreachable nodes are marked `fail` in this list"
            ),
            commands.redis("cluster", "nodes"),
        ),
    ),
    "BUSY": ServerErrorAdvice(
        "commands are refused while long scripts run",
        lambda commands: collect_steps(
            make_step(
                "find the slow scripts and the clients that run them",
                commands.redis("slowlog", "get"),
            ),
            "if you call BullMQ's clean() or obliterate(), pass a smaller limit",
        ),
    ),
}
"""Explanation and fix for each error code (the first word of the reply)."""

FAILED_SNAPSHOT_ADVICE = ServerErrorAdvice(
    "writes are refused: the last snapshot failed",
    lambda commands: collect_steps(
        "check the server's log for the cause, and fix the disk or the data directory",
        make_step(
            "then take a snapshot. If it succeeds, the server accepts writes again",
            commands.redis("bgsave"),
        ),
    ),
)
"""Advice for MISCONF errors caused by a failed BGSAVE rather than a failed AOF write."""


FAILED_SNAPSHOT_VARIANT = "MISCONF RDB"


def suggest_freeing_storage(commands: Commands) -> Steps:
    """Return advice on getting back under the plan's storage quota."""
    clean = commands.sturdis("queues clean")
    return collect_steps(
        make_step("delete old completed jobs. This saves them to a file first", clean),
        make_risky_step("or upgrade your plan"),
    )


def diagnose_error_reply(reply: str, facts: ServerFacts) -> CheckResult:
    """Return a failed result for a command that received the error `reply`."""
    error_code = reply.partition(" ")[0]
    if error_code == "MISCONF" and "RDB" in reply:
        return replace(_diagnose_failed_snapshot(facts), variant=FAILED_SNAPSHOT_VARIANT)
    variant = error_code if error_code.isupper() else ""
    return replace(_diagnose_error_code(error_code, reply, facts), variant=variant)


def _diagnose_error_code(error_code: str, reply: str, facts: ServerFacts) -> CheckResult:
    if error_code == "BUSY":
        return _diagnose_busy(reply, facts)
    if error_code == "LOADING":
        return _diagnose_loading(reply, facts)
    if providers.STORAGE_QUOTA_MESSAGE in reply:
        return fail_result(
            reply, suggest_freeing_storage(facts.commands), problem="the plan's quota is used up"
        )
    if known_error := ADVICE_BY_ERROR.get(error_code):
        return fail_result(reply, known_error.do(facts.commands), problem=known_error.what)
    return fail_result(reply, suggest_info(facts))


def _diagnose_busy(reply: str, facts: ServerFacts) -> CheckResult:
    """Diagnose a BUSY reply.

    INFO and CONFIG are rejected too, so only the config file shows whether the AOF is enabled.
    """
    redis = facts.commands.redis
    why = (
        "The server runs no other commands in the meantime. Job locks expire, so active jobs may "
        "run twice."
    )
    if "KILL" not in reply:
        return fail_result(
            reply, "wait until the server has finished", problem="the server is busy", why=why
        )
    kill = redis("function" if "FUNCTION KILL" in reply else "script", "kill")
    lost_data = "the script's writes"
    if not is_sturdis_managed(facts):
        lost_data += ". Without an append-only file, it also loses ALL JOBS since the last snapshot"
    return fail_result(
        reply,
        collect_steps(
            make_step("stop the script. This only works if it has not written anything yet", kill),
            "if the reply is UNKILLABLE, wait. Nothing is lost if the script finishes",
            make_step(
                (
                    "only if the script never finishes, shut the server down and then start it "
                    f"again. This loses {lost_data}"
                ),
                redis("shutdown", "nosave"),
            ),
        ),
        problem="a script is blocking the server",
        why=why,
    )


def _diagnose_loading(reply: str, facts: ServerFacts) -> CheckResult:
    fields = facts.info_or_empty
    summary = reply
    if replies.get_int_field(fields, "loading_loaded_bytes") and "loading_loaded_perc" in fields:
        remaining = format_duration(replies.get_int_field(fields, "loading_eta_seconds"))
        summary += f": {fields['loading_loaded_perc'].rstrip('%')}% done, about {remaining} left"
    return fail_result(
        summary,
        collect_steps(
            "wait. Do not restart the server, because loading would start over",
            (
                "if a health check keeps restarting the server, allow more time for startup "
                "(start_period in Compose, startupProbe in Kubernetes)"
            ),
        ),
        problem="the server is still loading its data",
        why="The server rejects commands until loading is complete. Stored jobs are not affected.",
    )


SYSTEM_DIR_PATTERN = re.compile(r"/etc/?$|/etc/cron|/var/spool/cron|.*/\.ssh/?$")
"""Matches directories that attackers set as `dir` to install a cron job or SSH key via a snapshot.
"""


def _diagnose_failed_snapshot(facts: ServerFacts) -> CheckResult:
    fields = facts.info_or_empty
    folder = facts.config.get("dir") if isinstance(facts.config, Mapping) else None
    summary = "MISCONF: the last RDB snapshot failed"
    evidence = []
    if folder == "":
        evidence.append("the server's data directory no longer exists")
    elif folder is not None:
        summary += f" in {folder}"
    if isinstance(facts.machine, HostFacts) and isinstance(facts.machine.disk_free, int):
        evidence.append(f"the disk has {human_bytes(facts.machine.disk_free)} free")
    if fields.get("aof_enabled") == "0" and "rdb_changes_since_last_save" in fields:
        evidence.append(
            f"changes that exist only in memory: {fields['rdb_changes_since_last_save']}"
        )
    return fail_result(
        summary,
        guard_steps(DO_NOT_RESTART, _suggest_snapshot_fix(folder, facts)),
        evidence=evidence,
        problem=FAILED_SNAPSHOT_ADVICE.what,
        why="With stop-writes-on-bgsave-error, the server rejects writes until a snapshot "
        "succeeds.",
    )


def _suggest_snapshot_fix(folder: str | None, facts: ServerFacts) -> Steps:
    commands = facts.commands
    if explain_hidden_settings(facts):
        return collect_steps(
            f"free up disk space or memory {get_settings_location(facts)}. "
            "The server accepts writes "
            "again after the next successful snapshot"
        )
    allow_writes = commands.redis("config", "set", "stop-writes-on-bgsave-error", "no")
    move = commands.migrate_from(facts.address, "--copy")
    migration_steps = keep_together(
        make_step(
            "let the server accept writes again. They will not survive a restart", allow_writes
        ),
        make_step("then move all jobs to a new server", move),
    )
    if folder == "":
        return keep_together(
            "the server cannot save to a deleted directory, even if you create it again",
            migration_steps,
        )
    if folder and SYSTEM_DIR_PATTERN.match(folder):
        return guard_steps(
            Precaution(
                f"do NOT make {folder} writable. Attackers point Redis at this directory to take "
                "over the machine"
            ),
            "block outside access to the port, and set a password on the new server",
            migration_steps,
        )
    has_aof = facts.info_or_empty.get("aof_enabled") == "1"
    caveat = (
        "The append-only file still records them"
        if has_aof
        else "A restart loses them until a snapshot succeeds"
    )
    return collect_steps(
        (
            "check the server's log for the cause: a full disk, a data directory that is not "
            "writable, or not enough memory to fork"
        ),
        make_step(
            "fix the cause, then take a snapshot so that the server accepts writes again",
            commands.redis("bgsave"),
        ),
        make_step(
            f"or, as a stopgap, let the server accept writes right away. {caveat}", allow_writes
        ),
    )


def diagnose_write_pause(facts: ServerFacts) -> CheckResult:
    """Return a failed result for writes paused by CLIENT PAUSE or FAILOVER."""
    redis = facts.commands.redis
    state = facts.info_or_empty.get("master_failover_state", "no-failover")
    summary = "the server answers reads, but holds back write commands"
    advice = collect_steps(
        "wait for the pause to expire",
        make_step(
            (
                "or end the pause now, but not during a failover, upgrade or migration, because "
                "new writes could then be lost"
            ),
            redis("client", "unpause"),
        ),
    )
    if state != "no-failover":
        summary += f", because a FAILOVER is in progress ({state})"
        advice = collect_steps(
            "wait for the replica to catch up",
            make_step(
                "or abort the failover, so that this server stays the master",
                redis("failover", "abort"),
            ),
            "after an abort, check that the replica has not also become a master",
        )
    return fail_result(
        summary,
        advice,
        problem="writes are paused",
        why="During CLIENT PAUSE, producers and workers hang without an error, and locks expire.",
    )


def diagnose_replica(spec: Spec, facts: ServerFacts, master: Address) -> CheckResult:
    """Return a failed result for a server that is a replica of `master`.

    Raises:
        InconclusiveCheckError: The replication link status is unknown.
    """
    link = get_info_field(facts, "master_link_status")
    summary = f"replica of {master}, link {link}"
    is_syncing = facts.info_or_empty.get("master_sync_in_progress") == "1"
    if link == "up" or is_syncing:
        return fail_result(
            summary + (", full resync in progress" if is_syncing else ""),
            make_step(
                (
                    "connect your clients to the master, or to the primary endpoint of a "
                    "managed service. To check the master"
                ),
                facts.commands.with_address(str(master)).sturdis("verify"),
            ),
        )
    if (down_seconds := facts.info_or_empty.get("master_link_down_since_seconds", "")).isdecimal():
        summary += f" for {format_duration(get_info_int(facts, 'master_link_down_since_seconds'))}"
    elif down_seconds:
        summary += ", and the link has never been up"
    problem = "writes are refused: the server is a replica and cannot reach its master"
    return fail_result(summary, _suggest_failover(spec, facts), problem=problem)


def _suggest_failover(spec: Spec, facts: ServerFacts) -> Steps:
    uses_sentinel = facts.has_spec and spec.topology == "sentinel"
    if facts.is_watched or facts.sentinels is not None or uses_sentinel:
        return collect_steps(
            (
                "connect your clients through the sentinels. Sentinel manages this server, so "
                "do not promote it manually"
            ),
            "if no failover happens, run this command again with the address of a sentinel",
        )
    if facts.is_watched is None:
        return collect_steps(
            "connect your clients to the master",
            (
                "if the master is gone, let the provider, operator or Sentinel that manages "
                "this server promote it. Sturdis cannot see whether the server is managed"
            ),
        )
    return collect_steps(
        "on a managed service, start a failover in the provider's console"
        if explain_hidden_settings(facts)
        else "",
        "if the master is still running, connect your clients to it",
        make_step(
            (
                "only if the master is gone permanently, and no Sentinel or operator manages "
                "this server, promote this server. If the old master is still running, you get "
                "two masters and lose the jobs on one of them"
            ),
            facts.commands.redis("replicaof", "no", "one"),
        ),
        "then remove any `replicaof` from the server's configuration",
        (
            "if nobody on your team set up this replication, an attacker may have. Block "
            "outside access to the port, and set a password"
        ),
    )


CAUSE_CHECKS_BY_ERROR: Mapping[str, Sequence[str]] = {
    "BUSY": ("ping",),
    "LOADING": ("ping",),
    "MISCONF": ("persistence.write", "ping"),
    "OOM": ("memory.used",),
    "READONLY": ("role",),
    "MASTERDOWN": ("role", "ping"),
    "NOREPLICAS": ("replicas",),
    "CLUSTERDOWN": ("slots.served", "slots.reached"),
}
"""Maps error codes to the checks that can identify the cause. The first failing check is cited."""

_ERROR_CODE_PATTERN = re.compile(rf"(?:^|: |with )({'|'.join(CAUSE_CHECKS_BY_ERROR)})[ :]")
_COMMAND_CHECK_IDS = ("ping", "roundtrip", "bullmq.job")


def link_to_causes(findings: Sequence[Finding]) -> tuple[Finding, ...]:
    """Link each finding to the failed check that caused it, with "see CHECK" as its advice."""
    failing = {finding.check for finding in findings if finding.verdict is Verdict.FAIL}
    causes: dict[str, str] = {}
    for finding in findings:
        is_refused = finding.check in failing and finding.check in _COMMAND_CHECK_IDS
        error = (
            _ERROR_CODE_PATTERN.search(finding.explanation.observations)
            if is_refused or finding.verdict is Verdict.UNKNOWN
            else None
        )
        candidates = [*CAUSE_CHECKS_BY_ERROR[error[1]]] if error else []
        if finding.check.startswith("bullmq.") and (
            is_refused or finding.variant == PAUSED_VARIANT
        ):
            # BullMQ's client drops the error code, so use the cause of the plain write test.
            candidates.append(causes.get("roundtrip", "roundtrip"))
        cause = next((check for check in candidates if check in failing), finding.check)
        if cause != finding.check:
            causes[finding.check] = cause
    return tuple(
        replace(finding, cause=causes[finding.check]).revise(steps=f"see {causes[finding.check]}")
        if finding.check in causes
        else finding
        for finding in findings
    )


def is_secondary(finding: Finding) -> bool:
    """Return whether a finding is caused by another finding."""
    return bool(finding.cause)


def drop_redundant_reasons(reasons: Sequence[Unavailable], facts: ServerFacts) -> list[Unavailable]:
    """Drop "could not be read" reasons that duplicate the PING error."""
    error = "" if isinstance(facts.ping, Unavailable) else facts.ping.text.partition(" ")[0]
    return [gap for gap in reasons if error not in CAUSE_CHECKS_BY_ERROR or error not in gap.reason]
