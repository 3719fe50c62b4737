"""How advice names Sturdis: as the user started it, such as `./node_modules/.bin/sturdis`.

Write advice as f"{sturdis()} doctor", or with `Commands` if it names a target. Text for a rendered
file or a container says plain "sturdis".
"""

COMMAND = "STURDIS_COMMAND"
"""Variable with the command that starts Sturdis; the npm launcher and containers set it."""

POD_NAMESPACE = "STURDIS_POD_NAMESPACE"
"""Variable with the deployment's namespace, set only in the pod of `watch`."""

PLAIN_NAME = "sturdis"

_typed = PLAIN_NAME
_pod_namespace = ""


def sturdis() -> str:
    """Return what the user types to start Sturdis; in a program that imports it, `sturdis`."""
    return _typed


def pod_namespace() -> str:
    """Return the deployment's namespace if this is the pod of `watch`; otherwise it is empty."""
    return _pod_namespace


def started_as(command: str, namespace: str = "") -> None:
    """Set what `sturdis()` and `pod_namespace()` return.

    The command line calls this before it imports a verb, so constants of modules may hold advice.
    """
    global _typed, _pod_namespace
    _typed, _pod_namespace = command, namespace
