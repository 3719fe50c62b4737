"""Keeps the public names of earlier releases working. See docs/upgrading.md.

The tables in `moved/` list those names. All modules are below `sturdis`:

    ["former module"]
    "current module" = "name former_name=current_name"
    "another module" = "*"    # all other names

An import hook serves them, so a former module needs no file, and a module that has lost names needs
no extra code. The tables are read only when a name or a module is missing. Renamed methods are
listed in `renamed_methods.py`.

Using a moved name warns, unless `documented.txt` lists its module. Importing a module never warns,
so that tools which import every module stay quiet.
"""

import functools
import sys
import warnings
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any, cast

from sturdis.former.method_aliases import add_method_aliases

if TYPE_CHECKING:
    # Importing this base class at run time would cost every command several milliseconds.
    from importlib.abc import Loader

PACKAGE = "sturdis"

ADAPTERS = f"{__name__}."
"""Prefix of the modules that adapt former signatures to the current ones."""

ALL = "*"

_MISSING = object()


@functools.cache
def moved() -> dict[str, dict[str, tuple[str, str]]]:
    """Return, for each former module and each of its names, the module and name it moved to."""
    import tomllib
    from importlib import resources

    by_module: dict[str, dict[str, tuple[str, str]]] = {}
    for table in resources.files(__name__).joinpath("moved").iterdir():
        for module, destinations in tomllib.loads(table.read_text()).items():
            names = by_module.setdefault(f"{PACKAGE}.{module}", {})
            for new_module, entries in destinations.items():
                for entry in entries.split():
                    former_name, _, new_name = entry.partition("=")
                    names[former_name] = f"{PACKAGE}.{new_module}", new_name or former_name
    return by_module


@functools.cache
def documented() -> frozenset[str]:
    """Return the former modules that the manual of a release told users to import."""
    from importlib import resources

    lines = resources.files(__name__).joinpath("documented.txt").read_text().splitlines()
    return frozenset(line for line in lines if line.startswith(PACKAGE))


def today(module: str, name: str) -> tuple[str, str]:
    """Resolve a former module and name to the current ones, following repeated moves."""
    names = moved().get(module, {})
    if name in names:
        return today(*names[name])
    if ALL in names:
        return today(names[ALL][0], name)
    return module, name


def forward(name: str) -> None:
    """Make the module `name` serve the names that have moved out of it."""
    module = sys.modules[name]
    # A star import also needs the former names, which `find` adds when it is asked for `__all__`.
    exported = vars(module).pop("__all__", None)

    def find(attribute: str) -> object:
        if attribute == "__all__":
            if exported is None:
                return sorted(_list_public_names(module))
            return sorted({*exported, *moved().get(name, ())})

        owner = name
        value = _MISSING
        # The import system asks every module for names such as `__path__`, and for submodules.
        directories = vars(module).get("__path__", ())
        if not attribute.startswith("__") and not _find_spec_on_disk(attribute, directories):
            value = _resolve_moved_attribute(module, attribute)
            if value is _MISSING:
                owner, value = _resolve_renamed_import(module, attribute)
        if value is _MISSING:
            raise AttributeError(f"module {name!r} has no attribute {attribute!r}", name=attribute)

        if not isinstance(value, _FormerModule) and _is_deprecated(owner, attribute):
            warnings.warn(_format_warning(owner, attribute), DeprecationWarning, stacklevel=2)
        return value

    vars(module).update(__getattr__=find)


def _resolve_moved_attribute(module: ModuleType, attribute: str) -> object:
    """Return the value of a moved module attribute, or `_MISSING`."""
    value = _MISSING
    new_module, current = today(module.__name__, attribute)
    if (new_module, current) != (module.__name__, attribute):
        value = getattr(import_module(new_module), current, _MISSING)

    # The current package may use the name of a former submodule for a different one.
    submodule = f"{module.__name__}.{attribute}"
    if (value is _MISSING or isinstance(value, ModuleType)) and _is_former(submodule):
        return import_module(submodule)
    return value


