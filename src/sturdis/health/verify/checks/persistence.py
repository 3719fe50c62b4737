"""Persistence checks: how much data a crash can lose, and whether the disk keeps up."""

from collections.abc import Mapping

from sturdis.health.verify.checks.advice import (
    DO_NOT_RESTART,
    guard_steps,
    suggest_info,
)
from sturdis.health.verify.checks.check import (
    Check,
    CheckResult,
    fail_result,
    get_info_field,
    get_info_int,
    is_dragonfly,
    not_applicable,
    pass_result,
    require_append_only,
    require_fact,
    require_queues,
    unknown_result,
    warn_result,
)
from sturdis.health.verify.checks.settings import (
    SAVE_FIRST_ADVICE,
    check_setting,
    explain_hidden_settings,
    get_setting,
    is_sturdis_managed,
    suggest_setting_change,
)
from sturdis.model.facts import HostFacts, NotVisible, RefusedAttempt, ServerFacts, Unavailable
from sturdis.model.report import Severity, Verdict
from sturdis.model.running_command import suggest
from sturdis.model.spec import Spec
from sturdis.model.steps import Effect, StepsLike, collect_steps, keep_together, make_step
from sturdis.text import units

FSYNC_POLICIES = ("no", "everysec", "always")
"""Values of appendfsync, from the weakest guarantee to the strongest."""

FREE_SPACE_FACTOR = 2
"""Recommended free space as a multiple of the rewrite size, to allow for concurrent writes."""

NO_AOF_CONSEQUENCE = "a crash loses every job added since the last snapshot"

EVERY_MINUTE_CRON = "* * * * *"
"""The most frequent snapshot schedule that Dragonfly supports."""


def _check_appendonly(_spec: Spec, facts: ServerFacts) -> CheckResult:
    require_queues(facts)
    if is_dragonfly(facts):
        return _check_dragonfly_durability(facts)
    result = check_setting(
        facts,
        "appendonly",
        "yes",
        accept=lambda value: value == "yes",
        consequence=NO_AOF_CONSEQUENCE,
    )
    if result.verdict is not Verdict.FAIL:
        return result
    if isinstance(facts.machine, HostFacts) and facts.machine.unloaded_file:
        unloaded = (
            f"the server did not load {facts.machine.unloaded_file}, which may contain any "
            "missing jobs"
        )
        return result.revise(evidence=(unloaded,))
    if isinstance(facts.config, Mapping) and facts.config.get("save") == "":
        return result.revise(
            summary="with appendonly no and snapshots off, any restart loses all data"
        )
    if explain_hidden_settings(facts):
        replicas = get_info_int(facts, "connected_slaves")
        if replicas:
            return warn_result(describe_replicas_only(replicas), result.explanation.steps)
    return result


def describe_replicas_only(replicas: int) -> str:
    """Return the summary for a server that has replicas but no AOF."""
    copies = units.pluralize(replicas, "replica")
    return f"with appendonly no, recent jobs are only protected by {copies}"


def _check_dragonfly_durability(facts: ServerFacts) -> CheckResult:
    """Report that Dragonfly has no AOF, and how much data a crash would lose."""
    config = facts.config if isinstance(facts.config, Mapping) else {}
    schedule = config.get("snapshot_cron")
    fixes: list[StepsLike] = []
    evidence = [f"the snapshot_cron setting is {schedule or 'not visible'}"]
    if schedule == "":
        evidence = ["no snapshots are scheduled (snapshot_cron is empty)"]
        set_schedule = facts.commands.redis("config", "set", "snapshot_cron", EVERY_MINUTE_CRON)
        fixes.append(make_step("schedule a snapshot every minute", set_schedule))
        fixes.append(f"also add --snapshot_cron='{EVERY_MINUTE_CRON}' to Dragonfly's start command")
        # A fixed --dbfilename would stop the files from piling up, but the next start would then
        # not load the existing snapshots.
        if "{timestamp}" in config.get("dbfilename", ""):
            fixes.append(
                "each snapshot creates new files. Delete the old files regularly, or the disk "
                "will fill up"
            )
    switch = "if you cannot afford to lose jobs, use Redis or Valkey with an append-only file"
    changes_field = "rdb_changes_since_last_success_save"
    if not isinstance(facts.info, Unavailable) and changes_field in facts.info:
        evidence.append(f"changes since the last snapshot: {facts.info[changes_field]}")
    return fail_result(
        "Dragonfly has no append-only file, so a crash loses all writes since the last snapshot",
        keep_together(*fixes, switch, make_step(SAVE_FIRST_ADVICE, facts.commands.redis("save"))),
        evidence=evidence,
    )


