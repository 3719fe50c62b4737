"""Build the npm packages into dist/npm: the launcher, and one for each platform that is named.

Those are published. dist/npm/vendor gets the same packages as they are installed from files.
Nothing is compiled, so one Linux machine builds all. It needs micromamba and npm.
Why the packages are as they are: docs/decisions/program.md#the-npm-package.
"""

import argparse
import gzip
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from flit_core import buildapi

from sturdis import __version__

HERE = Path(__file__).parent
ROOT = HERE.parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "sturdis/npm"

PYTHON = "3.13"
CONDA_PYTHON = f"python={PYTHON}.*=*_cp313"
# Later builds of SQLite may need ICU, which adds 40 MB. Not every platform has this one.
SMALL_SQLITE = ("libsqlite<3.51",)
STDLIB = f"lib/python{PYTHON}"


class Platform(NamedTuple):
    """A platform in the words of conda and of uv."""

    conda: str
    uv: str
    pins: tuple[str, ...] = ()


PLATFORMS = {
    "linux-x64": Platform("linux-64", "x86_64-manylinux_2_28", SMALL_SQLITE),
    "linux-arm64": Platform("linux-aarch64", "aarch64-manylinux_2_28"),
    "darwin-x64": Platform("osx-64", "x86_64-apple-darwin"),
    "darwin-arm64": Platform("osx-arm64", "aarch64-apple-darwin"),
    "win32-x64": Platform("win-64", "x86_64-pc-windows-msvc", SMALL_SQLITE),
}
"""By Node's names for system and processor."""

UNUSED = (
    "__pycache__", "_curses*", "_test*", "_tkinter*", "config-3*", "curses", "ensurepip", "idlelib",
    "pydoc_data", "readline*", "site-packages", "test", "tkinter", "turtledemo", "venv", "xx*",
    "*.pdb", "_wmi*",
)  # fmt: skip
"""Parts of the standard library that are left out. GNU Readline is also under the GPL.
The module `platform` does without `_wmi`, with which it crashes under Wine."""

UNUSED_IN_WHEELS = (
    "cel_expr_python/ext/*.so", "cel_expr_python/ext/*.pyd", "zstandard/_cffi*",
    "sturdis-*/direct_url.json",
)  # fmt: skip
"""Extensions that Sturdis does not load, and the path of the build."""

LIBRARY = re.compile(rb"[\w.+-]+?\.(?:so(?:\.\d+)*|dylib|dll)(?=\0)", re.IGNORECASE)
OF_THE_SYSTEM = ("libpython*", "ucrtbase*", "api-ms-*")
"""Libraries that are not copied: the interpreter is static, and Node needs the others too."""

CPP_RUNTIME = ("libgcc_s*", "libstdc++*")
"""Copied only with ICU, which needs a newer one than most systems have."""


def run(*command: object, **environ: str) -> None:
    """Run a program, and end the build if it fails."""
    subprocess.run([str(word) for word in command], check=True, env=os.environ | environ)


def conda_prefix(name: str, *arguments: str) -> Path:
    """Return a prefix in the cache with these packages of conda-forge."""
    prefix = CACHE / name
    made = prefix / "made-from"
    if not made.exists() or made.read_text() != " ".join(arguments):
        shutil.rmtree(prefix, ignore_errors=True)
        create = ("micromamba", "create", "--yes", "--quiet", "--no-pyc", "--prefix", prefix)
        channel = ("--override-channels", "--channel", "conda-forge")
        systems = {"CONDA_OVERRIDE_OSX": "13", "CONDA_OVERRIDE_GLIBC": "2.28"}
        run(*create, *channel, *arguments, CONDA_PKGS_DIRS=str(CACHE / "packages"), **systems)
        made.write_text(" ".join(arguments))
    return prefix


def conda_files(prefix: Path) -> dict[str, Path]:
    """Return each file of a prefix with the folder of its package, as it was downloaded.

    Files are taken from there: conda writes the prefix into them, which breaks macOS' signatures.
    """
    found = {}
    for record in (prefix / "conda-meta").glob("*.json"):
        package = json.loads(record.read_text())
        found |= dict.fromkeys(package["files"], Path(package["extracted_package_dir"]))
    return found


