"""Transactions of the append-only file that a server has skipped at its start, or will skip.

It checks them against the user `default`: docs/decisions/persistence.md#transactions-at-a-restart.
"""

from collections.abc import Iterator, Mapping, Sequence

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.judge.advice import in_database
from sturdis.model import address, replies, servers
from sturdis.model.bullmq.queues import SPARE_IDS
from sturdis.model.commands import Commands
from sturdis.model.facts import Unseen
from sturdis.model.report import Severity
from sturdis.text.invocation import sturdis
from sturdis.text.units import joined

LAST_THAT_CHECKS = {"redis": (8, 4, 0), "valkey": (9, 1, 0)}
"""The newest releases from before the fixes of redis#14541 and valkey#3983. Redis 8.8 and Valkey
9.1.2 do not check the transactions of their file, and Redis 6.2 did not yet."""

LAST_DATABASE = 15
"""The highest database number by default. A restore stages its keys in the highest free ones."""

OF_A_RESTORE = frozenset({"swapdb", "flushdb"})

SHOWN = 3

CAUSE = (
    "When this server loads its append-only file, it checks each transaction against the user "
    "default, whoever sent it, and skips what that user may not run."
)

ALLOW = (
    "in the server's configuration or ACL file, end the line of the user default with "
    "`~* &* +@all`, if that user is `off`; nobody can log in with it then. If clients do use it, "
    "give them a user of their own first"
)


def is_checking(info: Mapping[str, str]) -> bool:
    """Return whether this server applies ACLs to transactions when it loads its AOF."""
    release = servers.release_of(*servers.told(info))
    if release is None or servers.other_product(info) or info.get("aof_enabled") != "1":
        return False
    return not release.too_old and release.version <= LAST_THAT_CHECKS[release.product]


