"""Checks that adopting a deployment which Sturdis did not create will keep its data."""

import functools
import itertools
from collections.abc import Iterator, Mapping
from typing import Any

from sturdis.access.kubernetes import owners
from sturdis.deploy.apply.facts import Facts, Persistence, RunningServer
from sturdis.errors import ClusterError, DataError
from sturdis.model import replies, servers
from sturdis.model import spec as specs
from sturdis.model.facts import Unseen
from sturdis.model.manifests import SERVICE, Manifest, Ref, claims_of
from sturdis.model.render import metadata, workload
from sturdis.model.servers import MoveVerdict, ServerMove
from sturdis.model.spec import Spec

VOLUME = "data"
"""Name of the volume claim template. The resulting PVC is `data-NAME-0`."""

ELSEWHERE = ("--dir", "--appenddirname", "--appendfilename")
"""Server options that move the data files away from where Sturdis expects them."""


def is_handwritten(spec: Spec, facts: Facts) -> bool:
    """Return whether the StatefulSet was neither applied nor rendered by Sturdis."""
    live = facts.stateful_set(spec)
    return live is not None and not metadata.is_rendered(live)


def is_pending(spec: Spec, facts: Facts) -> bool:
    """Return whether the deployment has yet to be adopted or still runs its old pod."""
    if is_handwritten(spec, facts):
        return True
    if facts.pod is None:
        return False
    labels = facts.pod["metadata"].get("labels") or {}
    return not metadata.selector(spec).items() <= labels.items()


