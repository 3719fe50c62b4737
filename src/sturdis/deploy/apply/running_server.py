"""Inspect the running server and its volume to find the requirements for the new pod."""

from base64 import b64decode

from sturdis.access.kubernetes import errors, streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.facts import ApplyFacts, DataFile, PodServerInfo
from sturdis.errors import ClusterError
from sturdis.model import replies
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import CSI_DRIVER, SECRET, VOLUME, Manifest, Ref, get_ref
from sturdis.model.render import metadata
from sturdis.model.spec import Spec

SCRIPT_TIMEOUT_SECONDS = 20.0
"""Maximum time to wait for the script to finish."""

MEMORY_SCRIPT = f"""{takeover.STDIN_LOGIN_SCRIPT}
"$cli" INFO memory 2>&1
"""

TAKEOVER_SCRIPT = rf"""{MEMORY_SCRIPT}
echo "without-password:$(unset REDISCLI_AUTH; "$cli" PING 2>&1 | head -n 1)"
if [ -n "$offered" ]; then
  echo "with-secret:$(REDISCLI_AUTH=$offered "$cli" PING 2>&1 | head -n 1)"
fi
process=$("$cli" INFO server 2>/dev/null | tr -d '\r' | sed -n 's/^process_id://p')
[ -z "$process" ] || echo "server-user:$(awk '/^Uid:/ {{ print $3 }}' "/proc/$process/status")"
stat -c 'file %u %g %a %n' "$1" "$1"/appendonlydir "$1"/appendonlydir/* 2>/dev/null
"""
"""Extends `MEMORY_SCRIPT` to test the passwords and list the data directory given in $1."""


def read_secret_password(cluster: Cluster, spec: Spec) -> bytes:
    """Return the client password from the configured Secret, or empty bytes if unavailable."""
    name = spec.access.password_secret
    try:
        secret = cluster.get(Ref(SECRET, name, spec.namespace)) if name else None
    except ClusterError as error:
        if error.code != "cluster.forbidden":
            raise
        return b""
    return b64decode(((secret or {}).get("data") or {}).get(metadata.PASSWORD_KEY, ""))


def query_server(cluster: Cluster, spec: Spec, facts: ApplyFacts) -> PodServerInfo | Unavailable:
    """Return the state of the server in the pod."""
    pod = facts.pod
    container = None if pod is None else takeover.find_server_container(pod["spec"])
    if pod is None or container is None or takeover.get_running_image(pod) is None:
        return Unavailable("no server is running")
    # Failed logins show up in the server's metrics, so only test passwords during a takeover.
    is_takeover = takeover.is_pending(spec, facts)
    script = TAKEOVER_SCRIPT if is_takeover else MEMORY_SCRIPT
    folder = takeover.get_data_mount_path(container, takeover.find_data_volume(pod["spec"]))
    try:
        password = read_secret_password(cluster, spec) if is_takeover else b""
        result = streams.exec_in_pod(
            cluster,
            get_ref(pod),
            container["name"],
            ("sh", "-c", script, "sh", folder),
            seconds=SCRIPT_TIMEOUT_SECONDS,
            line=password,
        )
    except ClusterError as error:
        return errors.to_unavailable(error)
    return parse((result.out or result.err).decode(errors="replace"))


def parse(text: str) -> PodServerInfo:
    """Parse the output of `MEMORY_SCRIPT` or `TAKEOVER_SCRIPT`."""
    fields = replies.parse(text)
    used_memory: int | Unavailable = replies.get_effective_memory_usage(fields)
    if "used_memory" not in fields:
        used_memory = Unavailable(
            text.strip().partition("\n")[0].strip() or "the server did not respond"
        )
    user = fields.get("server-user", "")
    return PodServerInfo(
        used_memory,
        maxmemory=replies.get_int_field(fields, "maxmemory"),
        policy=fields.get("maxmemory_policy", ""),
        needs_password=_is_auth_error(fields.get("without-password", "")),
        accepts_secret=_is_login_accepted(fields.get("with-secret", "")),
        user=int(user) if user.isdecimal() else None,
        files=tuple(
            _parse_stat_line(line) for line in text.splitlines() if line.startswith("file ")
        ),
    )


def _is_auth_error(reply: str) -> bool | None:
    """Return whether a PING reply is an authentication error, or None if inconclusive."""
    if "NOAUTH" in reply or "WRONGPASS" in reply:
        return True
    return False if reply == "PONG" else None


def _is_login_accepted(reply: str) -> bool | None:
    is_refused = _is_auth_error(reply)
    return None if is_refused is None else not is_refused


def _parse_stat_line(line: str) -> DataFile:
    _label, owner, group, mode, path = line.split(" ", 4)
    return DataFile(path, int(owner), int(group), int(mode, 8))


def applies_fs_group(cluster: Cluster, claim: Manifest) -> bool | Unavailable:
    """Return whether Kubernetes changes the ownership of the files in a claim's volume."""
    name = claim["spec"].get("volumeName")
    try:
        volume = cluster.get(Ref(VOLUME, name)) if name else None
        if volume is None:
            return Unavailable("the PVC is not bound to a volume")
        csi = volume["spec"].get("csi")
        driver = cluster.get(Ref(CSI_DRIVER, csi["driver"])) if csi else None
    except ClusterError as error:
        return errors.to_unavailable(error)
    return supports_fs_group(volume, driver)


def supports_fs_group(volume: Manifest, driver: Manifest | None) -> bool:
    """Return whether the kubelet applies fsGroup to a PersistentVolume with this CSIDriver."""
    source = volume["spec"]
    if "csi" not in source:
        return "hostPath" not in source and "nfs" not in source
    policy = ((driver or {}).get("spec") or {}).get("fsGroupPolicy")
    if policy in ("File", "None"):
        return bool(policy == "File")
    # The default policy, ReadWriteOnceWithFSType.
    is_exclusive = any(mode.startswith("ReadWriteOnce") for mode in source["accessModes"])
    return is_exclusive and bool(source["csi"].get("fsType"))
