"""Detect changes to a rendered tree or chart that would cut the server off from its data."""

from collections.abc import Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from sturdis.deploy.gitops import chart, previous_render, tree
from sturdis.deploy.gitops.tree import RenderPlan
from sturdis.model import servers
from sturdis.model import spec as specs
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.manifests import Manifest
from sturdis.model.render import hand_over, metadata, objects, plain, workload
from sturdis.model.render.narrowing import get_stricter_policy_warnings
from sturdis.model.servers import ServerChangeVerdict
from sturdis.model.spec import Spec
from sturdis.model.spec.file import SpecFile

MIGRATE_ADVICE = f"move them with `{DEFAULT_COMMANDS.sturdis('migrate')}` (see docs/migrate.md)"

ARCHIVER_REMOVED_WARNING = (
    "this change removes the backup process, so backups will stop\nset archive.store to keep it"
)


class _StatefulSetSummary(Struct, frozen=True):
    """The StatefulSet settings that affect access to its data."""

    location: str
    """The StatefulSet as NAMESPACE/NAME."""
    claim: str
    """The name of the first pod's PVC."""
    creates_claim: bool
    image: str
    is_archived: bool
    has_sentinels: bool
    is_plain: bool


def check_environments(
    plan: RenderPlan, file: SpecFile, found: Mapping[str, str], rendered: tree.FileTree
) -> RenderPlan:
    """Add problems and warnings to the plan by comparing each environment with its old files."""
    name = file.base.spec.name
    is_chart = plan.sums_path == chart.checksum_file_path(file)
    follows_release = is_chart and not previous_render.has_pinned_names(name, rendered)
    for succession in previous_render.iter_successions(file, found, rendered):
        old, new, spec = succession
        label = succession.label
        if old != new:
            warning = (
                f"the deployed environment changes from {old} to {new}\n"
                "if that is not intended, select the environment with --env or gitops.environment"
            )
            plan = replace(plan, warnings=(*plan.warnings, warning))
        before = _summarize_stateful_set(previous_render.load_stateful_set(name, old, found))
        after = (
            _summarize_stateful_set(objects.deployment(spec)["statefulset.yaml"])
            if before
            else None
        )
        if before and after:
            if follows_release and not chart.find_exclusive_setting(spec):
                before = replace(before, location=after.location)  # the release decides it
            plan = _check_data_safety(plan, label, before, after)
            if is_chart or old != new:  # `tree.plan_changes` already checked the overlay images
                plan = check_image_change(plan, before.image, after.image, f"{label}: ")
        if before and is_chart:
            policy = previous_render.load_chart_objects(name, old, found).get("NetworkPolicy")
            plan = replace(
                plan, warnings=(*plan.warnings, *get_stricter_policy_warnings(spec, policy))
            )
    return replace(plan, warnings=tuple(dict.fromkeys(plan.warnings)))


def check_other_form(
    plan: RenderPlan, file: SpecFile, folder: str, found: Mapping[str, str]
) -> RenderPlan:
    """Warn if a new chart could not take over the data of the tree in `folder`, or the reverse.

    These are only warnings, because the two can also be separate deployments.
    """
    compared = replace(plan, problems=())
    base = file.base.spec
    advice = []
    if found and plan.sums_path == chart.checksum_file_path(file):
        advice.append(
            f"if this replaces {folder}, a release with other names starts on an empty volume\n"
            f"set the values fullnameOverride={base.name} and namespaceOverride={base.namespace}",
        )
    elif found and not previous_render.has_pinned_names(base.name, found):
        advice.append(
            f"if this replaces {folder}, a server with other names starts on an empty volume\n"
            "set name and namespace in sturdis.yaml to where the release runs",
        )
    for environment, spec in chart.get_environment_specs(file).items():
        old = previous_render.load_stateful_set(file.base.spec.name, environment, found)
        before = _summarize_stateful_set(old)
        after = _summarize_stateful_set(objects.deployment(spec)["statefulset.yaml"])
        if before and after:
            compared = _check_data_safety(compared, environment, before, after)
            compared = check_image_change(compared, before.image, after.image, f"{environment}: ")
    warnings = (f"if this replaces {folder}, then in {problem}" for problem in compared.problems)
    return replace(plan, warnings=(*plan.warnings, *advice, *warnings))


