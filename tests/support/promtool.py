"""Validates Prometheus rules and evaluates them on time series with promtool."""

import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sturdis.model.render import metadata
from sturdis.model.spec import Spec
from tests import tiers

FIRING = 'count by (alertname, namespace, job, queue) (ALERTS{alertstate="firing"})'


def run(*arguments: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run promtool to its end."""
    path = tiers.promtool()
    assert path is not None
    return subprocess.run(
        [path, *arguments], cwd=folder, capture_output=True, text=True, check=False
    )


def check(rules: Sequence[Mapping[str, Any]], folder: Path) -> str:
    """Lint rules, and return the errors or an empty string."""
    write(folder / "rules.json", {"groups": [{"name": "test", "rules": rules}]})
    result = run("check", "rules", "--lint=all", "--lint-fatal", "rules.json", folder=folder)
    return "" if result.returncode == 0 else result.stdout + result.stderr


@dataclass(frozen=True)
class AlertTestCase:
    """Input series, and the exact alerts and labels expected at a given minute."""

    series: Mapping[str, str]
    minute: int
    alerts: Mapping[str, Mapping[str, str]]
    name: str = ""

    def as_test(self) -> dict[str, Any]:
        """Return the test case in promtool's format."""
        expected = [
            {"labels": add_labels("", {"alertname": name, **labels}), "value": 1}
            for name, labels in self.alerts.items()
        ]
        expr_test = {"expr": FIRING, "eval_time": f"{self.minute}m", "exp_samples": expected}
        series = [{"series": name, "values": values} for name, values in self.series.items()]
        return {
            "interval": "30s",
            "input_series": series,
            "promql_expr_test": [expr_test],
        }


def assert_fires(
    groups: Sequence[Mapping[str, Any]], trials: Sequence[AlertTestCase], folder: Path
) -> None:
    """Run rules on each trial's series."""
    write(folder / "rules.json", {"groups": groups})
    if _run_rule_tests(trials, folder):  # promtool does not say which
        problems = {trial.name: _run_rule_tests([trial], folder) for trial in trials}
        raise AssertionError({name: problem for name, problem in problems.items() if problem})


def _run_rule_tests(trials: Sequence[AlertTestCase], folder: Path) -> str:
    test = {
        "rule_files": ["rules.json"],
        "evaluation_interval": "30s",
        "tests": [trial.as_test() for trial in trials],
    }
    write(folder / "test.json", test)
    result = run("test", "rules", "test.json", folder=folder)
    return result.stdout + result.stderr if result.returncode else ""


def add_deployment_labels(spec: Spec, series: Mapping[str, str]) -> dict[str, str]:
    """Add the labels of the deployment's or the kubelet's scrape target to each series."""
    target = {"namespace": spec.namespace, "job": spec.name, "instance": metadata.pod_name(spec)}
    claim = {
        "namespace": spec.namespace,
        "persistentvolumeclaim": metadata.claim_name(spec),
        "job": "kubelet",
    }
    return {
        add_labels(name, claim if name.startswith("kubelet_") else target): values
        for name, values in series.items()
    }


def add_labels(series: str, labels: Mapping[str, str]) -> str:
    """Add labels to a series without overwriting existing ones."""
    name, _brace, own_labels = series.partition("{")
    own_labels = own_labels.removesuffix("}")
    existing_keys = set(re.findall(r'(\w+)="', own_labels))
    extra_labels = [
        f"{key}={json.dumps(value)}" for key, value in labels.items() if key not in existing_keys
    ]
    return f"{name}{{{','.join([*([own_labels] if own_labels else []), *extra_labels])}}}"


def write(path: Path, content: Mapping[str, Any]) -> None:
    """Write JSON, which is YAML."""
    path.write_text(json.dumps(content))
