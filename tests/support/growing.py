"""A simulated cluster for volume expansion, with controllers and interruptible requests."""

import copy
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.access.kubernetes.rbac import Permission
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.plan import Action
from sturdis.deploy.grow import plan
from sturdis.deploy.grow.plan import GrowPlan
from sturdis.model.facts import AclCredential, Unavailable
from sturdis.model.manifests import STATEFUL_SET, Manifest, Ref
from sturdis.model.render import metadata
from sturdis.model.spec import Spec, Storage
from tests.support.cluster_objects import make_pod, make_running_facts, render_objects

NEVER = 1_000_000


class CutOffError(Exception):
    """Simulates an interruption such as Ctrl-C, a lost connection or a power failure."""


SMALL = Spec(storage=Storage(size="10Gi"))
DESIRED_SPEC = Spec(storage=Storage(size="20Gi"))
GI = 1 << 30
SET = Ref(STATEFUL_SET, "redis", "redis")


def render_stateful_set(spec: Spec) -> Manifest:
    (stateful_set,) = (
        manifest for manifest in render_objects(spec) if manifest["kind"] == "StatefulSet"
    )
    return stateful_set


@dataclass
class SimulatedCluster:
    """A claim, its StatefulSet and its pod. The controller runs after every request."""

    spec: Spec
    """The initially deployed configuration."""
    capacity: str
    """The initial capacity of the volume."""
    storage_steps: int = 1
    """Number of polls before the volume reaches the requested size."""
    restarted: bool = False
    """Whether somebody has restarted the pod by an annotation of its template."""
    requests_left: int = NEVER
    """Each request counts twice, so a run can be interrupted before or after it is sent."""
    uids: Iterator[int] = field(default_factory=itertools.count)
    facts: ApplyFacts = field(init=False)
    made_from: Manifest = field(init=False)
    """Template of the pod, as its revision keeps it."""

    def __post_init__(self) -> None:
        self.facts = make_running_facts(self.spec)
        claim = copy.deepcopy(self.facts.claim)
        assert claim is not None
        claim["spec"]["resources"]["requests"]["storage"] = self.spec.storage.size
        claim["status"]["capacity"] = {"storage": self.capacity}
        live = self._fill_defaults(render_stateful_set(self.spec))
        if self.restarted:
            notes = live["spec"]["template"]["metadata"]["annotations"]
            notes["kubectl.kubernetes.io/restartedAt"] = "2026-11-25T12:00:00Z"
        live_pod = make_pod(self.spec)
        self._adopt_pod(live_pod, live)
        allowed = {"metadata": {"name": "longhorn-replicated"}, "allowVolumeExpansion": True}
        self.facts = replace(self.facts, claim=claim, pod=live_pod, storage_class=allowed)
        self.made_from = copy.deepcopy(live["spec"]["template"])
        self._put(live)

    @property
    def stateful_set(self) -> Manifest | None:
        return self.facts.live[self._ref]

    @property
    def claim(self) -> Manifest:
        assert self.facts.claim is not None
        return self.facts.claim

    @property
    def pod_uid(self) -> str:
        assert self.facts.pod is not None
        return str(self.facts.pod["metadata"]["uid"])

    def version(self) -> tuple[int, int]:
        return (1, 34)

    def look(self) -> ApplyFacts:
        return copy.deepcopy(self.facts)

    def template_of(self, _pod: Manifest) -> Manifest:
        return copy.deepcopy(self.made_from) | {"$patch": "replace"}

    def missing(self, _rights: Sequence[Permission]) -> list[Permission]:
        return []

    def merge(self, _ref: Ref, changes: Manifest) -> None:
        assert changes["metadata"]["uid"] == self.claim["metadata"]["uid"]
        self._request(lambda: self.claim["spec"].update(changes["spec"]))

    def admit(self, _logins: Sequence[AclCredential]) -> None:
        raise AssertionError("no password changes here")

    def delete(self, _ref: Ref, uid: str, *, orphan: bool) -> None:
        live = self.stateful_set
        assert live is not None
        assert live["metadata"]["uid"] == uid
        assert orphan is True
        ends = {"deletionTimestamp": "2026-11-25T12:00:00Z", "finalizers": ["orphan"]}
        self._request(lambda: live["metadata"].update(ends))
        self._request(self._orphan)

    def apply(self, manifest: Manifest, *, force: bool) -> None:
        assert not force
        self._request(lambda: self._put(self._fill_defaults(manifest)))

    def scenes(self, _seconds: float) -> Iterator[DeploymentState]:
        for look in itertools.count():
            self._request(lambda: None)
            if look >= self.storage_steps:
                self.claim["status"]["capacity"] = self.claim["spec"]["resources"]["requests"]
            yield DeploymentState(self.stateful_set, self.facts.pod, self.facts.claim)

    @property
    def _ref(self) -> Ref:
        return Ref(STATEFUL_SET, self.spec.name, self.spec.namespace)

    def _request(self, act: Callable[[], Any]) -> None:
        self._maybe_interrupt()
        act()
        self._reconcile()
        self._maybe_interrupt()

    def _maybe_interrupt(self) -> None:
        if self.requests_left <= 0:
            raise CutOffError
        self.requests_left -= 1

    def _fill_defaults(self, manifest: Manifest) -> Manifest:
        """Add the fields that the API server would set."""
        live = copy.deepcopy(manifest)
        live["metadata"] |= {
            "uid": f"set-{next(self.uids)}",
            "generation": 1,
            "managedFields": [{"manager": "sturdis", "operation": "Apply"}],
        }
        live["spec"]["template"]["metadata"].setdefault("creationTimestamp", None)
        live["spec"]["template"]["spec"].setdefault("dnsPolicy", "ClusterFirst")
        for template in live["spec"]["volumeClaimTemplates"]:
            template |= {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "status": {}}
        live["status"] = {"updateRevision": "redis-1", "observedGeneration": 1}
        return live

    def _put(self, live: Manifest | None) -> None:
        self.facts = replace(self.facts, live={**self.facts.live, self._ref: live})

    def _orphan(self) -> None:
        assert self.facts.pod is not None
        self._put(None)
        del self.facts.pod["metadata"]["ownerReferences"]

    def _reconcile(self) -> None:
        """Simulate the controller: adopt the pod, and replace it if its template changed."""
        live = self.stateful_set
        live_pod = self.facts.pod
        if live is None or live_pod is None or "deletionTimestamp" in live["metadata"]:
            return
        assert metadata.selector(self.spec).items() <= live_pod["metadata"]["labels"].items()
        self._adopt_pod(live_pod, live)
        if (
            live["spec"]["replicas"] == 1
            and _normalize_template(live["spec"]["template"]) != self.pod_template
        ):
            live_pod["metadata"]["uid"] = f"pod-{next(self.uids)}"
            self.made_from = copy.deepcopy(live["spec"]["template"])

    @property
    def pod_template(self) -> Manifest:
        return _normalize_template(self.made_from)

    def _adopt_pod(self, one: Manifest, live: Manifest) -> None:
        owner = {"kind": "StatefulSet", "uid": live["metadata"]["uid"], "controller": True}
        one["metadata"]["ownerReferences"] = [owner]


def _normalize_template(template: Manifest) -> Manifest:
    """Drop null metadata from a template, as the revision hash does."""
    meta = {key: value for key, value in template["metadata"].items() if value is not None}
    return {"metadata": meta, "spec": template["spec"]}


def plan_growth(
    spec: Spec, facts: ApplyFacts, former: Manifest | Unavailable | None = None
) -> GrowPlan:
    """Return the plan that expands a deployment to the size in `spec`."""
    return plan.plan_expansion(spec, render_stateful_set(spec), facts, former)


def get_actions(growth: GrowPlan) -> list[Action]:
    return [step.action for step in growth.mutating_steps]


def event(reason: str, message: str, uid: str = "uid-of-claim") -> Manifest:
    return {
        "metadata": {"uid": reason},
        "reason": reason,
        "message": message,
        "involvedObject": {"uid": uid},
        "lastTimestamp": "2026-11-25T12:00:00Z",
    }
