"""Reads the kubeconfig as kubectl does.

Several files are merged, and the first definition of a name wins; without a file, the pod's own
service account is used.
"""

import difflib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import yaml

from sturdis.access.kubernetes.kubeconfig_entries import (
    ClusterEntry,
    ContextEntry,
    KubeContext,
    UserEntry,
)
from sturdis.errors import ClusterError
from sturdis.model.commands import shell_command
from sturdis.text.env_values import read_variable, unwrap
from sturdis.text.logs import Logger

logger = Logger(__name__)

KUBECONFIG_ENV_VAR = "KUBECONFIG"
DEFAULT_KUBECONFIG_PATH = "~/.kube/config"
SERVICE_ACCOUNT_DIR = Path("/var/run/secrets/kubernetes.io/serviceaccount")

RELATIVE_PATH_KEYS = {
    "cluster": ("certificate-authority",),
    "user": ("client-certificate", "client-key", "tokenFile"),
}
"""The kubeconfig keys whose paths are relative to the kubeconfig file."""

_SENSITIVE_KEY_PATTERN = re.compile(
    r"^as[-_A-Z]|act-as|(?i:impersonat|auth-?provider|proxy|signature)"
)
"""Matches unknown keys that could affect authentication or routing and must be rejected."""

_Entry = TypeVar("_Entry", ClusterEntry, ContextEntry, UserEntry)


def load(context: str | None) -> KubeContext:
    """Return the cluster and user of a context. None selects the current context.

    Raises:
        ClusterError: `cluster.none`, `cluster.unknown_context` or `cluster.kubeconfig`.
    """
    files = _find_config_files()
    if not files:
        if context is None and (account := _load_service_account()):
            logger.debug("kubeconfig: none, using the service account of the pod")
            return account
        raise _no_cluster_error(f"{_configured_path()}: no such file")
    merged = _merge_configs(files)
    name = merged["current-context"] if context is None else context
    if not name and context is None:
        raise _no_cluster_error(f"{_configured_path()} does not set a current context")
    if name not in merged["contexts"]:
        raise _unknown_context_error(name, list(merged["contexts"]))
    context_entry = _decode_entry(merged, "context", name, ContextEntry)
    cluster = _decode_entry(merged, "cluster", context_entry.cluster, ClusterEntry)
    if "://" not in cluster.server:
        cluster = msgspec.structs.replace(cluster, server=f"http://{cluster.server}")
    user = (
        _decode_entry(merged, "user", context_entry.user, UserEntry)
        if context_entry.user
        else UserEntry()
    )
    if user.token and (user.username or user.password):
        raise kubeconfig_error(
            f"user {context_entry.user} has both a token and a username, but only one is allowed"
        )
    logger.debug("kubeconfig: %s, context %s, server %s", _configured_path(), name, cluster.server)
    return KubeContext(name, cluster, user, context_entry.namespace)


def read_file(key: str, path: str) -> bytes:
    """Read a file referenced by a kubeconfig key, or return empty bytes if it is unset.

    Raises:
        ClusterError: `cluster.kubeconfig`.
    """
    try:
        return Path(path).read_bytes() if path else b""
    except (OSError, ValueError) as error:
        raise kubeconfig_error(
            f"{key} {path}: {getattr(error, 'strerror', None) or error}"
        ) from error


def list_contexts() -> list[str]:
    """Return the names of all contexts.

    Raises:
        ClusterError: `cluster.kubeconfig`.
    """
    return list(_merge_configs(_find_config_files())["contexts"])


def kubeconfig_error(why: str) -> ClusterError:
    """Build the error for an unusable kubeconfig."""
    return ClusterError(
        "cluster.kubeconfig",
        "cannot use the kubeconfig",
        why=why,
        do="select another context with --context CTX, or check the kubeconfig:\n"
        "  kubectl config view",
    )


def _find_config_files() -> list[Path]:
    env_value = read_variable(os.environ, KUBECONFIG_ENV_VAR, unwrap) or ""
    paths = [Path(part) for part in env_value.split(os.pathsep) if part] or [
        Path(DEFAULT_KUBECONFIG_PATH).expanduser()
    ]
    return [path for path in paths if _exists(path)]


