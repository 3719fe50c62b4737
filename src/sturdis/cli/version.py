"""What `sturdis --version` prints."""

import json
from importlib import metadata

from sturdis import __version__


def version() -> str:
    """Return the version, with the commit if pip, pipx or uv installed Sturdis from Git."""
    try:
        origin = json.loads(metadata.distribution("sturdis").read_text("direct_url.json") or "{}")
        return f"{__version__} (commit {origin['vcs_info']['commit_id'][:7]})"  # PEP 610
    except (metadata.PackageNotFoundError, KeyError, TypeError, ValueError):
        return __version__