def _check_appendfsync(spec: Spec, facts: ServerFacts) -> CheckResult:
    desired_policy = spec.persistence.fsync
    accepted_policies = FSYNC_POLICIES[FSYNC_POLICIES.index(desired_policy) :]
    if explain_hidden_settings(facts):
        require_append_only(facts)
    result = check_setting(
        facts,
        "appendfsync",
        desired_policy,
        accept=lambda value: value in accepted_policies,
        consequence=f"a power failure can lose more jobs than with {desired_policy}",
    )
    if result.verdict is Verdict.PASS and get_setting(facts, "appendonly") != "yes":
        advice = "turn on the append-only file first (see persistence.appendonly)"
        return not_applicable("the append-only file is off", advice)
    return result


def _check_dragonfly_snapshot(facts: ServerFacts) -> CheckResult:
    """Check Dragonfly's last snapshot.

    Its rdb_last_bgsave_status cannot be used, because it ignores SAVE and scheduled snapshots.
    """
    error = get_info_field(facts, "last_error")
    # A success does not clear last_error, so compare the times. Until the first success,
    # last_success_save is the server's start time.
    if not error or get_info_int(facts, "last_failed_save") < get_info_int(
        facts, "last_success_save"
    ):
        return pass_result("the last snapshot succeeded" if error else "no snapshot has failed")
    folder = facts.commands.redis("config", "get", "dir")
    save = facts.commands.redis("save")
    return fail_result(
        f"the last snapshot failed: {error}",
        guard_steps(
            DO_NOT_RESTART,
            make_step(
                (
                    "make sure that the data directory exists, is writable and has free space. "
                    "To find it"
                ),
                folder,
            ),
            make_step("then take a snapshot. The reply must be OK", save, continues_previous=True),
        ),
        problem="snapshots are failing",
        why="Snapshots are Dragonfly's only persistence. A restart loses all jobs added since the "
        "last successful snapshot.",
    )


def _check_snapshots(_spec: Spec, facts: ServerFacts) -> CheckResult:
    if is_dragonfly(facts):
        return _check_dragonfly_snapshot(facts)
    if (reason := explain_hidden_settings(facts)) and not is_sturdis_managed(facts):
        summary = f"snapshots are configured by whoever manages the server ({reason})"
        return not_applicable(summary, suggest_info(facts, "persistence"))
    rules = get_setting(facts, "save")
    if not rules:
        return pass_result("no snapshots are scheduled")
    if not is_sturdis_managed(facts):
        return not_applicable(
            f'save "{rules}". Each snapshot needs a fork, but snapshots are the only fallback if '
            "the server is ever started without its append-only file",
            suggest_info(facts, "persistence"),
        )
    return warn_result(
        f'with save "{rules}", the server also forks for snapshots',
        suggest_setting_change(facts, {"save": ""}),
    )


def _check_last_write(_spec: Spec, facts: ServerFacts) -> CheckResult:
    require_append_only(facts)
    status = get_info_field(facts, "aof_last_write_status")
    if status == "ok":
        return pass_result("aof_last_write_status ok")
    folder = facts.commands.redis("config", "get", "dir")
    heal = facts.commands.sturdis("doctor", "--heal")
    return fail_result(
        (
            f"with aof_last_write_status {status}, the server rejects all writes until it can "
            "write the file again"
        ),
        guard_steps(
            DO_NOT_RESTART,
            make_step("free up disk space in the data directory. To find the directory", folder),
            make_step(
                "then repair the append-only file, even if writes already work again",
                heal,
                continues_previous=True,
            ),
        ),
    )


def _check_last_rewrite(_spec: Spec, facts: ServerFacts) -> CheckResult:
    status = get_info_field(facts, "aof_last_bgrewrite_status")
    if status == "ok":
        require_append_only(facts)
        return pass_result("aof_last_bgrewrite_status ok")
    return fail_result(
        f"with aof_last_bgrewrite_status {status}, the file keeps growing until a rewrite succeeds",
        collect_steps(
            make_step(
                "start another rewrite",
                facts.commands.redis("bgrewriteaof"),
                effect=Effect.REWRITES_AOF,
            ),
            "if it fails again, check the server's log for the reason",
        ),
    )


def _check_fsync_delays(_spec: Spec, facts: ServerFacts) -> CheckResult:
    require_append_only(facts)
    delayed = get_info_int(facts, "aof_delayed_fsync")
    if not delayed:
        return pass_result("aof_delayed_fsync 0")
    measure = make_step(
        "to measure the delays, turn on the latency monitor and read it later",
        facts.commands.redis("config", "set", "latency-monitor-threshold", "100"),
        facts.commands.redis("latency", "latest"),
    )
    return warn_result(
        f"an fsync has taken 2s or longer (aof_delayed_fsync {delayed} since the server started)",
        collect_steps(
            "move the data to a faster disk", "" if explain_hidden_settings(facts) else measure
        ),
        evidence=[
            (
                "a crash or power failure at such a time could have lost all writes made during "
                "that fsync, plus 1s"
            )
        ],
    )


