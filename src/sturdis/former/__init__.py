"""Keeps public names importable from where earlier releases had them; docs/upgrading.md.

`moved.toml` is the table of those names. Using one warns, and importing its module does not, so
that tools which import every module stay quiet.
"""

import functools
import importlib
import sys
import tomllib
import warnings
from collections.abc import Mapping
from importlib import resources
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

PACKAGE = "sturdis"

ADAPTERS = f"{__name__}."
"""Prefix of the modules that translate a former signature into today's."""


@functools.cache
def moved() -> Mapping[str, Mapping[str, tuple[str, str]]]:
    """Return, for each former module and each of its names, today's module and name."""
    table = tomllib.loads(resources.files(__name__).joinpath("moved.toml").read_text())
    return {
        f"{PACKAGE}.{module}": {
            entry.partition("=")[0]: (f"{PACKAGE}.{home}", entry.rpartition("=")[2])
            for home, entries in homes.items()
            for entry in entries.split()
        }
        for module, homes in table.items()
    }


def forward(name: str) -> None:
    """Make the module `name`, and the former modules below it, serve their moved names."""
    module = sys.modules[name]
    names = moved().get(name, {})

    def find(attribute: str) -> object:
        if attribute not in names:
            raise AttributeError(f"module {name!r} has no attribute {attribute!r}", name=attribute)
        home, current = names[attribute]
        advice = "see docs/upgrading.md" if home.startswith(ADAPTERS) else f"use {home}.{current}"
        message = f"{name}.{attribute} is deprecated: {advice}"
        warnings.warn(message, DeprecationWarning, stacklevel=2)
        return getattr(importlib.import_module(home), current)

    vars(module).update(__getattr__=find, __all__=sorted(names))
    if _is_package(name):
        module.__path__ = []
        if _FINDER not in sys.meta_path:
            sys.meta_path.append(_FINDER)


def _is_package(name: str) -> bool:
    return any(module.startswith(f"{name}.") for module in moved())


class _Finder(MetaPathFinder, Loader):
    """Finds and loads the former modules that have no file."""

    def find_spec(self, name: str, *_where: object, **_options: object) -> ModuleSpec | None:
        if name not in moved() and not _is_package(name):
            return None
        return ModuleSpec(name, self, is_package=_is_package(name))

    def exec_module(self, module: ModuleType) -> None:
        forward(module.__name__)


_FINDER = _Finder()
