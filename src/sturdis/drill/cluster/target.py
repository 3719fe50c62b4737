"""Drill target for a Kubernetes deployment."""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes import rbac
from sturdis.access.kubernetes.api import Cluster, connect
from sturdis.access.kubernetes.rbac import Permission
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import scenario as scenarios
from sturdis.drill.cluster import deployment
from sturdis.drill.cluster import hooks as cluster_hooks
from sturdis.drill.cluster.deployment import DeploymentUnderTest
from sturdis.drill.cluster.faults import FAULTS
from sturdis.drill.cluster.hooks import Hooks
from sturdis.drill.cluster.load_pods import LoadPods, PodLoadGenerator
from sturdis.drill.fault_options import KillOptions, KillTiming, NodeCrash
from sturdis.drill.local.server import SystemClock
from sturdis.drill.report import DrillOptions
from sturdis.drill.scenario import Scenario
from sturdis.drill.stage import DrillEnvironment, DrillRun, FaultInjector, open_run_resources
from sturdis.errors import ClusterError, DrillError
from sturdis.health.doctor.fixes import run as doctor_fixes
from sturdis.health.verify.cluster_target import ClusterTarget
from sturdis.model.address import Address
from sturdis.model.commands import Commands
from sturdis.model.manifests import CONFIG_MAP, NAMESPACE, NODE, POD, SECRET, Ref, ResourceKind
from sturdis.model.render import metadata, objects
from sturdis.model.render.objects import ClusterDeployment
from sturdis.model.spec import Spec
from sturdis.model.spec.load import load_spec
from sturdis.model.target import ClusterRequest
from sturdis.text.units import capitalize

MAX_RUN_NAME_LENGTH = 8
"""Number of characters of the run name to use in pod names."""

POD_EXEC = ResourceKind("", "v1", "Pod", "pods/exec")
POD_PORT_FORWARD = ResourceKind("", "v1", "Pod", "pods/portforward")


class LoadPodClock(SystemClock):
    """A clock synchronized with the load pods, so that all event timestamps are comparable."""

    ahead = 0
    """Offset from this machine's clock, in milliseconds."""

    def now(self) -> int:
        """Return the current Unix time in milliseconds."""
        return super().now() + self.ahead


@contextmanager
def open_cluster_target(choices: DrillOptions) -> "Iterator[ClusterDrillTarget]":
    """Yield the configured Kubernetes deployment, provided that it is labeled for drills.

    Raises:
        UsageError: The namespace name is invalid.
        ClusterError: The context or the deployment's pod does not exist.
        DrillError: `drill.not_marked`, or `drill.unreadable` or `drill.invalid` for a
            bad hooks file.
    """
    hooks = cluster_hooks.load_hooks(Path(choices.hooks) if choices.hooks else None)
    spec = load_spec(Path(choices.spec) if choices.spec else None, choices.environment)
    commands = Commands(spec_file=choices.spec, environment=choices.environment)
    request = ClusterRequest(choices.target, choices.namespace, commands=commands)

    def declare_off(node: str) -> None:
        doctor_fixes.mark_node_offline(request, spec, node=node, confirm=lambda _plan: None)

    objects.require_single_server(spec)
    with connect(request, spec) as (cluster, deployed):
        target = ClusterDrillTarget(cluster, deployed, hooks, declare_off)
        target.require_drill_labels()
        yield target


