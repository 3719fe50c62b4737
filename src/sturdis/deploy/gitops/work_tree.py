"""Locate a directory in its Git work tree, so Argo CD can find the rendered files."""

import os
import re
from pathlib import Path

from msgspec import Struct

from sturdis.errors import SpecError

GIT_TIMEOUT_SECONDS = 20.0
"""Timeout for Git commands, which only read a few local files."""

GIT_HOOK_ENV_VARS = ("GIT_COMMON_DIR", "GIT_DIR", "GIT_INDEX_FILE", "GIT_PREFIX", "GIT_WORK_TREE")
"""Environment variables to unset, since Git hooks use them to select the hook's work tree."""

NOT_A_REPOSITORY_MESSAGE = "not a git repository"
"""Substring of the error that Git prints outside a work tree (in the C locale)."""


class WorkTree(Struct, frozen=True):
    """A directory's location within a Git work tree."""

    working_dir: Path
    """An existing directory to run Git commands in."""
    folder: str
    """The path relative to the work tree root, or empty for the root itself."""

    def get_origin_url(self) -> str | None:
        """Return the URL of the `origin` remote, with any HTTP credentials removed.

        Raises:
            SpecError: `spec.work_tree` if a Git command failed.
        """
        if "origin" not in (_run_git(self.working_dir, "remote") or "").split():
            return None
        address = _run_git(self.working_dir, "remote", "get-url", "origin")
        return _strip_credentials(address) if address else None

    def list_branches(self) -> set[str]:
        """Return the branches of `origin`, or the local ones if it has none yet.

        Raises:
            SpecError: `spec.work_tree` if a Git command failed.
        """
        for prefix in ("refs/remotes/origin/", "refs/heads/"):
            if names := _run_git(self.working_dir, "for-each-ref", "--format=%(refname)", prefix):
                return {name.removeprefix(prefix) for name in names.split("\n")}
        return set()

    def list_yaml_files(self) -> list[Path]:
        """Return the tracked YAML files below `working_dir`.

        Raises:
            SpecError: `spec.work_tree` if a Git command failed.
        """
        names = _run_git(self.working_dir, "ls-files", "-z", "--", "*.yaml", "*.yml") or ""
        return [self.working_dir / name for name in names.split("\0") if name]


def find_work_tree(folder: Path) -> WorkTree | None:
    """Return the Git work tree that contains `folder`, which need not exist yet.

    Return None if there is no work tree or Git is not installed.

    Raises:
        SpecError: `spec.work_tree` if a Git command failed.
    """
    try:
        folder = folder.resolve()
        existing = next(parent for parent in (folder, *folder.parents) if parent.is_dir())
        if not any((parent / ".git").exists() for parent in (existing, *existing.parents)):
            return None  # skip the slower Git call
    except (OSError, RuntimeError):  # symlink loop or name too long, so writing will fail
        return None
    prefix = _run_git(existing, "rev-parse", "--show-prefix")
    if prefix is None:
        return None
    path = Path(prefix) / folder.relative_to(existing)
    return WorkTree(existing, "" if path == Path() else path.as_posix())


def _run_git(folder: Path, *arguments: str) -> str | None:
    """Run Git and return its output, or None if Git or the work tree is missing."""
    import subprocess

    environ = {key: value for key, value in os.environ.items() if key not in GIT_HOOK_ENV_VARS}
    try:
        result = subprocess.run(
            ["git", "-C", folder, *arguments],
            env=environ | {"LC_ALL": "C"},
            capture_output=True,
            encoding="utf-8",
            errors="surrogateescape",
            timeout=GIT_TIMEOUT_SECONDS,
            check=False,
        )
    except FileNotFoundError:
        return None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise _git_error(folder, str(error)) from error
    if result.returncode == 0:
        return result.stdout.rstrip("\n")
    if NOT_A_REPOSITORY_MESSAGE in result.stderr:
        return None
    raise _git_error(folder, result.stderr.strip().partition("\n")[0])


def _git_error(folder: Path, why: str) -> SpecError:
    return SpecError(
        "spec.work_tree",
        f"cannot inspect the Git repository that contains {str(folder)!r}",
        why=why,
        do="run `git status` in that directory, and fix the error it reports. The Argo CD "
        "Application needs the directory's path in the repository",
    )


def _strip_credentials(address: str) -> str:
    """Remove the credentials from an HTTP URL, so that tokens are not committed to Git."""
    return re.sub(r"^(https?://)[^/]*@", r"\1", address)