def _resolve_renamed_import(module: ModuleType, attribute: str) -> tuple[str, object]:
    """Find a name that a module used to import, and now imports under its new name.

    Return the module that defines the name and its value, which is `_MISSING` if there is none.
    """
    for owner, names in moved().items():
        if attribute in names and owner in sys.modules:
            _new_module, new_name = names[attribute]
            value = vars(module).get(new_name, _MISSING)
            if value is not _MISSING and value is vars(sys.modules[owner]).get(new_name):
                return owner, value
    return module.__name__, _MISSING


def _is_deprecated(module: str, name: str) -> bool:
    return module not in documented() or name in moved()[module]


def _format_warning(module: str, name: str) -> str:
    new_module, current = today(module, name)
    advice = (
        "see docs/upgrading.md"
        if new_module.startswith(ADAPTERS)
        else f"use {new_module}.{current}"
    )
    return f"{module}.{name} is deprecated: {advice}"


def _list_public_names(module: ModuleType) -> set[str]:
    """Return the names that `from module import *` imports."""
    names = moved().get(module.__name__, {})
    public = {name for name in (*vars(module), *names) if name[0] not in f"_{ALL}"}
    return public | _list_public_names(import_module(names[ALL][0])) if ALL in names else public


def _is_package(name: str) -> bool:
    return any(module.startswith(f"{name}.") for module in moved())


def _is_former(name: str) -> bool:
    return name in moved() or _is_package(name)


def _find_spec_on_disk(name: str, folders: Sequence[str]) -> ModuleSpec | None:
    """Return the spec of a module that has a file.

    An upgrade can leave behind a former package's directory, with only `__pycache__` in it.
    Python would import that as an empty namespace package.
    """
    spec = PathFinder.find_spec(name, folders)
    return spec if spec and spec.origin else None


class _FormerModule(ModuleType):
    """A module that has no file any more."""

    def __setattr__(self, name: str, value: object) -> None:
        # Python stores an imported submodule in its package, where it would hide a function of the
        # same name, such as `verify.checks.check`.
        if not isinstance(value, _FormerModule):
            super().__setattr__(name, value)

    def __dir__(self) -> list[str]:
        return sorted({*vars(self), *_list_public_names(self)})


class _ForwardingLoader:
    """Wraps a module's regular loader, and adds the former names once the module is loaded."""

    def __init__(self, spec: ModuleSpec) -> None:
        self._spec = spec
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        # Libraries that read package data may depend on the loader's type.
        module.__loader__ = self._spec.loader = self._loader
        self._loader.exec_module(module)
        add_method_aliases(module)
        if "__getattr__" not in vars(module):
            forward(module.__name__)


class _Finder:
    """Finds all modules of the package, and loads the former ones that have no file."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, *_target: object, **_options: object
    ) -> ModuleSpec | None:
        if not name.startswith(f"{PACKAGE}."):
            return None
        if spec := _find_spec_on_disk(name, path or ()):
            spec.loader = cast("Loader", _ForwardingLoader(spec))
            return spec
        if not _is_former(name):
            return None
        return ModuleSpec(name, cast("Loader", self), is_package=_is_package(name))

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _FormerModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        forward(module.__name__)

    def get_code(self, name: str) -> CodeType | None:
        """Support `python -m`, with which a backup process of 0.4.0 starts its maintenance."""
        new_module, _name = today(name, ALL)
        if new_module == name:
            return None
        call = f"run_module({new_module!r}, run_name='__main__', alter_sys=True)"
        program = f"import runpy; runpy.{call}"
        return compile(program, name, "exec")


def install() -> None:
    """Make the former modules importable."""
    # Some tools replace Python's own finder.
    position = sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else 0
    sys.meta_path.insert(position, _Finder())
    forward(PACKAGE)
