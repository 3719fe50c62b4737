"""Generate the keys, certificates, tokens and kubeconfigs for a new cluster."""

import json
import secrets
from pathlib import Path

from tests.cluster.machine import processes
from tests.cluster.machine.places import (
    AGENTS_KUBECONFIG,
    CONTEXT,
    GATEWAY,
    KUBECONFIG,
    KUBERNETES_SERVICE,
    LIMITED,
    SERVER,
    STATE,
)

FOLDER = STATE / "pki"
TOKENS = FOLDER / "tokens.csv"
CA = FOLDER / "ca.crt"
SUBJECT_ALT_NAMES = f"IP:{GATEWAY},IP:{KUBERNETES_SERVICE},IP:127.0.0.1,DNS:kubernetes.default.svc"
VALIDITY_DAYS = "365"
EC_KEY_OPTIONS = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256")
"""With RSA, handshakes take a tenth of the API server's time."""


def make() -> None:
    """Generate all credentials."""
    FOLDER.mkdir(mode=0o700)
    key = FOLDER / "ca.key"
    crt = CA
    names = FOLDER / "names"
    _openssl("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", key, "-out", crt,
             "-days", VALIDITY_DAYS, "-subj", "/CN=sturdis-test-ca")  # fmt: skip
    _openssl("genrsa", "-out", FOLDER / "sa.key", "2048")
    _openssl("rsa", "-in", FOLDER / "sa.key", "-pubout", "-out", FOLDER / "sa.pub")
    names.write_text(f"subjectAltName={SUBJECT_ALT_NAMES}\n")
    _openssl("req", *EC_KEY_OPTIONS, "-nodes", "-keyout", FOLDER / "api.key",
             "-out", FOLDER / "api.csr", "-subj", "/CN=kube-apiserver")  # fmt: skip
    _openssl("x509", "-req", "-in", FOLDER / "api.csr", "-CA", crt, "-CAkey", key,
             "-days", VALIDITY_DAYS,
             "-CAcreateserial", "-out", FOLDER / "api.crt", "-extfile", names)  # fmt: skip
    _make_kubeconfigs()


def _openssl(*args: str | Path) -> None:
    processes.run("openssl", *args)


def _make_kubeconfigs() -> None:
    admin = secrets.token_hex(16)
    limited = secrets.token_hex(16)
    _write_private_file(TOKENS, f"{admin},admin,1,system:masters\n{limited},{LIMITED},2\n")
    people = {CONTEXT: ("admin", admin), LIMITED: (LIMITED, limited)}
    _write_private_file(KUBECONFIG, json.dumps(_kubeconfig(people), indent=1))
    _write_private_file(
        AGENTS_KUBECONFIG, json.dumps(_kubeconfig({CONTEXT: ("admin", admin)}), indent=1)
    )


def _write_private_file(path: Path, text: str) -> None:
    path.touch(mode=0o600)
    path.write_text(text)


def _kubeconfig(contexts: dict[str, tuple[str, str]]) -> dict[str, object]:
    """Build a kubeconfig from a mapping of context names to (user, token) pairs."""
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": CONTEXT,
        "clusters": [
            {"name": CONTEXT, "cluster": {"server": SERVER, "certificate-authority": str(CA)}}
        ],
        "users": [{"name": user, "user": {"token": token}} for user, token in contexts.values()],
        "contexts": [
            {"name": name, "context": {"cluster": CONTEXT, "user": user}}
            for name, (user, _token) in contexts.items()
        ],
    }
