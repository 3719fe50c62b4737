"""The Python part of .ci/without-linux, the stand-in for macOS.

Removes the functions that Python lacks on a Mac, and reports `sys.platform` as "darwin" to Sturdis.
The standard library still sees Linux, because it would otherwise load modules that are not there.
"""

import os
import resource
import sys
from types import ModuleType

LINUX_ONLY = {
    os: ("fdatasync", "memfd_create", "pidfd_open", "pipe2", "posix_fadvise", "posix_fallocate"),
    resource: ("prlimit",),
}

PACKAGES_ON_MACOS = ("platformdirs", "sturdis", "tests")

BINARY_LOOKUP = "sturdis.access.local.binaries"
"""The module that selects the embedded server, which must be the Linux build."""


class SysModule(ModuleType):
    def __new__(cls, *args):
        # importlib creates every module with `type(sys)`.
        return ModuleType(*args)

    @property
    def platform(self) -> str:
        caller = sys._getframe(1).f_globals.get("__name__", "")  # noqa: SLF001
        package = caller.partition(".")[0]
        if package in PACKAGES_ON_MACOS and caller != BINARY_LOOKUP:
            return "darwin"
        return "linux"


for module, names in LINUX_ONLY.items():
    for name in names:
        vars(module).pop(name, None)
sys.__class__ = SysModule