def _exists(path: Path) -> bool:
    """Return whether a path exists, even if it is a pipe."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError as error:
        raise kubeconfig_error(f"{path}: {error.strerror}") from error
    return True


def _configured_path() -> str:
    return read_variable(os.environ, KUBECONFIG_ENV_VAR, unwrap) or DEFAULT_KUBECONFIG_PATH


def _load_service_account() -> KubeContext | None:
    try:
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
        namespace = (SERVICE_ACCOUNT_DIR / "namespace").read_text().strip()
    except (KeyError, OSError):
        return None
    server = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
    cluster = ClusterEntry(server=server, certificate_authority=str(SERVICE_ACCOUNT_DIR / "ca.crt"))
    return KubeContext(
        "default", cluster, UserEntry(token_file=str(SERVICE_ACCOUNT_DIR / "token")), namespace
    )


def _merge_configs(paths: list[Path]) -> dict[str, Any]:
    """Return the current context, and the clusters, contexts and users by name."""
    merged: dict[str, Any] = {"current-context": "", "clusters": {}, "contexts": {}, "users": {}}
    for path in paths:
        content = _read(path)
        merged["current-context"] = merged["current-context"] or content.get("current-context")
        for kind in ("cluster", "context", "user"):
            for entry in content.get(f"{kind}s") or ():
                section = _resolve_paths(kind, entry.get(kind) or {}, path.absolute().parent)
                merged[f"{kind}s"].setdefault(entry["name"], section)
    return merged


def _decode_entry(merged: dict[str, Any], kind: str, name: str, model: type[_Entry]) -> _Entry:
    """Decode a named entry. As in kubectl, only the entries in use are validated."""
    if name not in merged[f"{kind}s"]:
        raise kubeconfig_error(
            f"the context refers to the {kind} {name}, which is not defined in {_configured_path()}"
        )
    section = _normalise(merged[f"{kind}s"][name])
    try:
        entry = msgspec.convert(section, model)
    except msgspec.ValidationError as error:
        raise kubeconfig_error(f"{kind} {name}: {error}") from error
    for key in section.keys() - set(model.__struct_encode_fields__):
        if _SENSITIVE_KEY_PATTERN.search(key):
            hint = (
                ". Use an exec plugin such as kubelogin instead" if key == "auth-provider" else ""
            )
            raise kubeconfig_error(f"{kind} {name} uses the unsupported key {key}{hint}")
    return entry


def _normalise(section: Any) -> Any:
    """Drop keys without a value, and the line breaks in base64, as Go's decoder does."""
    if not isinstance(section, dict):
        return section
    normalized = {key: value for key, value in section.items() if value not in (None, "")}
    for key, value in normalized.items():
        if key == "exec":
            normalized[key] = _normalise(value)
        elif str(key).endswith("-data") and isinstance(value, str):
            normalized[key] = "".join(value.split())
    return normalized


def _read(path: Path) -> dict[str, Any]:
    try:
        content = yaml.safe_load(path.read_bytes())
    except OSError as error:
        raise kubeconfig_error(f"{path}: {error.strerror}") from error
    except (yaml.YAMLError, UnicodeDecodeError) as error:  # its text could contain a credential
        raise kubeconfig_error(f"{path} is not valid YAML") from error
    if content is None:
        return {}
    if not isinstance(content, dict) or not all(
        _is_named(entry) for entry in _iter_entries(content)
    ):
        raise kubeconfig_error(f"{path} is not a kubeconfig")
    if not isinstance(content.get("current-context") or "", str):
        raise kubeconfig_error(f"{path}: current-context is not a string")
    return content


def _iter_entries(content: dict[str, Any]) -> Iterator[Any]:
    for key in ("clusters", "contexts", "users"):
        table = content.get(key) or ()
        yield from table if isinstance(table, list | tuple) else (None,)


def _is_named(entry: Any) -> bool:
    return isinstance(entry, dict) and isinstance(entry.get("name"), str)


def _resolve_paths(kind: str, section: Any, folder: Path) -> Any:
    """Make an entry's paths absolute. Bare command names are left for PATH lookup."""
    if not isinstance(section, dict):
        return section
    resolved = dict(section)
    for key in RELATIVE_PATH_KEYS.get(kind, ()):
        if section.get(key) and isinstance(section[key], str):
            resolved[key] = str(folder / section[key])
    plugin = section.get("exec")
    if isinstance(plugin, dict) and "/" in str(plugin.get("command")):
        resolved["exec"] = plugin | {"command": str(folder / str(plugin["command"]))}
    return resolved


def _no_cluster_error(why: str) -> ClusterError:
    return ClusterError(
        "cluster.none",
        "no Kubernetes cluster is selected",
        why=why,
        do=f"set {KUBECONFIG_ENV_VAR} to your kubeconfig file, "
        "or select a context with --context CTX",
    )


def _unknown_context_error(name: str, context_names: list[str]) -> ClusterError:
    matches = difflib.get_close_matches(name, context_names, n=1)
    listing = "list the contexts:\n  kubectl config get-contexts"
    return ClusterError(
        "cluster.unknown_context",
        f"context {name or repr(name)} does not exist",
        why=f"the kubeconfig defines {', '.join(context_names) or 'no contexts'}",
        do=f"if you meant {matches[0]}, pass {shell_command('--context', matches[0])}"
        if matches
        else listing,
    )