def check_image_change(plan: RenderPlan, old: str, new: str, prefix: str = "") -> RenderPlan:
    """Report an error if the new image cannot read the existing data, or a note if risky."""
    move = servers.evaluate_image_change(old, new)
    if move.verdict is ServerChangeVerdict.FORBIDDEN:
        return replace(plan, problems=(*plan.problems, f"{prefix}{move.why}"))
    return replace(plan, notes=(*plan.notes, f"{prefix}{move.why}")) if move.why else plan


def check_for_rename(plan: RenderPlan, origin: str, others: Mapping[str, str]) -> RenderPlan:
    """Add a problem to the plan if this config was previously rendered under another name.

    Args:
        plan: The render plan.
        origin: The config path, as recorded in the checksum file.
        others: Checksum file contents of sibling deployments, keyed by directory.
    """
    for folder, sums in others.items():
        if origin and tree.parse_spec_path(sums) == origin:
            problem = (
                f"this config file was previously rendered as {folder}. With a different name, a "
                "second server starts on a new, empty volume\n"
                f"the jobs stay on the first server, so {MIGRATE_ADVICE}"
            )
            plan = replace(plan, problems=(*plan.problems, problem))
        elif not tree.parse_spec_path(sums):
            warning = (
                f"if this replaces {folder}, the jobs stay on the old server\n{MIGRATE_ADVICE}"
            )
            plan = replace(plan, warnings=(*plan.warnings, warning))
    return plan


def check_removed_environments(
    name: str, found: Mapping[str, str], rendered: tree.FileTree
) -> Iterator[str]:
    """Yield a problem for each environment that the new files lack."""
    old, new = (previous_render.list_environments(name, files) for files in (found, rendered))
    for environment in sorted(old - new):
        yield (
            f"the environment {environment} will be removed, because the config file does not "
            f"list it\nto keep it, add {environment}: {{}} under environments"
        )


def check_image_versions(*deployments: Spec) -> Iterator[str]:
    """Yield a warning for each image that is too old to start."""
    for image in dict.fromkeys(map(specs.engine_image, deployments)):
        if (
            server := servers.parse_server_image(image)
        ) and server.version < servers.MIN_SUPPORTED_VERSION:
            yield (
                f"{image} is too old and will not start\n"
                "set engine.image to Redis 7.0 or newer, or to Valkey"
            )


def _check_data_safety(
    plan: RenderPlan, label: str, before: _StatefulSetSummary, after: _StatefulSetSummary
) -> RenderPlan:
    if before.is_archived and not after.is_archived:
        plan = replace(plan, warnings=(*plan.warnings, f"{label}: {ARCHIVER_REMOVED_WARNING}"))
    if before.has_sentinels != after.has_sentinels and before.is_plain != after.is_plain:
        problem = f"{label}: {plain.UNSAFE_TOPOLOGY_CHANGE_MESSAGE}\n{plain.TOPOLOGY_CHANGE_ADVICE}"
        plan = replace(plan, problems=(*plan.problems, problem))
    elif after.is_plain and not before.is_plain:
        plan = replace(plan, warnings=(*plan.warnings, plain.SCRIPT_REMOVED_WARNING))
    if before.location != after.location:
        change = (
            f"{before.location} changes to {after.location}, so a sync would remove the server and"
        )
    elif after.creates_claim and before.claim != after.claim:
        change = f"the PVC changes to {after.claim}, so a sync would"
    else:
        return plan
    problem = (
        f"{label}: {change} start a new server on a different volume\n"
        f"the jobs stay in the PVC {before.claim}, so {MIGRATE_ADVICE}"
    )
    return replace(plan, problems=(*plan.problems, problem))


def _summarize_stateful_set(stateful_set: Manifest | None) -> _StatefulSetSummary | None:
    if stateful_set is None:
        return None
    try:
        meta, pod = stateful_set["metadata"], stateful_set["spec"]["template"]["spec"]
        templates = stateful_set["spec"].get("volumeClaimTemplates", ())
        claims = [f"{template['metadata']['name']}-{meta['name']}-0" for template in templates]
        for volume in pod.get("volumes", ()):
            if source := volume.get("persistentVolumeClaim"):
                claims += [source["claimName"]]
        init_containers = [container["name"] for container in pod.get("initContainers", ())]
        return _StatefulSetSummary(
            location=f"{meta['namespace']}/{meta['name']}",
            claim=claims[0],
            creates_claim=bool(templates),
            image=str(pod["containers"][0]["image"]),
            has_sentinels=hand_over.has_sentinels(stateful_set),
            is_plain=not workload.has_start_script(stateful_set),
            is_archived=metadata.RESTORE_CONTAINER_NAME in init_containers,
        )
    except previous_render.PARSE_ERRORS:
        return None
