"""The packages of `make npm`, installed in a root without Python or Redis."""

import subprocess

import pytest

from tests.support.npm_project import (
    Project,
    registry,
)


@pytest.fixture(scope="session")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    (folder / "package.json").write_text('{"private": true}')
    with registry(tmp_path_factory.mktemp("npm")) as (environ, requests):
        subprocess.run(["npm", "install", "-D", "sturdis"], cwd=folder, check=True, env=environ)
    return Project(folder, requests)
