"""Checks that adopting a deployment which Sturdis did not create will keep its data."""

import functools
import itertools
from collections.abc import Iterator, Mapping
from typing import Any

from sturdis.access.kubernetes import owners, pruning
from sturdis.deploy.apply.facts import AofPersistenceState, ApplyFacts, PodServerInfo
from sturdis.errors import ClusterError, DataError
from sturdis.model import replies, servers
from sturdis.model import spec as specs
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import SERVICE, Manifest, get_claim_names
from sturdis.model.render import metadata, workload
from sturdis.model.servers import ServerChange, ServerChangeVerdict
from sturdis.model.spec import Spec

DATA_VOLUME_NAME = "data"
"""Name of the volume claim template. The resulting PVC is `data-NAME-0`."""

DATA_PATH_OPTIONS = ("--dir", "--appenddirname", "--appendfilename")
"""Server options that move the data files away from where Sturdis expects them."""


def is_handwritten(spec: Spec, facts: ApplyFacts) -> bool:
    """Return whether the StatefulSet was created outside of Sturdis."""
    live = facts.stateful_set(spec)
    return live is not None and not metadata.is_rendered(live)


def is_pending(spec: Spec, facts: ApplyFacts) -> bool:
    """Return whether the deployment has yet to be adopted or still runs its old pod."""
    if is_handwritten(spec, facts):
        return True
    if facts.pod is None:
        return False
    labels = facts.pod["metadata"].get("labels") or {}
    return not metadata.selector(spec).items() <= labels.items()


def get_old_template(spec: Spec, facts: ApplyFacts) -> Manifest:
    """Return the old StatefulSet's pod template, or the old pod once that StatefulSet is gone."""
    live = facts.stateful_set(spec)
    if live is not None and is_handwritten(spec, facts):
        return dict(live["spec"]["template"])
    return facts.pod or {}


def get_old_node(spec: Spec, facts: ApplyFacts) -> str:
    """Return the node of the running pod that a takeover replaces, or an empty string."""
    if facts.pod and is_pending(spec, facts) and get_running_image(facts.pod):
        return str(facts.pod["spec"].get("nodeName", ""))
    return ""


def is_server_pod(spec: Spec, pod: Manifest) -> bool:
    """Return whether a pod of any namespace is the one that a takeover replaces."""
    identity = (pod["metadata"]["namespace"], pod["metadata"]["name"])
    return identity == (spec.namespace, metadata.pod_name(spec))


