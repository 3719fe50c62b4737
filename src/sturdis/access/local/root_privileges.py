"""Drops root privileges while working in a directory owned by another user.

The owner can create a symlink at any time, even between a check and the use of a path. That could
trick root into reading, overwriting or chowning another user's file.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from sturdis.access import system


@contextlib.contextmanager
def run_as_owner(folder: Path) -> Iterator[None]:
    """Temporarily drop root privileges and act as the directory's owner.

    Privileges are kept if root owns the directory, if the owner cannot access it (such as a copy
    under /root), or if a container forbids switching users.

    Raises:
        OSError: The directory does not exist.
    """
    system.require_posix("working with a server's data directory")
    group = os.getegid()
    groups = os.getgroups()
    is_dropped = _become_owner(folder)
    if is_dropped and not _is_reachable(folder):
        _become_root(group, groups)
        is_dropped = False
    try:
        yield
    finally:
        if is_dropped:
            _become_root(group, groups)


def is_owned_by_other_user(folder: Path) -> bool:
    """Return whether a folder is owned by another non-root user who is able to access it."""
    if folder.stat().st_uid in (0, system.user_id()):
        return False
    with run_as_owner(folder):
        return os.geteuid() != 0


def _become_owner(folder: Path) -> bool:
    """Switch from root to the directory's owner, and return whether the user changed."""
    import pwd

    owner = folder.stat()
    if os.geteuid() != 0 or owner.st_uid == 0:
        return False
    try:  # the directory's group may be root
        user = pwd.getpwuid(owner.st_uid)
        group, groups = user.pw_gid, os.getgrouplist(user.pw_name, user.pw_gid)
    except KeyError:  # the user only exists in a container
        group, groups = owner.st_gid, [owner.st_gid]
    try:
        os.setgroups(groups)
    except PermissionError:
        return False
    os.setegid(group)
    os.seteuid(owner.st_uid)
    return True


def _become_root(group: int, groups: list[int]) -> None:
    os.seteuid(0)
    os.setegid(group)
    os.setgroups(groups)


def _is_reachable(folder: Path) -> bool:
    try:
        folder.stat()
    except PermissionError:
        return False
    return True
