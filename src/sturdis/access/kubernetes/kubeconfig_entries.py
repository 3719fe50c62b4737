"""Data types for the kubeconfig entries that kubectl supports."""

from typing import Any, Literal

from msgspec import Struct, field

EXEC_EXTENSION = "client.authentication.k8s.io/exec"
"""Name of the cluster's extension that is passed to an exec plugin."""


class _Entry(Struct, frozen=True, kw_only=True, omit_defaults=True, rename="kebab"):
    def __repr__(self) -> str:
        return f"{type(self).__name__}(…)"  # most entries can hold a credential


class Extension(_Entry, frozen=True):
    """A kubeconfig extension: named settings for another program."""

    name: str = ""
    extension: Any = None


class ClusterEntry(_Entry, frozen=True):
    """An API server's address, proxy and TLS verification settings."""

    server: str
    tls_server_name: str = ""
    insecure_skip_tls_verify: bool = False
    certificate_authority: str = ""
    certificate_authority_data: bytes = b""
    proxy_url: str = ""
    disable_compression: bool = False
    extensions: tuple[Extension, ...] = ()


class ExecEnvVar(_Entry, frozen=True):
    """An environment variable passed to an exec plugin."""

    name: str
    value: str = ""


class ExecPlugin(_Entry, frozen=True, rename="camel"):
    """An external command that provides credentials."""

    api_version: Literal[
        "client.authentication.k8s.io/v1",
        "client.authentication.k8s.io/v1beta1",
        "client.authentication.k8s.io/v1alpha1",
    ]
    command: str
    args: tuple[str, ...] = ()
    env: tuple[ExecEnvVar, ...] = ()
    install_hint: str = ""
    provide_cluster_info: bool = False
    interactive_mode: Literal["Never", "IfAvailable", "Always"] = "IfAvailable"


class UserEntry(_Entry, frozen=True):
    """A kubeconfig user entry, with credentials and impersonation settings."""

    client_certificate: str = ""
    client_certificate_data: bytes = b""
    client_key: str = ""
    client_key_data: bytes = b""
    token: str = ""
    token_file: str = field(default="", name="tokenFile")
    username: str = ""
    password: str = ""
    exec: ExecPlugin | None = None
    as_user: str = field(default="", name="as")
    as_uid: str = ""
    as_groups: tuple[str, ...] = ()
    as_user_extra: dict[str, tuple[str, ...]] = field(default_factory=dict)


class ContextEntry(_Entry, frozen=True):
    """A kubeconfig context entry, which pairs a cluster with a user."""

    cluster: str
    user: str = ""
    namespace: str | None = None


class KubeContext(Struct, frozen=True):
    """One context, with its cluster and user."""

    name: str
    cluster: ClusterEntry
    user: UserEntry
    namespace: str | None = None
