"""Detect AOF transactions that a server skipped at startup or will skip on restart.

Affected servers check transactions against the ACL of the `default` user. See
docs/decisions/persistence.md#transactions-at-a-restart.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.rules.advice import format_db_command
from sturdis.model import address, replies, servers
from sturdis.model.bullmq.queues import ID_COUNTER_MARGIN
from sturdis.model.commands import Commands
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.running_command import suggest
from sturdis.model.steps import Effect, Steps, keep_together, make_step
from sturdis.text.units import capitalize, format_list, pluralize

LAST_AFFECTED_VERSIONS = {"redis": (8, 4, 0), "valkey": (9, 1, 0)}
"""The last versions without the fixes for redis#14541 and valkey#3983.

Redis 8.8 and Valkey 9.1.2 do not apply ACLs to AOF transactions, and neither does Redis 6.2."""

DEFAULT_MAX_DATABASE = 15
"""The default maximum database number. Restores stage keys in the highest unused databases."""

RESTORE_COMMANDS = frozenset({"swapdb", "flushdb"})

MAX_NAMES_SHOWN = 3

CAUSE_MESSAGE = (
    "When this server loads its append-only file, it checks each transaction against the "
    "permissions of the default user, regardless of who sent it. It skips any command that the "
    "default user is not allowed to run."
)

GRANT_ACCESS_ADVICE = (
    "if the default user is `off`, add `~* &* +@all` to the end of its line in the server's "
    "configuration or ACL file. Nobody can log in as that user while it is off. If clients do "
    "use the default user, give them their own user first"
)


def has_aof_acl_bug(info: Mapping[str, str]) -> bool:
    """Return whether this server applies ACLs to transactions when it loads its AOF."""
    release = servers.parse_product_version(*servers.get_reported_version(info))
    if release is None or servers.detect_other_product(info) or info.get("aof_enabled") != "1":
        return False
    return not release.is_too_old and release.version <= LAST_AFFECTED_VERSIONS[release.product]


def diagnose(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield diagnoses for restores undone by a restart, and for other skipped writes."""
    stranded_queues = _find_stranded_queues(activity)
    has_other_skips = bool(_get_skipped_names(activity) - RESTORE_COMMANDS)
    is_rewritten = activity.get_info_number("aof_rewrites") > 0
    for db, queues in stranded_queues.items():
        finding = _diagnose_undone_restore(activity, db, queues, commands)
        # The other writes must be recovered before this fix rewrites the file.
        if has_other_skips and not is_rewritten:
            finding = replace(finding, caused_by="aof.skipped")
        yield finding
    # After a rewrite, the file matches memory again. Stranded jobs were already checked above.
    is_explained = bool(stranded_queues) or is_rewritten
    if has_other_skips or (_has_skipped_writes(activity) and not is_explained):
        yield _diagnose_skipped_writes(activity, commands)
    elif activity.denied_to_default:
        yield _diagnose_restart_risk(activity, commands)


def _get_skipped_names(activity: ServerActivity) -> set[str]:
    """Return the commands and keys that were denied at startup, according to ACL LOG."""
    denials = activity.skipped_at_start
    return set() if isinstance(denials, Unavailable) else {denial.name for denial in denials}


def _has_skipped_writes(activity: ServerActivity) -> bool:
    if not isinstance(activity.skipped_at_start, Unavailable):
        return bool(activity.skipped_at_start)
    # Only errors sent to the AOF loader, a master or a replica count as unexpected.
    unexpected = activity.get_info_number("unexpected_error_replies")
    return 0 < unexpected <= replies.get_error_count(activity.after, "NOPERM")