def python_files(files: dict[str, Path], *, is_windows: bool) -> Iterator[tuple[str, str]]:
    """Yield each file that Python needs: its name in the prefix, and its name in the package."""
    folders = ("Lib/", "DLLs/") if is_windows else (f"{STDLIB}/",)
    program = ("python.exe",) * 2 if is_windows else (f"bin/python{PYTHON}", "bin/python3")
    yield program
    binaries = [program[0]]
    for name in files:
        is_unused = any(fnmatch(part, unused) for part in name.split("/") for unused in UNUSED)
        if name.startswith(folders) and not is_unused:
            yield name, name
            binaries += [name] if name.endswith((".so", ".pyd")) else []
    # npm drops symbolic links, so each library is copied under the name by which it is loaded.
    places = ("", "Library/bin") if is_windows else ("lib",)
    has_icu = any(name.startswith("lib/libicuuc") for name in files)
    left_out = OF_THE_SYSTEM if has_icu else OF_THE_SYSTEM + CPP_RUNTIME
    libraries = {
        name.rpartition("/")[2].lower(): name
        for name in files
        if name.rpartition("/")[0] in places
        and not any(fnmatch(name.rpartition("/")[2], other) for other in left_out)
    }
    # Wheels load these, though Python itself does not.
    wanted = [b"python3.dll", b"vcruntime140_1.dll", b"msvcp140.dll"]
    while binaries or wanted:
        if not wanted:
            binary = binaries.pop()
            wanted = LIBRARY.findall((files[binary] / binary).read_bytes())
        elif name := libraries.pop(wanted.pop().decode().lower(), None):
            yield name, name.rpartition("/")[2] if is_windows else name
            binaries.append(name)


def add_python(package: Path, platform: str) -> Path:
    """Copy Python and the licences of its parts into a package; return its standard library."""
    is_windows = platform.startswith("win32")
    conda, _uv, pins = PLATFORMS[platform]
    prefix = conda_prefix(platform, "--platform", conda, CONDA_PYTHON, *pins)
    files, python = conda_files(prefix), package / "python"
    for name, place in python_files(files, is_windows=is_windows):
        (python / place).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(files[name] / name, python / place)
        licences = package / "licenses" / files[name].name
        if not licences.exists():
            add_licences(files[name], licences)
    # With this file Python ignores PYTHONPATH, PYTHONHOME and the user's packages.
    if is_windows:
        (python / "python._pth").write_text("Lib\nDLLs\nLib/site-packages\n")
        return python / "Lib"
    paths = (f"../{STDLIB}/{folder}\n" for folder in ("", "lib-dynload", "site-packages"))
    (python / "bin/python3._pth").write_text("".join(paths))
    with (python / STDLIB / "ssl.py").open("a") as ssl:
        ssl.write("\n\n" + (HERE / "system_authorities.py").read_text())
    return python / STDLIB


def add_licences(conda_package: Path, folder: Path) -> None:
    """Copy a conda package's licence texts, or name its licence if it has none, as SQLite."""
    folder.mkdir(parents=True)
    if (texts := conda_package / "info/licenses").is_dir():
        shutil.copytree(texts, folder, dirs_exist_ok=True)
    else:
        licence = json.loads((conda_package / "info/index.json").read_text())["license"]
        (folder / "LICENSE").write_text(f"SPDX-License-Identifier: {licence}\n")


def add_wheels(site: Path, platform: str, tools: Path, wheel: Path) -> None:
    """Install Sturdis and its locked dependencies; each keeps its licence in its dist-info."""
    install = (
        tools / "bin/uv", "pip", "install", "--quiet", "--python", tools / "bin/python",
        "--python-platform", PLATFORMS[platform].uv, "--only-binary", ":all:", "--no-deps",
        "--link-mode", "copy", "--target", site,
    )  # fmt: skip
    locks = ("-r", ROOT / "requirements/runtime.txt", "-r", ROOT / "requirements/find.txt")
    run(*install, "--require-hashes", *locks)
    run(*install, wheel)
    shutil.rmtree(site / "bin", ignore_errors=True)
    for pattern in UNUSED_IN_WHEELS:
        for unused in site.glob(pattern):
            unused.unlink()


