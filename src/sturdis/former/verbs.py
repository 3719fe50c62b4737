"""Wrappers for the `sturdis.wiring` functions whose signatures have changed."""

import shlex
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sturdis.model.address import DEFAULT_TLS, Tls
from sturdis.model.commands import Commands
from sturdis.model.spec import Spec
from sturdis.model.spec.load import load_spec, load_spec_file
from sturdis.model.target import ClusterRequest, TargetRequest

if TYPE_CHECKING:
    from sturdis.access.kubernetes.progress import RolloutProgress
    from sturdis.deploy.apply.plan import ApplyPlan, ApplyStep
    from sturdis.deploy.apply.run import ApplyResult
    from sturdis.deploy.grow.plan import GrowPlan
    from sturdis.deploy.grow.run import GrowResult
    from sturdis.deploy.up.request import UpRequest


def target_request(
    address: str | None = None,
    password: str | None = None,
    password_file: str | None = None,
    tls: Tls = DEFAULT_TLS,
    naming: str = "sturdis verify",
) -> TargetRequest:
    """Build a `TargetRequest` from its legacy fields."""
    commands = Commands(password_file=password_file, tls=tls)
    subcommand = tuple(shlex.split(naming)[1:])
    return TargetRequest(address, password, tls=tls, commands=commands, verb=subcommand)


def cluster_request(  # noqa: PLR0917  as released
    context: str | None = None,
    namespace: str | None = None,
    spec_file: str | None = None,
    environment: str | None = None,
    password: str | None = None,
    password_file: str | None = None,
) -> ClusterRequest:
    """Build a `ClusterRequest` from its legacy fields."""
    commands = Commands(password_file=password_file, spec_file=spec_file, environment=environment)
    return ClusterRequest(context, namespace, password, commands)


def up(request: "UpRequest", tell: Callable[[Any], None]) -> int:
    """Run a local deployment. See `deploy/up/run.up`."""
    from sturdis.deploy.up import run

    return run.up(request, tell)


def apply(
    spec: Spec | None = None,
    *,
    agree: "Callable[[ApplyPlan], bool]",
    context: str | None = None,
    adopt: bool = False,
    seconds: float | None = None,
    done: "Callable[[ApplyStep], None]" = lambda _step: None,
    waiting: "Callable[[RolloutProgress], None]" = lambda _progress: None,
) -> "ApplyResult":
    """Deploy a config to a cluster. See `deploy/apply/run.apply`."""
    from sturdis.deploy.apply import run

    cluster = ClusterRequest(context)
    return run.apply(
        cluster, spec, agree=agree, adopt=adopt, seconds=seconds, done=done, waiting=waiting
    )


def grow(
    spec_file: Path | None = None,
    environment: str | None = None,
    *,
    agree: "Callable[[GrowPlan], bool]",
    context: str | None = None,
    seconds: float | None = None,
    done: "Callable[[ApplyStep], None]" = lambda _step: None,
    waiting: "Callable[[RolloutProgress], None]" = lambda _progress: None,
) -> "GrowResult":
    """Expand a deployment's volume. See `deploy/grow/run.grow`."""
    from sturdis.deploy.grow import run

    return run.grow(
        ClusterRequest(context),
        load_spec(spec_file, environment),
        agree=agree,
        seconds=run.RESIZE_TIMEOUT_SECONDS if seconds is None else seconds,
        done=done,
        waiting=waiting,
    )


@dataclass(frozen=True)
class Sized:
    """A deployment's PersistentVolumeClaim."""

    name: str
    namespace: str
    claim: str
    files: tuple[str, ...]
    """The rendered files that specify the volume size."""


def sized(spec_file: Path | None = None, environment: str | None = None) -> Sized:
    """Return a deployment's volume claim and the files that specify its size."""
    from sturdis.deploy.grow import plan
    from sturdis.model.render import metadata

    file = load_spec_file(spec_file)
    spec = file.get_deployment(environment).spec
    files = tuple(plan.list_affected_files(file, environment))
    return Sized(spec.name, spec.namespace, metadata.claim_name(spec), files)


def read_new_password(path: Path) -> str:
    """Read the password to set on the local server."""
    from sturdis.access.local import passwords

    return passwords.read_new_password(str(path))
