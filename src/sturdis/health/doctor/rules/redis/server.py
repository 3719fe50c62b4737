"""Diagnose a reachable server, regardless of where it is hosted."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct, structs
from msgspec.structs import replace

from sturdis.access.kubernetes.pod_problems import container_statuses
from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import (
    NO_POD,
    NOT_SAMPLED,
    DeploymentFacts,
    Filesystem,
    ServerActivity,
)
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import advise_restoring_first, mark_resolved
from sturdis.health.doctor.rules.clients import client_errors, client_roles, other_clients
from sturdis.health.doctor.rules.queues import abandoned, jobs, rates
from sturdis.health.doctor.rules.queues.coverage import report_skipped_queues
from sturdis.health.doctor.rules.redis import (
    data,
    disk_writes,
    load,
    memory,
    slow_server,
    transactions,
)
from sturdis.health.doctor.rules.redis.data import DataFiles
from sturdis.health.verify import checks
from sturdis.health.verify.checks import managed, server_errors
from sturdis.health.verify.checks.advice import DO_NOT_RESTART, guard_steps, introduce_steps
from sturdis.health.verify.checks.check import NO_QUEUE_MESSAGE, Check, is_cache
from sturdis.health.verify.checks.memory import suggest_higher_limit, suggest_noeviction
from sturdis.health.verify.checks.settings import explain_hidden_settings
from sturdis.model import replies
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.facts import (
    NotVisible,
    ServerFacts,
    Unavailable,
    failed_search_coverage,
)
from sturdis.model.precautions import (
    RESTORE_FIRST_PRECAUTION,
    protect_steps,
)
from sturdis.model.report import Finding, Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.model.steps import Effect, collect_steps, keep_together, make_step
from sturdis.text.units import human_bytes, pluralize

# Free space thresholds, as a percentage of the volume. The RedisVolumeFilling alert also fires at
# 20%. At 5%, most deployments have no space for a rewrite.
FREE_WARN_PERCENT = 20
FREE_FAIL_PERCENT = 5

CRITICAL = Severity.CRITICAL
SERIOUS = Severity.SERIOUS


def diagnose_in_cluster(deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    """Diagnose password and volume problems in a Kubernetes deployment."""
    yield from _diagnose_changed_password(deployment)
    yield from _diagnose_volume_usage(deployment)


def diagnose_facts(spec: Spec, facts: ServerFacts) -> Iterator[Diagnosis]:
    """Yield the problems that can be detected from a single sample of a server."""
    if isinstance(facts.ping, Unavailable) and client_errors.TOO_MANY_CLIENTS in facts.ping.reason:
        yield client_errors.diagnose_max_clients(facts.ping.reason, facts.commands)
    yield from client_errors.diagnose_pause(facts)
    if not is_cache(facts):
        yield from _diagnose_evictions(spec, facts)
    for check, finding in _run_verify_checks(spec, facts):
        if check.id == "memory.policy" and is_cache(facts):
            continue
        yield from diagnose_check(check, finding)


def diagnose_check(check: Check, finding: Finding) -> Iterator[Diagnosis]:
    """Convert the result of a `verify` check into diagnoses."""
    severity = {Verdict.FAIL: check.fail, Verdict.WARN: check.warn}.get(finding.verdict)
    if severity is not None and not server_errors.is_secondary(finding):
        for part in finding.parts or (finding,):
            diagnosis = _convert_finding(part, severity)
            yield replace(diagnosis, queue=part.queue, prefix=part.prefix, db=part.db)


def _convert_finding(finding: Finding, severity: Severity) -> Diagnosis:
    return Diagnosis.create(
        id=finding.check, severity=severity, title=finding.title, variant=finding.variant
    ).with_explanation(finding.explanation)


def iter_unknown_checks(spec: Spec, facts: ServerFacts) -> Iterator[Unavailable]:
    """Yield the reason for each server check that could not be completed."""
    for _check, finding in _run_verify_checks(spec, facts):
        if finding.verdict is Verdict.UNKNOWN:
            yield Unavailable(finding.explanation.seen, (finding.check,))


def iter_unavailable_pod_facts(deployment: DeploymentFacts) -> Iterator[Unavailable]:
    """Yield the reasons why pod or volume facts are unavailable."""
    if isinstance(deployment.server, Unavailable):
        yield from () if deployment.server == NO_POD else (deployment.server,)
    container = deployment.inside
    for fact in (
        (container,) if isinstance(container, Unavailable) else (container.disk, container.stale)
    ):
        if isinstance(fact, Unavailable) and fact != NO_POD:
            yield fact


def _run_verify_checks(spec: Spec, facts: ServerFacts) -> Iterator[tuple[Check, Finding]]:
    """Yield the results of the `verify` checks that `doctor` reports on failure."""
    by_check = {finding.check: finding for finding in checks.check(spec, facts).findings}
    for check in checks.CHECKS:
        if check.fail is not None and check.id in by_check:
            yield check, by_check[check.id]


def _diagnose_changed_password(deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    stale_keys = (
        Unavailable("") if isinstance(deployment.inside, Unavailable) else deployment.inside.stale
    )
    pod = deployment.state.pod
    if isinstance(stale_keys, Unavailable) or not stale_keys or pod is None:
        return
    states = {status["name"]: status.get("state") or {} for status in container_statuses(pod)}
    started_at = (states.get("redis", {}).get("running") or {}).get("startedAt", "an unknown time")
    yield Diagnosis.create(
        id="password.changed",
        severity=SERIOUS,
        title="passwords were changed while the server was running",
        summary="the server does not accept the Secret's current value of "
        f"{', '.join(sorted(stale_keys))}",
        evidence=(f"the server started at {started_at}",),
        impact="The server keeps using the passwords it started with. Clients, the exporter and "
        "Sturdis get WRONGPASS errors if they read the new passwords from the Secret.",
        steps=make_step(
            "add the new passwords without a restart. The old passwords stay valid until the "
            "server next restarts",
            deployment.commands.sturdis("apply"),
        ),
    )


def diagnose_quota(reply: str) -> Diagnosis:
    """Return the diagnosis for a server that is rejecting commands due to its quota."""
    return _convert_finding(managed.report_exhausted_quota(reply), CRITICAL)


def _diagnose_volume_usage(deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    disk = (
        deployment.inside if isinstance(deployment.inside, Unavailable) else deployment.inside.disk
    )
    if not isinstance(disk, Filesystem) or not disk.total:
        return
    free_percent = 100 * disk.free / disk.total
    if free_percent >= FREE_WARN_PERCENT:
        return
    grow = make_step(
        "increase storage.size in sturdis.yaml, then expand the volume",
        deployment.commands.sturdis("grow"),
    )
    if _can_rewrite_free_space(deployment, disk.free):
        rewrite = deployment.commands.redis("bgrewriteaof")
        steps = collect_steps(
            make_step(
                "rewrite the append-only file to make it smaller",
                rewrite,
                effect=Effect.REWRITES_AOF,
            ),
            introduce_steps("or", grow),
        )
    else:
        steps = keep_together(
            grow,
            "do not rewrite the append-only file until then, because that would fill the volume",
        )
    yield Diagnosis.create(
        id="volume.filling",
        severity=CRITICAL if free_percent < FREE_FAIL_PERCENT else SERIOUS,
        title="the volume is almost full"
        if free_percent < FREE_FAIL_PERCENT
        else "the volume is filling up",
        summary=f"{human_bytes(disk.free)} of {human_bytes(disk.total)} free ({free_percent:.0f}%)",
        impact="A full volume stops all writes. Rewriting the append-only file also needs enough "
        "free space for a second copy of the data.",
        steps=steps,
    )


def _can_rewrite_free_space(deployment: DeploymentFacts, free: int) -> bool:
    """Return whether a rewrite would shrink the AOF, and twice the dataset fits on the volume."""
    server = deployment.server
    if isinstance(server, Unavailable) or isinstance(server.info, Unavailable):
        return False
    data = replies.get_int_field(server.info, "used_memory_dataset")
    return 0 < 2 * data < min(free, replies.get_int_field(server.info, "aof_current_size"))


def _diagnose_evictions(spec: Spec, facts: ServerFacts) -> Iterator[Diagnosis]:
    info = facts.info_or_empty
    count = info.get("evicted_keys", "0")
    if count == "0":
        return
    policy = info.get("maxmemory_policy", "unknown")
    is_over = policy == "noeviction"
    urgent = "stop the eviction now, because every write can delete more jobs"
    recover = make_step(
        "compare your producers' records with the queues to find missing jobs, and have your "
        "application add its schedulers again"
    )
    yield Diagnosis.create(
        id="keys.evicted",
        severity=SERIOUS if is_over else CRITICAL,
        title="keys were evicted under an earlier policy" if is_over else "keys were evicted",
        summary=f"evicted_keys is {count} since the server started",
        evidence=(f"the current maxmemory-policy is {policy}",),
        impact="At the memory limit, any policy except noeviction silently deletes keys. These can "
        "include BullMQ's jobs, locks and counters.",
        steps=(
            () if is_over else keep_together(urgent, suggest_noeviction(spec, facts)),
            recover.with_precautions(RESTORE_FIRST_PRECAUTION),
            "the evicted_keys counter is reset when the server restarts",
        ),
        is_over=is_over,
    )


JOB_LOSS_IDS = get_ids_with_trait(FindingTrait.LOST_JOBS)


class InspectedServer(Struct, frozen=True):
    """Inspection results for a server, including its data files if they are local."""

    target: str
    server: ServerFacts
    activity: ServerActivity | Unavailable
    files: DataFiles | NotVisible | Unavailable
    log: str = ""
    """The tail of the server log, if available locally."""


def diagnose_running(
    spec: Spec, facts: ServerFacts, activity: ServerActivity | Unavailable
) -> Iterator[Diagnosis]:
    """Yield a running server's problems, with advice adapted to its hosting provider."""
    diagnoses = [*_diagnose_running(spec, facts, activity)]
    has_lost_jobs = any(diagnosis.id in JOB_LOSS_IDS for diagnosis in diagnoses)
    for diagnosis in diagnoses:
        steps = managed.drop_unsupported_steps(diagnosis.steps, facts)
        adapted = diagnosis.revise(steps=protect_steps(steps, facts.commands))
        yield advise_restoring_first(adapted) if has_lost_jobs else adapted