def pack(package: Path, output: Path, selection: dict[str, object], **fields: object) -> None:
    """Write a package's two archives: one to publish, and one to install from the file.

    Only the first has the fields of `selection`, by which npm picks the platform. In a file they
    would make npm look up names in its registry, and refuse the files of colleagues' platforms.
    """
    common = {"name": package.name, "version": __version__, "license": "Apache-2.0"}
    if repository := os.environ.get("REPOSITORY"):  # npm checks it against the provenance
        common["repository"] = {"type": "git", "url": f"git+{repository}.git"}
    shutil.copy(ROOT / "LICENSE", package)
    (package / "package.json").write_text(json.dumps(common | fields | selection, indent=2) + "\n")
    run("npm", "pack", "--loglevel=error", "--pack-destination", output, package)
    name = f"{package.name}-{__version__}.tgz"
    copy_archive(output / name, output / "vendor" / name, common | fields | {"private": True})


def copy_archive(source: Path, target: Path, manifest: dict[str, object]) -> None:
    """Copy a package with another package.json, which is much faster than to pack it again."""
    text = f"{json.dumps(manifest, indent=2)}\n".encode()
    with (
        tarfile.open(source) as old,
        gzip.GzipFile(target, "wb", compresslevel=6, mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w") as new,
    ):
        for member in old:
            if member.name == "package/package.json":
                member.size = len(text)
                new.addfile(member, io.BytesIO(text))
            else:
                new.addfile(member, old.extractfile(member))


def build_platform(package: Path, platform: str, wheel: Path, output: Path) -> None:
    """Build the package with Python and Sturdis for one platform."""
    tools = conda_prefix("tools", CONDA_PYTHON, "uv")
    stdlib = add_python(package, platform)
    add_wheels(stdlib / "site-packages", platform, tools, wheel)
    if platform == "linux-x64" and shutil.which("strip"):
        own = ("bin/python3", "lib/*.so*", f"{STDLIB}/lib-dynload/*.so")
        binaries = [one for pattern in own for one in package.glob(f"python/{pattern}")]
        run("strip", "--strip-unneeded", *binaries, *stdlib.glob("site-packages/[hmyz]*/*.so"))
    # npm gives all files the same time, so bytecode cannot be checked by it.
    unchecked = ("--invalidation-mode", "unchecked-hash")
    run(tools / "bin/python", "-m", "compileall", "-q", "-j0", *unchecked, "-s", package, stdlib)
    system, processor = platform.split("-")
    libc = {"libc": ["glibc"]} if system == "linux" else {}
    pack(
        package, output, {"os": [system], "cpu": [processor], **libc},
        description=f"Python and Sturdis for {system} {processor}; see sturdis",
        license="SEE LICENSE IN licenses", preferUnplugged=True,
    )  # fmt: skip


def build_launcher(package: Path, output: Path) -> None:
    """Build the package that users install."""
    package.mkdir()
    for name in ("README.md", "dropped.js", "lifetime.js", "start.py", "sturdis.js"):
        shutil.copy(HERE / name, package)
    shutil.copy(ROOT / "src/sturdis/SKILL.md", package)
    platforms = {f"sturdis-{platform}": __version__ for platform in PLATFORMS}
    pack(
        package, output, {"optionalDependencies": platforms},
        description="Check, diagnose, watch and back up the Redis under BullMQ",
        keywords=["bullmq", "redis", "valkey"], bin={"sturdis": "sturdis.js"},
        engines={"node": ">=18"}, preferUnplugged=True,
    )  # fmt: skip


def main() -> None:
    """Build the packages."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("platforms", nargs="*", help=f"default: {' '.join(PLATFORMS)}")
    platforms = parser.parse_args().platforms or PLATFORMS
    if unknown := set(platforms) - set(PLATFORMS):
        parser.error(f"unknown platform: {', '.join(unknown)}")
    if missing := [name for name in ("micromamba", "npm") if not shutil.which(name)]:
        sys.exit(f"error: {' and '.join(missing)} must be on PATH to build the npm packages")
    output = ROOT / "dist/npm"
    shutil.rmtree(output, ignore_errors=True)
    (output / "vendor").mkdir(parents=True)
    os.chdir(ROOT)
    with tempfile.TemporaryDirectory() as work:
        wheel = Path(work, buildapi.build_wheel(work))
        build_launcher(Path(work, "sturdis"), output)
        for platform in platforms:
            build_platform(Path(work, f"sturdis-{platform}"), platform, wheel, output)


if __name__ == "__main__":
    main()
