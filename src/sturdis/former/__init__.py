"""Keeps public names importable from where earlier releases had them; docs/upgrading.md.

The tables in `moved/` list those names. All modules are below `sturdis`:

    ["former module"]
    "today's module" = "name former_name=todays_name"
    "another module" = "*"    # all other names

A former module needs no file. A module that still exists, and has lost names, ends with
`former.forward(__name__)`. Using a moved name warns. Importing its module does not, so that tools
which import every module stay quiet. The tables are read only when a name or a module is missing.
"""

import functools
import sys
import warnings
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

PACKAGE = "sturdis"

ADAPTERS = f"{__name__}."
"""Prefix of the modules that translate a former signature into today's."""

ALL = "*"


@functools.cache
def moved() -> dict[str, dict[str, tuple[str, str]]]:
    """Return, for each former module and each of its names, the module and name it moved to."""
    import tomllib
    from importlib import resources

    by_module: dict[str, dict[str, tuple[str, str]]] = {}
    for table in resources.files(__name__).joinpath("moved").iterdir():
        for module, homes in tomllib.loads(table.read_text()).items():
            names = by_module.setdefault(f"{PACKAGE}.{module}", {})
            for home, entries in homes.items():
                for entry in entries.split():
                    names[entry.partition("=")[0]] = f"{PACKAGE}.{home}", entry.rpartition("=")[2]
    return by_module


def today(module: str, name: str) -> tuple[str, str]:
    """Return the module and the name that a name has now; it may have moved more than once."""
    names = moved().get(module, {})
    if name in names:
        return today(*names[name])
    if ALL in names:
        return today(names[ALL][0], name)
    return module, name


def forward(name: str) -> None:
    """Make the module `name` serve the names that have moved out of it."""
    module = sys.modules[name]

    def find(attribute: str) -> object:
        if attribute == "__all__":
            return sorted(_public(module))
        # The import system asks every module for names such as `__path__`, and for submodules.
        folders = vars(module).get("__path__", ())
        is_own = attribute[:2] == "__" or (folders and PathFinder.find_spec(attribute, folders))
        home, current = (name, attribute) if is_own else today(name, attribute)
        if (home, current) == (name, attribute) or not hasattr(import_module(home), current):
            raise AttributeError(f"module {name!r} has no attribute {attribute!r}", name=attribute)
        advice = "see docs/upgrading.md" if home.startswith(ADAPTERS) else f"use {home}.{current}"
        message = f"{name}.{attribute} is deprecated: {advice}"
        warnings.warn(message, DeprecationWarning, stacklevel=2)
        return getattr(import_module(home), current)

    vars(module).update(__getattr__=find)


def _public(module: ModuleType) -> set[str]:
    """Return what `from module import *` gives."""
    names = moved().get(module.__name__, {})
    public = {name for name in (*vars(module), *names) if name[0] not in f"_{ALL}"}
    return public | _public(import_module(names[ALL][0])) if ALL in names else public


def _is_package(name: str) -> bool:
    return any(module.startswith(f"{name}.") for module in moved())


class _Finder:
    """Finds and loads the former modules that have no file. It is asked after all others."""

    def find_spec(self, name: str, *_where: object, **_options: object) -> ModuleSpec | None:
        if not name.startswith(f"{PACKAGE}.") or not (name in moved() or _is_package(name)):
            return None
        # Deriving from importlib.abc.Loader would cost every command several milliseconds.
        return ModuleSpec(name, self, is_package=_is_package(name))  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create the module."""

    def exec_module(self, module: ModuleType) -> None:
        forward(module.__name__)


def install() -> None:
    """Make the former modules importable."""
    sys.meta_path.append(_Finder())