def _diagnose_running(
    spec: Spec, facts: ServerFacts, activity: ServerActivity | Unavailable
) -> Iterator[Diagnosis]:
    server_findings = [
        _refine_diagnosis(finding, spec, facts, activity) for finding in diagnose_facts(spec, facts)
    ]
    if isinstance(activity, Unavailable):
        yield from (*server_findings, *slow_server.diagnose(activity, facts.commands))
    else:
        if is_cache(facts) and activity.queues_with_workers:  # Whole queues may have been evicted.
            server_findings += _diagnose_evictions(spec, facts)
        if jobs.is_only_paused(activity):
            server_findings = [
                finding for finding in server_findings if finding.id != "bullmq.formats"
            ]
        for finding in client_errors.merge_error_rates(server_findings, activity, facts.commands):
            if finding.variant == "BUSY":
                yield finding.extend(evidence=[load.describe_slowest_script(activity)])
            else:
                yield finding
        denied = list(client_errors.diagnose_denied(facts, activity))
        yield from denied
        yield from transactions.diagnose(activity, facts.commands)
        queue_findings = jobs.diagnose_queues(activity, facts.commands)
        for diagnosis in client_errors.suppress_symptoms(queue_findings, server_findings):
            yield client_errors.attribute_to_denied_access(diagnosis, denied)
        is_managed = bool(explain_hidden_settings(facts))
        yield from disk_writes.diagnose_disk(activity, facts.commands, is_managed=is_managed)
        config = facts.config if isinstance(facts.config, Mapping) else {}
        yield from disk_writes.diagnose_unsynced_writes(
            activity, config.get("appendfsync", ""), facts.commands
        )
        yield from memory.diagnose_memory(activity, facts.commands, is_managed=is_managed)
        yield from other_clients.diagnose_clients(activity, facts.commands)


