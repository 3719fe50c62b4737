"""Run `doctor` on every master in a Redis Cluster."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import copy_context
from dataclasses import replace
from typing import TypeVar

from msgspec import structs

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.errors import AccessError, DataError, TargetError
from sturdis.health.doctor.diagnosis import Diagnoses, QueueTableRow, rank_diagnoses
from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.observe import server as observe_server
from sturdis.health.doctor.observe.routine import DoctorSession
from sturdis.health.doctor.rules.redis.server import InspectedServer
from sturdis.health.verify.masters import (
    CLUSTER_WIDE_CHECK_IDS,
    add_cluster_facts,
    extract_host_port,
    get_master_commands,
    sum_coverage,
)
from sturdis.model.address import Address
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.facts import Unavailable
from sturdis.model.spec import Spec

MAX_PARALLEL_MASTERS = 16
"""Number of masters to sample in parallel, since each takes at least 2s."""

Result = TypeVar("Result")


def sample_masters(
    cluster: ConnectedServer,
    *,
    has_spec: bool,
    routine: DoctorSession | None = None,
    spec: Spec | None = None,
) -> tuple[list[InspectedServer], dict[str, str]]:
    """Sample every master, and return the samples and the reasons for unreachable nodes.

    Raises:
        TargetError: No master responds.
        AccessError: No master accepts the credentials.
    """
    from concurrent.futures import ThreadPoolExecutor

    def sample(master: Address) -> InspectedServer | AccessError | TargetError:
        node = _make_node_target(cluster, master)
        try:
            return observe_server.inspect_server(
                node, has_spec=has_spec, routine=routine, spec=spec
            )
        except (AccessError, TargetError) as error:
            return error

    masters = cluster.masters or (cluster.address,)
    with ThreadPoolExecutor(MAX_PARALLEL_MASTERS) as pool:
        tasks = {str(node): pool.submit(copy_context().run, sample, node) for node in masters}
        results = {name: task.result() for name, task in tasks.items()}
    nodes = [result for result in results.values() if isinstance(result, InspectedServer)]
    failed = {
        name: result for name, result in results.items() if not isinstance(result, InspectedServer)
    }
    if not nodes:
        raise next(iter(failed.values()))
    unreached = {**cluster.unreached, **{name: error.why for name, error in failed.items()}}
    facts = add_cluster_facts([node.server for node in nodes], unreached)
    return [
        structs.replace(node, server=shared, activity=_add_remote_workers(node.activity, nodes))
        for node, shared in zip(nodes, facts, strict=True)
    ], unreached


def _make_node_target(cluster: ConnectedServer, master: Address) -> ConnectedServer:
    commands = get_master_commands(cluster.commands, master)
    return replace(cluster, address=master, name=str(master), commands=commands)


def _add_remote_workers(
    activity: ServerActivity | Unavailable, nodes: Sequence[InspectedServer]
) -> ServerActivity | Unavailable:
    """Add workers seen on other nodes, since CLIENT SETNAME can go to any cluster node."""
    if isinstance(activity, Unavailable) or isinstance(activity.clients, Unavailable):
        return activity
    activities = [node.activity for node in nodes if isinstance(node.activity, ServerActivity)]
    clients = [*activity.clients]
    for samples in activity.visible_queues:
        if not activity.get_named_clients(samples.queue):
            for other in activities:
                clients += other.get_named_clients(samples.queue)
    return structs.replace(activity, clients=tuple(clients))


def merge_diagnoses(
    target: str, nodes: Sequence[Diagnoses], unreached: Mapping[str, str]
) -> Diagnoses:
    """Merge per-master results, labeling each node-specific finding with its master."""
    named_nodes = [(extract_host_port(node.target), node) for node in nodes]
    cluster_findings = {}
    per_node = []
    for name, node in named_nodes:
        for finding in node.found:
            if finding.id in CLUSTER_WIDE_CHECK_IDS:
                cluster_findings[finding.id] = finding
            else:
                per_node.append(structs.replace(finding, node=name))
    unavailable = (
        *(
            Unavailable(f"{name}: {gap.reason}", gap.ids)
            for name, node in named_nodes
            for gap in node.unseen
        ),
        *(
            Unavailable(f"{extract_host_port(name)}: {why}", ("masters",))
            for name, why in unreached.items()
        ),
    )
    notes = [
        _label_note(note, name) for name, node in named_nodes for note in node.structured_notes
    ]
    return Diagnoses(
        target,
        rank_diagnoses([*cluster_findings.values(), *per_node]),
        unavailable,
        tuple(map(str, notes)),
        note_structures=(*notes, *(note for node in nodes for note in node.note_structures)),
        coverage=sum_coverage(
            {node.target: node.coverage or SearchCoverage() for node in nodes}, unreached
        ),
        queues=[queue for node in nodes for queue in node.queues],
        paused_by_restore=[queue for node in nodes for queue in node.paused_by_restore],
        facts=[fact for node in nodes for fact in node.facts],
        states=_merge_queue_states(state for node in nodes for state in node.states),
        concerns=[concern for node in nodes for concern in node.concerns],
        timeline=[
            moment
            if moment.queue_label
            else structs.replace(moment, event=f"{name}: {moment.event}")
            for name, node in named_nodes
            for moment in node.timeline
        ],
        examined_at=max(filter(None, (node.examined_at for node in nodes)), default=None),
        doubtful=[queue_label for node in nodes for queue_label in node.doubtful],
        last_completion=min(filter(None, (node.last_completion for node in nodes)), default=None),
    )


def _label_note(note: Note, master: str) -> Note:
    """Start a server note with its master. A queue is on one master only, so it needs no label."""
    if note.queue_label:
        return note
    explanation = note.explanation.revise(summary=f"{master}: {note.explanation.summary}")
    return structs.replace(note, explanation=explanation)


def _merge_queue_states(states: Iterable[QueueTableRow]) -> list[QueueTableRow]:
    """Return one row per queue. A node may list a queue's workers without holding its keys."""
    by_size = sorted(states, key=lambda row: row.waiting + row.active + row.delayed + row.failed)
    return list({state.queue: state for state in by_size}.values())


