"""The options of `sturdis doctor` that change a server: --append-only, --heal, --free-memory."""

from collections.abc import Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING

from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import progress
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import announce
from sturdis.errors import CHECK_FAILED, OK

if TYPE_CHECKING:
    from sturdis.access.reach.reached import Reached
    from sturdis.health.doctor.mend.append_only import SwitchOnPlan
    from sturdis.health.doctor.mend.cleanup import CleanupPlan, Freed
    from sturdis.health.doctor.mend.heal import HealPlan
    from sturdis.model.bullmq.coverage import Coverage
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest


class Change(ExitStack):
    """Shows each plan and asks for confirmation; on exit, logs the confirmed plans.

    Args:
        output: Where plans are shown.
        task: The change's name in the log of changes.
        option: The option of `doctor` that makes it.
        yes: Whether the user has agreed in advance.
        dry_run: Raise `PlanOnly` after showing a plan.
    """

    def __init__(
        self, output: Output, task: str, option: str, *, yes: bool, dry_run: bool = False
    ) -> None:
        super().__init__()
        self._dry_run = dry_run
        self.plans: list[str] = []
        """The plans that a dry run has shown."""
        self._output, self._task, self._option, self._yes = output, task, option, yes
        self._server: Reached | None = None
        self._details: dict[str, object] = {}
        """The log entry of the plan that is being carried out."""
        self._steps: list[str] = []
        self._is_announced = False
        self.callback(progress.clear)

    @property
    def origin(self) -> str:
        """Where the target came from, such as the command line or an environment variable."""
        return self._server.origin if self._server else ""

    def reached(self, server: "Reached") -> None:
        """Record the server that the change applies to."""
        self._server = server

    def searching(self, coverage: "Coverage") -> None:
        """Show on a terminal how far the search for queues is."""
        progress.show("Looking for queues", coverage.keys_searched, coverage.keys, "keys")

    def agree(self, plan: "SwitchOnPlan | HealPlan | CleanupPlan") -> None:
        """Show a plan, and return once it is agreed to.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        from sturdis.cli.queues.changes import logged, reporting_interrupt

        if self._server and not self._is_announced:
            announce(self._output, self._server)
        self._output.text(str(plan), err=True)
        if self._dry_run:
            from sturdis.health.doctor.run import PlanOnly

            self._is_announced = True
            self.plans.append(str(plan))
            raise PlanOnly
        done = "deleted" if self._task == "clean" else "changed"
        refused = f"nothing was {done}" + (f" on {plan.target}" if self._is_announced else "")
        self._is_announced = True
        do = f"to continue without being asked, run:\n  {plan.agreed}"
        cli_output.ask("Continue?", yes=self._yes, refused=refused, do=do)
        self._steps = []
        self._details = {"command": f"doctor {self._option}", "origin": self.origin}
        if self._task == "clean":  # `cleanup.free_memory` writes the log itself
            self.enter_context(reporting_interrupt(self._output, self._task, self._details, ""))
        else:
            self.enter_context(logged(self._output, self._task, plan.target, self._details))

    def only_planned(self) -> int:
        """Print the result of a dry run, and return the exit status."""
        target = self._server.name if self._server else ""
        return report_dry_run(self._output, target, self.plans)

    def done(self, step: str, label: str = "") -> None:
        """Show and log a completed step."""
        self._output.aside(f"{label}{step}")
        self._steps.append(" ".join(step.split()))
        self._details["steps"] = self._steps

    def deleted(self, jobs: int, events: int) -> None:
        """Log how much was deleted so far."""
        self._details.update(jobs=jobs, events=events)


def report_dry_run(output: Output, target: str, plans: Sequence[str]) -> int:
    """Print that plans were only shown, and return the exit status."""
    if output.json:
        output.value({"target": target, "dry_run": True, "changed": False, "plans": list(plans)})
    else:
        output.text("dry run: nothing was changed")
    return OK


def switch_on(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    *,
    yes: bool,
    dry_run: bool = False,
) -> int:
    """Run `--append-only`, and return the exit status."""
    from sturdis.health.doctor import run

    with Change(output, "append-only", "--append-only", yes=yes, dry_run=dry_run) as change:
        try:
            result = run.switch_on(
                request, spec, agree=change.agree, done=change.done, reached=change.reached
            )
        except run.PlanOnly:
            return change.only_planned()
    if output.json:
        output.value(
            {
                "target": result.facts.target,
                "origin": change.origin,
                "changed": result.seconds > 0,
                "file": result.facts.place,
                "kept": [str(path) for path in result.kept],
                "seconds": round(result.seconds, 3),
                "nodes": [
                    {
                        "target": node.facts.target,
                        "changed": node.seconds > 0,
                        "file": node.facts.place,
                    }
                    for node in result.nodes
                ],
            }
        )
        return OK
    for node in result.nodes or (result,):
        if node.seconds:
            output.text(f"on        all data is in {node.facts.place}, after {node.seconds:.1f}s")
        else:
            output.text(f"nothing to change: {node.facts.target} keeps an append-only file")
    if result.seconds:
        output.text(f"next      {result.next}\n            says how it stays on after a restart")
    return OK


def heal(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    *,
    yes: bool,
    dry_run: bool = False,
) -> int:
    """Run `--heal`, and return the exit status."""
    from sturdis.health.doctor import run

    with Change(output, "heal", "--heal", yes=yes, dry_run=dry_run) as change:
        try:
            healed = run.heal(
                request, spec, agree=change.agree, reached=change.reached,
                done=lambda step: change.done(step, "done      "),
            )  # fmt: skip
        except run.PlanOnly:
            return change.only_planned()
    if output.json:
        output.value(
            {
                "target": healed.target,
                "origin": change.origin,
                "changed": bool(healed.steps),
                "steps": list(healed.steps),
                "seconds": round(healed.seconds, 3),
                "nodes": [
                    {"target": node.target, "changed": bool(node.steps)} for node in healed.nodes
                ],
            }
        )
        return OK
    for node in healed.nodes or (healed,):
        if node.steps:
            output.text(
                f"healed    {node.target} accepts writes; its append-only file is rewritten, after "
                f"{node.seconds:.1f}s"
            )
        else:
            output.text(f"nothing to heal: {node.target} accepts writes")
    return OK


def free_memory(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    *,
    yes: bool,
    dry_run: bool = False,
) -> int:
    """Run `--free-memory`, and return the exit status."""
    from sturdis.health.doctor import run

    with Change(output, "clean", "--free-memory", yes=yes, dry_run=dry_run) as change:
        try:
            freed = run.free_memory(
                request, spec, agree=change.agree, reached=change.reached,
                searching=change.searching, deleted=change.deleted,
            )  # fmt: skip
        except run.PlanOnly:
            return change.only_planned()
    if output.json:
        output.value(
            _freed_values(freed)
            | {
                "origin": change.origin,
                "coverage": freed.coverage.values(),
                "nodes": [_freed_values(node) for node in freed.nodes],
            }
        )
    else:
        output.text("\n".join(map(_freed_text, freed.nodes or (freed,))))
        if not freed.coverage.is_complete:
            output.warning(f"there may be more queues: {freed.coverage}")
    return OK if all(node.after.is_low for node in freed.nodes or (freed,)) else CHECK_FAILED


def _freed_values(freed: "Freed") -> dict[str, object]:
    return {
        "target": freed.target,
        "jobs": freed.jobs,
        "events": freed.events,
        "used": freed.after.used,
        "maxmemory": freed.after.limit,
    }


def _freed_text(freed: "Freed") -> str:
    if freed.jobs or freed.events:
        return (
            f"deleted   {freed.jobs} completed jobs and {freed.events} events of {freed.target}; "
            f"{freed.after} are in use, {freed.before} before\n"
            "next      set removeOnComplete: {count: N} in the workers, or memory fills again"
        )
    if freed.before.is_low:
        return f"nothing to delete: {freed.target} uses {freed.before}"
    return f"nothing of {freed.target} can be deleted safely; it uses {freed.before}"
