"""Reasons not to apply a deployment, found before anything is changed."""

from collections.abc import Iterator, Sequence

from sturdis.access.kubernetes import owners
from sturdis.access.kubernetes.troubles import is_restoring
from sturdis.deploy.apply import fit, matching, takeover, topology
from sturdis.deploy.apply.facts import Facts, RunningServer
from sturdis.errors import ClusterError, SturdisError
from sturdis.model import spec as specs
from sturdis.model.facts import Unseen
from sturdis.model.manifests import (
    NAMESPACE,
    SERVICE,
    STATEFUL_SET,
    Manifest,
    Ref,
    class_of,
    is_ready,
)
from sturdis.model.render import metadata, objects
from sturdis.model.render.redis_conf import OWNERS, STURDIS
from sturdis.model.spec import Spec
from sturdis.text import units


def _owned_pod(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    """Yield an error if another controller owns the pod, which then cannot be adopted."""
    pod = _pod_without_set(spec, facts)
    if pod is not None and (owner := owners.controller(pod)):
        yield ClusterError(
            "cluster.foreign",
            f"pod/{metadata.pod_name(spec)} is there and belongs to {owner}",
            why="the StatefulSet cannot create its own pod of that name",
            do=f"remove {owner} first, or use another name in the spec",
        )


def _pod_without_set(spec: Spec, facts: Facts) -> Manifest | None:
    """Return the server's pod if it exists without its StatefulSet; otherwise None."""
    return None if facts.stateful_set(spec) else facts.pod


def _terminating_claim(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    if facts.claim is None or not facts.claim["metadata"].get("deletionTimestamp"):
        return
    read = ("tar", "-C", "/data", "-cf", "-", ".")
    copy = facts.commands.kubectl("exec", metadata.pod_name(spec), "-c", "redis", "--", *read)
    yield ClusterError(
        "cluster.claim",
        f"claim {metadata.claim_name(spec)} is being deleted as soon as its pod ends",
        why="the volume and its data would be deleted with it",
        do=f"keep the pod running, and copy the data: {copy} > data.tar",
    )


def _awaited_archive(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    """Yield an error if the spec drops the archive that an empty pod is waiting to restore."""
    live = facts.stateful_set(spec)
    if live is None or facts.pod is None or not is_restoring(facts.pod):
        return
    pod, kubectl = facts.pod["metadata"]["name"], facts.commands.kubectl
    if spec.archive.store is None:
        yield ClusterError(
            "cluster.claim",
            f"the volume of pod/{pod} is empty, and its data is about to come from its archive",
            why="without archive.store in the spec the server would start empty",
            do=f"{kubectl('logs', pod, '-c', metadata.RESTORING)}    says what it waits for; to "
            "start empty all the same, name a new prefix in archive.store",
        )


def refuse(spec: Spec, facts: Facts, *, adopt: bool) -> None:
    """Refuse if applying would fail, do harm, or be undone.

    Args:
        spec: The deployment.
        facts: Its state in the cluster.
        adopt: Whether objects that others made may be taken over.

    Raises:
        ClusterError: The first reason not to.
        DataError: `data.newer_server`: the server could not read the data.
    """
    objection = next(_objections(spec, facts, adopt=adopt), None)
    if objection is not None:
        raise objection


def _objections(spec: Spec, facts: Facts, *, adopt: bool) -> Iterator[SturdisError]:
    existing = {
        ref: manifest for ref, manifest in facts.live.items() if manifest and ref.kind != NAMESPACE
    }
    yield from _terminating_namespace(spec, facts)
    yield from _managed_in_git(spec, existing, facts)
    yield from _managed_by_controller(existing, facts)
    yield from _owned_pod(spec, facts)
    yield from _terminating_claim(spec, facts)
    yield from _awaited_archive(spec, facts)
    yield from takeover.bare_pod(spec, facts)
    yield from topology.foreign_objections(spec, facts)
    yield from topology.objections(spec, facts)
    if not adopt:
        yield from _foreign(existing, facts)
        yield from foreign_pod(spec, facts)
    yield from to_new_pod(spec, facts)
    yield from _page_without_password(spec, facts)
    yield from _watch_without_urls(spec, facts)


def to_new_pod(spec: Spec, facts: Facts) -> Iterator[SturdisError]:
    """Yield why the spec's pod would not start, or not serve the data of the present one."""
    for error in _to_new_pod(spec, facts):
        yield matching.with_lines(error, spec, facts)


def _to_new_pod(spec: Spec, facts: Facts) -> Iterator[SturdisError]:
    yield from takeover.foreign_services(spec, facts)
    yield from takeover.takeover_objections(spec, facts)
    yield from takeover.persistence_objections(spec, facts)
    yield from _claim_mismatch(spec, facts)
    yield from takeover.server_objections(spec, facts)
    yield from _incomplete_secret(spec, facts)
    yield from fit.objections(spec, facts)


def _terminating_namespace(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    if isinstance(facts.namespace, dict) and facts.namespace["metadata"].get("deletionTimestamp"):
        wait = facts.commands.kubectl("wait", "--for=delete", f"namespace/{spec.namespace}")
        yield ClusterError(
            "cluster.refused",
            f"namespace {spec.namespace} is being deleted",
            why="no objects can be created in it until that is done",
            do=f"{wait}, then try again",
        )


def _managed_in_git(
    spec: Spec, existing: dict[Ref, Manifest], facts: Facts
) -> Iterator[ClusterError]:
    render = facts.commands.sturdis("render", "-o", "DIR")
    is_unsafe = isinstance(facts.open_transaction, str) and facts.open_transaction
    if topology.is_changed(spec, facts) or takeover.is_handwritten(spec, facts) or is_unsafe:
        render = f"{facts.commands.sturdis('apply', '--prepare')}, then {render}"
    for ref, manifest in existing.items():
        if keeper := owners.git_keeper(manifest, facts.applications):
            yield ClusterError(
                "cluster.gitops",
                f"{ref} is managed in Git",
                why=f"{keeper} would revert any change that is not committed there",
                do=f"{render}, and commit the result to that repository",
            )


def _managed_by_controller(existing: dict[Ref, Manifest], facts: Facts) -> Iterator[ClusterError]:
    for ref, manifest in existing.items():
        if owner := owners.controller(manifest):
            release = facts.commands.kubectl("delete", owner.lower(), "--cascade=orphan")
            yield ClusterError(
                "cluster.foreign",
                f"{ref} belongs to {owner}",
                why="its controller would revert the changes",
                do=f"detach it first: {release}, then {facts.adopt_command}",
            )


def _foreign(existing: dict[Ref, Manifest], facts: Facts) -> Iterator[ClusterError]:
    foreign = [
        (ref, manifest) for ref, manifest in existing.items() if not owners.is_ours(manifest)
    ]
    # The error names the first, so prefer a StatefulSet or Service.
    foreign.sort(key=lambda pair: pair[0].kind not in {STATEFUL_SET, SERVICE})
    if foreign:
        yield applied_by_others(
            foreign[0][0],
            why=", ".join(f"{ref} (by {_makers(manifest)})" for ref, manifest in foreign),
            do=f"{facts.adopt_command}    shows what would change, and takes them over; "
            "or use another name or namespace in the spec",
        )


def applied_by_others(ref: Ref, *, why: str, do: str) -> ClusterError:
    """Return the error that an object exists, but was not created by `sturdis apply`."""
    what = f"{ref} is there and was not applied by sturdis apply"
    return ClusterError("cluster.foreign", what, why=why, do=do)


def _makers(manifest: Manifest) -> str:
    if release := owners.helm_release(manifest):
        return f"Helm, release {release}"
    return ", ".join(owners.owners(manifest)) or "someone"


def foreign_pod(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    """Yield why a new StatefulSet would not adopt the pod that has its name."""
    yield from _owned_pod(spec, facts)
    pod = _pod_without_set(spec, facts)
    labels = {} if pod is None else pod["metadata"].get("labels") or {}
    if pod is not None and not metadata.selector(spec).items() <= labels.items():
        yield ClusterError(
            "cluster.foreign",
            f"pod/{metadata.pod_name(spec)} is there and belongs to no StatefulSet",
            why="the StatefulSet cannot create its own pod of that name",
            do=f"{facts.adopt_command}    takes it over; or delete it first",
        )


def _claim_mismatch(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    name, claim = metadata.claim_name(spec), facts.claim
    if claim is None:
        if spec.storage.existing_claim:
            claims = facts.commands.kubectl("get", "pvc")
            yield ClusterError(
                "cluster.claim",
                f"claim {name} is not there",
                why="storage.existingClaim names it, so none is created",
                do=f"{claims}    lists the existing ones; or remove existingClaim from the spec",
            )
        elif facts.storage_class is None:
            classes = facts.commands.kubectl("get", "storageclass", namespace="")
            yield ClusterError(
                "cluster.storage_class",
                f"the cluster has no StorageClass {spec.storage.storage_class}",
                why=f"claim {name} would stay pending",
                do=f"{classes}    lists the existing ones; set storage.class in the spec to one",
            )
        return
    yield from wrong_storage_class(spec, claim)
    requested = units.parse_bytes(claim["spec"]["resources"]["requests"]["storage"])
    if requested > specs.storage_size(spec):
        yield claim_too_large(spec, requested)
    elif requested < specs.storage_size(spec):
        yield _claim_too_small(spec, facts, requested)


def wrong_storage_class(spec: Spec, claim: Manifest) -> Iterator[ClusterError]:
    """Yield the error that a claim has another storage class than the spec."""
    actual, wanted = class_of(claim), specs.storage_class(spec)
    if wanted and actual != wanted:
        yield ClusterError(
            "cluster.claim",
            f"claim {metadata.claim_name(spec)} has the storage class {actual or 'none'}",
            why=f"the spec has {wanted}, and a claim's class cannot change",
            do=f"set storage.class: {actual or '…'} in the spec, or move the data elsewhere",
        )


def claim_too_large(spec: Spec, has: int) -> ClusterError:
    """Return the error that a claim requests `has` bytes, more than the spec."""
    return ClusterError(
        "cluster.claim",
        _sizes(spec, has),
        why="a volume cannot shrink",
        do=f"set storage.size: {units.canonical_bytes(has)} in the spec",
    )


def _claim_too_small(spec: Spec, facts: Facts, requested: int) -> ClusterError:
    live = facts.stateful_set(spec)
    by_hand = live is not None and not owners.is_ours(live)
    grow = grow_claim_command(spec, facts) if by_hand else facts.commands.sturdis("grow")
    return ClusterError(
        "cluster.claim",
        _sizes(spec, requested),
        why="a StatefulSet does not resize an existing claim",
        do=f"{grow}, then apply again",
    )


def _sizes(spec: Spec, requested: int) -> str:
    wanted = units.canonical_bytes(specs.storage_size(spec))
    name = metadata.claim_name(spec)
    return f"claim {name} requests {units.canonical_bytes(requested)}, the spec {wanted}"


def grow_claim_command(spec: Spec, facts: Facts) -> str:
    """Return the kubectl command that resizes the PVCs, for a StatefulSet that `grow` refuses."""
    asked = units.canonical_bytes(specs.storage_size(spec))
    patch = f'{{"spec":{{"resources":{{"requests":{{"storage":"{asked}"}}}}}}}}'
    claims = [metadata.claim_name(spec, number) for number in metadata.pod_numbers(spec)]
    return facts.commands.kubectl("patch", "pvc", *claims, "--type=merge", "-p", patch)


def _incomplete_secret(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    secret, keys = spec.access.password_secret, facts.secret_keys
    if secret is None or isinstance(keys, Unseen):
        return
    missing = [key for key in OWNERS if key not in (keys or ())]
    if missing:
        do = _passwords_command(spec, facts, secret, missing, exists=keys is not None)
        has_password = isinstance(facts.running, RunningServer) and facts.running.needs_password
        if has_password and metadata.PASSWORD_KEY in missing:
            do = fit.store_password_advice(facts, secret, exists=keys is not None)
        elif facts.pod and metadata.PASSWORD_KEY in missing:
            do = f"if clients have a password, put it into the key password; otherwise:\n{do}"
        yield ClusterError(
            "cluster.secret",
            f"Secret {secret} {'is not there' if keys is None else 'lacks ' + ', '.join(missing)}",
            why="the server cannot start without its passwords, which are never in a spec",
            do=_saved_secret_command(spec, facts) or do,
        )


def _page_without_password(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    secret, keys = spec.monitoring.board.password_secret, facts.page_secret_keys
    if secret is None or isinstance(keys, Unseen) or metadata.PASSWORD_KEY in (keys or ()):
        return
    key = metadata.PASSWORD_KEY
    yield ClusterError(
        "cluster.secret",
        f"Secret {secret} {'is not there' if keys is None else f'lacks {key}'}",
        why="the page of monitoring.board cannot start without its password",
        do=_passwords_command(spec, facts, secret, [key], exists=keys is not None),
    )


def _watch_without_urls(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    secret, keys = spec.monitoring.watch.secret, facts.watch_secret_keys
    if secret is None or isinstance(keys, Unseen) or "STURDIS_NOTIFY" in (keys or ()):
        return
    kubectl = facts.commands.kubectl
    create = kubectl("create", "secret", "generic", secret, "--from-env-file=watch.env")
    if facts.namespace is None:
        create = f"{kubectl('create', 'namespace', spec.namespace)} && {create}"
    yield ClusterError(
        "cluster.secret",
        f"Secret {secret} {'is not there' if keys is None else 'lacks STURDIS_NOTIFY'}",
        why="monitoring.watch would have nowhere to send its messages",
        do=f"write STURDIS_NOTIFY=URL into the file watch.env, then: {create}"
        if keys is None
        else f"add that key: {kubectl('edit', 'secret', secret)}",
    )


def _saved_secret_command(spec: Spec, facts: Facts) -> str:
    """Return the command that recreates a deleted Secret from the running pod's environment.

    That keeps the passwords that clients use. The result is empty if no ready pod has them.
    """
    name = spec.access.password_secret or ""
    if facts.pod is None or facts.secret_keys is not None or not is_ready(facts.pod):
        return ""
    variables = set()
    for container in facts.pod["spec"]["containers"]:
        for variable in container.get("env") or ():
            variables.add(variable["name"])
    if STURDIS.variable not in variables:
        return ""
    lines = "".join(f"{key}=%s\\n" for key in OWNERS)
    values = " ".join(f'"${user.variable}"' for user in OWNERS.values())
    kubectl, script = facts.commands.kubectl, f'printf "{lines}" {values}'
    arguments = (facts.pod["metadata"]["name"], "-c", objects.CONTAINER, "--", "sh", "-c", script)
    create = kubectl("create", "secret", "generic", name, "--from-env-file=/dev/stdin")
    return f"{kubectl('exec', *arguments)} | {create}"


def _passwords_command(
    spec: Spec, facts: Facts, name: str, keys: Sequence[str], *, exists: bool
) -> str:
    """Return the command that gives a Secret random passwords, without showing them.

    Its other keys stay, since clients may use them.
    """
    kubectl = facts.commands.kubectl
    each, password = f"for key in {' '.join(keys)}; do", "$(openssl rand -hex 32)"
    if exists:
        patch = kubectl("patch", "secret", name, "--patch-file", "/dev/stdin")
        return f"{each} echo \"stringData: {{$key: '{password}'}}\" | {patch}; done"
    create = kubectl("create", "secret", "generic", name, "--from-env-file=/dev/stdin")
    create = f'{each} echo "$key={password}"; done | {create}'
    if facts.namespace is None:
        return f"{kubectl('create', 'namespace', spec.namespace)} && {create}"
    return create