def diagnose(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield restores that a restart has undone, and other writes that are skipped."""
    stranded = _stranded(activity)
    for db, queues in stranded.items():
        yield _undone(activity, db, queues, commands)
    # After a rewrite the file agrees with the memory again, and the jobs have been looked for.
    is_explained = bool(stranded) or activity.number("aof_rewrites") > 0
    if _skipped(activity) - OF_A_RESTORE or (_has_skipped(activity) and not is_explained):
        yield _was_skipped(activity, commands)
    elif activity.denied_to_default:
        yield _will_be_skipped(activity, commands)


def _skipped(activity: ServerActivity) -> set[str]:
    """Return the commands and keys that ACL LOG names as refused at the start."""
    denials = activity.skipped_at_start
    return set() if isinstance(denials, Unseen) else {denial.name for denial in denials}


def _has_skipped(activity: ServerActivity) -> bool:
    if not isinstance(activity.skipped_at_start, Unseen):
        return bool(activity.skipped_at_start)
    # Only errors to the file's loader, a master or a replica count as unexpected.
    unexpected = activity.number("unexpected_error_replies")
    return 0 < unexpected <= replies.errors(activity.after, "NOPERM")


def _stranded(activity: ServerActivity) -> dict[int, list[QueueSamples]]:
    """Return, by database, the restored queues that were left in a restore's staging database.

    A later restart resets the statistics that show a skipped transaction. So these queues are
    recognized by their location: the highest databases, which no client has selected.
    """
    used = {client.db for client in activity.seen_clients}
    filled = {int(name[2:]) for name in activity.after if name[:2] == "db" and name[2:].isdecimal()}
    last = max(filled, default=0)
    if not _has_skipped(activity):
        if isinstance(activity.clients, Unseen):
            return {}
        last = max(last, LAST_DATABASE)
    by_database: dict[int, list[QueueSamples]] = {}
    for queue in activity.seen_queues:
        db = queue.queue.db
        if db and db not in used and filled >= set(range(db, last + 1)) and _is_as_restored(queue):
            by_database.setdefault(db, []).append(queue)
    return by_database


def _is_as_restored(queue: QueueSamples) -> bool:
    """Return whether a queue has jobs, and none was added since a restore raised its counter."""
    sample = queue.after
    is_raised = queue.is_examined and sample.counter - sample.highest >= SPARE_IDS
    return is_raised and any(sample.counts.values())


def _undone(
    activity: ServerActivity, db: int, queues: Sequence[QueueSamples], commands: Commands
) -> Diagnosis:
    jobs = sum(sum(queue.after.counts.values()) for queue in queues)
    names = joined((queue.queue.base for queue in queues), SHOWN)
    evidence = f"database {db} has {jobs} restored jobs of {names}, and no client"
    is_certain = "swapdb" in _skipped(activity)
    if is_certain:
        evidence += "; ACL LOG shows that SWAPDB was refused while the server loaded its file"
    return Diagnosis(
        "restore.undone",
        Severity.CRITICAL if is_certain else Severity.SERIOUS,
        "a restart has undone a restore" if is_certain else "a restart may have undone a restore",
        evidence,
        f"Sturdis 0.1 put restored keys in place with a transaction. {CAUSE} The restored keys "
        "then stay in a spare database, and the replaced ones are back.",
        f"{commands.redis('bgrewriteaof')}    first, so that the next start loads what is there "
        f"now\n{_bring_back(db, _home(activity, queues), commands)}\n"
        "Jobs that were finished between the restore and the restart run again, and paused queues "
        f"stay paused. This is reported until you empty database {db}; check its other keys first",
    )


def _home(activity: ServerActivity, stranded: Sequence[QueueSamples]) -> int | None:
    """Return the database in which these queues are in use; None for the target's own."""
    spare, bases = stranded[0].queue.db, {queue.queue.base for queue in stranded}
    of_workers = [client.db for queue in stranded for client in activity.named_for(queue.queue)]
    others = activity.seen_queues
    of_keys = [
        queue.queue.db
        for queue in others
        if queue.queue.base in bases and queue.queue.db != spare and not _is_as_restored(queue)
    ]
    return next(iter((*of_workers, *of_keys)), None)


def _bring_back(spare: int, home: int | None, commands: Commands) -> str:
    """Return the commands that merge a staging database's jobs into the live database."""
    file = f"database-{spare}.jobs"
    if commands.address is None:  # such a target cannot name a database to restore into
        number = str(home or 0)
        back = commands.sturdis("queues restore", file, "--source-db", number, "--new-ids")
        return (
            f"stop producers and workers, then {commands.sturdis('queues export', '-o', file)}\n"
            f"{commands.redis('swapdb', number, str(spare))}    puts the restored keys in place\n"
            f"{back}    adds the jobs that were in use, if there were any"
        )
    db = address.parse(commands.address).db if home is None else home
    export = in_database(commands, spare, "queues export", "-o", file)
    back = in_database(commands, db, "queues restore", file, "--source-db", str(spare), "--new-ids")
    return f"{export}\n{back}    adds the restored jobs to those in database {db}"


def _was_skipped(activity: ServerActivity, commands: Commands) -> Diagnosis:
    if names := sorted(_skipped(activity)):
        what = "the server skipped writes of its append-only file when it started"
        evidence = f"ACL LOG: refused to the user default while loading: {joined(names, SHOWN)}"
    else:
        what = "the server may have skipped writes of its append-only file when it started"
        count = activity.number("unexpected_error_replies")
        evidence = (
            f"unexpected_error_replies {count}, and as many NOPERM errors; ACL LOG is refused"
        )
    file = "since-the-start.jobs"
    if activity.number("aof_rewrites"):
        effect = "The file was rewritten since, so only a backup still has those writes."
        do = f"{ALLOW}\n{commands.redis('acl', 'log', 'reset')}    then ends this finding"
    else:
        effect = "The file still has those writes, until its next rewrite."
        stop = commands.redis("config", "set", "auto-aof-rewrite-percentage", "0")
        do = (
            f"{stop}    at once; then stop producers and workers, and copy the data folder\n"
            f"{commands.sturdis('queues export', '-o', file)}    saves the jobs that it has now\n"
            f"{ALLOW}; then restart the server\n"
            f"{commands.sturdis('queues restore', file, '--new-ids')}\n"
            f"{commands.sturdis('queues repair')}    if ids were given out again since the start. "
            "The newer job then has the id, and the older one is only in the copy of the folder"
        )
    why = f"{CAUSE} Nearly all writes of BullMQ are transactions there. {effect}"
    return Diagnosis("aof.skipped", Severity.CRITICAL, what, evidence, why, do)


def _will_be_skipped(activity: ServerActivity, commands: Commands) -> Diagnosis:
    return Diagnosis(
        "aof.skipped",
        Severity.CRITICAL,
        "do not restart: the server would skip writes of its append-only file",
        f"the user default may not run {joined(activity.denied_to_default, SHOWN)} on the queues",
        f"{CAUSE} Nearly all writes of BullMQ and of `{sturdis()} queues` are transactions there, "
        "so a restart loses what they did since the last rewrite.",
        f"{commands.redis('bgrewriteaof')}    saves what there is now\n{ALLOW}. Use ACL SETUSER to "
        "give the running server the same rules",
    )