@dataclass(frozen=True)
class ClusterDrillTarget:
    """A Kubernetes deployment in a namespace that is labeled for drills.

    Args:
        cluster: The Kubernetes cluster.
        spec: The deployment config, including its namespace.
        hooks: User-defined commands for controlling nodes.
        declare_off: Marks a node as out of service, and blocks until the pod is ready
            on another node.
    """

    cluster: Cluster
    spec: Spec
    hooks: Hooks
    declare_off: Callable[[str], None]

    @cached_property
    def deployment(self) -> ClusterDeployment:
        """The names of the deployment's Kubernetes objects."""
        return objects.build_cluster_deployment(self.spec)

    @property
    def server(self) -> str:
        """The server's image, or an empty string if the pod cannot be read."""
        try:
            pod = self.cluster.get(self.deployment.pod) or {"spec": {"containers": ()}}
        except ClusterError:
            return ""
        images = {
            container["name"]: str(container["image"]) for container in pod["spec"]["containers"]
        }
        return images.get(self.deployment.container, "")

    def require_drill_labels(self, scenario: Scenario | None = None) -> None:
        """Check that the deployment exists, and that its namespace is marked for drills.

        If the fault affects the server's entire node, the node must be labeled too.

        Raises:
            ClusterError: `cluster.no_pod`, or the cluster is unreachable.
            DrillError: `drill.not_marked`.
        """
        pod = kubernetes_pod.find_pod(self.cluster, self.deployment)
        deployment.require_drill_label(self.cluster, Ref(NAMESPACE, self.spec.namespace))
        if scenario is not None and affects_node(scenario, self.hooks):
            node = pod["spec"].get("nodeName", "")
            deployment.require_drill_label(self.cluster, Ref(NODE, node))

    def lacking(self, scenario: Scenario) -> Sequence[str]:
        """Return the reasons why the drill cannot run here, if any. Changes nothing."""
        if reason := _get_unsupported_reason(scenario):
            return [reason]
        missing = scenarios.find_missing_capabilities(
            scenario.needs, cluster_hooks.get_capabilities(self.hooks)
        )
        if scenario.load is not None and not self._get_load_images():
            missing.append(
                "no image for the load generator pods (set tools.image in the config file, or an "
                "image in the --hooks file)"
            )
        if not missing:
            try:
                self.require_drill_labels(scenario)
            except DrillError as error:
                missing.append(f"{error.what}: {error.why}. {capitalize(error.do)}")
        return missing

    @contextmanager
    def stage(
        self, run: DrillRun, fault: Callable[[DeploymentUnderTest], FaultInjector] | None = None
    ) -> Iterator[DrillEnvironment]:
        """Set up the load pods and the fault for a run, and remove them afterwards.

        Args:
            run: The drill run.
            fault: Fault injector factory. Defaults to the drill's configured fault.

        Raises:
            DrillError: `drill.not_marked` (before any changes), or the load cannot start.
            ClusterError: A permission is missing (before any changes), or the cluster is
                unreachable or rejected a request.
            TargetError: The server is not responding.
            AccessError: Authentication failed.
        """
        options = run.scenario.fault
        make_fault = fault or functools.partial(FAULTS[type(options)], options)
        self.require_drill_labels(run.scenario)
        required = required_permissions(run.scenario, self.spec)
        rbac.require_permissions(
            self.cluster.find_missing_permissions(required), self.cluster.commands
        )
        with (
            open_run_resources(run) as (journal, log, stack),
            ClusterTarget(self.cluster, self.spec, read_only=True) as server,
        ):
            with (
                server.translate_errors(),
                RedisConnection(server.address),
            ):  # before creating any pods
                address = server.address
            node = self._get_server_node() if isinstance(options, NodeCrash) else None
            images = self._get_load_images() if run.scenario.load else {}
            pods = stack.enter_context(
                LoadPods(
                    cluster=self.cluster,
                    spec=self.spec,
                    images=images,
                    journal=journal,
                    name=run.name[:MAX_RUN_NAME_LENGTH],
                    away_from=node,
                )
            )
            clock = LoadPodClock()
            clock.ahead = pods.measure_clock_offset() if images else 0
            under_test = DeploymentUnderTest(
                cluster=self.cluster,
                spec=self.spec,
                deployment=self.deployment,
                address=address,
                hooks=self.hooks,
                journal=journal,
                now=clock.now,
                pods=pods,
                prefix=run.prefix,
                declare_off=self.declare_off,
            )
            yield DrillEnvironment(
                run=run,
                fault=make_fault(under_test),
                find_server=lambda: address,
                log=log,
                start_loads=functools.partial(self._start_loads, run, pods, stack),
                clock=clock,
                still_allowed=functools.partial(self.require_drill_labels, run.scenario),
            )

    def _get_server_node(self) -> str | None:
        pod = kubernetes_pod.find_pod(self.cluster, self.deployment)
        node: str | None = pod["spec"].get("nodeName")
        return node

    def _get_load_images(self) -> Mapping[str, str]:
        """Return the load pod image for each BullMQ client language."""
        images = self.hooks.images
        by_language = {"python": images.python or self.spec.tools.image or "", "node": images.node}
        return {language: image for language, image in by_language.items() if image}

    def _start_loads(
        self, run: DrillRun, pods: LoadPods, stack: ExitStack
    ) -> Sequence[PodLoadGenerator]:
        """Start the load generators, using the same host name as regular clients.

        Raises:
            DrillError: `drill.load_failed`.
            ClusterError: The user lacks permission to read the application's password.
        """
        password = None
        secret = self.spec.access.password_secret
        if secret is not None:
            password = kubernetes_pod.read_secret_password(
                self.cluster, secret, self.spec.namespace, metadata.PASSWORD_KEY
            )
        entry = Address(self.deployment.host, password=password)
        return [
            stack.enter_context(PodLoadGenerator(self.cluster, pods, plan))
            for plan in run.build_load_plans(entry, tuple(pods.languages))
        ]


def _get_unsupported_reason(scenario: Scenario) -> str:
    """Explain why a fault is unsupported in Kubernetes, or return an empty string."""
    fault = scenario.fault
    if isinstance(fault, KillOptions) and fault.moment is not KillTiming.ANY:
        return f"kill during {fault.moment.value}: {scenarios.UNSUPPORTED_REASON}"
    return (
        ""
        if type(fault) in FAULTS
        else f"{fault.__struct_config__.tag}: {scenarios.UNSUPPORTED_REASON}"
    )


def affects_node(scenario: Scenario, hooks: Hooks) -> bool:
    """Return whether the fault may affect other workloads on the server's node."""
    kind = FAULTS.get(type(scenario.fault))
    if kind is None or not kind.hook:
        return False
    is_crash = isinstance(scenario.fault, NodeCrash)
    return is_crash or not cluster_hooks.is_pod_scoped(getattr(hooks, kind.hook))


def required_permissions(scenario: Scenario, spec: Spec) -> list[Permission]:
    """Return the RBAC permissions needed to run a drill against a deployment."""
    return list(dict.fromkeys(_iter_permissions(scenario, spec)))


def _iter_permissions(scenario: Scenario, spec: Spec) -> Iterator[Permission]:
    namespace = spec.namespace
    yield from (Permission(verb, POD, namespace) for verb in ("get", "watch"))
    yield Permission("get", POD_PORT_FORWARD, namespace)
    if spec.access.password_secret is not None:
        yield Permission("get", SECRET, namespace)
    if scenario.load is not None:
        for kind in (CONFIG_MAP, POD):
            yield from (Permission(verb, kind, namespace) for verb in ("create", "patch", "delete"))
        yield Permission("get", POD_EXEC, namespace)
    yield from FAULTS[type(scenario.fault)].rights(namespace)
