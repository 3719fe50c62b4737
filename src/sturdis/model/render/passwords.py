"""Decide which password Secret the output of `render` refers to.

Manifests have no password only if `access.open` says so, and never add a password to an existing
deployment unless the config file asks for one. See docs/decisions/clients.md#passwords.
"""

from collections.abc import Iterable
from enum import Enum

from msgspec import structs

from sturdis.errors import SpecError
from sturdis.model.commands import Commands
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, objects
from sturdis.model.render.redis_conf import SECRET_KEY_OWNERS
from sturdis.model.spec import Spec

RANDOM_PASSWORD = "$(openssl rand -hex 32)"  # noqa: S105  a shell expression

TAKEOVER_ADVICE = (
    "\nTo find out which applies, and what else a takeover needs, check the running server:\n"
    f"  {Commands().sturdis('apply', '--prepare', '--dry-run')}"
)


class Destination(Enum):
    """What the output replaces, unless that is a render with a known Secret."""

    NEW = "nothing is deployed"
    OPEN = "the existing manifests have no password"
    HANDWRITTEN = "the output directory has a deployment that Sturdis did not render"
    UNREADABLE = "the existing manifests are missing or cannot be read"
    STDOUT = "with --stdout, Sturdis cannot tell whether Redis already runs without a password"


def choose_secret(spec: Spec, previous: str | Destination, environment: str = "") -> Spec:
    """Return the spec with the Secret that its manifests refer to, or none if it is open.

    Args:
        spec: The deployment configuration.
        previous: The name of the Secret in the previous render, or why there is none.
        environment: The environment to name in the error.

    Raises:
        SpecError: `spec.access` if the user has to choose.
    """
    if spec.access.open or spec.access.password_secret:
        return spec
    default = metadata.secret_name(spec)
    if isinstance(previous, str):
        name = previous
    elif previous is Destination.NEW or metadata.is_replicated(spec):
        name = default
    else:
        is_takeover = previous is Destination.HANDWRITTEN
        raise SpecError(
            "spec.access",
            f"the config file does not say whether {spec.name} has a password"
            + (f" in the environment {environment}" if environment else ""),
            why=f"{previous.value}, and a new password would lock out the existing clients",
            do="add one of these settings to sturdis.yaml. To require the password in a Secret:\n"
            f"  access: {{passwordSecret: {default}}}\n"
            "To run without a password, so that any pod can read and delete all jobs:\n"
            "  access: {open: true}" + (TAKEOVER_ADVICE if is_takeover else ""),
        )
    return structs.replace(spec, access=structs.replace(spec.access, password_secret=name))


def build_manifests(spec: Spec) -> dict[str, Manifest]:
    """Return a new deployment's manifests by file name, in apply order.

    They refer to the Secret `NAME-passwords`, unless the spec names another or sets `access.open`.

    Raises:
        SpecError: `spec.topology`.
    """
    return objects.deployment(choose_secret(spec, Destination.NEW))


def build_create_command(commands: Commands, name: str, keys: Iterable[str]) -> str:
    """Return a command that creates a Secret with random passwords, and fails if it exists."""
    create = commands.kubectl("create", "secret", "generic", name, "--from-env-file=/dev/stdin")
    return f'for key in {" ".join(keys)}; do echo "$key={RANDOM_PASSWORD}"; done | {create}'


def format_secret_advice(spec: Spec, name: str, keys: Iterable[str] = SECRET_KEY_OWNERS) -> str:
    """Return the instructions for creating a Secret in a namespace that may not exist yet."""
    commands = Commands(namespace=spec.namespace)
    get, create = (
        commands.kubectl(verb, "namespace", spec.namespace, namespace="")
        for verb in ("get", "create")
    )
    return (
        f"{spec.name} cannot start without the Secret {name}\n"
        "unless it exists, create it with random passwords before you deploy:\n"
        f"  {get} 2>/dev/null || {create}\n"
        f"  {build_create_command(commands, name, keys)}"
    )
