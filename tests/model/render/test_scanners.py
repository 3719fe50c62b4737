"""Tests that the manifests pass Kubernetes scanners, with justified exemptions."""

import json
import re
import subprocess
from collections import Counter

import pytest

from sturdis.model.render import objects, yamltext
from sturdis.model.spec import file as specfile
from tests import matrix
from tests.cluster.machine import binaries

MOST_LEFT_OUT = 5

EVERYTHING = """\
access: {passwordSecret: redis-auth, networkPolicy: true}
monitoring:
  queues: [mails]
  watch: {secret: redis-watch}
  board: {image: 'registry.example/bull-board:1', passwordSecret: redis-board}
archive: {store: "s3://jobs/redis", secret: bucket}
tools: {image: "registry.example/sturdis:1"}
environments: {}
"""

SENTINEL = """\
topology: sentinel
access: {networkPolicy: true}
environments: {}
"""

SPECS = {"defaults": "", "everything": EVERYTHING, "sentinel": SENTINEL}


@pytest.fixture
def overlays(tmp_path):
    """Return the files of the objects of bases and overlays, by name."""
    files = {}
    for kind, text in SPECS.items():
        file = specfile.read(text, source="sturdis.yaml")
        for name, deployment in {"base": file.base, **file.environments}.items():
            files[f"{kind}-{name}"] = path = tmp_path / f"{kind}-{name}.yaml"
            path.write_text(yamltext.dump_documents(objects.deployment(deployment.spec).values()))
    return files


@pytest.mark.slow
@pytest.mark.tier("kube-score")
def test_kube_score_finds_nothing_critical(overlays):
    kube_score = binaries.folder(binaries.KUBE_SCORE) / "kube-score"
    for path in overlays.values():
        scored = subprocess.run(
            [kube_score, "score", path, "--output-format", "ci"],
            capture_output=True,
            text=True,
            check=False,
        )
        assert "[CRITICAL]" not in scored.stdout, scored.stdout
        assert "[OK]" in scored.stdout
        ignored = re.findall(r"kube-score/ignore: (.*)", path.read_text())[0].split(",")
        assert len(ignored) <= MOST_LEFT_OUT


@pytest.mark.slow
@pytest.mark.tier("checkov")
def test_scan_passes_and_every_exemption_has_a_reason(overlays):
    folder = overlays["defaults-base"].parent
    scan = [matrix.CHECKOV, "-d", folder, "--framework", "kubernetes", "--skip-download"]
    result = subprocess.run([*scan, "-o", "json"], capture_output=True, text=True, check=False)
    report = json.loads(result.stdout)
    assert report["results"]["failed_checks"] == []
    assert report["summary"]["parsing_errors"] == 0
    assert report["summary"]["passed"] > 50 * len(overlays)
    skipped = report["results"]["skipped_checks"]
    by_object = Counter((check["file_path"], check["resource"]) for check in skipped)
    assert {file for file, _object in by_object} == {f"/{name}.yaml" for name in overlays}
    assert max(by_object.values()) <= MOST_LEFT_OUT
    assert all(len(check["check_result"]["suppress_comment"]) > 20 for check in skipped)
