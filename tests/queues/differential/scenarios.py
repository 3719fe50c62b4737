"""What a program does with Sturdis, and what that is compared with."""

import io
from contextlib import redirect_stderr, redirect_stdout
from functools import partial

from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.local.clock import now_ms
from sturdis.cli import main
from sturdis.errors import SturdisError
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import change_rules, clean, restore
from sturdis.queues.find import JobSearch
from sturdis.queues.repair.plan import RepairChoices
from sturdis.queues.undo_file import UndoFile
from tests.queues.differential import damage, intended
from tests.queues.differential.copies import (
    AFTERWARDS,
    MEANWHILE,
    OURS,
    REFERENCE,
    MismatchError,
    require,
)
from tests.queues.differential.keys import PREFIX
from tests.support import queue_repairs

QUEUES = {name: Queue("bull", name) for name in "ab"}
FINISHED = ("completed", "failed")
INTERFERING = ("run", "run", "reuseId", "failAgain", "updateData", "changeDelay")
INDEPENDENT = ("addPlain", "addPlain", "pause", "resume", "resume")
"""Actions whose effect is the same whether or not other jobs are missing."""


def is_next_job(keys, job):
    """Return whether a scheduler depends on a job that has yet to start."""
    due = job.rpartition(":")[2]
    return (
        "repeat" in keys.read_json(job, "opts")
        and keys.find_state(job)[0] not in FINISHED
        and due.isdigit()
        and int(due) in keys.get(f"{job[0]}:repeat", {}).values()
        and ("rjk" in keys[job] or "processedOn" not in keys[job])
    )


def is_needed(keys, action, job):
    if job not in keys or not keys.find_state(job):
        return False
    if action == "retry" and keys.find_state(job)[0] == "failed":
        error = keys[job].get("failedReason", "")
        child = error.removeprefix("child ").removesuffix(" failed")
        has_result = f"{job}:processed" in keys and child in keys[f"{job}:processed"]
        return f"{job}:unsuccessful" in keys or (
            error.startswith("child ") and (f"{job}:dependencies" in keys or not has_result)
        )
    return (action == "remove" and keys.is_awaited(job)) or (
        action != "retry" and is_next_job(keys, job)
    )


def choose_search(copies, states):
    """Return a queue, a search in it, and the IDs that match."""
    keys = copies.read()
    places = [(queue, state) for queue in QUEUES for state in states]
    copies.random.shuffle(places)
    queue, state = next((place for place in places if keys.list_ids(*place)), places[0])
    ids = keys.list_ids(queue, state)
    kind = copies.random.choice(("all", "all", "ids", "data"))
    if kind == "ids":
        return queue, JobSearch([state], ids=[job.encode() for job in ids[::2]]), ids[::2]
    if kind == "data":
        ids = [
            job for job in ids if keys.read_json(f"{queue}:{job}", "data").get("plan") == "trial"
        ]
    return queue, JobSearch([state], contains=["trial"] if kind == "data" else ()), ids


def change_ours(copies, action, states, *, resets=False, interferes=False):
    """Change jobs, check which are skipped, and return the queue, state and changed IDs."""
    queue, search, ids = choose_search(copies, states)
    planned = copies.read()
    plan = change_rules.plan_change(
        copies.ours, QUEUES[queue], action, search, resets_attempts=resets
    )
    if interferes:
        copies.play(MEANWHILE[:6], INTERFERING)
    current = copies.original = copies.read()
    skipped = {**plan.stayed, **plan.skipped}
    file = copies.file if action == "remove" else None
    change_rules.require_known_version(copies.ours, plan)
    with UndoFile(file, db=OURS, reason=action) as export:
        count = max(change_rules.apply_plan(copies.ours, plan, export, skipped), default=0)
    copies.log.append(f"{action} {queue} {search.states[0]} {ids}, skipped {skipped}")
    for job_id in ids:
        job = f"{queue}:{job_id}"
        old, new = planned.get(job, {}), current.get(job, {})
        has_moved = planned.find_state(job) != current.find_state(job)
        if reason := skipped.get(job_id.encode()):
            is_justified = (
                has_moved
                or old != new
                or "timestamp" not in new
                or any(is_needed(keys, action, job) for keys in (planned, current))
            )
            require(is_justified, f"{job} was skipped without cause: {reason}")
            copies.counts["jobs skipped"] += 1
        else:
            is_same = old.get("timestamp") == new.get("timestamp") and all(
                text in new["data"] for text in search.contains
            )
            require(
                is_same and not has_moved, f"{job} has changed since the plan, but was not skipped"
            )
    changed = [job for job in ids if job.encode() not in skipped]
    require(count == len(changed), f"{count} jobs were reported as changed, expected {changed}")
    copies.counts[f"jobs in {action}"] += count
    return queue, search.states[0], changed