def repair_each_master(
    server: ConnectedServer,
    option: str,
    mend: Callable[[ConnectedServer], Result],
    *,
    named_too: bool = False,
) -> list[Result]:
    """Call `mend` on each Redis Cluster master, or once for a non-cluster server.

    A failure on one master does not stop the others from being repaired.

    Args:
        server: The server or cluster to repair.
        option: The `doctor` option, used in error messages.
        mend: Repairs a single server, or returns None in a dry run.
        named_too: Also repair the specified node if it is a replica.

    Raises:
        TargetError: `target.cluster` if any master is unreachable. Nothing is changed.
        SturdisError: The first error from `mend`, raised after trying all masters.
    """
    if server.kind != "cluster":
        return [mend(server)]
    if server.unreached:
        raise TargetError(
            "target.cluster",
            (f"{option} cannot reach all masters of {server.name}, so nothing was changed"),
            why="\n".join(f"{name}: {why}" for name, why in server.unreached.items()),
            do="start the missing masters, or run this command on a machine that can reach "
            "every node. To list the nodes, run:\n"
            f"  {server.commands.redis('cluster', 'nodes')}",
        )
    is_replica = server.slots is not None and not server.slots.local_slots
    nodes = (*server.masters, *([server.address] if named_too and is_replica else ()))
    results: list[Result] = []
    errors: list[DataError | TargetError] = []
    for node in nodes:
        try:
            results.append(mend(_make_node_target(server, node)))
        except (DataError, TargetError) as error:
            errors.append(error)
    if errors:
        first = errors[0]
        rest = "".join(f". Also, {error.what}" for error in errors[1:])
        why = f"{first.why}{rest}"
        if all(result is not None for result in results):
            why += f". The change succeeded on {len(results)} of {len(nodes)} nodes"
        raise type(first)(first.code, first.what, why=why, do=first.do) from first
    return results
