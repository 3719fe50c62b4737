"""How Sturdis was installed and started, so that advice runs in the user's shell as printed."""

import os
import re
import sys
from pathlib import Path
from typing import Any

from sturdis.commands import shell_command
from sturdis.invocation import COMMAND


def command() -> str:
    """Return what the user types to start Sturdis."""
    if launcher_command := os.environ.get(COMMAND):
        return launcher_command
    if runner := _runner(sys.prefix):
        return shell_command(*runner, _source(), "sturdis")
    return "sturdis"


def install_beside(package: str) -> str:
    """Return the command that gives this installation one more package."""
    prefix = Path(sys.prefix)
    if runner := _runner(sys.prefix):
        uvx = shell_command("uvx", "--with", package, "--from", _source(), "sturdis")
        return f"start Sturdis as {uvx}" + ("" if runner[0] == "uvx" else ", which needs uv")
    if (prefix / "uv-receipt.toml").exists():
        return shell_command("uv", "tool", "install", "--with", package, _source())
    if (prefix / "pipx_metadata.json").exists():
        return shell_command("pipx", "inject", prefix.name, package)
    if any(prefix.glob("[Ll]ib/**/site-packages/pip")) or sys.prefix == sys.base_prefix:
        return shell_command(sys.executable, "-m", "pip", "install", package)
    return shell_command("uv", "pip", "install", "--python", sys.executable, package)


def origin() -> dict[str, Any]:
    """Return where the installer got Sturdis, as PEP 610 records it; empty: from an index."""
    import json
    from importlib import metadata

    try:
        direct_url = json.loads(
            metadata.distribution("sturdis").read_text("direct_url.json") or "{}"
        )
    except (metadata.PackageNotFoundError, ValueError):
        return {}
    return direct_url if isinstance(direct_url, dict) else {}


def _runner(prefix: str) -> tuple[str, ...]:
    """Return the `uvx` or `pipx run` prefix if Sturdis runs from their cache; else empty."""
    folder = Path(prefix).parent
    if re.fullmatch(r"(archive|environments)-v\d+", folder.name):
        return ("uvx", "--from")
    if "pipx" in (folder.name, folder.parent.name) and "cache" in str(folder).lower():
        return () if folder.name == "venvs" else ("pipx", "run", "--spec")
    return ()


def _source() -> str:
    """Return the package specifier (name, URL or VCS URL) that reinstalls this Sturdis."""
    direct_url = origin()
    if vcs := direct_url.get("vcs_info"):
        revision = vcs.get("requested_revision")
        return f"{vcs['vcs']}+{direct_url['url']}" + (f"@{revision}" if revision else "")
    return str(direct_url.get("url", "sturdis"))
