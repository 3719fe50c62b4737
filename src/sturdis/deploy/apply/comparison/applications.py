"""Compare the live Argo CD Applications with the one that Sturdis renders."""

from collections.abc import Iterator, Sequence

from sturdis.access.kubernetes import owners, pruning
from sturdis.access.kubernetes.pruning import ObjectManager
from sturdis.deploy.apply.comparison.difference import Difference, Outcome
from sturdis.deploy.apply.comparison.inventory import Inventory, Listing
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Manifest
from sturdis.model.render import application_changes
from sturdis.model.spec import Spec


def is_replaced(spec: Spec, manager: ObjectManager) -> bool:
    """Return whether the rendered Application takes the place of a manager."""
    has_same_name = manager.name.rpartition("_")[2] == spec.name
    return spec.gitops.application and manager.tool == "Argo CD" and has_same_name


def find_application(applications: Listing, manager: ObjectManager) -> Manifest | None:
    """Return a manager's Application, if it is visible."""
    if manager.tool != "Argo CD" or isinstance(applications, Unavailable):
        return None
    namespace, _, name = manager.name.rpartition("_")
    for application in applications:
        meta = application["metadata"]
        if meta["name"] == name and namespace in ("", meta["namespace"]):
            return application
    return None


def list_resources(application: Manifest | None) -> list[Manifest]:
    """Return the entries of an Application's `status.resources`."""
    return list(((application or {}).get("status") or {}).get("resources") or ())


def has_released(application: Manifest | None, manifest: Manifest) -> bool:
    """Return whether Argo CD has seen that an object is no longer in an Application's source."""
    meta = manifest["metadata"]
    key = (manifest["kind"], meta.get("namespace"), meta["name"])
    # If the source cannot be read, the status is unknown and every object looks removed.
    return any(
        entry.get("requiresPruning") and entry.get("status") != "Unknown"
        for entry in list_resources(application)
        if (entry["kind"], entry.get("namespace"), entry["name"]) == key
    )


def compare_applications(
    spec: Spec, inventory: Inventory, managers: Sequence[ObjectManager]
) -> Iterator[Outcome]:
    """Yield how the rendered Application differs from the one that deploys Redis now."""
    if not spec.gitops.application:
        return
    listed = inventory.applications
    current = next((manager for manager in managers if manager.tool == "Argo CD"), None)
    yield from _check_name_is_free(spec, listed)
    if current is None:
        for manager in managers[:1]:
            yield Difference(
                "gitops/application",
                f"{manager} deploys Redis, and would revert the changes of an Argo CD Application",
                is_blocking=False,
                config={"gitops.application": False},
            )
    elif application := find_application(listed, current):
        yield from _compare_settings(spec, application)
        if is_replaced(spec, current):
            yield from _check_replacement(application)
    else:
        reason = listed.reason if isinstance(listed, Unavailable) else "it is not in this cluster"
        yield Difference(
            "gitops/settings",
            f"could not read {current}: {reason}",
            advice="copy its project, branch, cluster and sync policy to the keys under gitops, "
            "and protect anything else that it deploys. Then accept this difference",
        )


def _check_name_is_free(spec: Spec, applications: Listing) -> Iterator[Difference]:
    name = f"{spec.gitops.application_namespace}_{spec.name}"
    namesake = find_application(applications, ObjectManager("Argo CD", name))
    deployed = {
        (item["kind"], item.get("namespace"), item["name"]) for item in list_resources(namesake)
    }
    if deployed and ("StatefulSet", spec.namespace, spec.name) not in deployed:
        yield Difference(
            f"application/{spec.name}",
            "deploys something else, which would be deleted when the rendered Application "
            "replaces it",
            advice="set gitops.application: false, and add the rendered overlay to an Application "
            "of your own",
            can_accept=False,
        )


def _compare_settings(spec: Spec, application: Manifest) -> Iterator[Difference]:
    repo_url = spec.gitops.repo_url or ""
    for change in application_changes.find_changes(spec, application, repo_url):
        text = str(change)
        if change.name == "repoURL" and not change.is_intended:  # only `render` knows the remote
            text = f"is {change.old}. `render` uses the URL of your origin remote, which may differ"
        yield Difference(
            f"gitops/{change.name}",
            text,
            is_blocking=not change.is_intended and change.name != "repoURL",
            config={} if change.is_intended else {f"gitops.{change.name}": change.old},
        )


def _check_replacement(application: Manifest) -> Iterator[Difference]:
    if dropped := application_changes.list_dropped_fields(application):
        text = f"the new Application does not have {', '.join(dropped)}"
        yield Difference("gitops/fields", text, is_blocking=False)
    if controller := owners.get_controller(application):
        yield Difference(
            "gitops/owner",
            f"{controller} generates the Application, and would revert it",
            advice="set gitops.application: false, and let the existing Application deploy the "
            "rendered overlay",
        )
    for manager in pruning.find_managers(application, ()):
        if manager.name:  # Argo CD writes to every Application
            text = f"{manager} deploys the Application, so replace its manifest there"
            yield Difference("gitops/parent", text, is_blocking=False)
