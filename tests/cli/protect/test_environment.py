"""The registry of environment variables is complete, and detects misspelled names."""

import ast
import os
import random
import re
import subprocess

import pytest

from sturdis.cli.protect.environment import (
    INTERNAL_VARIABLES,
    PREFIX,
    describe_misspelled_variables,
    list_documented_names,
)
from tests.documents import ROOT
from tests.support.protect_examples import EXAMPLES
from tests.support.running import STURDIS

NAME = r'"(_?[A-Z][A-Z0-9_]*[A-Z0-9])"'
DIRECT_READ = re.compile(
    rf"(?:environ\.(?:get|pop)\(|getenv\(|envvar=|environ\[(?!\S+ = ))\s*{NAME}"
    rf"|{NAME} (?:not )?in (?:os\.)?environ"
)
MANIFEST_WRITERS = re.compile(r"model/render/|gitops/compose\.py")
"""Their constants name variables of other programs."""


def find_variables(path):
    source = path.read_text()
    yield from map("".join, DIRECT_READ.findall(source))
    if MANIFEST_WRITERS.search(str(path)):
        return
    without_exports = re.sub(r"(?s)__all__ = \[.*?\]", "", source)
    yield from re.findall(r'"((?:STURDIS|REDIS|AWS|AZURE|GOOGLE)_[A-Z0-9_]+)"', without_exports)
    for node in ast.parse(source).body if "_ENV_VAR" in source else ():
        if isinstance(node, ast.Assign) and "_ENV_VAR" in ast.unparse(node.targets[0]):
            yield from re.findall(NAME, ast.unparse(node.value).replace("'", '"'))


def test_every_variable_in_the_source_is_documented_or_internal():
    paths = [*(ROOT / "src").rglob("*.py"), ROOT / "npm/start.py"]
    used = {name for path in paths for name in find_variables(path)}
    registered = [*list_documented_names(), *INTERNAL_VARIABLES]
    assert {"TZ", "KUBECONFIG", "KUBERNETES_SERVICE_HOST", "AWS_ENDPOINT"} < used
    assert used - {*registered} == set(), "add them to cli/protect/environment.py"
    assert len(registered) == len({*registered})


def test_guide_and_examples_use_only_documented_variables():
    for path in (ROOT / "docs/protect.md", ROOT / "docs/platforms.md", *EXAMPLES.iterdir()):
        names = re.findall(r"\b(?:STURDIS|REDIS|AWS)_\w+", path.read_text())
        assert {*names} - {*list_documented_names()} == set(), path


@pytest.mark.parametrize("seed", range(3))
def test_warns_about_misspelled_variable_names(seed):
    generator = random.Random(seed)  # noqa: S311
    for name in list_documented_names():
        if name.startswith(PREFIX):
            index = generator.randrange(len(PREFIX), len(name))
            typo = name[:index] + name[index] * generator.choice((0, 2)) + name[index + 1 :]
            (warning,) = describe_misspelled_variables([typo])
            assert warning.endswith(f" {name}?")


def test_known_variables_and_service_links_are_not_reported():
    names = [*list_documented_names(), *INTERNAL_VARIABLES]
    suffixes = ("PORT", "SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_HTTP", "PORT_80_TCP_ADDR")
    links = [f"{service}_{suffix}" for service in ("STURDIS", *names) for suffix in suffixes]
    assert describe_misspelled_variables([*names, *links, "STURDIS_VERSION", "BACKUPS"]) == []


def test_protect_warns_before_it_rejects_the_configuration():
    environ = {**os.environ, "STURDIS_BACKUPS": "s3cret", "STURDIS_AUTORESTORE": "s3cret"}
    result = subprocess.run(
        [*STURDIS, "protect"], env=environ, capture_output=True, text=True, check=False
    )
    assert "STURDIS_BACKUP?" in result.stderr
    assert "STURDIS_AUTO_RESTORE?" in result.stderr
    assert "s3cret" not in result.stdout + result.stderr


def test_warns_about_a_misnamed_encryption_key():
    (warning,) = describe_misspelled_variables(["STURDIS_ENCRYPTION_KEY"])
    assert warning.endswith(" STURDIS_KEY?")