def compare_change(copies, action, states, *, resets=False):
    if copies.is_bull and action == "retry":
        states = ["failed"]  # Bull has no call for completed jobs
    queue, state, ids = change_ours(
        copies, action, states, resets=resets, interferes=copies.random.random() < 0.5
    )
    args = (
        (state, {"resetAttemptsMade": resets, "resetAttemptsStarted": resets})
        if action == "retry"
        else ()
    )
    if action == "remove":
        args = (intended.REMOVE_OPTIONS,)
        for job in ids if state in FINISHED else ():
            intended.allow_removal_of_finished_job(copies.reference, f"{queue}:{job}")
    errors = copies.call("onJobs", REFERENCE, queue, ids, action, *args)
    for job, error in errors.items():
        require(
            intended.is_error_after_retry(copies.version, error),
            f"the library refuses {job}: {error}",
        )
    copies.compare_keys("reset" if resets else action)


def clean_ours(copies, file, *, interferes=False):
    retention = clean.Retention(1, copies.random.choice((1, None)))
    plan = clean.plan_cleanup(copies.ours, [*QUEUES.values()], retention)
    if interferes:
        copies.play(MEANWHILE[:6], INTERFERING)
    places = [
        (queue, state)
        for queue in QUEUES
        for state, _age in retention.iter_max_ages()
        if copies.original.list_ids(queue, state)
    ]
    copies.original = copies.read()
    with UndoFile(file, db=OURS, reason="clean") as export:
        copies.counts["jobs in clean"] += clean.clean(
            copies.ours, plan, export, on_progress=lambda _totals: None
        ).jobs
    return places


def compare_clean(copies):
    file = copies.random.choice((copies.file, None))
    places = clean_ours(copies, file, interferes=copies.random.random() < 0.5)
    ours = copies.read()
    copies.play([MEANWHILE[-1]], ["maybeWait"])  # the library's clock passes the last job's end
    for queue, state in places:
        key = f"{queue}:{state}"
        kept = ours.get(key, {})
        # The library cannot skip jobs, so they are hidden from it.
        for job in kept:
            require(
                is_needed(copies.original, "remove", f"{queue}:{job}"),
                f"{queue}:{job} was not cleaned",
            )
            copies.reference.call("ZREM", PREFIX + key, job)
        copies.call(
            "onQueue", REFERENCE, queue, "clean", 0, *([state] if copies.is_bull else [0, state])
        )
        for job in kept:
            copies.reference.call("ZADD", PREFIX + key, int(copies.original[key][job]), job)
    copies.compare_keys("clean")


def compare_pause(copies):
    """Pause and resume in turns with the application."""
    queue = copies.random.choice("ab")
    for turn in range(3):
        command = "resume" if copies.call("onQueue", REFERENCE, queue, "isPaused") else "pause"
        copies.call("onQueue", REFERENCE, queue, command)
        if turn and copies.random.random() < 0.4:
            copies.call("onQueue", OURS, queue, command)
        else:
            why = ["test"] if command == "pause" else []
            require(
                getattr(change_rules, command)(copies.ours, QUEUES[queue], *why),
                f"{command} did nothing",
            )
            copies.counts[command] += 1
        copies.compare_keys("pause")
        copies.play(MEANWHILE[3 * turn : 3 * turn + 3])


def restore_file(copies):
    if copies.file.exists():
        result = restore.restore(
            copies.ours, copies.file, read_summary(copies.file), lambda _count: None
        )
        copies.counts["jobs restored"] += result.back
        copies.counts["fixes undone"] += result.undone


def remove_ours(copies):
    change_ours(copies, "remove", change_rules.REMOVABLE_STATES)


def compare_undo(copies, delete):
    delete(copies)
    if copies.random.random() < 0.5:
        copies.play(MEANWHILE[:4], INDEPENDENT)
    restore_file(copies)
    copies.compare_keys("undo")


def compare_restore(copies):
    with redirect_stdout(io.TextIOWrapper(io.BytesIO())) as output, redirect_stderr(output):
        status = main.run(["queues", "export", copies.url, *QUEUES, "--output", str(copies.file)])
    require(status == 0, output.buffer.getvalue())
    if copies.random.random() < 0.3:
        copies.play(MEANWHILE[:4], ["resume"])
        damage.delete_jobs(copies)
    else:
        copies.random.choice(damage.LOSSES)(copies)
    restore_file(copies)
    copies.compare_keys("restore")