def _find_stranded_queues(activity: ServerActivity) -> dict[int, list[QueueSamples]]:
    """Return the queues left behind in restore staging databases, keyed by database.

    A later restart resets the statistics that show a skipped transaction. So these queues are
    recognized by their location: the highest databases, which no client has selected.
    """
    selected_dbs = {client.db for client in activity.visible_clients}
    non_empty_dbs = {
        int(name[2:]) for name in activity.after if name[:2] == "db" and name[2:].isdecimal()
    }
    last_db = max(non_empty_dbs, default=0)
    if not _has_skipped_writes(activity):
        if isinstance(activity.clients, Unavailable):
            return {}
        last_db = max(last_db, DEFAULT_MAX_DATABASE)
    by_database: dict[int, list[QueueSamples]] = {}
    for queue in activity.visible_queues:
        db = queue.queue.db
        if (
            db
            and db not in selected_dbs
            and non_empty_dbs >= set(range(db, last_db + 1))
            and _is_unused_since_restore(queue)
        ):
            by_database.setdefault(db, []).append(queue)
    return by_database


def _is_unused_since_restore(queue: QueueSamples) -> bool:
    """Return whether a queue has jobs, and none was added since a restore raised its counter."""
    sample = queue.after
    is_raised = queue.is_examined and sample.counter - sample.highest >= ID_COUNTER_MARGIN
    return is_raised and any(sample.counts.values())


def _diagnose_undone_restore(
    activity: ServerActivity, db: int, queues: Sequence[QueueSamples], commands: Commands
) -> Diagnosis:
    jobs = sum(sum(queue.after.counts.values()) for queue in queues)
    names = format_list([queue.queue.base for queue in queues], MAX_NAMES_SHOWN)
    is_certain = "swapdb" in _get_skipped_names(activity)
    denial = "ACL LOG shows that SWAPDB was denied while the server loaded its append-only file"
    return Diagnosis.create(
        id="restore.undone",
        severity=Severity.CRITICAL if is_certain else Severity.SERIOUS,
        title="a restart has undone a restore"
        if is_certain
        else "a restart may have undone a restore",
        summary=f"database {db} has {pluralize(jobs, 'restored job')} from {names}, but no "
        "client uses that database",
        evidence=[denial] if is_certain else [],
        impact="Sturdis 0.1 used a transaction to swap restored keys into place. "
        f"{CAUSE_MESSAGE} The restored "
        "keys then stay in a spare database, and the keys that they replaced come back.",
        steps=keep_together(
            make_step(
                "first rewrite the append-only file, so that the next start loads the current data",
                commands.redis("bgrewriteaof"),
                effect=Effect.REWRITES_AOF,
            ),
            _suggest_merging(db, _find_live_database(activity, queues), commands),
            (
                "jobs that finished between the restore and the restart will run again, and "
                "paused queues will stay paused"
            ),
            (
                f"Sturdis reports this problem until you empty database {db}. Check that "
                "database for other keys before you do"
            ),
        ),
    )


def _find_live_database(
    activity: ServerActivity, stranded_queues: Sequence[QueueSamples]
) -> int | None:
    """Return the database where these queues are in use, or None for the connected one."""
    staging_db = stranded_queues[0].queue.db
    bases = {queue.queue.base for queue in stranded_queues}
    worker_dbs = [
        client.db for queue in stranded_queues for client in activity.get_named_clients(queue.queue)
    ]
    others = activity.visible_queues
    key_dbs = [
        queue.queue.db
        for queue in others
        if queue.queue.base in bases
        and queue.queue.db != staging_db
        and not _is_unused_since_restore(queue)
    ]
    return next(iter((*worker_dbs, *key_dbs)), None)