def _check_disk_space(_spec: Spec, facts: ServerFacts) -> CheckResult:
    inspect_step = make_step(
        "run `df -h` for the data directory on the server's machine. To find the directory",
        facts.commands.redis("config", "get", "dir"),
    )
    require_append_only(facts)
    free = require_fact(require_fact(facts.machine, inspect_step).disk_free, inspect_step)
    aof_size = get_info_int(facts, "aof_current_size")
    required_bytes = max(
        get_info_int(facts, "aof_base_size"), get_info_int(facts, "used_memory_dataset")
    )
    summary = (
        f"{units.human_bytes(free)} free, the append-only file uses "
        f"{units.human_bytes(aof_size)}, "
        f"and a rewrite needs up to {units.human_bytes(required_bytes)} more"
    )
    advice = collect_steps("free up disk space, or enlarge the disk", inspect_step)
    if free < required_bytes:
        return fail_result(summary, advice)
    if free < FREE_SPACE_FACTOR * required_bytes:
        return warn_result(summary, advice)
    return pass_result(summary)


def _check_restart(_spec: Spec, facts: ServerFacts) -> CheckResult:
    result = facts.restarted
    if result is None or isinstance(result, NotVisible):
        reason = result.reason if result else "no restart was requested"
        verify = suggest("verify", "--restart")
        return not_applicable(
            reason,
            make_step("to test a restart, start the local server with `up`, then run", verify),
        )
    if isinstance(result, Unavailable):
        verify = facts.commands.sturdis("verify", "--restart")
        return unknown_result(
            result.reason, make_step("resolve that first, then repeat the test", verify)
        )
    if isinstance(result, RefusedAttempt):
        return fail_result(
            result.reason, suggest_info(facts), problem="the restart test did not complete"
        )
    if result.read != result.written:
        summary = (
            f"wrote {result.written!r} to the test key {result.marker}, but read {result.read!r} "
            "after the restart"
        )
        return fail_result(summary, suggest_info(facts, "persistence"))
    downtime = f"The server was down for {result.downtime_milliseconds:.0f}ms"
    return pass_result(f"the test key {result.marker} survived. {downtime}")


PERSISTENCE_CHECKS = (
    Check(
        "persistence.appendonly",
        "the append-only file is on",
        (
            "Without the append-only file, a crash loses every job since the last snapshot, or all "
            "jobs if there is no snapshot."
        ),
        _check_appendonly,
        problem="the append-only file is off",
        fail=Severity.SERIOUS,
        settings=("dbfilename", "snapshot_cron"),
    ),
    Check(
        "persistence.appendfsync",
        "writes are synced to disk at least as often as configured",
        (
            "A power failure loses the writes that have not been synced to disk. With `appendfsync "
            "no`, that can be 30 seconds of jobs."
        ),
        _check_appendfsync,
        problem="writes are not synced to disk often enough",
        fail=Severity.SERIOUS,
    ),
    Check(
        "persistence.fsync",
        "the disk keeps up with the append-only file",
        "During a slow fsync, Redis acknowledges writes that exist only in memory.",
        _check_fsync_delays,
        problem="the disk has been too slow for the append-only file",
        fail=Severity.SERIOUS,
        warn=Severity.MINOR,
    ),
    Check(
        "persistence.write",
        "the last write to the append-only file succeeded",
        "After a failed write, the server rejects all writes and answers PING with MISCONF.",
        _check_last_write,
        problem="the append-only file cannot be written",
        fail=Severity.CRITICAL,
    ),
    Check(
        "persistence.rewrite",
        "the last rewrite of the append-only file succeeded",
        (
            "Without rewrites, the file fills the disk and the server takes longer and longer to "
            "start."
        ),
        _check_last_rewrite,
        problem="the last rewrite of the append-only file failed",
        fail=Severity.SERIOUS,
    ),
    Check(
        "persistence.disk",
        "the disk has enough free space for an AOF rewrite",
        "A rewrite creates a complete new file before it deletes the old file.",
        _check_disk_space,
        problem="the disk is low on space for an AOF rewrite",
        fail=Severity.SERIOUS,
        warn=Severity.MINOR,
    ),
    Check(
        "persistence.snapshots",
        "snapshots are off when the append-only file is used (on Dragonfly: snapshots succeed)",
        (
            "Each snapshot forks the server and writes all data again. If a snapshot fails, the "
            "server rejects all writes."
        ),
        _check_snapshots,
        problem="snapshots are taken in addition to the append-only file",
        fail=Severity.CRITICAL,
    ),
    Check(
        "persistence.restart",
        "data survives a restart",
        (
            "The other checks only look at settings and status. This check restarts the server and "
            "reads back a test key."
        ),
        _check_restart,
        problem="data does not survive a restart",
    ),
)
"""The persistence checks, in display order."""
