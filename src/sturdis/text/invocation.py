"""Track how Sturdis was invoked, so that suggested commands use the same form.

For example, the user may have run `./node_modules/.bin/sturdis`.

Build advice with `Commands`, or with `model.running_command` if there is none. Text for a rendered
file or a container says plain "sturdis".
"""

import re

COMMAND_ENV_VAR = "STURDIS_COMMAND"
"""Environment variable holding the command that runs Sturdis. Set by the npm launcher and in
containers."""

POD_NAMESPACE_ENV_VAR = "STURDIS_POD_NAMESPACE"
"""Environment variable holding the deployment's namespace. Only set in the `watch` pod."""

DEFAULT_COMMAND = "sturdis"

_command = DEFAULT_COMMAND
_pod_namespace = ""


def sturdis() -> str:
    """Return the command used to invoke Sturdis, or "sturdis" when used as a library."""
    return _command


def pod_namespace() -> str:
    """Return the deployment's namespace in the `watch` pod, or an empty string elsewhere."""
    return _pod_namespace


def set_invocation(command: str, namespace: str = "") -> None:
    """Set what `sturdis()` and `pod_namespace()` return.

    The CLI calls this before importing a subcommand, so module-level constants can contain
    suggested commands.
    """
    global _command, _pod_namespace  # noqa: PLW0603
    _command = command
    _pod_namespace = namespace


def suggest_new_containers() -> None:
    """Suggest `compose run`, since `compose exec` fails until the service has been started."""
    launcher = re.sub(
        r"(compose(?: .*)?) exec((?: -[Tit]+)*) ([^-\s]\S*) (\S*sturdis)$",
        r"\1 run --rm\2 --entrypoint \4 \3",
        _command,
    )
    set_invocation(launcher, _pod_namespace)