def collect_cache_notes(facts: ServerFacts) -> tuple[Note, ...]:
    """Return a note if the server looks like a cache without queues."""
    if not is_cache(facts):
        return ()
    verify = facts.commands.sturdis("verify")
    return (
        Note.create(
            "cache",
            summary=f"{NO_QUEUE_MESSAGE}, and it is configured to evict keys like a cache",
            steps=make_step("to see which settings BullMQ needs, run", verify),
        ),
    )


def collect_activity_notes(
    activity: ServerActivity | Unavailable, commands: Commands
) -> tuple[Note, ...]:
    """Return notes about a running server's queues and failed logins."""
    if isinstance(activity, Unavailable) or activity.repeats:  # `watch` ignores notes
        return ()
    return (
        *jobs.collect_queue_notes(activity, commands),
        *client_errors.iter_denial_notes(activity),
    )


def collect_file_notes(
    facts: ServerFacts, files: DataFiles | NotVisible | Unavailable
) -> tuple[Note, ...]:
    """Return a note if the server's append-only file is not readable from this machine."""
    is_aof_enabled = (
        not isinstance(facts.info, Unavailable) and facts.info.get("aof_enabled") == "1"
    )
    if facts.provider or not is_aof_enabled or not isinstance(files, NotVisible):
        return ()
    return (
        Note.create(
            "aof_unchecked",
            is_routine=True,
            summary="the append-only file was not checked",
            steps=make_step(
                "to check it, pass the server's data directory",
                DEFAULT_COMMANDS.sturdis("doctor", "--data", "DIR"),
            ),
        ),
    )


def get_queue_coverage(
    facts: ServerFacts | Unavailable, activity: ServerActivity | Unavailable
) -> SearchCoverage:
    """Return the queue search coverage from `doctor` if partial, otherwise from `verify`."""
    if isinstance(facts, Unavailable):
        return failed_search_coverage(facts)
    if isinstance(activity, Unavailable):
        return _mark_incomplete(facts.coverage, activity)
    if not activity.coverage.is_complete:
        return activity.coverage
    if isinstance(activity.queues, Unavailable):
        return _mark_incomplete(facts.coverage, activity.queues)
    return facts.coverage