def repair_ours(copies, choices, file):
    fixed = queue_repairs.fix(copies.ours, file, choices, names=[*QUEUES.values()])
    copies.log.append(f"repair { ({str(kind): count for kind, count in fixed.items()}) }")
    copies.counts["fixes"] += sum(fixed.values())


def compare_repair(copies):
    choices = RepairChoices("requeue", failed_jobs="relist")
    repair_ours(copies, choices, None)  # the libraries leak keys too
    copies.copy_to_reference()
    damage.orphan_jobs(copies)
    repair_ours(copies, choices, copies.file)
    copies.compare_keys("repair")


def damage_and_repair(copies):
    damage.orphan_jobs(copies)
    if copies.random.random() < 0.5:
        damage.delete_jobs(copies)
    copies.copy_to_reference()
    choose = copies.random.choice
    choices = RepairChoices(
        lost_jobs=choose(("requeue", "requeue", "drop")),
        stuck_parents=choose(("release", "release", "fail")),
        dead_schedulers=choose(("restart", "remove")),
        failed_jobs=choose(("relist", "drop")),
    )
    copies.log.append(str(choices))
    repair_ours(copies, choices, copies.file)


def compare_repair_undo(copies):
    damage_and_repair(copies)
    restore_file(copies)
    copies.compare_keys("undo repair")


def check_late_undo(copies, change):
    """Check that an undo keeps what the application has done since. No copy can show that."""
    change(copies)
    changed = copies.read()
    copies.call("advanceClock", now_ms())
    copies.play(MEANWHILE, ["run", "work", "work", "retry", "failAgain"], [OURS])
    before = copies.read()
    restore_file(copies)
    after = copies.read()
    for job in before.list_jobs():
        if any(
            before[job].get(field) != changed.get(job, {}).get(field)
            for field in ("timestamp", "processedOn", "stacktrace")
        ):
            old, new = ((keys.find_state(job), keys.get(job)) for keys in (before, after))
            require(old == new, f"the undo changed {job}, which is new or has run:\n{old}\n{new}")
        results = f"{job}:processed"
        delivered = before.get(results, {}).items() - changed.get(results, {}).items()
        require(delivered <= after.get(results, {}).items(), f"the undo deleted a result of {job}")
    for key in (f"{queue}:{part}" for queue in QUEUES for part in ("id", "meta", "meta-paused")):
        require(
            before.get(key) == after.get(key),
            f"the undo changed {key} from {before.get(key)} to {after.get(key)}",
        )


SCENARIOS = {
    "retry": partial(compare_change, action="retry", states=("failed", *FINISHED)),
    "reset": partial(compare_change, action="retry", states=("failed", *FINISHED), resets=True),
    "promote": partial(compare_change, action="promote", states=["delayed"]),
    "remove": partial(compare_change, action="remove", states=change_rules.REMOVABLE_STATES),
    "clean": compare_clean,
    "pause": compare_pause,
    "undo-remove": partial(compare_undo, delete=remove_ours),
    "undo-clean": partial(compare_undo, delete=lambda copies: clean_ours(copies, copies.file)),
    "restore": compare_restore,
    "repair": compare_repair,
    "undo-repair": compare_repair_undo,
    "late-undo-remove": partial(check_late_undo, change=remove_ours),
    "late-undo-repair": partial(check_late_undo, change=damage_and_repair),
}


def get_scenario(seed):
    return [*SCENARIOS][seed % len(SCENARIOS)]


def find_mismatch(copies, seed, omitted=()):
    """Run a program, and return how Sturdis differs from the reference, if it does."""
    scenario = get_scenario(seed)
    copies.start(seed, omitted)
    try:
        SCENARIOS[scenario](copies)
        if not scenario.startswith("late"):
            copies.compare_runs()
    except (MismatchError, SturdisError) as error:
        return "\n".join([f"seed {seed}, {scenario}: {error}", *copies.log]).replace("\n", "\n  ")
    return None


def shrink(copies, seed):
    """Return a mismatch with the application's calls, leaving out unnecessary steps."""
    omitted = set()
    for step in reversed(range(AFTERWARDS.stop)):
        if find_mismatch(copies, seed, omitted | {step}):
            omitted.add(step)
    return "\n  ".join([str(find_mismatch(copies, seed, omitted)), *copies.call("calls")])
