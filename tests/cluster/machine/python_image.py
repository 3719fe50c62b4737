"""Build an image with this Python interpreter and the dependencies of Sturdis.

The image is slow to build, so source files go into a separate layer or are copied into pods.
"""

import importlib.metadata
import importlib.util
import os
import py_compile
import re
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.cluster.machine.archives import Layer
from tests.cluster.machine.places import ROOT

STDLIB_DIR = Path(sysconfig.get_path("stdlib"))
IMAGE_STDLIB_DIR = f"usr/local/lib/{STDLIB_DIR.name}"
IS_DEBIAN = "deb_system" in sysconfig.get_scheme_names()
SITE = f"{IMAGE_STDLIB_DIR}/{'dist' if IS_DEBIAN else 'site'}-packages"
"""Where the interpreter looks for packages."""
EXCLUDED_DIRS = {
    "__pycache__",
    "ensurepip",
    "idlelib",
    "lib2to3",
    "site-packages",
    "test",
    "tkinter",
}
"""Folders of the library that nothing here imports."""
REQUIREMENTS_FILE = ROOT / "requirements/runtime.txt"
SOURCE = ROOT / "src/sturdis"


def inputs() -> list[Path]:
    """Return the files that determine the image's cache key."""
    return [Path(__file__), Path(sys.executable).resolve(), *map(_find_record_file, _packages())]


def fill(layer: Layer) -> None:
    """Add the interpreter as /usr/local/bin/python3, along with its libraries."""
    layer.program("usr/local/bin/python3", Path(sys.executable).resolve())
    _add(layer, (*_iter_stdlib_files(), *_iter_package_files()))


def source() -> list[Path]:
    """Return the files of Sturdis itself."""
    paths = sorted(SOURCE.rglob("*"))
    return [path for path in paths if path.is_file() and "__pycache__" not in path.parts]


def add_sturdis(layer: Layer) -> None:
    """Add Sturdis to the image's site-packages."""
    _add(layer, ((f"{SITE}/sturdis/{path.relative_to(SOURCE)}", path) for path in source()))


def _add(layer: Layer, files: Iterable[tuple[str, Path]]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        for inside, path in files:
            if ".so" in path.suffixes or os.access(path, os.X_OK):
                layer.program(inside, path)
            else:
                layer.file(inside, path)
            if path.suffix == ".py":
                _add_compiled(layer, inside, path, Path(folder))


def _add_compiled(layer: Layer, inside: str, path: Path, folder: Path) -> None:
    """Add precompiled bytecode, which saves seconds in each pod."""
    mode = py_compile.PycInvalidationMode.UNCHECKED_HASH  # files in an image have no times
    compiled = py_compile.compile(
        str(path), str(folder / "compiled"), f"/{inside}", invalidation_mode=mode, quiet=2
    )
    if compiled:
        layer.file(importlib.util.cache_from_source(inside), Path(compiled))


def _iter_stdlib_files() -> Iterator[tuple[str, Path]]:
    for path in sorted(STDLIB_DIR.rglob("*")):
        inside = path.relative_to(STDLIB_DIR)
        left_out = EXCLUDED_DIRS & {*inside.parts} or inside.parts[0].startswith("config-")
        if path.is_file() and not left_out:
            yield f"{IMAGE_STDLIB_DIR}/{inside}", path


def _packages() -> Iterator[str]:
    """Yield the runtime requirements that are installed on this platform."""
    for name in re.findall(r"^([\w.-]+)==", REQUIREMENTS_FILE.read_text(), re.MULTILINE):
        if any(importlib.metadata.distributions(name=name)):
            yield name


def _iter_package_files() -> Iterator[tuple[str, Path]]:
    for name in _packages():
        for file in importlib.metadata.files(name) or ():
            if ".." not in file.parts and "__pycache__" not in file.parts:
                yield f"{SITE}/{file}", Path(str(file.locate()))


def _find_record_file(name: str) -> Path:
    """Return the list of a package's files, which changes with its version."""
    files = importlib.metadata.files(name) or []
    (record,) = (file for file in files if file.name == "RECORD")
    return Path(str(record.locate()))
