"""Build the wheel and the source archive for PyPI into dist; see docs/releasing.md.

README.md is written for readers of a clone, so both files get a version of it for PyPI.
"""

import argparse
import contextlib
import re
import shutil
import tempfile
from pathlib import Path
from urllib.parse import urljoin

ROOT = Path(__file__).resolve().parent.parent

SOURCE_FILES = ("LICENSE", "pyproject.toml", "scripts/build_backend.py")

UNPUBLISHED_WARNING = re.compile(r"(?m)^- Sturdis is not published .*\n")

INSTALL_FROM_PYPI = {
    "Install Sturdis from the clone with": "Install Sturdis with",
    "uv tool install .\n": "uv tool install sturdis\n",
}

IMAGE = re.compile(r'(?P<start>!\[[^\]]*\]\(|\bsrc=")(?P<url>[^\s)"]+)')
LINK = re.compile(r'(?P<start>\]\(|\bhref=")(?P<url>[^\s)"]+)')


def pypi_description(readme: str, repository_url: str, tag: str) -> str:
    """Return the README with instructions for PyPI, and with absolute links to the tagged files."""
    text = UNPUBLISHED_WARNING.sub("", readme)
    for original, replacement in INSTALL_FROM_PYPI.items():
        text = text.replace(original, replacement)
    text = text.replace("clone this repository", f"clone [the repository]({repository_url})")
    # Images come first, because LINK also matches an image in Markdown.
    text = make_absolute(IMAGE, text, f"{repository_url}/raw/{tag}/README.md")
    return make_absolute(LINK, text, f"{repository_url}/blob/{tag}/README.md")


def make_absolute(pattern: re.Pattern[str], text: str, base_url: str) -> str:
    """Return the text with each URL that matches the pattern resolved against `base_url`."""
    return pattern.sub(lambda match: match["start"] + urljoin(base_url, match["url"]), text)


def build(description: str, output: Path) -> None:
    """Build from a temporary copy of the source, so that the clone stays unchanged."""
    import build_backend  # noqa: PLC0415  importable only when this file runs as a script

    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        shutil.copytree(ROOT / "src", "src", ignore=shutil.ignore_patterns("__pycache__"))
        for name in SOURCE_FILES:
            Path(name).parent.mkdir(exist_ok=True)
            shutil.copy(ROOT / name, name)
        Path("README.md").write_text(description, encoding="utf-8")
        output.mkdir(exist_ok=True)
        build_backend.build_wheel(str(output))
        build_backend.build_sdist(str(output))


def main() -> None:
    """Build the wheel and the source distribution."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("repository_url", help="the repository's page on GitHub")
    parser.add_argument("tag", help="the tag of the release")
    args = parser.parse_args()
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    build(pypi_description(readme, args.repository_url, args.tag), ROOT / "dist")


if __name__ == "__main__":
    main()
