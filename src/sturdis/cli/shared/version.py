"""Build the version string for `sturdis --version`."""

from sturdis import __version__
from sturdis.access import installation


def get_version() -> str:
    """Return the version, with the commit if pip, pipx or uv installed Sturdis from Git."""
    try:
        return (
            f"{__version__} (commit {installation.read_direct_url()['vcs_info']['commit_id'][:7]})"
        )
    except (KeyError, TypeError):
        return __version__
