"""Passwords that changed in the Secret under a running server or sentinel, and how it learns them.

It keeps digests of its users' passwords, and takes further ones without a restart. It is asked from
inside its container, which has the password that it was started with: none is passed on.
"""

import base64
import hashlib
import threading
import time
from collections.abc import Iterator, Sequence

from sturdis.errors import ClusterError
from sturdis.facts import Login, Unseen
from sturdis.kubernetes import errors, streams
from sturdis.kubernetes.api import Cluster
from sturdis.manifests import SECRET, Ref
from sturdis.render import metadata
from sturdis.render.redis_conf import APPLICATION, OWNERS, STURDIS
from sturdis.servers import REDIS_PORT
from sturdis.spec import Spec

SECONDS = 20.0
"""Longest run of a script."""

CLI = f"""\
cli=$(command -v redis-cli || command -v valkey-cli)
REDISCLI_AUTH=${STURDIS.variable}
export REDISCLI_AUTH
port=$1
shift
acl() {{ "$cli" -p "$port" --user {STURDIS.name} acl "$@"; }}
"""

SHOW = f"""{CLI}
for user; do
  acl getuser "$user" | grep -xE '[0-9a-f]{{64}}' | sed "s/^/$user /"
done
"""
"""Shows the digests of the users' passwords, a line for each."""

LEARN = CLI + 'while [ $# -gt 1 ]; do acl setuser "$1" "#$2"; shift 2; done\n'
"""Lets users in by further passwords; takes pairs of a user and a digest."""

RENEW = (
    CLI
    + f"""\
new=$(printf %s "${STURDIS.variable}" | sha256sum)
if [ "${{new%% *}}" != "$1" ]; then
  kill 1
  exit
fi
password=$(printf %s "${STURDIS.variable}" | sed 's/[\\\\"]/\\\\&/g')
printf 'config set masterauth "%s"\\n' "$password" | "$cli" -p "$port" --user {STURDIS.name}
"""
)
"""Ends a sentinel that logs in by an old password: its container starts with the new one. Then it
gives that to the server beside it, which may have to follow another one."""

RENEW_SECONDS = 120.0
"""Longest wait for a sentinel that is started again."""

USERS = {
    **{key: user.name for key, user in OWNERS.items()},
    metadata.PREVIOUS_KEY: APPLICATION.name,
}
"""Key of the Secret to the user whose password it holds."""


def unknown(
    cluster: Cluster, spec: Spec, pod: Ref, container: str, port: int = REDIS_PORT
) -> tuple[Login, ...] | Unseen:
    """Return the passwords of the spec's Secret with which a server lets none of its users in.

    Raises:
        ClusterError: The API server does not answer.
    """
    if spec.access.password_secret is None:
        return ()
    command = ("sh", "-c", SHOW, "sh", str(port), *dict.fromkeys(USERS.values()))
    try:
        found = cluster.get(Ref(SECRET, spec.access.password_secret, spec.namespace))
        ran = streams.run_program(cluster, pod, container, command, seconds=SECONDS)
    except ClusterError as error:
        return errors.because(error)
    known = set(ran.out.decode(errors="replace").splitlines())
    if not known:
        return Unseen("the server does not show its users in its container")
    users = {line.partition(" ")[0] for line in known}  # a sentinel has fewer
    held = _logins((found or {}).get("data") or {})
    return tuple(
        login
        for login in held
        if login.user in users and f"{login.user} {login.digest}" not in known
    )


def _logins(data: dict[str, str]) -> Iterator[Login]:
    for key, user in USERS.items():
        if encoded := data.get(key):
            yield Login(key, user, hashlib.sha256(base64.b64decode(encoded)).hexdigest())


def renew(cluster: Cluster, pod: Ref, container: str, login: Login) -> None:
    """Let a sentinel and the server beside it log in to others by a new password.

    One that is restarted knows no other.

    Raises:
        ClusterError: `cluster.refused`: that did not happen in time.
    """
    command = ("sh", "-c", RENEW, "sh", str(REDIS_PORT), login.digest)
    end, pause, said = time.monotonic() + RENEW_SECONDS, threading.Event(), ""
    while time.monotonic() < end:
        try:
            ran = streams.run_program(cluster, pod, container, command, seconds=SECONDS)
        except ClusterError as error:  # it is being restarted
            said = error.why
        else:
            if ran.out.split() == [b"OK"]:
                return
            said = (ran.err or ran.out).decode(errors="replace").strip()
        pause.wait(1)
    raise ClusterError(
        "cluster.refused",
        f"the sentinel of {pod} does not take the new password",
        why=said or "its container was not restarted",
        do=cluster.commands.kubectl("delete", "pod", pod.name) + "    restarts it with the new one",
    )


def learn(
    cluster: Cluster, pod: Ref, container: str, logins: Sequence[Login], port: int = REDIS_PORT
) -> None:
    """Let users in by these passwords too; those that they have stay valid.

    Raises:
        ClusterError: `cluster.refused`, or the container is not reached.
    """
    pairs = (word for login in logins for word in (login.user, login.digest))
    command = ("sh", "-c", LEARN, "sh", str(port), *pairs)
    ran = streams.run_program(cluster, pod, container, command, seconds=SECONDS)
    if ran.out.split() != [b"OK"] * len(logins):
        raise ClusterError(
            "cluster.refused",
            f"the server of {pod} does not take the new passwords",
            why=(ran.err or ran.out).decode(errors="replace").strip() or "it says nothing",
            do=cluster.commands.kubectl("delete", "pod", pod.name)
            + "    when seconds without a server suit you: it starts with the new ones",
        )
