"""Runs pod scripts with the shells and tools of their container images."""

import os
import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from sturdis.access.local import binaries
from tests import matrix, tiers

TOOLS = (
    "awk", "dd", "grep", "head", "id", "mkdir", "mv", "od", "rm", "sed", "sha256sum", "sleep",
    "stat", "sync", "tail", "timeout", "tr", "truncate",
)  # fmt: skip
"""All that the scripts may use beside the server's own programs;
docs/decisions/persistence.md#start-script."""

SENTINEL_TOOLS = ("cat", "cp", "cut", "date", "ln", "sort")
"""Additional tools used by the scripts of a Sentinel deployment."""

SHELLS = (
    pytest.param("dash", marks=pytest.mark.tier("dash")),
    pytest.param("busybox", marks=pytest.mark.tier("busybox")),
)
"""The images' shells: dash with coreutils on Debian, and busybox on Alpine."""

IMAGES = tuple(
    pytest.param(
        row.server,
        shell,
        id=f"{row}-{shell}",
        marks=[pytest.mark.tier(row.tier), pytest.mark.tier(shell)],
    )
    for row, shell in zip(matrix.ROWS, ("busybox", "dash", "busybox", "dash"), strict=True)
)
"""Every server of the matrix, and each product with both shells."""


@dataclass(frozen=True)
class Shell:
    """A shell, and a PATH with nothing but `TOOLS` and one server's programs."""

    command: tuple[str, ...]
    path: str

    def start(
        self, script: Path, *args: str, environ: Mapping[str, str] | None = None
    ) -> subprocess.Popen[str]:
        """Start a script with no environment but PATH and `environ`."""
        return subprocess.Popen(
            [*self.command, str(script), *args],
            env={"PATH": self.path} | dict(environ or {}),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(
        self, script: Path, *args: str, environ: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a script to completion."""
        with self.start(script, *args, environ=environ) as process:
            out, err = process.communicate()
            return subprocess.CompletedProcess(process.args, process.returncode, out, err)


def shell(name: str, server: str, folder: Path, *, client: bool = False) -> Shell:
    """Make the shell `name` for an image whose server is `server`, with its tools in `folder`.

    With `client` the image has the product's command line too: of the server's own release, or
    of the nearest that is here.
    """
    tiers.need(name)
    tools = folder / "tools"
    programs = folder / "programs"
    tools.mkdir(parents=True)
    programs.mkdir()
    busybox = shutil.which("busybox") if name == "busybox" else None
    for tool in TOOLS:
        binary = busybox or os.path.realpath(shutil.which(tool) or tool)
        (tools / tool).symlink_to(binary)
    _link_programs(server, programs)
    if client:
        _link_client(server, programs)
    command = (busybox, "sh") if busybox else (shutil.which(name) or name,)
    return Shell(command, f"{programs}:{tools}")


def add_tools(shell: Shell, names: tuple[str, ...]) -> None:
    """Let a shell find more tools."""
    tools = Path(shell.path.split(":")[1])
    for name in names:
        is_busybox = shell.command[1:] == ("sh",)
        (tools / name).symlink_to(shell.command[0] if is_busybox else shutil.which(name) or name)


def _link_programs(server: str, programs: Path) -> None:
    """Name a server's programs as its image does."""
    product = binaries.inspect(server).product
    if product == "valkey":  # one program under several names
        for part in ("server", "check-aof", "check-rdb"):
            (programs / f"valkey-{part}").symlink_to(server)
        return
    for part in ("server", "check-aof", "check-rdb"):
        binary = Path(server).with_name(f"redis-{part}")
        program = programs / f"redis-{part}"
        program.write_text(f'#!/bin/sh\nexec {binary} "$@"\n')
        program.chmod(0o755)


def _link_client(server: str, programs: Path) -> None:
    binary = Path(server).with_name("redis-cli")
    if binaries.inspect(server).product == "valkey":
        valkeys = (Path(row.server).with_name("valkey-cli") for row in matrix.ROWS)
        binary = next((path for path in valkeys if path.exists()), binary)
    name = "redis-cli" if binary.name == "redis-cli" else "valkey-cli"
    program = programs / name
    program.write_text(f'#!/bin/sh\nexec {binary} "$@"\n')
    program.chmod(0o755)
