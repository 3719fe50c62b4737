"""The files that the release workflow builds, and their description on PyPI."""

import os
import re
import subprocess
import tarfile
import zipfile
from pathlib import Path
from urllib.parse import urldefrag

import pytest
import yaml
from markdown_it import MarkdownIt
from scripts.build_release import pypi_description

ROOT = Path(__file__).parents[1]
WORKFLOW = ROOT / ".github/workflows/release.yml"

TAG = "v1.2.3"
REPOSITORY_URL = "https://git.example/team/sturdis"
GITHUB_ENVIRONMENT = {
    "GITHUB_SERVER_URL": "https://git.example",
    "GITHUB_REPOSITORY": "team/sturdis",
    "GITHUB_REF_NAME": TAG,
}

REGISTRY_WARNING = re.compile(r"(?i)not (yet )?published|unpublished|do not install|from the clone")


def build_step(name):
    """Return what a step of the job `build` runs."""
    steps = yaml.safe_load(WORKFLOW.read_text())["jobs"]["build"]["steps"]
    (script,) = (step["run"] for step in steps if step.get("name", "").startswith(name))
    return script


def build_description(clone):
    return pypi_description((clone / "README.md").read_text(), REPOSITORY_URL, TAG)


def rendered_urls(markdown, attribute):
    html = MarkdownIt().enable("table").render(markdown)
    return re.findall(rf'\b{attribute}="([^"]*)"', html)


@pytest.mark.pure
@pytest.mark.parametrize(("attribute", "view"), [("href", "blob"), ("src", "raw")])
def test_pypi_links_and_images_point_to_tagged_files(attribute, view):
    urls = rendered_urls(build_description(ROOT), attribute)
    assert [url for url in urls if not url.startswith("https://")] == []
    file_urls = [url for url in urls if url.startswith(f"{REPOSITORY_URL}/")]
    assert file_urls
    for url in file_urls:
        path = urldefrag(url).url.removeprefix(f"{REPOSITORY_URL}/{view}/{TAG}/")
        assert (ROOT / path).is_file(), url


@pytest.mark.pure
@pytest.mark.parametrize(
    ("markdown", "expected"),
    [
        ("[a](https://other.example/b)", "[a](https://other.example/b)"),
        ("[a](#limits)", f"[a]({REPOSITORY_URL}/blob/{TAG}/README.md#limits)"),
        ("![a](images/b.png)", f"![a]({REPOSITORY_URL}/raw/{TAG}/images/b.png)"),
    ],
)
def test_pypi_page_handles_external_links_anchors_and_markdown_images(markdown, expected):
    assert pypi_description(markdown, REPOSITORY_URL, TAG) == expected


@pytest.mark.pure
def test_pypi_page_installs_from_pypi():
    description = build_description(ROOT)
    assert "uv tool install sturdis\n" in description
    assert not REGISTRY_WARNING.search(description)


@pytest.mark.pure
def test_npm_page_has_no_relative_links_or_registry_warning():
    readme = (ROOT / "npm/README.md").read_text()
    urls = rendered_urls(readme, "href") + rendered_urls(readme, "src")
    assert [url for url in urls if not url.startswith("https://")] == []
    assert not REGISTRY_WARNING.search(readme)


def build_in_clone(clone, timezone):
    """Run the workflow's build step in a fresh clone of the last commit."""
    subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
    (clone / ".venv").symlink_to(ROOT / ".venv")
    command = ["bash", "-e", "-c", build_step("Build a reproducible wheel")]
    environment = os.environ | GITHUB_ENVIRONMENT | {"TZ": timezone}
    subprocess.run(command, cwd=clone, check=True, env=environment)
    return clone


def built_files(clone):
    return {path.name: path.read_bytes() for path in (clone / "dist").iterdir()}


@pytest.fixture(scope="module")
def clone(tmp_path_factory):
    return build_in_clone(tmp_path_factory.mktemp("release"), "UTC-0")


@pytest.mark.slow
def test_release_build_is_reproducible(clone, tmp_path):
    files = built_files(clone)
    assert sorted(Path(name).suffix for name in files) == [".gz", ".json", ".whl"]
    assert files == built_files(build_in_clone(tmp_path / "clone", "UTC-1"))


@pytest.mark.slow
def test_wheel_has_the_pypi_description_and_is_typed(clone):
    with zipfile.ZipFile(*clone.glob("dist/*.whl")) as wheel:
        (metadata,) = (name for name in wheel.namelist() if name.endswith("/METADATA"))
        assert build_description(clone) in wheel.read(metadata).decode()
        assert "sturdis/py.typed" in wheel.namelist()


@pytest.mark.slow
def test_source_archive_has_the_pypi_description_and_the_build_backend(clone):
    (path,) = clone.glob("dist/*.tar.gz")
    directory = path.name.removesuffix(".tar.gz")
    with tarfile.open(path) as archive:
        assert (
            build_description(clone) in archive.extractfile(f"{directory}/PKG-INFO").read().decode()
        )
        assert f"{directory}/scripts/build_backend.py" in archive.getnames()
