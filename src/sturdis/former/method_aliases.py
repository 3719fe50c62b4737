"""Backward-compatible aliases for renamed methods and properties."""

import warnings
from types import ModuleType
from typing import Any

from sturdis.former.renamed_methods import RENAMED_METHODS


class _DeprecatedAlias:
    """A descriptor that warns, and then behaves like the renamed method or property."""

    def __init__(self, cls: type, former_name: str, name: str) -> None:
        # Bound to this class's implementation, so that an override can call it through `super()`.
        self._method = next(vars(base)[name] for base in cls.__mro__ if name in vars(base))
        self._message = f"{cls.__module__}.{cls.__name__}.{former_name} is deprecated: use {name}"

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        warnings.warn(self._message, DeprecationWarning, stacklevel=2)
        return self._method.__get__(instance, owner)


def add_method_aliases(module: ModuleType) -> None:
    """Add the former method names to the classes of a module that was just loaded."""
    classes = RENAMED_METHODS.get(module.__name__.removeprefix("sturdis."), {})
    for class_name, renames in classes.items():
        cls = getattr(module, class_name)
        for former_name, name in renames.items():
            setattr(cls, former_name, _DeprecatedAlias(cls, former_name, name))
        _forward_overrides(cls, renames)


def _forward_overrides(cls: Any, renames: dict[str, str]) -> None:
    """Make a subclass that overrides a former name override the current name too."""

    def init_subclass(subclass: Any, /, **options: object) -> None:
        super(cls, subclass).__init_subclass__(**options)
        members = vars(subclass)
        for former_name, name in renames.items():
            if former_name in members and name not in members:
                setattr(subclass, name, members[former_name])

    cls.__init_subclass__ = classmethod(init_subclass)
