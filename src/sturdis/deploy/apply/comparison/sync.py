"""Predict what Argo CD, Flux or Helm would delete or revert during a takeover."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from sturdis.access.kubernetes import owners, pruning
from sturdis.access.kubernetes.pruning import ObjectManager
from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.comparison import applications, secrets
from sturdis.deploy.apply.comparison.difference import Difference, Outcome
from sturdis.deploy.apply.comparison.inventory import Inventory, format_name, get_labels
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.model.manifests import Manifest, matches_selector, selects_pod
from sturdis.model.render import hand_over, metadata, objects
from sturdis.model.spec import Spec

STORAGE_KINDS = ("PersistentVolumeClaim", "PersistentVolume", "Namespace")
"""Kinds whose deletion can destroy data, whichever workload it belongs to."""


@dataclass(frozen=True)
class SyncPrediction:
    """The managers that a takeover affects, and the objects that they track."""

    spec: Spec
    facts: ApplyFacts
    inventory: Inventory
    is_gitops: bool

    def iter_outcomes(self) -> Iterator[Outcome]:
        """Yield what has to be done before the new manifests can be applied."""
        managers = self._list_affected_managers()
        for manager in managers:
            yield from self._check_pruning(manager)
            if manager.tool == "Argo CD" and not self._is_successor(manager):
                yield from self._check_hand_over(manager)
        for name, reason in self.inventory.unreadable.items() if managers else ():
            yield Difference(
                f"prune/{name}",
                f"could not check whether it would be deleted: {reason}",
                advice="run this command as a user who can read that object",
            )
        if self.is_gitops:
            yield from self._check_shared_namespace()
            yield from applications.compare_applications(self.spec, self.inventory, managers)

    def _find_managers(self, manifest: Manifest) -> list[ObjectManager]:
        # Without a list of Applications, the StatefulSet shows which label Argo CD tracks.
        names = set(self.facts.applications)
        live = self.facts.stateful_set(self.spec)
        if live and owners.find_argocd_application(live, names) == "":
            names.add(get_labels(live).get(owners.INSTANCE_LABEL, ""))
        return list(pruning.find_managers(manifest, names))

    def _list_overwritten(self) -> list[Manifest]:
        """Return the live objects that Sturdis renders too, starting with the StatefulSet."""
        existing = filter(None, self.facts.live.values())
        return sorted(existing, key=lambda manifest: manifest["kind"] != "StatefulSet")

    def _list_affected_managers(self) -> list[ObjectManager]:
        """Return the managers whose source may change, starting with the StatefulSet's."""
        affected = [
            manager for item in self._list_overwritten() for manager in self._find_managers(item)
        ]
        # Flux deploys a Helm release from a Kustomization, which can have the claim too.
        has_release = self.is_gitops and any(manager.tool == "Helm" for manager in affected)
        for item in (self.facts.claim, self.facts.namespace, *self.inventory.tracked):
            for manager in self._find_managers(item) if isinstance(item, dict) else ():
                is_replaced = self.is_gitops and applications.is_replaced(self.spec, manager)
                if is_replaced or (has_release and manager.tool == "Flux"):
                    affected.append(manager)
        return list(dict.fromkeys(affected))

    def _is_successor(self, manager: ObjectManager) -> bool:
        """Return whether a manager will deploy the rendered manifests."""
        # A release is uninstalled when something else takes its place, which Sturdis cannot see.
        if not self.is_gitops or manager.tool == "Helm":
            return False
        if self.spec.gitops.application:
            return applications.is_replaced(self.spec, manager)
        return manager in self._list_affected_managers()[:1]

    def _list_attached(self) -> Iterator[Manifest]:
        """Yield the Services, policies, disruption budgets and monitors that select the old pod."""
        pod = self.facts.pod or takeover.get_old_template(self.spec, self.facts)
        for service in self.inventory.get_objects("Service") if pod else ():
            if selects_pod(service, pod):
                yield service
        for item in self.inventory.get_objects(
            "NetworkPolicy", "PodDisruptionBudget", "PodMonitor"
        ):
            selector = item["spec"].get("podSelector", item["spec"].get("selector"))
            if isinstance(selector, dict) and matches_selector(selector, get_labels(pod)):
                yield item

    def _list_required(self, manager: ObjectManager) -> list[Manifest]:
        """Return the objects that Redis cannot lose, and the owners that would take them along."""
        facts = self.facts
        needed = {f"secret/{name}" for name in secrets.find_references(self.spec)}
        candidates = [facts.claim, self.inventory.volume]
        candidates += [item for item in self.inventory.tracked if format_name(item) in needed]
        is_successor = self._is_successor(manager)
        if not (is_successor and manager.tool == "Argo CD" and objects.has_namespace(self.spec)):
            candidates.append(facts.namespace)
        if not is_successor:
            # The old pod must be able to restart until the hand-over is complete.
            used = {str(ref) for ref in secrets.find_pod_sources(facts.pod)}
            candidates += [item for item in self.inventory.tracked if format_name(item) in used]
            candidates += [*self._list_overwritten(), *self._list_attached()]
        required = [item for item in candidates if isinstance(item, dict)]
        owner_ids = {
            owner["uid"]
            for item in required
            for owner in item["metadata"].get("ownerReferences") or ()
            # The steps for Argo CD delete the StatefulSet without its dependents.
            if owner["kind"] != "StatefulSet" or manager.tool != "Argo CD"
        }
        live_objects = (*self._list_overwritten(), *self.inventory.objects, *self.inventory.tracked)
        return required + [
            item for item in live_objects if item["metadata"].get("uid") in owner_ids
        ]

    def _list_dropped(self, manager: ObjectManager) -> list[Manifest]:
        """Return the objects that leave an Application when the rendered one replaces it."""
        if not (self.is_gitops and applications.is_replaced(self.spec, manager)):
            return []
        rendered = {_get_key(item) for item in objects.deployment(self.spec).values()}
        return [
            item
            for item in (*self.inventory.tracked, *self.inventory.objects)
            if _get_key(item) not in rendered and not item["metadata"].get("ownerReferences")
            # An orphaned revision has the StatefulSet's labels, but was never in Git.
            if item["kind"] != "ControllerRevision"
            if _get_key(item) != (self.spec.namespace, f"pod/{metadata.pod_name(self.spec)}")
        ]

    def _filter_prunable(self, items: Sequence[Manifest], manager: ObjectManager) -> list[Manifest]:
        return [
            item
            for item in {_get_key(item): item for item in items}.values()
            if manager in self._find_managers(item) and not pruning.is_protected(item, manager.tool)
        ]

    def _check_pruning(self, manager: ObjectManager) -> Iterator[Difference]:
        dropped = self._filter_prunable(self._list_dropped(manager), manager)
        storage = [item for item in dropped if item["kind"] in STORAGE_KINDS]
        required = self._filter_prunable([*self._list_required(manager), *storage], manager)
        if required:
            yield Difference(
                "prune/required",
                f"{manager} could delete {_join_names(required)} once the old manifests are "
                "removed or uninstalled. That would stop Redis or destroy data",
                advice=self._advise_protection(required, manager),
                can_accept=False,
            )
        required_keys = set(map(_get_key, required))
        if others := [item for item in dropped if _get_key(item) not in required_keys]:
            yield Difference(
                "prune/others",
                f"{manager} could delete {_join_names(others)}, which Sturdis does not render",
                advice=self._advise_protection(others, manager),
            )

    def _advise_protection(self, items: Sequence[Manifest], manager: ObjectManager) -> str:
        in_source = [item for item in items if pruning.must_protect_in_source(item, manager.tool)]
        by_namespace: dict[str, list[str]] = {}
        for item in items:
            if item not in in_source:
                namespace = item["metadata"].get("namespace") or self.spec.namespace
                by_namespace.setdefault(namespace, []).append(format_name(item))
        advice = "protect the objects from deletion"
        if in_source:
            annotation = ": ".join(pruning.PROTECTIONS[manager.tool])
            advice += (
                f". Add the annotation `{annotation}` to the manifests of "
                f"{_join_names(in_source)}, and deploy that change on its own. Setting it with "
                "kubectl is not enough, so first remove it if you have done that"
            )
        if manager.tool == "Helm":
            advice += f". If an object has left the release, remove its {owners.HELM_RELEASE}"
        if by_namespace:
            advice += ". For the others, run:" if in_source else ":"
        for namespace, names in by_namespace.items():
            advice += f"\n  {pruning.build_protect_command(names, self.facts.commands, namespace)}"
        return advice

    def _filter_deployed(self, items: Sequence[Manifest], manager: ObjectManager) -> list[Manifest]:
        """Return the objects that may still be in a manager's source."""
        tracked = [item for item in items if manager in self._find_managers(item)]
        application = applications.find_application(self.inventory.applications, manager)
        return [item for item in tracked if not applications.has_released(application, item)]

    def _check_hand_over(self, manager: ObjectManager) -> Iterator[Outcome]:
        shared = self._filter_deployed(self._list_overwritten(), manager)
        if not shared:
            return
        listed = self.inventory.applications
        is_visible = applications.find_application(listed, manager) is not None
        confirm = "wait until Argo CD has seen that commit"
        if not is_visible:
            confirm += ". Sturdis cannot read the Application, so then accept this difference"
        steps = (
            "protect the objects, and repeat this command until it no longer lists prune/required",
            (
                f"remove {_join_names(shared)} from the manifests of {manager.name or manager}, "
                "and push. Redis keeps running. If the Application deploys nothing else, delete it "
                "instead, with the non-cascading option"
            ),
            confirm,
            f"run this command again:\n  {self.facts.adopt_command}",
        )
        yield Difference(
            f"application/{manager.name or 'unknown'}",
            f"also deploys {_join_names(shared)}, so two Applications would keep overwriting "
            "each other's changes",
            advice=f"hand the objects over:\n{hand_over.format_numbered_steps(steps)}",
        )

    def _check_shared_namespace(self) -> Iterator[Difference]:
        namespace = self.facts.namespace
        if not (isinstance(namespace, dict) and objects.has_namespace(self.spec)):
            return
        for manager in self._find_managers(namespace):
            if not self._is_successor(manager) and self._filter_deployed([namespace], manager):
                yield Difference(
                    "namespace/owner",
                    f"{manager} also deploys the namespace, so both would keep overwriting it",
                    config={"gitops.includeNamespace": False},
                )


def _get_key(manifest: Manifest) -> tuple[str, str]:
    return manifest["metadata"].get("namespace", ""), format_name(manifest)


def _join_names(items: Sequence[Manifest]) -> str:
    return ", ".join(map(format_name, items))
