"""Passes changed passwords from the Secret to a running server or sentinel.

Redis stores SHA-256 hashes of ACL passwords, and accepts more of them without a restart. The
commands run inside the container, which still has its original password in its environment. So only
hashes are sent to the pod.
"""

import base64
import hashlib
import threading
import time
from collections.abc import Iterator, Sequence

from sturdis.access.kubernetes import errors, streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.errors import ClusterError
from sturdis.model.facts import AclCredential, Unavailable
from sturdis.model.manifests import SECRET, Ref
from sturdis.model.render import metadata
from sturdis.model.render.redis_conf import APPLICATION_USER, SECRET_KEY_OWNERS, STURDIS_USER
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec

SCRIPT_TIMEOUT_SECONDS = 20.0
"""Timeout for each script run in a container."""

SCRIPT_PREAMBLE = f"""\
cli=$(command -v redis-cli || command -v valkey-cli)
REDISCLI_AUTH=${STURDIS_USER.variable}
export REDISCLI_AUTH
port=$1
shift
acl() {{ "$cli" -p "$port" --user {STURDIS_USER.name} acl "$@"; }}
"""

LIST_HASHES_SCRIPT = f"""{SCRIPT_PREAMBLE}
for user; do
  acl getuser "$user" | grep -xE '[0-9a-f]{{64}}' | sed "s/^/$user /"
done
"""
"""A script that prints a `USER HASH` line for each password of the given ACL users."""

PEER_HASH_SCRIPT = f"""\
"$cli" -p "$port" --user {STURDIS_USER.name} config get masterauth | sed -n 2p | tr -d '\\n' |
  sha256sum | sed 's/ .*//; s/^/masterauth /'
"""
"""An addition to `LIST_HASHES_SCRIPT` that prints the hash of the server's `masterauth`."""

ADD_PASSWORDS_SCRIPT = (
    SCRIPT_PREAMBLE + 'while [ $# -gt 1 ]; do acl setuser "$1" "#$2"; shift 2; done\n'
)
"""A script that adds ACL passwords. Its arguments are the port, then users and hashes in pairs."""

ROTATE_PASSWORD_SCRIPT = (
    SCRIPT_PREAMBLE
    + f"""\
new=$(printf %s "${STURDIS_USER.variable}" | sha256sum)
if [ "${{new%% *}}" != "$1" ]; then
  kill 1
  exit
fi
password=$(printf %s "${STURDIS_USER.variable}" | sed 's/[\\\\"]/\\\\&/g')
printf 'config set masterauth "%s"\\n' "$password" | "$cli" -p "$port" --user {STURDIS_USER.name}
"""
)
"""A script that switches a sentinel's container to the new password.

If the container has the old password, the script stops it, so that it restarts with the new one.
Otherwise the script sets `masterauth` on the pod's server, which may have to replicate later.
"""

ROTATION_TIMEOUT_SECONDS = 120.0
"""Time limit for a sentinel's container to restart with the new password."""

USERS_BY_SECRET_KEY = {
    **{key: user.name for key, user in SECRET_KEY_OWNERS.items()},
    metadata.PREVIOUS_PASSWORD_KEY: APPLICATION_USER.name,
}
"""The ACL user that each key of the Secret belongs to."""