def _suggest_merging(staging_db: int, live_db: int | None, commands: Commands) -> Steps:
    """Return the steps that merge a staging database's jobs into the live database."""
    file = f"database-{staging_db}.jobs"
    if commands.address is None:  # Only a URL can select a database to restore into.
        number = str(live_db or 0)
        restore_command = commands.sturdis(
            "queues restore", file, "--source-db", number, "--new-ids", "--no-pause"
        )
        return keep_together(
            make_step(
                "stop your producers and workers, then export the current jobs",
                commands.sturdis("queues export", "-o", file),
            ),
            make_step(
                "swap the restored keys into place",
                commands.redis("swapdb", number, str(staging_db)),
            ),
            make_step("if the export contains any jobs, add them back", restore_command),
        )
    db = address.parse(commands.address).db if live_db is None else live_db
    export = format_db_command(commands, staging_db, "queues export", "-o", file)
    restore_command = format_db_command(
        commands,
        db,
        "queues restore",
        file,
        "--source-db",
        str(staging_db),
        "--new-ids",
        "--no-pause",
    )
    return keep_together(
        make_step(f"export the restored jobs from database {staging_db}", export),
        make_step(f"add them to the jobs in database {db}", restore_command),
    )


def _diagnose_skipped_writes(activity: ServerActivity, commands: Commands) -> Diagnosis:
    if names := sorted(_get_skipped_names(activity)):
        what = "the server skipped writes in its append-only file at startup"
        evidence = (
            "ACL LOG shows that the default user was denied access to "
            f"{format_list(names, MAX_NAMES_SHOWN)} "
            "while the file was loading"
        )
    else:
        what = "the server may have skipped writes in its append-only file at startup"
        count = activity.get_info_number("unexpected_error_replies")
        evidence = (
            f"unexpected_error_replies is {count}, and the server counted at least as many NOPERM "
            "errors. ACL LOG could not be read"
        )
    file = "since-the-start.jobs"
    is_rewritten = activity.get_info_number("aof_rewrites") > 0
    if is_rewritten:
        effect = (
            "The file has been rewritten since then, so those writes can only be recovered from "
            "a backup."
        )
        advice = keep_together(
            f"fix the default user's permissions. {capitalize(GRANT_ACCESS_ADVICE)}",
            make_step(
                "then reset the ACL log to clear this finding",
                commands.redis("acl", "log", "reset"),
            ),
        )
    else:
        effect = "The skipped writes are still in the file, but only until its next rewrite."
        stop = commands.redis("config", "set", "auto-aof-rewrite-percentage", "0")
        advice = keep_together(
            make_step("turn off automatic rewrites immediately", stop),
            "stop your producers and workers, and copy the data directory",
            make_step(
                "export the jobs that the server has now",
                commands.sturdis("queues export", "-o", file),
            ),
            GRANT_ACCESS_ADVICE,
            make_step(
                "restart the server, then add the exported jobs back",
                commands.sturdis("queues restore", file, "--new-ids", "--no-pause"),
            ),
            make_step(
                "if job IDs were reused after the server skipped the writes, repair the queues",
                commands.sturdis("queues repair"),
            ),
            (
                "the newer job keeps a reused ID. The older job then exists only in your copy "
                "of the data directory"
            ),
        )
    why = (
        f"{CAUSE_MESSAGE} Nearly all BullMQ writes are stored in the file as transactions. {effect}"
    )
    return Diagnosis.create(
        id="aof.skipped",
        severity=Severity.CRITICAL,
        title=what,
        variant="" if is_rewritten else "recoverable",
        summary=evidence,
        impact=why,
        steps=advice,
    )


def _diagnose_restart_risk(activity: ServerActivity, commands: Commands) -> Diagnosis:
    return Diagnosis.create(
        id="aof.skipped",
        severity=Severity.CRITICAL,
        title="do not restart: the server would skip writes in its append-only file",
        summary="the default user is not allowed to run "
        f"{format_list(activity.denied_to_default, MAX_NAMES_SHOWN)} on the queues' "
        "keys",
        impact=f"{CAUSE_MESSAGE} Nearly all writes by BullMQ and `{suggest('queues')}` are "
        "stored in the file as "
        "transactions, so a restart would lose their changes since the last rewrite.",
        steps=keep_together(
            make_step(
                "rewrite the append-only file to save the current data",
                commands.redis("bgrewriteaof"),
            ),
            GRANT_ACCESS_ADVICE,
            "apply the same rules to the running server with ACL SETUSER",
        ),
    )