def check_data_location(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    """Yield errors if the new server would not find the existing StatefulSet's or pod's data."""
    live = facts.stateful_set(spec)
    if live is None and facts.pod is not None:
        yield from _check_data_mounts(spec, facts.pod["spec"])
    if live is None or owners.is_managed_by_sturdis(live):
        return
    if (live["spec"].get("replicas") or 0) > 1:
        yield cannot_adopt_error(
            spec,
            f"it has {live['spec']['replicas']} replicas",
            f"scale it to 1 first, and keep the data on {metadata.pod_name(spec)}",
        )
    claim = find_data_claim(spec, live)
    if claim != metadata.claim_name(spec):
        yield _claim_mismatch_error(spec, facts, claim)
        return
    yield from _check_data_mounts(spec, live["spec"]["template"]["spec"])


def _check_data_mounts(spec: Spec, pod_spec: Mapping[str, Any]) -> Iterator[ClusterError]:
    mounts = [
        (container, mount)
        for container in pod_spec["containers"]
        for mount in container.get("volumeMounts") or ()
        if mount["name"] == find_data_volume(pod_spec)
    ]
    for container, mount in mounts:
        if why := _describe_path_mismatch(container, mount):
            yield cannot_adopt_error(
                spec,
                why,
                (
                    "move the data files to the root of the volume first, and mount the volume "
                    "at /data"
                ),
            )


def check_bare_pod(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    """Yield an error if a pod without a StatefulSet does not use the expected volume.

    The volumes of a pod cannot be changed, so the controller could never adopt it.
    """
    live = facts.stateful_set(spec)
    if facts.pod is None or live is not None or owners.get_controller(facts.pod):
        return
    desired_claim = metadata.claim_name(spec)
    pod = metadata.pod_name(spec)
    claims = get_claim_names(facts.pod["spec"])
    # A StatefulSet with a claim template adopts only a pod whose volume has the template's name.
    volume = (
        find_data_volume(facts.pod["spec"]) if spec.storage.existing_claim else DATA_VOLUME_NAME
    )
    if claims.get(volume) != desired_claim:
        delete = facts.commands.kubectl("delete", "pod", pod)
        data_location = f"in PVC {', '.join(claims.values())}" if claims else "not in a PVC"
        yield ClusterError(
            "cluster.claim",
            f"cannot adopt the existing pod/{pod} with its data",
            why=f"its data is {data_location}, "
            f"but the StatefulSet needs PVC {desired_claim} as the volume "
            f"{DATA_VOLUME_NAME}. A pod's volumes cannot be changed",
            do="use another name in sturdis.yaml. Or back up the pod's data, then delete the "
            "pod and apply again:\n"
            f"  {delete}",
        )


def check_unmanaged_services(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    """Yield an error if adopting a Service would cut its clients off from their data."""
    for ref, live in facts.live.items():
        if ref.kind != SERVICE or live is None or owners.is_managed_by_sturdis(live):
            continue
        other_pods = facts.service_pods.get(ref, ())
        if not live["spec"].get("selector"):
            why = "it has no selector, so its endpoints are managed manually"
        elif isinstance(other_pods, Unavailable):
            why = f"cannot list the pods that it selects: {other_pods.reason}"
        elif other_pods:
            why = (
                f"it selects {', '.join(other_pods)}, but the new Service would only select "
                f"{metadata.pod_name(spec)}"
            )
        else:
            continue
        yield ClusterError(
            "cluster.foreign",
            f"cannot adopt {ref}, because its clients would lose access to their data",
            why=why,
            do=f"{_format_migration_advice(spec, facts)}\n"
            "Or, if their data is not needed, find and stop the pods that the Service "
            "selects:\n"
            f"  {facts.commands.kubectl('get', 'pods')}",
        )


def _format_migration_advice(spec: Spec, facts: ApplyFacts) -> str:
    """Return advice to migrate the jobs to a new deployment with another name."""
    migrate = facts.commands.sturdis("migrate", "--from", f"redis://{spec.name}")
    return f"deploy under another name in sturdis.yaml, then move the jobs:\n  {migrate}"


def has_selector_conflict(spec: Spec, facts: ApplyFacts) -> bool:
    """Return whether the new labels would remove the pod from a Service that the sync replaces."""
    services = (live for ref, live in facts.live.items() if live and ref.kind == SERVICE)
    return any(
        (service["spec"].get("selector") or {}).get(key, expected) != expected
        for service in services
        for key, expected in metadata.selector(spec).items()
    )


def iter_warnings(spec: Spec, facts: ApplyFacts) -> Iterator[str]:
    """Yield all adoption, persistence and server version warnings."""
    yield from takeover_warnings(spec, facts)
    yield from persistence_warnings(spec, facts)
    yield from server_warnings(spec, facts)


def takeover_warnings(spec: Spec, facts: ApplyFacts) -> Iterator[str]:
    """Yield warnings about the side effects of adopting the existing StatefulSet."""
    live = facts.stateful_set(spec)
    if live is None or owners.is_managed_by_sturdis(live):
        return
    if release := owners.get_helm_release(live):
        yield (
            f"the StatefulSet belongs to the Helm release {release}, and the next Helm upgrade "
            "would revert this change\nafter the takeover, uninstall the release. If it has to "
            "stay, protect the new StatefulSet too, and then remove Redis from the chart:\n  "
            + facts.commands.kubectl(
                "annotate", f"statefulset/{spec.name}", "=".join(pruning.PROTECTIONS["Helm"])
            )
        )
    containers = live["spec"]["template"]["spec"]["containers"]
    args = [arg for container in containers for arg in get_command_line(container)]
    has_password = any("requirepass" in arg for arg in args)
    if isinstance(facts.running, PodServerInfo) and facts.running.needs_password is not None:
        has_password = facts.running.needs_password
    if spec.access.password_secret is None and has_password:
        yield "the running server requires a password, but the new one will not"


def get_command_line(container: Mapping[str, Any]) -> list[str]:
    return [*(container.get("command") or ()), *(container.get("args") or ())]


def _describe_path_mismatch(container: Mapping[str, Any], mount: Mapping[str, Any]) -> str:
    args = get_command_line(container)
    if subdirectory := mount.get("subPath") or mount.get("subPathExpr"):
        return (
            f"its data is in the subdirectory {subdirectory}, but Sturdis expects it in the "
            "root of the volume"
        )
    for option, value in itertools.pairwise((*args, "")):
        is_volume_root = option == "--dir" and value.rstrip("/") == mount["mountPath"].rstrip("/")
        if option in DATA_PATH_OPTIONS and not is_volume_root:
            return f"it runs with {option} {value}, so the new server would not find its files"
    return ""


def find_data_volume(pod_spec: Mapping[str, Any]) -> str:
    """Return the name of the volume that holds a server's data, in a pod or a pod template."""
    declared = {volume["name"] for volume in pod_spec.get("volumes") or ()}
    claims = get_claim_names(pod_spec)
    # In a StatefulSet, a volume that is mounted but not declared comes from a claim template.
    persistent = [
        mount
        for container in pod_spec.get("containers") or ()
        for mount in container.get("volumeMounts") or ()
        if mount["name"] in claims or mount["name"] not in declared
    ]
    path_matches = [
        mount for mount in persistent if mount["mountPath"].rstrip("/") == metadata.DATA_FOLDER
    ]
    name_matches = [mount for mount in persistent if mount["name"] == DATA_VOLUME_NAME]
    candidates = (*path_matches, *name_matches, *persistent)
    return str(candidates[0]["name"]) if candidates else DATA_VOLUME_NAME


def find_data_claim(spec: Spec, stateful_set: Manifest) -> str:
    """Return the name of the first pod's data PVC, or an empty string if it has none."""
    if template := find_claim_template(stateful_set):
        return f"{template['metadata']['name']}-{metadata.pod_name(spec)}"
    pod_spec = stateful_set["spec"]["template"]["spec"]
    return get_claim_names(pod_spec).get(find_data_volume(pod_spec), "")


def find_claim_template(stateful_set: Manifest) -> Manifest | None:
    """Return the claim template of a StatefulSet's data volume, if it has one."""
    volume = find_data_volume(stateful_set["spec"]["template"]["spec"])
    templates = stateful_set["spec"].get("volumeClaimTemplates") or ()
    return next((item for item in templates if item["metadata"]["name"] == volume), None)


def _claim_mismatch_error(spec: Spec, facts: ApplyFacts, claim: str) -> ClusterError:
    desired_claim = metadata.claim_name(spec)
    if not claim:
        why = (
            "its data is not in a PVC, and is lost when the pod is replaced. The new server uses "
            f"PVC {desired_claim}"
        )
        return cannot_adopt_error(spec, why, _format_migration_advice(spec, facts))
    return cannot_adopt_error(
        spec,
        (
            f"its data is in PVC {claim}, "
            f"but the new server uses {desired_claim}, and a PVC cannot be "
            "renamed"
        ),
        (
            f"set storage.existingClaim: {claim} in sturdis.yaml. With that setting, you cannot "
            "use topology: sentinel.\n"
            f"If you will need Sentinel, {_format_migration_advice(spec, facts)}"
        ),
    )


def cannot_adopt_error(spec: Spec, why: str, do: str) -> ClusterError:
    """Build the error for a StatefulSet that cannot be adopted with its data."""
    what = f"cannot adopt statefulset/{spec.name} with its data"
    return ClusterError("cluster.claim", what, why=why, do=do)


def check_server_version(spec: Spec, facts: ApplyFacts) -> Iterator[DataError]:
    """Yield an error if the configured image cannot read the running server's data."""
    old = get_running_image(facts.pod)
    if old is None:
        return
    move = _evaluate_image_change(spec, facts, old)
    if move.verdict is ServerChangeVerdict.FORBIDDEN:
        yield DataError(
            "data.newer_server",
            move.why,
            why=f"{spec.name}-0 runs {old}, and the config file specifies "
            f"{specs.engine_image(spec)}",
            do=f"set engine.image in sturdis.yaml to {old} or a newer version of it.\n"
            f"Or {_format_migration_advice(spec, facts)}",
        )


def server_warnings(spec: Spec, facts: ApplyFacts) -> Iterator[str]:
    """Yield a warning if an upgrade is irreversible or may fail."""
    if facts.claim is None:
        return
    old = get_running_image(facts.pod)
    if old is not None:
        move = _evaluate_image_change(spec, facts, old)
        if move.why:
            caveat = ". The pod will not start if it cannot read the data"
            yield move.why + (caveat if move.verdict is ServerChangeVerdict.UNKNOWN else "")
        return
    live = facts.stateful_set(spec)
    image = None if live is None else _get_server_image(live["spec"]["template"]["spec"])
    if (
        image is not None
        and _evaluate_image_change(spec, facts, image).verdict is ServerChangeVerdict.FORBIDDEN
    ):
        yield (
            "no server is running, so Sturdis cannot tell which version wrote the data. If it "
            f"was {image}, {specs.engine_image(spec)} will not start"
        )


def get_running_image(pod: Manifest | None) -> str | None:
    """Return the running server's image, or None if it is not running."""
    if pod is None:
        return None
    container = find_server_container(pod["spec"])
    statuses = (pod.get("status") or {}).get("containerStatuses") or ()
    name = None if container is None else container["name"]
    is_started = any(status["name"] == name and status.get("started") for status in statuses)
    return str(container["image"]) if container is not None and is_started else None


def find_server_container(pod_spec: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the container that mounts the data volume, if any."""
    volume = find_data_volume(pod_spec)
    for container in pod_spec.get("containers") or ():
        mounts = container.get("volumeMounts") or ()
        if any(mount["name"] == volume for mount in mounts):
            server: Mapping[str, Any] = container
            return server
    return None


def get_data_mount_path(container: Mapping[str, Any], volume: str = DATA_VOLUME_NAME) -> str:
    """Return the data volume's mount path in the server container."""
    mounts = (mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == volume)
    return str(next(mounts)).rstrip("/")


def _get_server_image(pod_spec: Mapping[str, Any]) -> str | None:
    container = find_server_container(pod_spec)
    return None if container is None else str(container["image"])


def _evaluate_image_change(spec: Spec, facts: ApplyFacts, old: str) -> ServerChange:
    return servers.evaluate_image_change(old, specs.engine_image(spec), running=facts.server)


START_COMMAND = ["sh", f"{metadata.CONFIG_FOLDER}/{workload.START_SCRIPT_FILENAME}"]
"""The container command of a server deployed by Sturdis, which always has AOF enabled."""

SETTING_PREFIX = "config-"
"""Prefix that marks config lines in `deployment.PERSISTENCE_SCRIPT` output."""

MULTI_PART_AOF_VERSION = 7
"""The first major Redis version that uses a multi-part AOF with a manifest."""

LOGIN_SCRIPT = """\
[ -n "$REDISCLI_AUTH" ] || REDISCLI_AUTH=$REDIS_PASSWORD
if [ -n "$REDISCLI_AUTH" ]; then export REDISCLI_AUTH; else unset REDISCLI_AUTH; fi
cli=$(command -v redis-cli || echo valkey-cli)"""
"""Shell snippet that reads the password from environment variables used by common Helm charts."""

STDIN_LOGIN_SCRIPT = f"""\
IFS= read -r offered
{LOGIN_SCRIPT}
if [ -n "$offered" ] && [ "$("$cli" PING 2>/dev/null)" != PONG ]; then
  export REDISCLI_AUTH="$offered"
fi"""
"""Like `LOGIN_SCRIPT`, but falls back to the Secret's password, read from standard input."""

DEFAULT_AOF_SETTINGS = {"appendfilename": "appendonly.aof", "appenddirname": "appendonlydir"}
"""The AOF file and directory names that Sturdis expects."""


def parse_persistence(text: str) -> AofPersistenceState | Unavailable:
    """Parse `INFO persistence` and `INFO server` output, plus `config-NAME:VALUE` lines."""
    fields = replies.parse(text)
    if "aof_enabled" not in fields:
        return Unavailable(text.strip().partition("\n")[0].strip() or "the server did not respond")
    flags = ("aof_rewrite_in_progress", "aof_rewrite_scheduled")
    settings = {key.removeprefix(SETTING_PREFIX): value for key, value in fields.items() if value}
    return AofPersistenceState(
        is_on=fields["aof_enabled"] == "1",
        is_rewriting=any(fields.get(flag, "0") != "0" for flag in flags),
        has_failed=fields.get("aof_last_bgrewrite_status", "ok") != "ok",
        version=fields.get("redis_version", ""),
        settings={
            key: settings[key]
            for key in ("dir", *DEFAULT_AOF_SETTINGS)
            if SETTING_PREFIX + key in fields and key in settings
        },
        databases=replies.get_int_field(settings, "databases") or servers.DEFAULT_DATABASE_COUNT,
    )


def find_unmanaged_container(stateful_set: Manifest | None, pod: Manifest | None) -> str | None:
    """Return the server container's name if Sturdis did not deploy the pod, otherwise None."""
    if pod is None or not _is_unmanaged(stateful_set, pod["spec"]):
        return None
    container = find_server_container(pod["spec"])
    return None if container is None else str(container["name"])


def check_persistence(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    """Yield errors if replacing the running server would lose its data."""
    pod_spec = _get_unmanaged_pod_spec(spec, facts)
    if pod_spec is None:
        return
    container = find_server_container(pod_spec)
    if container is None:
        yield cannot_adopt_error(
            spec,
            "no container mounts a persistent volume, so its data is not in a PVC",
            _format_migration_advice(spec, facts),
        )
        return
    if _has_legacy_aof(facts, container):
        yield _legacy_aof_error(spec, facts, container)
    elif _is_aof_location_unknown(facts, container):
        yield from _check_aof_files(spec, facts)
    if isinstance(facts.persistence, AofPersistenceState):
        folder = get_data_mount_path(container, find_data_volume(pod_spec))
        yield from _check_aof_state(
            spec, facts, container, persistence=facts.persistence, folder=folder
        )
    elif not _has_appendonly_argument(container):
        why = facts.persistence.reason if facts.persistence else "the server is not running"
        yield cannot_adopt_error(
            spec,
            f"cannot check whether its data is in an append-only file: {why}",
            (
                "make sure that the server is running and replies PONG to this command. If it has "
                "a password, REDISCLI_AUTH must be set in the container:\n"
                f"  {_build_redis_cli_command(spec, facts, container, 'ping')}\n"
                "If it cannot, and its INFO already reports aof_enabled:1, add --appendonly yes "
                "to its arguments. A server without that file would restart empty.\n"
                "Then try again:\n"
                f"  {facts.adopt_command}"
            ),
        )


def _is_aof_location_unknown(facts: ApplyFacts, container: Mapping[str, Any]) -> bool:
    """Return whether the server should have a complete AOF, but did not report where it is."""
    state = facts.persistence
    if isinstance(state, AofPersistenceState):
        return state.is_on and not state.is_rewriting and "dir" not in state.settings
    return _has_appendonly_argument(container)


def _check_aof_files(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    """Yield an error if the volume lacks the AOF manifest that the new server loads."""
    if not isinstance(facts.running, PodServerInfo) or not facts.running.files:
        return
    root, *entries = (file.path for file in facts.running.files)
    aof_folder = f"{root}/{DEFAULT_AOF_SETTINGS['appenddirname']}"
    manifest = f"{aof_folder}/{DEFAULT_AOF_SETTINGS['appendfilename']}.manifest"
    # A directory without entries may only be unreadable.
    if manifest in entries or entries == [aof_folder]:
        return
    yield cannot_adopt_error(
        spec,
        f"{manifest} does not exist, so the new server would not find the data",
        "check the server's dir, appenddirname and appendfilename settings. Move the data files "
        "to the root of the volume, and give them Redis' default names",
    )


def persistence_warnings(spec: Spec, facts: ApplyFacts) -> Iterator[str]:
    """Yield a warning if AOF persistence could only be inferred from the server's arguments."""
    if _get_unmanaged_pod_spec(spec, facts) is None or isinstance(
        facts.persistence, AofPersistenceState
    ):
        return
    why = facts.persistence.reason if facts.persistence else "the server is not running"
    yield (
        "assuming that the server has an append-only file because it runs with --appendonly yes. "
        f"It could not be queried: {why}"
    )


def _get_unmanaged_pod_spec(spec: Spec, facts: ApplyFacts) -> Mapping[str, Any] | None:
    """Return the pod spec of a server that has data and was not deployed by Sturdis, or None."""
    live = facts.stateful_set(spec)
    if facts.pod is not None:
        pod_spec: Mapping[str, Any] = facts.pod["spec"]
    elif live is not None and facts.claim is not None:
        pod_spec = live["spec"]["template"]["spec"]
    else:
        return None
    return pod_spec if _is_unmanaged(live, pod_spec) else None


def _is_unmanaged(stateful_set: Manifest | None, pod_spec: Mapping[str, Any]) -> bool:
    if stateful_set is not None and owners.is_managed_by_sturdis(stateful_set):
        return False
    container = find_server_container(pod_spec)
    return container is None or container.get("command") != START_COMMAND


def _check_aof_state(
    spec: Spec,
    facts: ApplyFacts,
    container: Mapping[str, Any],
    persistence: AofPersistenceState,
    folder: str,
) -> Iterator[ClusterError]:
    expected = {"dir": folder, **DEFAULT_AOF_SETTINGS}
    for name, value in persistence.settings.items():
        if value.rstrip("/") != expected[name]:
            yield cannot_adopt_error(
                spec,
                f"it runs with {name} {value}, but Sturdis expects {expected[name]}",
                (
                    "move the data files to the root of the volume, and give them Redis' default "
                    "names"
                ),
            )
    cli = functools.partial(_build_redis_cli_command, spec, facts, container)
    wait = f"wait until this reports aof_rewrite_in_progress:0:\n  {cli('info', 'persistence')}"
    retry_advice = f"try again:\n  {facts.adopt_command}"
    next_steps = f"Then {wait}\nThen {retry_advice}"
    if not persistence.is_on:
        yield cannot_adopt_error(
            spec,
            "its append-only file is turned off (appendonly no), and the new server needs one",
            "if the volume contains an appendonlydir or appendonly.aof, back that up first, "
            "because the server will overwrite it. Turn on the append-only file:\n"
            f"  {cli('config', 'set', 'appendonly', 'yes')}\n{next_steps}",
        )
    elif persistence.is_rewriting:
        yield cannot_adopt_error(
            spec, "it is still rewriting its append-only file", f"{wait}\nThen {retry_advice}"
        )
    elif persistence.has_failed:
        yield cannot_adopt_error(
            spec,
            "the last rewrite of its append-only file failed (aof_last_bgrewrite_status)",
            (
                "free up space on the volume, "
                f"and start a rewrite:\n  {cli('bgrewriteaof')}\n{next_steps}"
            ),
        )
    elif persistence.databases > servers.DEFAULT_DATABASE_COUNT:
        yield cannot_adopt_error(
            spec,
            (
                f"it has {persistence.databases} databases, but the new server has "
                f"{servers.DEFAULT_DATABASE_COUNT}. "
                "Commands in the append-only file for the extra databases "
                "would be applied to the wrong databases"
            ),
            f"move all data out of databases {servers.DEFAULT_DATABASE_COUNT} and higher, "
            "and start a rewrite:\n"
            f"  {cli('bgrewriteaof')}\nThen {wait}\n"
            f"Then restart the server with databases {servers.DEFAULT_DATABASE_COUNT}, "
            f"and {retry_advice}",
        )


def _has_legacy_aof(facts: ApplyFacts, container: Mapping[str, Any]) -> bool:
    if isinstance(facts.persistence, AofPersistenceState):
        major = facts.persistence.version.partition(".")[0]
        return major.isdecimal() and int(major) < MULTI_PART_AOF_VERSION
    server = servers.parse_server_image(container["image"])
    return (
        server is not None
        and server.product == "redis"
        and server.version[0] < MULTI_PART_AOF_VERSION
    )


def _legacy_aof_error(spec: Spec, facts: ApplyFacts, container: Mapping[str, Any]) -> ClusterError:
    image = f"{container['name']}=redis:{MULTI_PART_AOF_VERSION}.0"
    convert = facts.commands.kubectl("set", "image", f"statefulset/{spec.name}", image)
    return cannot_adopt_error(
        spec,
        (
            f"it runs a Redis version older than {MULTI_PART_AOF_VERSION}.0, "
            "which uses a single append-only "
            "file"
        ),
        (
            f"upgrade to Redis {MULTI_PART_AOF_VERSION}.0, which converts the file:\n"
            f"  {convert}\n"
            "When the server is ready, try again:\n"
            f"  {facts.adopt_command}"
        ),
    )


def _has_appendonly_argument(container: Mapping[str, Any]) -> bool:
    args = [part for arg in get_command_line(container) for part in arg.split()]
    pairs = itertools.pairwise(args)
    values = [value for option, value in pairs if option == "--appendonly"]
    return values[-1:] == ["yes"]


def _build_redis_cli_command(
    spec: Spec, facts: ApplyFacts, container: Mapping[str, Any], *args: str
) -> str:
    """Return the command that runs redis-cli in the server's container."""
    exec_args = ("exec", metadata.pod_name(spec), "-c", container["name"], "--", "redis-cli")
    return facts.commands.kubectl(*exec_args, *args)
