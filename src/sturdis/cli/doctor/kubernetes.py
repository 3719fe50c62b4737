"""Kubernetes options for `sturdis doctor`: --node-is-off, --node-returned and --promote."""

from typing import TYPE_CHECKING

from sturdis.cli.doctor import plans
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import rerun, screen
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import KubernetesProgress
from sturdis.errors import OK, UsageError

if TYPE_CHECKING:
    from sturdis.health.doctor.fixes.run import MovedPod
    from sturdis.health.doctor.rules.kubernetes.nodes import NodeOffPlan
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest


def mark_node_off(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    node: str,
    *,
    yes: bool,
    dry_run: bool,
) -> int:
    """Run `--node-is-off`, and return the exit status."""
    cluster = _require_cluster_request(request)
    from sturdis.health.doctor.fixes import run

    line = KubernetesProgress(output)
    confirmed_plans = []

    def confirm(plan: "NodeOffPlan") -> None:
        _confirm_node_off(output, plan, yes=yes or dry_run)
        confirmed_plans.append(plan)
        if dry_run:
            raise run.DryRunExit

    try:
        moved_pod = run.mark_node_offline(
            cluster,
            spec,
            node=node,
            confirm=confirm,
            waiting=line.show,
            on_step=lambda step: plans.print_completed_step(output, step),
        )
    except run.DryRunExit:
        return plans.report_dry_run(output, confirmed_plans[0].target, [str(confirmed_plans[0])])
    except KeyboardInterrupt:
        line.end()
        for plan in confirmed_plans:
            purpose = "The completed steps were not undone. To continue, run:"
            output.info(screen.format_suggestion(purpose, plan.retry_command))
        raise
    finally:
        line.end()
    undo_command = moved_pod.declared.commands.sturdis("doctor", "--node-returned", node)
    output.print_result(
        _moved_pod_to_dict(moved_pod) | {"next": undo_command},
        _format_moved_pod(moved_pod, undo_command),
    )
    return OK


def mark_node_online(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    node: str,
    *,
    dry_run: bool,
) -> int:
    """Run `--node-returned`, and return the exit status."""
    cluster = _require_cluster_request(request)
    from sturdis.health.doctor.fixes import run

    changed = run.mark_node_online(cluster, spec, node=node, dry_run=dry_run)
    if dry_run and changed:
        return _report_dry_run(
            output, cluster, f"Plan: remove the out-of-service taint from node {node}"
        )
    text = screen.format_headline(f"Nothing to change: node {node} is not marked as powered off")
    if changed:
        text = screen.join_lines(
            screen.format_headline(f"Node {node} accepts pods again", "green"),
            screen.wrap_paragraph("The Redis pod stays on its current node."),
        )
    output.print_result({"node": node, "changed": changed}, text)
    return OK


def promote(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    pod: str,
    *,
    dry_run: bool,
) -> int:
    """Run `--promote`, and return the exit status."""
    cluster = _require_cluster_request(request)
    from sturdis.health.doctor.fixes import run

    run.promote(cluster, spec, pod=pod, dry_run=dry_run)
    if dry_run:
        return _report_dry_run(output, cluster, f"Plan: make {pod} the master")
    text = screen.join_lines(
        screen.format_headline(f"{pod} will become the master within a minute", "green"),
        screen.wrap_paragraph("The other pods keep a copy of their current data."),
    )
    output.print_result({"chosen": pod}, text)
    return OK


def _require_cluster_request(request: "TargetRequest | ClusterRequest") -> "ClusterRequest":
    """Return the request if it is for a Kubernetes cluster.

    Raises:
        UsageError: `usage` if no cluster was selected.
    """
    from sturdis.model.target import ClusterRequest

    if isinstance(request, ClusterRequest):
        return request
    raise UsageError(
        "usage",
        "this option requires --context",
        why="nodes and pods belong to a Kubernetes cluster, and no cluster was selected",
        do="add --context CONTEXT. To list your contexts, run:\n  kubectl config get-contexts",
    )


def _confirm_node_off(output: Output, plan: "NodeOffPlan", *, yes: bool) -> None:
    """Print the plan, and ask the user to confirm that the node is off.

    Raises:
        UsageError: `usage.not_agreed`.
    """
    for warning in plan.warnings:
        output.warning(warning)
    plans.print_plan(output, plan.outline)
    cli_output.confirm(
        f"Have you checked that {plan.node} is powered off?",
        yes=yes,
        refused=f"node {plan.node} was not marked as powered off",
        do=f"check that the node is powered off, and then run:\n  {rerun.suggest_rerun('--yes')}",
    )


def _report_dry_run(output: Output, request: "ClusterRequest", plan: str) -> int:
    output.text(screen.format_headline(plan), err=True)
    return plans.report_dry_run(output, request.context or "", [plan])


def _moved_pod_to_dict(moved: "MovedPod") -> dict[str, object]:
    return {
        "node": moved.declared.node,
        "target": moved.declared.target,
        "serves_on": moved.node,
        "seconds": round(moved.seconds, 3),
        "restart_clients": bool(moved.declared.clients),
    }


def _format_moved_pod(moved_pod: "MovedPod", undo: str) -> str:
    plan = moved_pod.declared
    headline = (
        f"Pod {plan.pod_name} is ready on node {moved_pod.node} (took {moved_pod.seconds:.1f}s)"
    )
    taint_hint = f"Node {plan.node} keeps its out-of-service taint. When it is back online, run:"
    return screen.join_sections(
        screen.format_headline(headline, "green"),
        screen.wrap_paragraph(plan.clients),
        screen.join_lines(
            screen.format_suggestion(
                "Check the state of your jobs:", plan.commands.sturdis("doctor")
            ),
            screen.format_suggestion(taint_hint, undo),
        ),
    )
