"""Preflight checks that run before a deployment is applied."""

from collections.abc import Iterator, Sequence

from sturdis.access.kubernetes import owners
from sturdis.access.kubernetes.pod_problems import is_restoring
from sturdis.deploy.apply import pod_compatibility, takeover, topology
from sturdis.deploy.apply.facts import ApplyFacts, PodServerInfo
from sturdis.errors import ClusterError, SturdisError
from sturdis.model import spec as specs
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import (
    NAMESPACE,
    SERVICE,
    STATEFUL_SET,
    Manifest,
    Ref,
    get_storage_class,
    is_ready,
)
from sturdis.model.render import metadata, objects, passwords
from sturdis.model.render.redis_conf import SECRET_KEY_OWNERS, STURDIS_USER
from sturdis.model.spec import Spec
from sturdis.text import units


def _check_pod_owner(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    """Yield an error if the pod cannot be adopted because another controller owns it."""
    pod = _get_orphaned_pod(spec, facts)
    if pod is not None and (owner := owners.get_controller(pod)):
        yield ClusterError(
            "cluster.foreign",
            f"pod/{metadata.pod_name(spec)} already exists and belongs to {owner}",
            why="the StatefulSet needs to create a pod with the same name",
            do=f"delete {owner} first, or use another name in sturdis.yaml",
        )


def _get_orphaned_pod(spec: Spec, facts: ApplyFacts) -> Manifest | None:
    """Return the server's pod if it has no StatefulSet, otherwise None."""
    return None if facts.stateful_set(spec) else facts.pod


def check_pvc_not_terminating(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    """Yield an error if only the running pod keeps the claim from being deleted."""
    if facts.claim is None or not facts.claim["metadata"].get("deletionTimestamp"):
        return
    read = ("tar", "-C", "/data", "-cf", "-", ".")
    copy = facts.commands.kubectl("exec", metadata.pod_name(spec), "-c", "redis", "--", *read)
    yield ClusterError(
        "cluster.claim",
        f"PVC {metadata.claim_name(spec)} will be deleted as soon as its pod stops",
        why="the volume and its data would be deleted with it",
        do=f"keep the pod running, and copy the data out of it:\n  {copy} > data.tar",
    )


def _check_pending_restore(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    """Yield an error if the config removes a backup that a pod is waiting to restore from."""
    live = facts.stateful_set(spec)
    if live is None or facts.pod is None or not is_restoring(facts.pod):
        return
    pod = facts.pod["metadata"]["name"]
    kubectl = facts.commands.kubectl
    if spec.archive.store is None:
        yield ClusterError(
            "cluster.claim",
            f"pod/{pod} has an empty volume, and is waiting to restore it from the backup",
            why="without archive.store in the config file, the server would start empty",
            do="check what the pod is waiting for:\n"
            f"  {kubectl('logs', pod, '-c', metadata.RESTORE_CONTAINER_NAME)}\n"
            "To start empty anyway, set archive.store to a new prefix",
        )


def require_changeable(spec: Spec, facts: ApplyFacts, *, adopt: bool) -> None:
    """Check that the objects are ours to change, and are in a state that allows it.

    Raises:
        SturdisError: The first check that failed.
    """
    if error := next(_iter_errors(spec, facts, adopt=adopt), None):
        raise error


def _iter_errors(spec: Spec, facts: ApplyFacts, *, adopt: bool) -> Iterator[SturdisError]:
    existing = {
        ref: manifest for ref, manifest in facts.live.items() if manifest and ref.kind != NAMESPACE
    }
    yield from _check_namespace_active(spec, facts)
    yield from _check_gitops_ownership(spec, existing, facts)
    yield from _check_controller_ownership(existing, facts)
    yield from _check_pod_owner(spec, facts)
    yield from check_pvc_not_terminating(spec, facts)
    yield from _check_pending_restore(spec, facts)
    yield from takeover.check_bare_pod(spec, facts)
    yield from topology.check_adoptable(spec, facts)
    yield from topology.check_topology_change(spec, facts)
    if not adopt:
        yield from _check_unmanaged_objects(existing, facts)
        yield from check_pod_adoptable(spec, facts)


def check_new_pod(spec: Spec, facts: ApplyFacts) -> Iterator[SturdisError]:
    """Yield errors if the new pod would fail to start or to serve the existing data."""
    yield from takeover.check_unmanaged_services(spec, facts)
    yield from takeover.check_data_location(spec, facts)
    errors = [*check_secrets(spec, facts), *pod_compatibility.check_compatibility(spec, facts)]
    # Without the password the AOF cannot be checked, and one of those errors already asks for it.
    if not (errors and _lacks_password(spec, facts)):
        yield from takeover.check_persistence(spec, facts)
    yield from _check_pvc(spec, facts)
    yield from takeover.check_server_version(spec, facts)
    yield from errors


def _lacks_password(spec: Spec, facts: ApplyFacts) -> bool:
    server = facts.running
    is_locked = (
        isinstance(server, PodServerInfo) and server.needs_password and not server.accepts_secret
    )
    return bool(is_locked) and isinstance(facts.persistence, Unavailable) and not spec.access.open


def check_secrets(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    """Yield an error for each incomplete Secret with passwords or notification URLs."""
    yield from _check_password_secret(spec, facts)
    yield from _check_dashboard_secret(spec, facts)
    yield from _check_watch_secret(spec, facts)


def _check_namespace_active(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    if isinstance(facts.namespace, dict) and facts.namespace["metadata"].get("deletionTimestamp"):
        wait = facts.commands.kubectl("wait", "--for=delete", f"namespace/{spec.namespace}")
        yield ClusterError(
            "cluster.refused",
            f"namespace {spec.namespace} is being deleted",
            why="no objects can be created in it until the deletion has finished",
            do=f"wait for the deletion to finish, then try again:\n  {wait}",
        )


def _check_gitops_ownership(
    spec: Spec, existing: dict[Ref, Manifest], facts: ApplyFacts
) -> Iterator[ClusterError]:
    command = facts.commands.sturdis("render")
    advice = f"render the manifests, and commit them to that repository:\n  {command}"
    is_unsafe = isinstance(facts.open_transaction, str) and facts.open_transaction
    if topology.is_changed(spec, facts) or takeover.is_handwritten(spec, facts) or is_unsafe:
        prepare = facts.commands.sturdis("apply", "--prepare")
        advice = f"prepare the running servers:\n  {prepare}\nThen {advice}"
    for ref, manifest in existing.items():
        if gitops_tool := owners.detect_gitops_tool(manifest, facts.applications):
            yield ClusterError(
                "cluster.gitops",
                f"{ref} is managed through GitOps",
                why=f"any change that is not committed to Git would be reverted by {gitops_tool}",
                do=advice,
            )


def _check_controller_ownership(
    existing: dict[Ref, Manifest], facts: ApplyFacts
) -> Iterator[ClusterError]:
    for ref, manifest in existing.items():
        if owner := owners.get_controller(manifest):
            detach_command = facts.commands.kubectl("delete", owner.lower(), "--cascade=orphan")
            yield ClusterError(
                "cluster.foreign",
                f"{ref} belongs to {owner}",
                why="its controller would revert the changes",
                do="detach it from its owner:\n"
                f"  {detach_command}\n"
                "Then adopt it:\n"
                f"  {facts.adopt_command}",
            )


def _check_unmanaged_objects(
    existing: dict[Ref, Manifest], facts: ApplyFacts
) -> Iterator[ClusterError]:
    foreign = [
        (ref, manifest)
        for ref, manifest in existing.items()
        if not owners.is_managed_by_sturdis(manifest)
    ]
    # The error message shows the first object, so prefer a StatefulSet or Service.
    foreign.sort(key=lambda pair: pair[0].kind not in {STATEFUL_SET, SERVICE})
    if foreign:
        yield unmanaged_object_error(
            foreign[0][0],
            why=", ".join(
                f"{ref} (managed by {_describe_managers(manifest)})" for ref, manifest in foreign
            ),
            do="use another name or namespace in sturdis.yaml. Or review the changes and take "
            "over the existing objects:\n"
            f"  {facts.adopt_command}",
        )


def unmanaged_object_error(ref: Ref, *, why: str, do: str) -> ClusterError:
    """Build the error for an existing object that `sturdis apply` did not create."""
    what = f"{ref} already exists, and was not created by `sturdis apply`"
    return ClusterError("cluster.foreign", what, why=why, do=do)


def _describe_managers(manifest: Manifest) -> str:
    if release := owners.get_helm_release(manifest):
        return f"Helm, release {release}"
    return ", ".join(owners.get_other_managers(manifest)) or "someone"


def check_pod_adoptable(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    """Yield errors if a new StatefulSet could not adopt the existing pod."""
    yield from _check_pod_owner(spec, facts)
    pod = _get_orphaned_pod(spec, facts)
    labels = {} if pod is None else pod["metadata"].get("labels") or {}
    if pod is not None and not metadata.selector(spec).items() <= labels.items():
        yield ClusterError(
            "cluster.foreign",
            f"pod/{metadata.pod_name(spec)} already exists, and does not belong to a StatefulSet",
            why="the StatefulSet needs to create a pod with the same name",
            do=f"delete the pod first, or take it over:\n  {facts.adopt_command}",
        )


def _check_pvc(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    name = metadata.claim_name(spec)
    claim = facts.claim
    if claim is None:
        if takeover.is_handwritten(spec, facts) and any(takeover.check_data_location(spec, facts)):
            return  # the data is elsewhere, so this PVC will not be created
        if spec.storage.existing_claim:
            claims = facts.commands.kubectl("get", "pvc")
            yield ClusterError(
                "cluster.claim",
                f"PVC {name} does not exist",
                why="storage.existingClaim is set, so Sturdis does not create a PVC",
                do="remove storage.existingClaim from sturdis.yaml, or set it to one of the "
                "existing PVCs:\n"
                f"  {claims}",
            )
        elif facts.storage_class is None:
            classes = facts.commands.kubectl("get", "storageclass", namespace="")
            yield ClusterError(
                "cluster.storage_class",
                f"StorageClass {spec.storage.storage_class} does not exist in this cluster",
                why=f"PVC {name} would stay in the Pending state",
                do="set storage.class in sturdis.yaml to one of the existing classes:\n"
                f"  {classes}",
            )
        return
    yield from check_storage_class(spec, claim)
    requested = units.parse_live_bytes(claim["spec"]["resources"]["requests"]["storage"])
    if requested > specs.storage_size(spec):
        yield claim_too_large_error(spec, requested)
    elif requested < specs.storage_size(spec):
        yield _claim_too_small_error(spec, facts, requested)


def check_storage_class(spec: Spec, claim: Manifest) -> Iterator[ClusterError]:
    """Yield an error if the PVC's storage class differs from the configured one."""
    actual = get_storage_class(claim)
    desired = specs.storage_class(spec)
    if desired and actual != desired:
        yield ClusterError(
            "cluster.claim",
            f"PVC {metadata.claim_name(spec)} uses the storage class {actual or 'none'}",
            why=f"the config file specifies {desired}, and the class of a PVC cannot be changed",
            do=f"set storage.class: {actual or '…'} in sturdis.yaml, or move the data to a new "
            "deployment",
        )


def claim_too_large_error(spec: Spec, has: int, claim_name: str = "") -> ClusterError:
    """Build the error for a PVC of `has` bytes that is larger than the configured size."""
    return ClusterError(
        "cluster.claim",
        _format_size_mismatch(spec, has, claim_name),
        why="a volume cannot shrink",
        do=f"set storage.size: {units.canonical_bytes(has)} in sturdis.yaml",
    )


def _claim_too_small_error(spec: Spec, facts: ApplyFacts, requested: int) -> ClusterError:
    live = facts.stateful_set(spec)
    is_unmanaged = live is not None and not owners.is_managed_by_sturdis(live)
    grow = build_pvc_resize_command(spec, facts) if is_unmanaged else facts.commands.sturdis("grow")
    advice = f"expand the volume first, then apply again:\n  {grow}"
    config = pod_compatibility.fit_to_volume(spec, facts, requested)
    if is_unmanaged and config:
        limit = f" and memory.limit: {config['memory.limit']}" if "memory.limit" in config else ""
        # The command is commented out, so that it is not run along with the other advice.
        advice = (
            f"to keep the volume as it is, set storage.size: {config['storage.size']}{limit}. "
            f"Only if you need more space, expand it instead, which cannot be undone:\n  # {grow}"
        )
    return ClusterError(
        "cluster.claim",
        _format_size_mismatch(spec, requested),
        why="a StatefulSet does not resize an existing PVC",
        do=advice,
    )


def _format_size_mismatch(spec: Spec, requested: int, claim_name: str = "") -> str:
    desired = units.canonical_bytes(specs.storage_size(spec))
    name = claim_name or metadata.claim_name(spec)
    return f"PVC {name} requests {units.canonical_bytes(requested)}, but storage.size is {desired}"


def build_pvc_resize_command(spec: Spec, facts: ApplyFacts) -> str:
    """Return a kubectl command that resizes the PVCs when `sturdis grow` cannot be used."""
    size = units.canonical_bytes(specs.storage_size(spec))
    patch = f'{{"spec":{{"resources":{{"requests":{{"storage":"{size}"}}}}}}}}'
    claims = [metadata.claim_name(spec, number) for number in metadata.pod_numbers(spec)]
    return facts.commands.kubectl("patch", "pvc", *claims, "--type=merge", "-p", patch)


def _check_password_secret(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    secret = spec.access.password_secret
    keys = facts.secret_keys
    if secret is None or isinstance(keys, Unavailable):
        return
    missing = [key for key in SECRET_KEY_OWNERS if key not in (keys or ())]
    if missing:
        create = _build_password_command(spec, facts, secret, missing, exists=keys is not None)
        advice = f"generate random passwords:\n  {create}"
        has_password = isinstance(facts.running, PodServerInfo) and facts.running.needs_password
        if has_password and metadata.PASSWORD_KEY in missing:
            advice = pod_compatibility.format_password_advice(
                facts, secret, exists=keys is not None
            )
        elif facts.pod and metadata.PASSWORD_KEY in missing:
            advice = (
                "if clients already use a password, "
                f"store it in the key password. Otherwise, {advice}"
            )
        if recovery_command := _build_secret_restore_command(spec, facts):
            advice = f"re-create the Secret from the running pod's passwords:\n  {recovery_command}"
        yield ClusterError(
            "cluster.secret",
            _describe_secret_problem(secret, keys, missing),
            why="the server cannot start without its passwords, which are never in the config file",
            do=advice,
        )


def _describe_secret_problem(secret: str, keys: object, missing: Sequence[str]) -> str:
    """Describe a Secret that is missing keys, or that does not exist if `keys` is None."""
    if keys is None:
        return f"Secret {secret} does not exist"
    return f"Secret {secret} is missing the {'keys' if missing[1:] else 'key'} {', '.join(missing)}"


def _check_dashboard_secret(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    secret = spec.monitoring.board.password_secret
    keys = facts.page_secret_keys
    if secret is None or isinstance(keys, Unavailable) or metadata.PASSWORD_KEY in (keys or ()):
        return
    key = metadata.PASSWORD_KEY
    yield ClusterError(
        "cluster.secret",
        _describe_secret_problem(secret, keys, [key]),
        why="bull-board (monitoring.board) cannot start without its password",
        do="generate a random password:\n  "
        + _build_password_command(spec, facts, secret, [key], exists=keys is not None),
    )


def _check_watch_secret(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    secret = spec.monitoring.watch.secret
    keys = facts.watch_secret_keys
    if secret is None or isinstance(keys, Unavailable) or "STURDIS_NOTIFY" in (keys or ()):
        return
    kubectl = facts.commands.kubectl
    create = kubectl("create", "secret", "generic", secret, "--from-env-file=watch.env")
    if facts.namespace is None:
        create = f"{kubectl('create', 'namespace', spec.namespace)} && {create}"
    yield ClusterError(
        "cluster.secret",
        _describe_secret_problem(secret, keys, ["STURDIS_NOTIFY"]),
        why="monitoring.watch would have nowhere to send alerts",
        do="write STURDIS_NOTIFY=URL to a file named watch.env, then create the Secret:\n"
        f"  {create}"
        if keys is None
        else f"add the key:\n  {kubectl('edit', 'secret', secret)}",
    )


def _build_secret_restore_command(spec: Spec, facts: ApplyFacts) -> str:
    """Return the command that recreates a deleted Secret from the running pod's environment.

    This preserves the clients' passwords. Return an empty string if no ready pod has them.
    """
    name = spec.access.password_secret or ""
    if facts.pod is None or facts.secret_keys is not None or not is_ready(facts.pod):
        return ""
    variables = set()
    for container in facts.pod["spec"]["containers"]:
        for variable in container.get("env") or ():
            variables.add(variable["name"])
    if STURDIS_USER.variable not in variables:
        return ""
    lines = "".join(f"{key}=%s\\n" for key in SECRET_KEY_OWNERS)
    values = " ".join(f'"${user.variable}"' for user in SECRET_KEY_OWNERS.values())
    kubectl = facts.commands.kubectl
    script = f'printf "{lines}" {values}'
    arguments = (
        facts.pod["metadata"]["name"],
        "-c",
        objects.SERVER_CONTAINER_NAME,
        "--",
        "sh",
        "-c",
        script,
    )
    create = kubectl("create", "secret", "generic", name, "--from-env-file=/dev/stdin")
    return f"{kubectl('exec', *arguments)} | {create}"


def _build_password_command(
    spec: Spec, facts: ApplyFacts, name: str, keys: Sequence[str], *, exists: bool
) -> str:
    """Return a command that stores random passwords in a Secret without printing them.

    Other keys are left unchanged, since clients may use them.
    """
    kubectl = facts.commands.kubectl
    if exists:
        return pod_compatibility.build_random_keys_command(facts, name, keys)
    create = passwords.build_create_command(facts.commands, name, keys)
    if facts.namespace is None:
        return f"{kubectl('create', 'namespace', spec.namespace)} && {create}"
    return create
