"""Runs Helm and kustomize on rendered files."""

import hashlib
import subprocess
from pathlib import Path
from typing import Any

import yaml

from sturdis.deploy.gitops import run, tree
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


def render_chart(config: str, root: Path) -> Path:
    """Render a config file's text as a chart under `root`, and return the chart's directory."""
    root.mkdir(exist_ok=True)
    file = root / f"{hashlib.sha256(config.encode()).hexdigest()}.yaml"
    file.write_text(config)
    plan = run.render(root, spec_file=file, confirm=lambda _plan: None, helm=True)
    file.unlink()
    return (root / plan.sums_path).parent


def parse_release(result: subprocess.CompletedProcess[str]) -> dict[tuple[str, str], Any]:
    """Return the objects that Helm has printed, without the annotation that only it adds."""
    assert result.returncode == 0, result.stderr
    manifests = [*filter(None, yaml.load_all(result.stdout, Loader=tree.YAML_LOADER))]
    for metadata in (manifest["metadata"] for manifest in manifests):
        if (
            metadata.get("annotations", {}).pop("sturdis/chart", None)
            and not metadata["annotations"]
        ):
            del metadata["annotations"]
    return index_by_name(manifests)
