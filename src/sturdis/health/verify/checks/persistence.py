"""Checks on persistence: what a crash can cost, and whether the disk keeps up."""

from collections.abc import Mapping

from sturdis.health.verify.checks.check import (
    Check,
    Judgement,
    failed,
    info,
    is_dragonfly,
    known,
    not_applicable,
    number,
    passed,
    require_append_only,
    require_queues,
    unknown,
    warned,
)
from sturdis.health.verify.checks.settings import (
    SAVE_FIRST,
    change,
    expect,
    has_our_file,
    hidden_settings,
    setting,
)
from sturdis.model.facts import Machine, NotVisible, Refused, ServerFacts, Unseen
from sturdis.model.report import Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.text import units
from sturdis.text.invocation import sturdis

FSYNC_STRENGTH = ("no", "everysec", "always")
"""Values of appendfsync, from the weakest guarantee to the strongest."""

REWRITES_OF_SPACE = 2
"""Wanted free space as a multiple of a rewrite's size, to allow for writes during it."""

EVERY_MINUTE = "* * * * *"
"""The most frequent schedule that Dragonfly takes."""


def _appendonly(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_queues(facts)
    if is_dragonfly(facts):
        return _only_snapshots(facts)
    judgement = expect(facts, "appendonly", "yes", accept=lambda value: value == "yes")
    if judgement.verdict is not Verdict.FAIL:
        return judgement
    if isinstance(facts.machine, Machine) and facts.machine.unloaded_file:
        unloaded = (
            f"{facts.machine.unloaded_file} was not loaded: jobs that are missing may be there"
        )
        return failed(f"{judgement.seen}; {unloaded}", judgement.do)
    if isinstance(facts.config, Mapping) and facts.config.get("save") == "":
        no_snapshots = "and no snapshots are taken: any restart loses everything"
        return failed(f"{judgement.seen}, {no_snapshots}", judgement.do)
    if hidden_settings(facts):
        replicas = number(facts, "connected_slaves")
        if replicas:
            evidence = f"{judgement.seen}; {replicas} replicas have the data as well"
            return warned(evidence, judgement.do)
    return judgement


def _only_snapshots(facts: ServerFacts) -> Judgement:
    """Fail a Dragonfly, which has no AOF, and say how much a kill would lose."""
    config = facts.config if isinstance(facts.config, Mapping) else {}
    schedule, steps = config.get("snapshot_cron"), []
    evidence = f"snapshot_cron {schedule or 'is not visible'}"
    if schedule == "":
        evidence = "no snapshot_cron"
        set_schedule = facts.commands.redis("config", "set", "snapshot_cron", EVERY_MINUTE)
        steps.append(f"{set_schedule}    takes a snapshot every minute")
        steps.append(f"add --snapshot_cron='{EVERY_MINUTE}' to its start command too")
        # A fixed --dbfilename would stop the files from piling up, but the next start would then
        # not load the existing snapshots.
        if "{timestamp}" in config.get("dbfilename", ""):
            steps.append("each snapshot gets new files: delete the older ones, or the disk fills")
    steps.append("keep jobs that must not be lost on a Redis or Valkey with an append-only file")
    changes_field = "rdb_changes_since_last_success_save"
    if not isinstance(facts.info, Unseen) and changes_field in facts.info:
        evidence += f"; {facts.info[changes_field]} changes since the last snapshot"
    return failed(
        f"Dragonfly has none, and loses what it got since its last snapshot; {evidence}",
        "\n".join(steps) + ". " + SAVE_FIRST.format(save=facts.commands.redis("save")),
    )


def _appendfsync(spec: Spec, facts: ServerFacts) -> Judgement:
    wanted = spec.persistence.fsync
    strong_enough = FSYNC_STRENGTH[FSYNC_STRENGTH.index(wanted) :]
    if hidden_settings(facts):
        require_append_only(facts)
    judgement = expect(facts, "appendfsync", wanted, accept=lambda value: value in strong_enough)
    if judgement.verdict is Verdict.PASS and setting(facts, "appendonly") != "yes":
        return not_applicable("the append-only file is off", "persistence.appendonly comes first")
    return judgement


def _last_snapshot(facts: ServerFacts) -> Judgement:
    """Judge a Dragonfly, whose rdb_last_bgsave_status ignores SAVE and scheduled snapshots."""
    error = info(facts, "last_error")
    # A success does not clear last_error, so compare the times. Until the first success,
    # last_success_save is the server's start time.
    if not error or number(facts, "last_failed_save") < number(facts, "last_success_save"):
        return passed("the last snapshot succeeded" if error else "no snapshot has failed")
    folder, save = facts.commands.redis("config", "get", "dir"), facts.commands.redis("save")
    return failed(
        f"the last snapshot failed: {error}",
        f"do not restart it; {folder}    names the folder, which must exist, be writable and have "
        f"room\nthen {save}    must say OK",
        problem="snapshots fail",
        why="Dragonfly keeps nothing else: any restart loses all jobs since the last good one.",
    )


def _snapshots(_spec: Spec, facts: ServerFacts) -> Judgement:
    if is_dragonfly(facts):
        return _last_snapshot(facts)
    if (reason := hidden_settings(facts)) and not has_our_file(facts):
        inspect = facts.commands.redis("info", "persistence")
        return not_applicable(f"snapshots are up to who manages the server; {reason}", inspect)
    rules = setting(facts, "save")
    if not rules:
        return passed("no save rules")
    if not has_our_file(facts):
        return not_applicable(
            f'save "{rules}": they cost a fork each, and are all that is left if the server is '
            "ever started without its append-only file",
            facts.commands.redis("info", "persistence"),
        )
    return warned(f'save "{rules}"', change(facts, {"save": ""}))


def _write(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_append_only(facts)
    status = info(facts, "aof_last_write_status")
    if status == "ok":
        return passed("aof_last_write_status ok")
    folder = facts.commands.redis("config", "get", "dir")
    heal = facts.commands.sturdis("doctor", "--heal")
    return failed(
        f"aof_last_write_status {status}: writes are refused until one succeeds",
        f"do not restart; free disk space in the server's folder: {folder}    names it; then, "
        f"even if writes work again, {heal}",
    )


def _rewrite(_spec: Spec, facts: ServerFacts) -> Judgement:
    status = info(facts, "aof_last_bgrewrite_status")
    if status == "ok":
        require_append_only(facts)
        return passed("aof_last_bgrewrite_status ok")
    return failed(
        f"aof_last_bgrewrite_status {status}: the file grows until one succeeds",
        f"{facts.commands.redis('bgrewriteaof')}; if it fails again, the server's log says why",
    )


def _fsync(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_append_only(facts)
    delayed = number(facts, "aof_delayed_fsync")
    if not delayed:
        return passed("aof_delayed_fsync 0")
    watch = facts.commands.redis("config", "set", "latency-monitor-threshold", "100")
    watch += f", then {facts.commands.redis('latency', 'latest')}; "
    return warned(
        f"aof_delayed_fsync {delayed} since the server started: each time an fsync took 2s or "
        "longer, and a kill or power cut could have lost the longest fsync plus 1s of writes",
        f"{'' if hidden_settings(facts) else watch}move the data to a faster disk",
    )


def _disk(_spec: Spec, facts: ServerFacts) -> Judgement:
    folder = facts.commands.redis("config", "get", "dir")
    where = f"df -h on the server's machine, for its folder: {folder}    names it"
    require_append_only(facts)
    free = known(known(facts.machine, where).disk_free, where)
    aof_size = number(facts, "aof_current_size")
    need = max(number(facts, "aof_base_size"), number(facts, "used_memory_dataset"))
    evidence = (
        f"{units.human_bytes(free)} free; the file has {units.human_bytes(aof_size)}, and a "
        f"rewrite needs up to {units.human_bytes(need)} more"
    )
    if free < need:
        return failed(evidence, where)
    if free < REWRITES_OF_SPACE * need:
        return warned(evidence, where)
    return passed(evidence)


def _restart(_spec: Spec, facts: ServerFacts) -> Judgement:
    result = facts.restarted
    if result is None or isinstance(result, NotVisible):
        reason = result.reason if result else "no restart was requested"
        return not_applicable(
            reason, f"{sturdis()} verify --restart, while {sturdis()} up is running"
        )
    if isinstance(result, Unseen):
        verify = facts.commands.sturdis("verify", "--restart")
        return unknown(result.reason, f"fix that first, then {verify}")
    if isinstance(result, Refused):
        return failed(result.reason, facts.commands.redis("info"))
    if result.read != result.written:
        lost = f"{result.marker}: wrote {result.written!r}, read {result.read!r} after the restart"
        return failed(lost, facts.commands.redis("info", "persistence"))
    return passed(f"{result.marker} survived; down for {result.downtime_milliseconds:.0f}ms")


PERSISTENCE = (
    Check(
        "persistence.appendonly",
        "the append-only file is on",
        "Without it a crash loses every job since the last snapshot, or all of them.",
        _appendonly,
        problem="the append-only file is off",
        fail=Severity.SERIOUS,
        settings=("dbfilename", "snapshot_cron"),
    ),
    Check(
        "persistence.appendfsync",
        "writes are forced to disk at least as often as the spec says",
        "With `no` the kernel decides when, and a power cut can lose half a minute of jobs.",
        _appendfsync,
        problem="writes are not forced to disk often enough",
        fail=Severity.SERIOUS,
    ),
    Check(
        "persistence.fsync",
        "the disk keeps up with the append-only file",
        "While an fsync is slow, Redis acknowledges writes that exist only in memory.",
        _fsync,
        problem="the disk has not kept up with the append-only file",
        fail=Severity.SERIOUS,
        warn=Severity.MINOR,
    ),
    Check(
        "persistence.write",
        "the last write to the append-only file succeeded",
        "After a failed one the server refuses all writes, and answers PING with MISCONF.",
        _write,
        problem="the append-only file cannot be written",
        fail=Severity.CRITICAL,
    ),
    Check(
        "persistence.rewrite",
        "the last rewrite of the append-only file succeeded",
        "A file that is never rewritten fills the disk and takes ever longer to load.",
        _rewrite,
        problem="the last rewrite of the append-only file failed",
        fail=Severity.SERIOUS,
    ),
    Check(
        "persistence.disk",
        "the disk has room for a rewrite",
        "A rewrite writes a complete new file before the old one is deleted.",
        _disk,
        problem="the disk has too little room for a rewrite",
        fail=Severity.SERIOUS,
        warn=Severity.MINOR,
    ),
    Check(
        "persistence.snapshots",
        "no snapshots are taken in addition to the append-only file; Dragonfly's succeed",
        "Each one forks and writes all data again, and a failed one stops all writes.",
        _snapshots,
        problem="snapshots are taken in addition to the append-only file",
        fail=Severity.CRITICAL,
    ),
    Check(
        "persistence.restart",
        "data survives a restart",
        "The other checks suggest it; only a restart proves it.",
        _restart,
        problem="data does not survive a restart",
    ),
)
"""The persistence checks, in display order."""