def takeover_objections(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    """Yield errors if the new server would not find the existing StatefulSet's data."""
    live = facts.stateful_set(spec)
    if live is None or owners.is_ours(live):
        return
    if (live["spec"].get("replicas") or 0) > 1:
        yield refused(
            spec, f"it has {live['spec']['replicas']} replicas",
            f"scale it to 1 first, and keep the data on {metadata.pod_name(spec)}",
        )  # fmt: skip
    pod_spec = live["spec"]["template"]["spec"]
    claim = data_claim(spec, live)
    if claim != metadata.claim_name(spec):
        yield _other_claim(spec, facts, claim)
        return
    mounts = [
        (container, mount)
        for container in pod_spec["containers"]
        for mount in container.get("volumeMounts") or ()
        if mount["name"] == data_volume(pod_spec)
    ]
    for container, mount in mounts:
        if why := _why_not_found(container, mount):
            yield refused(
                spec,
                why,
                (
                    "move the data files to the root of the volume first, and mount the volume "
                    "at /data"
                ),
            )


def bare_pod(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    """Yield an error if a pod without a StatefulSet does not use the expected volume.

    The volumes of a pod cannot be changed, so the controller could never adopt it.
    """
    live = facts.stateful_set(spec)
    if facts.pod is None or live is not None or owners.controller(facts.pod):
        return
    desired_claim, pod = metadata.claim_name(spec), metadata.pod_name(spec)
    claims = claims_of(facts.pod["spec"])
    # A StatefulSet with a claim template adopts only a pod whose volume has the template's name.
    volume = data_volume(facts.pod["spec"]) if spec.storage.existing_claim else VOLUME
    if claims.get(volume) != desired_claim:
        delete = facts.commands.kubectl("delete", "pod", pod)
        data_location = f"in PVC {', '.join(claims.values())}" if claims else "not in a PVC"
        yield ClusterError(
            "cluster.claim",
            f"cannot adopt the existing pod/{pod} with its data",
            why=f"its data is {data_location}, but the StatefulSet needs PVC {desired_claim} as the volume "
            f"{VOLUME}. A pod's volumes cannot be changed",
            do="use another name in sturdis.yaml. Or back up the pod's data, then delete the "
            "pod and apply again:\n"
            f"  {delete}",
        )


def foreign_services(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    """Yield an error if adopting a Service would cut its clients off from their data."""
    for ref, live in facts.live.items():
        if ref.kind != SERVICE or live is None or owners.is_ours(live):
            continue
        other_pods = facts.service_pods.get(ref, ())
        if not live["spec"].get("selector"):
            why = "it has no selector, so its endpoints are managed manually"
        elif isinstance(other_pods, Unseen):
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
            do=f"{_migration(spec, facts)}\n"
            "Or, if their data is not needed, find and stop the pods that the Service "
            "selects:\n"
            f"  {facts.commands.kubectl('get', 'pods')}",
        )


def _migration(spec: Spec, facts: Facts) -> str:
    """Return advice to migrate the jobs to a new deployment with another name."""
    migrate = facts.commands.sturdis("migrate", "--from", f"redis://{spec.name}")
    return f"deploy under another name in sturdis.yaml, then move the jobs:\n  {migrate}"


def is_unselected_by_our_labels(spec: Spec, facts: Facts) -> bool:
    """Return whether the client Service's selector conflicts with the labels Sturdis sets."""
    service = facts.live.get(Ref(SERVICE, spec.name, spec.namespace))
    selector = (service["spec"].get("selector") or {}) if service else {}
    return any(
        selector.get(key, expected) != expected for key, expected in metadata.selector(spec).items()
    )


def warnings(spec: Spec, facts: Facts) -> Iterator[str]:
    """Yield all adoption, persistence and server version warnings."""
    yield from takeover_warnings(spec, facts)
    yield from persistence_warnings(spec, facts)
    yield from server_warnings(spec, facts)


def takeover_warnings(spec: Spec, facts: Facts) -> Iterator[str]:
    """Yield warnings about the side effects of adopting the existing StatefulSet."""
    live = facts.stateful_set(spec)
    if live is None or owners.is_ours(live):
        return
    if release := owners.helm_release(live):
        yield (
            f"the StatefulSet belongs to the Helm release {release}, and the next Helm upgrade "
            "would revert this change"
        )
    if old_name := _pod_domain(spec, facts, live):
        pod = metadata.pod_name(spec)
        yield (
            f"the DNS name {pod}.{old_name} will stop working\n"
            f"if clients use it, switch them to the Service {spec.name} first"
        )
    containers = live["spec"]["template"]["spec"]["containers"]
    args = [arg for container in containers for arg in _command_line(container)]
    has_password = any("requirepass" in arg for arg in args)
    if isinstance(facts.running, RunningServer) and facts.running.needs_password is not None:
        has_password = facts.running.needs_password
    if spec.access.password_secret is None and has_password:
        yield "the running server requires a password, but the new one will not"


def _pod_domain(spec: Spec, facts: Facts, live: Manifest) -> str:
    """Return the old pod's headless Service name if its DNS name will stop working."""
    name = str(live["spec"].get("serviceName") or "")
    service = facts.live.get(Ref(SERVICE, name, spec.namespace))
    has_cluster_ip = service is not None and service["spec"].get("clusterIP") != "None"
    return "" if has_cluster_ip or name == metadata.headless_name(spec) else name


def _command_line(container: Mapping[str, Any]) -> list[str]:
    """Return the command line of a container."""
    return [*(container.get("command") or ()), *(container.get("args") or ())]


def _why_not_found(container: Mapping[str, Any], mount: Mapping[str, Any]) -> str:
    args = _command_line(container)
    if mount.get("subPath"):
        return (
            f"its data is in the subdirectory {mount['subPath']}, but Sturdis expects it in the "
            "root of the volume"
        )
    for option, value in itertools.pairwise((*args, "")):
        is_volume_root = option == "--dir" and value.rstrip("/") == mount["mountPath"].rstrip("/")
        if option in ELSEWHERE and not is_volume_root:
            return f"it runs with {option} {value}, so the new server would not find its files"
    return ""


def data_volume(pod_spec: Mapping[str, Any]) -> str:
    """Return the name of the volume that holds a server's data, in a pod or a pod template."""
    declared = {volume["name"] for volume in pod_spec.get("volumes") or ()}
    claims = claims_of(pod_spec)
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
    name_matches = [mount for mount in persistent if mount["name"] == VOLUME]
    candidates = (*path_matches, *name_matches, *persistent)
    return str(candidates[0]["name"]) if candidates else VOLUME


def data_claim(spec: Spec, stateful_set: Manifest) -> str:
    """Return the name of the first pod's data PVC, or an empty string if it has none."""
    if template := data_template(stateful_set):
        return f"{template['metadata']['name']}-{metadata.pod_name(spec)}"
    pod_spec = stateful_set["spec"]["template"]["spec"]
    return claims_of(pod_spec).get(data_volume(pod_spec), "")


def data_template(stateful_set: Manifest) -> Manifest | None:
    """Return the claim template of a StatefulSet's data volume, if it has one."""
    volume = data_volume(stateful_set["spec"]["template"]["spec"])
    templates = stateful_set["spec"].get("volumeClaimTemplates") or ()
    return next((item for item in templates if item["metadata"]["name"] == volume), None)


def _other_claim(spec: Spec, facts: Facts, claim: str) -> ClusterError:
    desired_claim = metadata.claim_name(spec)
    if not claim:
        why = (
            "its data is not in a PVC, and is lost when the pod is replaced. The new server uses "
            f"PVC {desired_claim}"
        )
        return refused(spec, why, _migration(spec, facts))
    return refused(
        spec,
        (
            f"its data is in PVC {claim}, but the new server uses {desired_claim}, and a PVC cannot be "
            "renamed"
        ),
        (
            f"set storage.existingClaim: {claim} in sturdis.yaml. With that setting, you cannot "
            "use topology: sentinel.\n"
            f"If you will need Sentinel, {_migration(spec, facts)}"
        ),
    )


def refused(spec: Spec, why: str, do: str) -> ClusterError:
    """Build the error for a StatefulSet that cannot be adopted with its data."""
    what = f"cannot adopt statefulset/{spec.name} with its data"
    return ClusterError("cluster.claim", what, why=why, do=do)


def server_objections(spec: Spec, facts: Facts) -> Iterator[DataError]:
    """Yield an error if the configured image cannot read the running server's data."""
    old = serving_image(facts.pod)
    if old is None:
        return
    move = _judge_move(spec, facts, old)
    if move.verdict is MoveVerdict.FORBIDDEN:
        yield DataError(
            "data.newer_server",
            move.why,
            why=f"{spec.name}-0 runs {old}, and the config file specifies "
            f"{specs.engine_image(spec)}",
            do=f"set engine.image in sturdis.yaml to {old} or a newer version of it.\n"
            f"Or {_migration(spec, facts)}",
        )


def server_warnings(spec: Spec, facts: Facts) -> Iterator[str]:
    """Yield a warning if an upgrade is irreversible or may fail."""
    if facts.claim is None:
        return
    old = serving_image(facts.pod)
    if old is not None:
        move = _judge_move(spec, facts, old)
        if move.why:
            caveat = ". The pod will not start if it cannot read the data"
            yield move.why + (caveat if move.verdict is MoveVerdict.UNKNOWN else "")
        return
    live = facts.stateful_set(spec)
    image = None if live is None else _image(live["spec"]["template"]["spec"])
    if image is not None and _judge_move(spec, facts, image).verdict is MoveVerdict.FORBIDDEN:
        yield (
            "no server is running, so Sturdis cannot tell which version wrote the data. If it "
            f"was {image}, {specs.engine_image(spec)} will not start"
        )


def serving_image(pod: Manifest | None) -> str | None:
    """Return the image of the running server; None if none is running."""
    if pod is None:
        return None
    container = server_container(pod["spec"])
    statuses = (pod.get("status") or {}).get("containerStatuses") or ()
    name = None if container is None else container["name"]
    is_started = any(status["name"] == name and status.get("started") for status in statuses)
    return str(container["image"]) if container is not None and is_started else None


def server_container(pod_spec: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the container that mounts the data volume; None if there is none."""
    volume = data_volume(pod_spec)
    for container in pod_spec.get("containers") or ():
        mounts = container.get("volumeMounts") or ()
        if any(mount["name"] == volume for mount in mounts):
            server: Mapping[str, Any] = container
            return server
    return None


def data_folder(container: Mapping[str, Any], volume: str = VOLUME) -> str:
    """Return where the server's container mounts the data volume."""
    mounts = (mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == volume)
    return str(next(mounts)).rstrip("/")


def _image(pod_spec: Mapping[str, Any]) -> str | None:
    container = server_container(pod_spec)
    return None if container is None else str(container["image"])


def _judge_move(spec: Spec, facts: Facts, old: str) -> ServerMove:
    return servers.judge(old, specs.engine_image(spec), running=facts.server)


START = ["sh", f"{metadata.CONFIG_FOLDER}/{workload.START}"]
"""The container command of a server deployed by Sturdis, which always has AOF enabled."""

SETTING = "config-"
"""The prefix of the lines with settings in the output of `deployment.SCRIPT`."""

MULTI_PART = 7
"""The first major Redis version that uses a multi-part AOF with a manifest."""

LOGIN = """\
[ -n "$REDISCLI_AUTH" ] || REDISCLI_AUTH=$REDIS_PASSWORD
if [ -n "$REDISCLI_AUTH" ]; then export REDISCLI_AUTH; else unset REDISCLI_AUTH; fi
cli=$(command -v redis-cli || echo valkey-cli)"""
"""Takes the password from the container's environment, where common Helm charts put it."""

LOGIN_WITH_INPUT = f"""\
IFS= read -r offered
{LOGIN}
if [ -n "$offered" ] && [ "$("$cli" PING 2>/dev/null)" != PONG ]; then
  export REDISCLI_AUTH="$offered"
fi"""
"""Like `LOGIN`, but falls back to the Secret's password, read from standard input."""

OURS = {"appendfilename": "appendonly.aof", "appenddirname": "appendonlydir"}
"""The AOF file and directory names that Sturdis expects."""


def parse(text: str) -> Persistence | Unseen:
    """Read `INFO persistence`, `INFO server`, and a line `config-NAME:VALUE` for each setting."""
    fields = replies.parse(text)
    if "aof_enabled" not in fields:
        return Unseen(text.strip().partition("\n")[0].strip() or "the server did not respond")
    flags = ("aof_rewrite_in_progress", "aof_rewrite_scheduled")
    settings = {key.removeprefix(SETTING): value for key, value in fields.items() if value}
    return Persistence(
        is_on=fields["aof_enabled"] == "1",
        is_rewriting=any(fields.get(flag, "0") != "0" for flag in flags),
        has_failed=fields.get("aof_last_bgrewrite_status", "ok") != "ok",
        version=fields.get("redis_version", ""),
        settings={
            key: settings[key]
            for key in ("dir", *OURS)
            if SETTING + key in fields and key in settings
        },
        databases=replies.number(settings, "databases") or servers.DATABASES,
    )


def asked(stateful_set: Manifest | None, pod: Manifest | None) -> str | None:
    """Return the server's container if Sturdis did not deploy the pod; otherwise None."""
    if pod is None or not _is_foreign(stateful_set, pod["spec"]):
        return None
    container = server_container(pod["spec"])
    return None if container is None else str(container["name"])


def persistence_objections(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    """Yield errors if replacing the running server would lose its data."""
    pod_spec = _former_pod_spec(spec, facts)
    if pod_spec is None:
        return
    container = server_container(pod_spec)
    if container is None:
        yield refused(
            spec, "no container mounts a persistent volume, so its data is not in a PVC",
            _migration(spec, facts),
        )  # fmt: skip
        return
    if _has_single_file(facts, container):
        yield _single_file(spec, facts, container)
    if isinstance(facts.persistence, Persistence):
        folder = data_folder(container, data_volume(pod_spec))
        yield from _wrong_persistence(
            spec, facts, container, persistence=facts.persistence, folder=folder
        )
    elif not _is_on_by_arguments(container):
        why = facts.persistence.reason if facts.persistence else "the server is not running"
        yield refused(
            spec,
            f"cannot check whether its data is in an append-only file: {why}",
            (
                "start the server with --appendonly yes, or make sure that it is running and "
                "replies PONG to this command. If it has a password, REDISCLI_AUTH must be set in "
                "the container:\n"
                f"  {_redis_cli(spec, facts, container, 'ping')}\n"
                "Then try again:\n"
                f"  {facts.adopt_command}"
            ),
        )


def persistence_warnings(spec: Spec, facts: Facts) -> Iterator[str]:
    """Yield a warning if AOF persistence could only be inferred from the server's arguments."""
    if _former_pod_spec(spec, facts) is None or isinstance(facts.persistence, Persistence):
        return
    why = facts.persistence.reason if facts.persistence else "the server is not running"
    yield (
        "assuming that the server has an append-only file because it runs with --appendonly yes. "
        f"It could not be queried: {why}"
    )


def _former_pod_spec(spec: Spec, facts: Facts) -> Mapping[str, Any] | None:
    """Return the pod spec of a server that has data and was not deployed by Sturdis, or None."""
    live = facts.stateful_set(spec)
    if facts.pod is not None:
        pod_spec: Mapping[str, Any] = facts.pod["spec"]
    elif live is not None and facts.claim is not None:
        pod_spec = live["spec"]["template"]["spec"]
    else:
        return None
    return pod_spec if _is_foreign(live, pod_spec) else None


def _is_foreign(stateful_set: Manifest | None, pod_spec: Mapping[str, Any]) -> bool:
    if stateful_set is not None and owners.is_ours(stateful_set):
        return False
    container = server_container(pod_spec)
    return container is None or container.get("command") != START


def _wrong_persistence(
    spec: Spec, facts: Facts, container: Mapping[str, Any], persistence: Persistence, folder: str
) -> Iterator[ClusterError]:
    expected = {"dir": folder, **OURS}
    for name, value in persistence.settings.items():
        if value.rstrip("/") != expected[name]:
            yield refused(
                spec,
                f"it runs with {name} {value}, but Sturdis expects {expected[name]}",
                (
                    "move the data files to the root of the volume, and give them Redis' default "
                    "names"
                ),
            )
    cli = functools.partial(_redis_cli, spec, facts, container)
    wait = f"wait until this reports aof_rewrite_in_progress:0:\n  {cli('info', 'persistence')}"
    retry_advice = f"try again:\n  {facts.adopt_command}"
    next_steps = f"Then {wait}\nThen {retry_advice}"
    if not persistence.is_on:
        yield refused(
            spec,
            "its append-only file is turned off (appendonly no), and the new server needs one",
            "if the volume contains an appendonlydir or appendonly.aof, back that up first, "
            "because the server will overwrite it. Turn on the append-only file:\n"
            f"  {cli('config', 'set', 'appendonly', 'yes')}\n{next_steps}",
        )
    elif persistence.is_rewriting:
        yield refused(
            spec, "it is still rewriting its append-only file", f"{wait}\nThen {retry_advice}"
        )
    elif persistence.has_failed:
        yield refused(
            spec,
            "the last rewrite of its append-only file failed (aof_last_bgrewrite_status)",
            f"free up space on the volume, and start a rewrite:\n  {cli('bgrewriteaof')}\n{next_steps}",
        )
    elif persistence.databases > servers.DATABASES:
        yield refused(
            spec,
            (
                f"it has {persistence.databases} databases, but the new server has "
                f"{servers.DATABASES}. Commands in the append-only file for the extra databases "
                "would be applied to the wrong databases"
            ),
            f"move all data out of databases {servers.DATABASES} and higher, and start a rewrite:\n"
            f"  {cli('bgrewriteaof')}\nThen {wait}\n"
            f"Then restart the server with databases {servers.DATABASES}, and {retry_advice}",
        )


def _has_single_file(facts: Facts, container: Mapping[str, Any]) -> bool:
    if isinstance(facts.persistence, Persistence):
        major = facts.persistence.version.partition(".")[0]
        return major.isdecimal() and int(major) < MULTI_PART
    server = servers.server_of(container["image"])
    return server is not None and server.product == "redis" and server.version[0] < MULTI_PART


def _single_file(spec: Spec, facts: Facts, container: Mapping[str, Any]) -> ClusterError:
    image = f"{container['name']}=redis:{MULTI_PART}.0"
    convert = facts.commands.kubectl("set", "image", f"statefulset/{spec.name}", image)
    return refused(
        spec,
        (
            f"it runs a Redis version older than {MULTI_PART}.0, which uses a single append-only "
            "file"
        ),
        (
            f"upgrade to Redis {MULTI_PART}.0, which converts the file:\n"
            f"  {convert}\n"
            "When the server is ready, try again:\n"
            f"  {facts.adopt_command}"
        ),
    )


def _is_on_by_arguments(container: Mapping[str, Any]) -> bool:
    args = [part for arg in _command_line(container) for part in arg.split()]
    pairs = itertools.pairwise(args)
    values = [value for option, value in pairs if option == "--appendonly"]
    return values[-1:] == ["yes"]


def _redis_cli(spec: Spec, facts: Facts, container: Mapping[str, Any], *args: str) -> str:
    """Return the command that runs redis-cli in the server's container."""
    exec_args = ("exec", metadata.pod_name(spec), "-c", container["name"], "--", "redis-cli")
    return facts.commands.kubectl(*exec_args, *args)