def find_pending_passwords(
    cluster: Cluster,
    spec: Spec,
    pod: Ref,
    container: str,
    port: int = REDIS_PORT,
    *,
    has_peers: bool = False,
) -> tuple[AclCredential, ...] | Unavailable:
    """Return the passwords in the spec's Secret that a running server does not accept yet.

    With `has_peers`, a password is also pending until `rotate_peer_password` has finished.

    Raises:
        ClusterError: The API server does not respond.
    """
    if spec.access.password_secret is None:
        return ()
    command = (
        "sh",
        "-c",
        LIST_HASHES_SCRIPT + (PEER_HASH_SCRIPT if has_peers else ""),
        "sh",
        str(port),
        *dict.fromkeys(USERS_BY_SECRET_KEY.values()),
    )
    try:
        secret = cluster.get(Ref(SECRET, spec.access.password_secret, spec.namespace))
        result = streams.exec_in_pod(
            cluster, pod, container, command, seconds=SCRIPT_TIMEOUT_SECONDS
        )
    except ClusterError as error:
        return errors.to_unavailable(error)
    accepted_hashes = set(result.out.decode(errors="replace").splitlines())
    if peer_line := next((line for line in accepted_hashes if line.startswith("masterauth ")), ""):
        accepted_hashes.remove(peer_line)
    if not accepted_hashes:
        return Unavailable("cannot list the server's ACL users from inside its container")
    users = {line.partition(" ")[0] for line in accepted_hashes}  # a sentinel has fewer users
    # During a migration, `masterauth` is another server's password, which must stay.
    if (used_login := peer_line.replace("masterauth", STURDIS_USER.name)) in accepted_hashes:
        others = {line for line in accepted_hashes if not line.startswith(f"{STURDIS_USER.name} ")}
        accepted_hashes = {used_login, *others}
    secret_logins = _parse_logins((secret or {}).get("data") or {})
    return tuple(
        login
        for login in secret_logins
        if login.user in users and f"{login.user} {login.digest}" not in accepted_hashes
    )


def _parse_logins(data: dict[str, str]) -> Iterator[AclCredential]:
    for key, user in USERS_BY_SECRET_KEY.items():
        if encoded := data.get(key):
            yield AclCredential(key, user, hashlib.sha256(base64.b64decode(encoded)).hexdigest())


def rotate_peer_password(cluster: Cluster, pod: Ref, container: str, login: AclCredential) -> None:
    """Make a pod's sentinel and server use a new password when they connect to their peers.

    This is needed because a peer that has restarted accepts only the new password.

    Raises:
        ClusterError: `cluster.refused` if the password rotation times out.
    """
    command = ("sh", "-c", ROTATE_PASSWORD_SCRIPT, "sh", str(REDIS_PORT), login.digest)
    deadline = time.monotonic() + ROTATION_TIMEOUT_SECONDS
    pause = threading.Event()
    last_error = ""
    while time.monotonic() < deadline:
        try:
            result = streams.exec_in_pod(
                cluster, pod, container, command, seconds=SCRIPT_TIMEOUT_SECONDS
            )
        except ClusterError as error:  # it is being restarted
            last_error = error.why
        else:
            if result.out.split() == [b"OK"]:
                return
            last_error = (result.err or result.out).decode(errors="replace").strip()
        pause.wait(1)
    raise ClusterError(
        "cluster.refused",
        f"the sentinel in {pod} did not accept the new password",
        why=last_error or "its container was not restarted",
        do="restart the pod, so that it uses the new password:\n  "
        + cluster.commands.kubectl("delete", "pod", pod.name),
    )


def add_passwords(
    cluster: Cluster,
    pod: Ref,
    container: str,
    logins: Sequence[AclCredential],
    port: int = REDIS_PORT,
) -> None:
    """Add passwords to a running server's ACL users. Their old passwords stay valid.

    Raises:
        ClusterError: The change fails (`cluster.refused`) or the container is
            unreachable.
    """
    pairs = (arg for login in logins for arg in (login.user, login.digest))
    command = ("sh", "-c", ADD_PASSWORDS_SCRIPT, "sh", str(port), *pairs)
    result = streams.exec_in_pod(cluster, pod, container, command, seconds=SCRIPT_TIMEOUT_SECONDS)
    if result.out.split() != [b"OK"] * len(logins):
        raise ClusterError(
            "cluster.refused",
            f"the server in {pod} did not accept the new passwords",
            why=(result.err or result.out).decode(errors="replace").strip() or "it did not reply",
            do="restart the pod with the new passwords, which takes a few seconds:\n  "
            + cluster.commands.kubectl("delete", "pod", pod.name),
        )
