"""Detects how Sturdis was installed, so that suggested commands work as printed."""

import os
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from sturdis.model.commands import shell_command
from sturdis.text.env_values import read_variable, unwrap
from sturdis.text.invocation import COMMAND_ENV_VAR


def get_launch_command() -> str:
    """Return the shell command that starts Sturdis."""
    if configured := read_variable(os.environ, COMMAND_ENV_VAR, _parse_command):
        return configured
    if runner := _detect_runner(sys.prefix):
        return shell_command(*runner, _get_package_specifier(), "sturdis")
    on_path = shutil.which("sturdis", path=_get_path_without_venv())
    script = _find_entry_script()
    if script is None:
        return "sturdis" if on_path else shell_command(sys.executable, "-m", "sturdis")
    # Another version may be on PATH. The user chose this one by starting it with its path.
    return "sturdis" if on_path and Path(on_path).samefile(script) else shell_command(script)


def _parse_command(value: str) -> str:
    """Remove the quotes around a shell command, unless it is a single path that may need them."""
    command = unwrap(value)
    is_single_path = re.fullmatch(r"[/.$](?!.* [/-]).*/[^ /]+", command)
    return value.strip() if is_single_path else command


def _get_path_without_venv() -> str:
    """Return PATH as a new terminal would see it, without the active virtualenv."""
    folders = os.environ.get("PATH", "").split(os.pathsep)
    if activated := os.environ.get("VIRTUAL_ENV"):
        folders = [folder for folder in folders if Path(folder).parent != Path(activated)]
    return os.pathsep.join(folders)


def _find_entry_script() -> str | None:
    """Return the running `sturdis` script's absolute path, or None under `python -m`."""
    script_path = Path(sys.argv[0])
    if script_path.stem not in {"sturdis", "kubectl-sturdis"}:
        return None
    try:
        return shutil.which("sturdis", path=script_path.absolute().parent)
    except OSError:  # the current directory is deleted
        return None


def build_install_command(package: str, python: str = "") -> str:
    """Return the command that installs an extra package, optionally for a given Python."""
    prefix = Path(sys.prefix)
    runner = _detect_runner(sys.prefix)
    options = ("--python", python, "--with", package) if python else ("--with", package)
    if (prefix / "uv-receipt.toml").exists():
        return shell_command("uv", "tool", "install", *options, _get_package_specifier())
    if runner or python:  # uv downloads the Python version if it is not installed
        return shell_command("uvx", *options, "--from", _get_package_specifier(), "sturdis")
    if (prefix / "pipx_metadata.json").exists():
        return shell_command("pipx", "inject", prefix.name, package)
    if any(prefix.glob("[Ll]ib/**/site-packages/pip")) or sys.prefix == sys.base_prefix:
        return shell_command(sys.executable, "-m", "pip", "install", package)
    return shell_command("uv", "pip", "install", "--python", sys.executable, package)


def read_direct_url() -> dict[str, Any]:
    """Return the PEP 610 origin metadata, or an empty dict if installed from an index."""
    import json
    from importlib import metadata

    try:
        recorded = metadata.distribution("sturdis").read_text("direct_url.json")
        direct_url = json.loads(recorded or "{}")
    except (metadata.PackageNotFoundError, ValueError):
        return {}
    return direct_url if isinstance(direct_url, dict) else {}


def _detect_runner(prefix: str) -> tuple[str, ...]:
    """Return the `uvx` or `pipx run` prefix if running from their cache, otherwise ()."""
    folder = Path(prefix).parent
    if re.fullmatch(r"(archive|environments)-v\d+", folder.name):
        return ("uvx", "--from")
    if "pipx" in (folder.name, folder.parent.name) and "cache" in str(folder).lower():
        return () if folder.name == "venvs" else ("pipx", "run", "--spec")
    return ()


def _get_package_specifier() -> str:
    """Return the package specifier (name, URL or VCS URL) that reinstalls this Sturdis."""
    direct_url = read_direct_url()
    if vcs := direct_url.get("vcs_info"):
        revision = vcs.get("requested_revision")
        return f"{vcs['vcs']}+{direct_url['url']}" + (f"@{revision}" if revision else "")
    return str(direct_url.get("url", "sturdis"))