def _mark_incomplete(coverage: SearchCoverage, unavailable: Unavailable) -> SearchCoverage:
    """Mark the coverage as incomplete, so that unreadable queues are not treated as absent."""
    if coverage.is_complete:
        return structs.replace(coverage, failures=(unavailable.reason,))
    return coverage


def _refine_diagnosis(
    diagnosis: Diagnosis, spec: Spec, facts: ServerFacts, activity: ServerActivity | Unavailable
) -> Diagnosis:
    """Refine the result of a `verify` check with the evidence that only `doctor` collects."""
    if diagnosis.id == "memory.used" and isinstance(activity, ServerActivity):
        if memory.is_full(activity) and activity.after.get("maxmemory_policy") == "noeviction":
            usage = diagnosis.explanation.summary
            diagnosis = diagnosis.revise(summary=f"{usage}, so new jobs can be rejected")
        detailed_diagnosis = memory.add_memory_breakdown(diagnosis, activity)
        return memory.set_cleanup_advice(
            detailed_diagnosis, activity, facts.commands, suggest_higher_limit(spec, facts)
        )
    if diagnosis.id == "memory.maxmemory" and isinstance(activity, ServerActivity):
        return memory.add_retention_advice(
            memory.add_memory_breakdown(diagnosis, activity), activity, facts.commands
        )
    if diagnosis.id == "bullmq.retention" and isinstance(activity, ServerActivity):
        return diagnosis.extend(evidence=rates.compare_kept_jobs(activity))
    if diagnosis.id == "keys.expiry":
        return abandoned.correct_expiry_advice(diagnosis, facts)
    if diagnosis.id == "clients" and isinstance(activity, ServerActivity):
        has_headroom = 2 * activity.get_info_number("connected_clients") < activity.get_info_number(
            "maxclients"
        )
        has_stopped = activity.get_info_number(
            "rejected_connections"
        ) and not activity.get_counter_delta("rejected_connections")
        if has_headroom and has_stopped:
            return mark_resolved(diagnosis, "connections were rejected earlier")
        return diagnosis.extend(listing=client_roles.describe_roles(activity))
    if diagnosis.id == "persistence.write":
        steps = keep_together(
            "fix the disk first: free up space, or resolve the I/O errors in the server's log",
            make_step(
                "then repair the append-only file, even if writes work again",
                facts.commands.sturdis("doctor", "--heal"),
                effect=Effect.REWRITES_AOF,
            ),
        )
        return diagnosis.revise(steps=guard_steps(DO_NOT_RESTART, steps))
    return diagnosis


def iter_unavailable_facts(
    spec: Spec, facts: ServerFacts, activity: ServerActivity | Unavailable
) -> Iterator[Unavailable]:
    """Yield the reasons why server facts are missing, omitting repeats of the PING error."""
    yield from server_errors.drop_redundant_reasons(
        [*_iter_all_unavailable(spec, facts, activity)], facts
    )


def _iter_all_unavailable(
    spec: Spec, facts: ServerFacts, activity: ServerActivity | Unavailable
) -> Iterator[Unavailable]:
    yield from iter_unknown_checks(spec, facts)
    if isinstance(activity, Unavailable):
        yield from () if activity == NOT_SAMPLED else (Unavailable(activity.reason, ("activity",)),)
        return
    for name, fact in (
        ("clients.list", activity.clients),
        ("queues", activity.queues),
        ("queues.memory", activity.memory),
        ("queues.keys", activity.check),
    ):
        if isinstance(fact, Unavailable):
            yield Unavailable(fact.reason, (name,))
    if activity.skipped:
        yield Unavailable(activity.skipped, ("queues.all",))
    yield from report_skipped_queues(activity)


def diagnose_files(
    files: DataFiles | NotVisible | Unavailable, commands: Commands
) -> Sequence[Diagnosis]:
    """Diagnose the server's data files if they are accessible."""
    return tuple(data.diagnose(files, commands)) if isinstance(files, DataFiles) else ()


def iter_unread_file_reasons(files: DataFiles | NotVisible | Unavailable) -> Iterator[Unavailable]:
    """Yield the reasons why local files could not be read. Remote files are ignored."""
    if isinstance(files, Unavailable):
        yield Unavailable(files.reason, ("files",))
    elif isinstance(files, DataFiles) and files.unread:
        yield Unavailable(
            f"the time limit was reached with {pluralize(files.unread, 'byte')} of "
            f"{files.folder} still unread. To check all of the data, run "
            f"`{DEFAULT_COMMANDS.sturdis('repair', 'DATA', '--dry-run')}` "
            "on a copy",
            ("files",),
        )
