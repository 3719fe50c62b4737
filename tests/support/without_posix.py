"""A stand-in for Windows: runs Sturdis without the modules and names that CPython lacks there.

They are hidden from Sturdis only. The paths, the console and the file locks of Windows are not
imitated.
"""

import builtins
import os
import runpy
import signal
import socket
import sys

MODULES = ("fcntl", "grp", "pwd", "readline", "resource", "termios", "tty")
NAMES = {
    os: """O_CLOEXEC O_DIRECTORY O_NOCTTY O_NOFOLLOW O_NONBLOCK chown ctermid fchmod fdatasync fork
        getegid geteuid getgid getgroups getloadavg getpgid getpgrp getuid killpg mkfifo nice pread
        pwrite statvfs sysconf uname""",
    signal: "SIGALRM SIGCONT SIGHUP SIGKILL SIGPIPE SIGSTOP SIG_BLOCK SIG_UNBLOCK pthread_sigmask",
    socket: "AF_UNIX",
}


def is_called_by_sturdis():
    package = sys._getframe(2).f_globals.get("__package__") or ""  # noqa: SLF001
    return package.partition(".")[0] == "sturdis"


def hide(module, names):
    hidden = {name: vars(module).pop(name) for name in names if hasattr(module, name)}

    def find(name):
        if name not in hidden or is_called_by_sturdis():
            raise AttributeError(name)
        return hidden[name]

    module.__getattr__ = find


def guarded_import(name, *args, real=builtins.__import__, **kwargs):
    if name in MODULES and is_called_by_sturdis():
        raise ModuleNotFoundError(name)
    return real(name, *args, **kwargs)


if __name__ == "__main__":
    for posix_module, posix_names in NAMES.items():
        hide(posix_module, posix_names.split())
    builtins.__import__ = guarded_import
    runpy.run_module("sturdis", run_name="__main__")
