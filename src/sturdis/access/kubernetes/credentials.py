"""Loads kubeconfig credentials from static values, a token file or an exec plugin."""

import base64
import json
import math
import os
import subprocess
import threading
import time
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec

from sturdis.access.kubernetes.kubeconfig import kubeconfig_error, read_file
from sturdis.access.kubernetes.kubeconfig_entries import (
    EXEC_EXTENSION,
    ClusterEntry,
    ExecPlugin,
    KubeContext,
    UserEntry,
)
from sturdis.errors import ClusterError

TOKEN_CACHE_SECONDS = 60.0
"""How long a token file is cached; the kubelet rotates a pod's token in place."""


@dataclass(frozen=True)
class Credentials:
    """Credentials used to authenticate a request."""

    authorization: str = field(default="", repr=False)
    """The Authorization header value, or an empty string to omit the header."""
    certificate: bytes = field(default=b"", repr=False)
    """The client certificate and its key, as PEM."""
    expires: float = field(default=math.inf, compare=False)
    """The expiry time, in Unix seconds."""


class CredentialCache:
    """Loads credentials lazily and reloads them when they expire or are rejected."""

    def __init__(self, selection: KubeContext) -> None:
        self._selection = selection
        self._lock = threading.Lock()  # a plugin that prompts must not run twice at once
        self._current: Credentials | None = None

    def get(self, *, refused: Credentials | None = None) -> Credentials:
        """Return valid credentials, reloading them if the cached ones are `refused`.

        Raises:
            ClusterError: `cluster.kubeconfig`.
        """
        with self._lock:
            current = self._current
            if current is None or current is refused or current.expires <= time.time():
                current = self._current = _load(self._selection)
            return current


def _load(selection: KubeContext) -> Credentials:
    """Load credentials with kubectl's precedence, using a plugin only as a last resort."""
    user = selection.user
    if not selection.cluster.server.lower().startswith("https://"):
        return Credentials()  # kubectl sends none without TLS
    certificate = _read_client_certificate(user)
    if user.token_file:
        expires = time.time() + TOKEN_CACHE_SECONDS
        return Credentials(_format_bearer_header(_read_token_file(user)), certificate, expires)
    if user.token:
        return Credentials(_format_bearer_header(user.token), certificate)
    if user.username:
        pair = base64.b64encode(f"{user.username}:{user.password}".encode()).decode()
        return Credentials(f"Basic {pair}", certificate)
    if user.exec and not certificate:
        return _parse_output(user.exec, _run_plugin(user.exec, selection.cluster))
    return Credentials(certificate=certificate)


def _read_client_certificate(user: UserEntry) -> bytes:
    if not (user.client_certificate_data or user.client_certificate):
        return b""
    certificate = user.client_certificate_data or read_file(
        "client-certificate", user.client_certificate
    )
    key = user.client_key_data or read_file("client-key", user.client_key)
    return certificate + b"\n" + key


def _read_token_file(user: UserEntry) -> str:
    try:
        token = Path(user.token_file).read_text("utf-8-sig", "replace").strip()
    except OSError as error:
        token, problem = "", error.strerror
    else:
        problem = "it is empty"
    if not (token or user.token):
        raise kubeconfig_error(f"tokenFile {user.token_file}: {problem}")
    return token or user.token


def _format_bearer_header(token: str) -> str:
    token = token.strip()
    if not (token.isascii() and token.isprintable()):  # the HTTP library's error would quote it
        raise kubeconfig_error(
            "the token contains a line break or another character that HTTP does not allow"
        )
    return f"Bearer {token}" if token else ""


def _run_plugin(plugin: ExecPlugin, cluster: ClusterEntry) -> bytes:
    """Run an exec plugin and return its output. Its prompts go straight to our stderr."""
    interactive = plugin.interactive_mode != "Never" and os.isatty(0)
    if plugin.interactive_mode == "Always" and not interactive:
        raise _plugin_error(
            plugin, "has interactiveMode: Always, but standard input is not a terminal"
        )
    spec: dict[str, Any] = {"interactive": interactive}
    if plugin.provide_cluster_info:
        spec["cluster"] = _cluster_info(cluster)
    info = {"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec}
    environ = os.environ | {variable.name: variable.value for variable in plugin.env}
    environ["KUBERNETES_EXEC_INFO"] = json.dumps(msgspec.to_builtins(info), separators=(",", ":"))
    try:
        process = subprocess.run(
            [plugin.command, *plugin.args],
            env=environ,
            stdin=None if interactive else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            check=False,
        )
    except FileNotFoundError as error:
        raise _plugin_error(plugin, f"was not found\n{plugin.install_hint}".strip()) from error
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise _plugin_error(plugin, f"could not be started: {reason}") from error
    if process.returncode:
        raise _plugin_error(plugin, f"exited with code {process.returncode}")
    return process.stdout


def _cluster_info(cluster: ClusterEntry) -> dict[str, Any]:
    configs = (item.extension for item in cluster.extensions if item.name == EXEC_EXTENSION)
    info = {
        "server": cluster.server,
        "tls-server-name": cluster.tls_server_name,
        "insecure-skip-tls-verify": cluster.insecure_skip_tls_verify,
        "certificate-authority-data": read_ca_bundle(cluster),
        "proxy-url": cluster.proxy_url,
        "disable-compression": cluster.disable_compression,
    }
    return {key: value for key, value in info.items() if value} | {"config": next(configs, None)}


def read_ca_bundle(cluster: ClusterEntry) -> bytes:
    """Return the cluster's PEM CA bundle, or empty bytes if the kubeconfig has none.

    Raises:
        ClusterError: `cluster.kubeconfig`.
    """
    return cluster.certificate_authority_data or read_file(
        "certificate-authority", cluster.certificate_authority
    )


class _Status(msgspec.Struct, rename="camel"):
    token: str | None = None
    client_certificate_data: str | None = None
    client_key_data: str | None = None
    expiration_timestamp: datetime | None = None


class _ExecCredential(msgspec.Struct):
    status: _Status


# Created at import time, because msgspec 0.22 crashes if two threads decode a type for the first
# time concurrently.
_DECODER = msgspec.json.Decoder(_ExecCredential)


def _parse_output(plugin: ExecPlugin, output: bytes) -> Credentials:
    try:
        status = _DECODER.decode(output).status
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _plugin_error(plugin, f"did not print a valid ExecCredential: {error}") from None
    certificate = status.client_certificate_data
    key = status.client_key_data
    if bool(certificate) != bool(key):
        raise _plugin_error(
            plugin, "returned a certificate without a key, or a key without a certificate"
        )
    if not (status.token or certificate):
        raise _plugin_error(plugin, "returned neither a token nor a certificate")
    return Credentials(
        _format_bearer_header(status.token or ""),
        f"{certificate}\n{key}".encode() if certificate else b"",
        status.expiration_timestamp.timestamp() if status.expiration_timestamp else math.inf,
    )


def _plugin_error(plugin: ExecPlugin, what: str) -> ClusterError:
    return kubeconfig_error(f"cannot log in: the exec plugin {plugin.command} {what}")
