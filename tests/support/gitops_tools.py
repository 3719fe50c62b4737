"""Runs Helm and kustomize on rendered files."""

import subprocess
from pathlib import Path
from typing import Any

import yaml

from sturdis.deploy.gitops import tree
from tests import tiers

ENVIRONMENTS_DIFFER = """\
access: {networkPolicy: true}
gitops: {environment: big}
storage: {size: 30Gi}
environments:
  open: {access: {networkPolicy: false}, monitoring: {rules: false}}
  shut: {access: {passwordSecret: redis-auth}, monitoring: {queues: ["a, b", "é"]}}
  big: {memory: {limit: 8Gi}, engine: {kind: valkey}, persistence: {fsync: always}}
"""


def helm(*args: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [tiers.helm() or "helm", *args], capture_output=True, text=True, check=False
    )


def run_kustomize(folder: Path) -> list[Any]:
    """Return the objects that kustomize builds from a directory."""
    result = subprocess.run(
        [tiers.kubectl() or "kubectl", "kustomize", folder], capture_output=True, check=False
    )
    assert result.returncode == 0, result.stderr.decode()
    return list(yaml.load_all(result.stdout, yaml.CSafeLoader))


def index_by_name(manifests) -> dict[tuple[str, str], Any]:
    return {(manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in manifests}


def write(files: tree.FileTree, root: Path) -> None:
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
