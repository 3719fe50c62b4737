"""Diagnose a backup that is out of date, cannot be restored, or contains lost jobs."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.advice import BackupCommandBuilder, build_list_losses_command
from sturdis.data.archive.faults import BackupFault
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.outdated.summaries import RestartSummary
from sturdis.data.archive.status.interface import BackupStatus, OpenLoss
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.archive.stores import keys
from sturdis.data.archive.stores.opening import is_bucket
from sturdis.data.archive.stream import status
from sturdis.data.archive.stream.primary import diagnose_master_link
from sturdis.errors import ArchiveError, SturdisError
from sturdis.health.doctor import ended_incidents
from sturdis.health.doctor.backup_losses import diagnose_losses, diagnose_restore_pause
from sturdis.health.doctor.catalog import BACKUP_FAULT_TITLE
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import advise_restoring_first, join_sentences
from sturdis.model import replies
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq import expectations
from sturdis.model.bullmq.expectations import Expectations
from sturdis.model.commands import Commands
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Manifest
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.model.spec.rules import get_enable_backup_advice
from sturdis.model.steps import (
    Step,
    make_step,
)
from sturdis.text import units

if TYPE_CHECKING:
    from sturdis.access.kubernetes.api import Cluster

NO_BACKUP_MESSAGE = "there is no backup from which deleted jobs could be restored"


def add_backup_findings(
    found: Diagnoses,
    server: ConnectedServer,
    store: str | None = None,
    expect: Sequence[str] = (),
    *,
    repeats: bool = False,
    outage: str = "",
) -> Diagnoses:
    """Add the backup's status to the diagnoses.

    The backup location is `store`, falling back to the local server's. If neither is set, only INFO
    is checked. `repeats` is true for periodic `watch` checks, whose cost must be bounded.
    `outage` says why the location is already known to be unreachable.
    """
    if outage:
        return _mark_backup_unavailable(found, outage)
    local_server = None if store else server.running
    address = store or (local_server.archive if local_server else "")
    with (
        keys.suggest_key_options(local_server.key_files, local_server.recipients)
        if local_server
        else keys.suggest_key_options(())
    ):
        try:
            if address:
                return _check_backup_location(found, server, address, expect, repeats=repeats)
            return _check_backup_from_info(found, server, repeats=repeats)
        except SturdisError as error:
            return _mark_backup_unavailable(found, error.why)


def add_backup_pod_findings(
    found: Diagnoses,
    cluster: "Cluster",
    spec: Spec,
    archiver: Manifest | None,
    stateful_set: Manifest | None = None,
    *,
    infos: Sequence[Mapping[str, str]] = (),
) -> Diagnoses:
    """Add the findings from running `archive status` in the deployment's backup pod.

    `stateful_set` is the live StatefulSet, used to detect which tool deploys configuration changes.
    `infos` has the master's INFO, without which no incident counts as over.
    """
    from sturdis.access.kubernetes.pod_problems import container_statuses
    from sturdis.data.archive.status import deployed

    if not spec.archive.store:
        steps = (
            f"to start one, {get_enable_backup_advice(spec)}",
            _suggest_deploying(cluster.commands, stateful_set),
        )
        note = Note.create(
            "no_backup",
            summary="this deployment has no built-in backup",
            evidence=("if you run `protect`, run `doctor` in its pod to check that backup",),
            steps=steps,
        )
        return found.with_findings(notes=[note])
    if not archiver or not any(state.get("ready") for state in container_statuses(archiver)):
        if any(finding.id == "pod.archiver" for finding in found.found):
            return found
        reason = "its pod is not ready" if archiver else "no backup pod was found"
        return _mark_backup_unavailable(found, reason)
    try:
        result = deployed.fetch_status(cluster, archiver)
    except SturdisError as error:
        return _mark_backup_unavailable(found, error.why)
    if isinstance(result, Unavailable):
        return _mark_backup_unavailable(found, result.reason)
    if ended_incidents.may_have_ended(found, result):
        diagnoses = ended_incidents.mark_ended(found, result, infos, clock.now_ms())
        return add_status_findings(diagnoses, result)
    return add_status_findings(found, result)


def _suggest_deploying(commands: Commands, stateful_set: Manifest | None) -> Step:
    """Return instructions for deploying a config change.

    `apply` cannot be used on a deployment that another tool manages.
    """
    from sturdis.access.kubernetes import owners

    # `render --env` would change which environment the Application deploys.
    render_commands = dataclasses.replace(commands, environment=None)
    if stateful_set and owners.get_helm_release(stateful_set):
        render = render_commands.sturdis("render", "--helm")
        return make_step("then render the chart, and upgrade the Helm release", render)
    if stateful_set and owners.detect_gitops_tool(stateful_set, ()):
        return make_step(
            "then render the manifests, commit and push", render_commands.sturdis("render")
        )
    return make_step("then apply the change", commands.sturdis("apply"))


def _check_backup_location(
    diagnoses: Diagnoses,
    server: ConnectedServer,
    address: str,
    expect: Sequence[str],
    *,
    repeats: bool,
) -> Diagnoses:
    expected = expectations.parse(expect)
    key_files = server.running.key_files if server.running else ()
    try:
        backup = open_backup(address, key_files)
        result = backup.status(server, use="routine" if repeats else "check")
    except ArchiveError as error:
        if error.code == "archive.key":
            raise  # The backup's state is unknown.
        if error.code == "archive.store" and is_bucket(address):
            raise  # This shell may lack the backup process's credentials.
        fault = BackupFault("unknown", f"{error.what}: {error.why}")
        return diagnoses.with_findings(
            _diagnose_backup_faults([fault], BackupCommandBuilder.from_server(address, server))
        )
    losses = [loss for loss in result.losses if not _is_expected_loss(loss, expected)]
    if ended_incidents.may_have_ended(diagnoses, result):
        infos = _read_master_infos(server)
        diagnoses = ended_incidents.mark_ended(diagnoses, result, infos, clock.now_ms())
    return add_status_findings(diagnoses, replace(result, losses=losses))


def _read_master_infos(server: ConnectedServer) -> list[Mapping[str, str]]:
    """Return the INFO of every master, or nothing if any is unavailable."""
    with server.link() as conn, Masters(conn) as masters:
        infos = [client.info(master, "all") for master in masters.conns.values()]
        readable = [info for info in infos if not isinstance(info, Unavailable)]
        return readable if len(readable) == len(infos) and not masters.failures else []


def _is_expected_loss(loss: OpenLoss, expected: Expectations) -> bool:
    return bool(loss.queues) and all(
        expected.allows_deletion(loss.kind, queue) for queue in loss.queues
    )


def add_status_findings(found: Diagnoses, result: BackupStatus) -> Diagnoses:
    """Add the findings and notes from a backup status check."""
    if confirmed_losses := [loss for loss in result.losses if loss.is_certain]:
        others = [advise_restoring_first(other) for other in found.found]
        found = replace(found, found=others).with_findings(
            diagnose_losses(confirmed_losses, result.advice, others)
        )
    else:
        found = found.with_findings(*diagnose_restore_pause(result, found.paused_by_restore))
    if outdated := [summary for summary in result.outdated if summary.is_certain]:
        found = found.with_findings(_diagnose_outdated_jobs(outdated[-1], result.advice))
    if result.faults:
        found = found.with_findings(_diagnose_backup_faults(result.faults, result.advice))
    possible_losses = [loss for loss in result.losses if not loss.is_certain]
    if newest := result.suspected or next(reversed(possible_losses), None):
        command = build_list_losses_command(result.advice) or result.advice.build_archive_command(
            "status"
        )
        suspicion = Note.create(
            "possible_loss",
            summary=f"jobs may have been lost: {newest.description}",
            steps=make_step("for details, run", command),
            is_urgent=True,
        )
        found = found.with_findings(notes=[suspicion])
    recent_restores = (
        record for record in result.auto_restores if record.is_recent(clock.now_ms())
    )
    is_described = any(note.kind == "incident_over" for note in found.note_structures)
    notes = (
        *result.notes,
        *(item.description for item in result.outdated if item.is_open and not item.is_certain),
        *result.iter_drain_hints(),
        *(() if is_described else result.iter_closed_loss_notes(clock.now_ms())),
        *(f"{record.summary} ({format_time_ms(record.time_ms)})" for record in recent_restores),
    )
    found = replace(
        found,
        auto_restores=_exclude_settled_restores(result),
        backup=result.build_overview(clock.now_ms()),
    )
    return found.with_findings(notes=[f"backup: {note}" for note in notes])


def _diagnose_outdated_jobs(summary: RestartSummary, advice: BackupCommandBuilder) -> Diagnosis:
    return Diagnosis.create(
        id="archive",
        severity=Severity.SERIOUS,
        title="a restart has undone changes to the queues",
        summary=summary.description,
        impact="Cancelled or finished jobs can run, and retried jobs or resumed queues may not.",
        steps=(
            make_step("list the differences", advice.build_archive_command("status")),
            make_step("correct them. This command shows a plan, and asks first", summary.command),
            make_step("or keep what the server has", summary.accept_command),
        ),
        now=True,
        subjects=(summary.id,),
    )


def _exclude_settled_restores(result: BackupStatus) -> list[AutoRestore]:
    """Omit the incomplete restores whose jobs were since restored by hand or acknowledged."""
    return [
        record
        for record in result.auto_restores
        if not (record.needs_manual_action and record.losses)
        or any(loss.has_id(loss_id) for loss in result.losses for loss_id in record.losses)
    ]


def _check_backup_from_info(
    diagnoses: Diagnoses, server: ConnectedServer, *, repeats: bool
) -> Diagnoses:
    advice = BackupCommandBuilder.from_server("STORE", server)
    if server.kind == "cluster":  # Clusters use export mode, which INFO cannot show.
        return diagnoses.with_findings(notes=[_build_no_backup_note(server, advice)])
    with RedisConnection(server.address) as conn:
        problems = _check_server(conn)
        if problems:
            faults = [BackupFault("behind", problem) for problem in problems]
            return diagnoses.with_findings(_diagnose_backup_faults(faults, advice))
        if repeats:  # `watch` ignores notes.
            return diagnoses
        if problems is None and not status.count_archivers(conn):
            return diagnoses.with_findings(notes=[_build_no_backup_note(server, advice)])
    note = Note.create(
        "unchecked_backup",
        is_routine=True,
        summary="a backup process is connected, but the backup itself was not checked",
        evidence=("to check it, pass --archive STORE",),
        steps=make_step("or run", advice.build_archive_command("status")),
    )
    return diagnoses.with_findings(notes=[note])


def _build_no_backup_note(server: ConnectedServer, advice: BackupCommandBuilder) -> Note:
    if server.running:
        return Note.create(
            "no_backup",
            is_routine=True,
            summary=NO_BACKUP_MESSAGE,
            evidence=("to start one, pass --archive STORE to `up`",),
        )
    return Note.create(
        "no_backup",
        is_routine=True,
        summary="no backup was detected",
        evidence=("if you have one, pass its location with --archive STORE",),
        impact="A backup in export mode is not visible on the server.",
        steps=make_step("to start a backup, run", advice.build_archive_command("run")),
    )


def _diagnose_backup_faults(
    faults: Sequence[BackupFault], advice: BackupCommandBuilder
) -> Diagnosis:
    finding = Diagnosis.create(
        id="archive",
        severity=Severity.SERIOUS,
        title=BACKUP_FAULT_TITLE,
        summary=join_sentences(*(fault.message for fault in faults)),
        impact="If the server's data were lost now, a restore would not bring all of it back.",
        steps=make_step(
            "read the log of the backup process, then check the backup",
            advice.build_archive_command("status"),
        ),
    )
    return replace(finding, faults=tuple(fault.code for fault in faults))


def _mark_backup_unavailable(diagnoses: Diagnoses, reason: str) -> Diagnoses:
    return replace(
        diagnoses, unseen=(*diagnoses.unseen, Unavailable(f"backup: {reason}", ("archive",)))
    )


def _check_server(conn: RedisConnection) -> tuple[str, ...] | None:
    """Return the backup problems visible in INFO, or None if no backup is connected."""
    info = client.info(conn, "replication")
    if isinstance(info, Unavailable) or not replies.find_archivers(info):
        return None
    if cause := diagnose_master_link(info):
        return (cause,)
    master_offset = replies.get_int_field(info, "master_repl_offset")
    seconds = status.MAX_STORE_DELAY_SECONDS
    stored_offset = status.wait_until_stored(conn, master_offset, seconds)
    if (
        stored_offset is not None
        and stored_offset < master_offset
        and _is_archiver_responsive(conn)
    ):
        # The upload interval is recorded only at the backup location, so assume the maximum.
        stored_offset = status.wait_until_stored(
            conn, master_offset, status.MAX_FLUSH_INTERVAL_SECONDS
        )
        seconds += status.MAX_FLUSH_INTERVAL_SECONDS
    if stored_offset is None or stored_offset >= master_offset:
        return ()
    return (
        (
            f"{units.human_bytes(master_offset - stored_offset)} of changes were not stored "
            f"within {seconds:.0f}s"
        ),
    )


def _is_archiver_responsive(conn: RedisConnection) -> bool:
    """Return whether a backup process is still sending its once-per-second acknowledgements."""
    info = client.info(conn, "replication")
    archivers = () if isinstance(info, Unavailable) else replies.find_archivers(info)
    return any(
        replies.get_int_field(archiver, "lag") < status.MAX_STORE_DELAY_SECONDS - 1
        for archiver in archivers
    )
