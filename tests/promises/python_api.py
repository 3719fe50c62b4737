"""Public Python names with their parameters, as the lines of `python.txt`.

sturdis.errors:USAGE                          a name; a dot leads to a member of a class
sturdis.drill.run:drill(scenario, *, seed=)   a callable; `=` marks a parameter with a default
"""

import ast
import enum
import inspect
import pkgutil
import re
import warnings
from inspect import Parameter

from msgspec import NODEFAULT

_IMPORT = re.compile(r"(?m)^from (sturdis[.\w]*) import (.+)")
_MENTION = re.compile(r"`(sturdis(?:\.\w+){2,})`")


def entries(docs):
    """Yield the entry of every name that library.md offers, and of the members of its classes."""
    for name in documented((docs / "library.md").read_text()):
        yield _entry(name)
        if inspect.isclass(value := _resolve(name)):
            (node,) = ast.parse(inspect.getsource(value)).body
            members = (f"{name}.{member}" for member in _iter_public_names(node.body))
            yield from (_entry(member) for member in members if not _is_field(member))
    yield "sturdis:__version__"


def documented(page):
    """Return the names that a page imports, or mentions in full."""
    documented_names = {":".join(name.rsplit(".", 1)) for name in _MENTION.findall(page)}
    for module, names in _IMPORT.findall(page):
        documented_names.update(f"{module}:{name}" for name in names.split(", "))
    return sorted(documented_names)


def _iter_public_names(body):
    for node in body:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                names = [node.name]
            case ast.Assign():
                parts = (part for target in node.targets for part in ast.walk(target))
                names = [part.id for part in parts if isinstance(part, ast.Name)]
            case ast.AnnAssign(target=ast.Name(id=name)):
                names = [name]
            case _:
                names = []
        yield from (name for name in names if not name.startswith("_"))


def _is_field(name):
    """Return whether a member is set on instances; the entry of its class lists it, if any."""
    owner, _dot, member = name.rpartition(".")
    kind = _resolve(owner)
    return not hasattr(kind, member) or member in {param.name for param in _parameters(kind) or ()}


def _resolve(name):
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return pkgutil.resolve_name(name)


def _parameters(value):
    """Return the parameters of a function or a constructor of ours; None for other values."""
    if not (inspect.isroutine(value) or inspect.isclass(value)) or isinstance(value, enum.EnumType):
        return None
    is_ours = str(getattr(value, "__module__", "")).startswith("sturdis")
    if not is_ours or getattr(value, "_is_protocol", False):
        return None
    try:
        return _signature(value)
    except ValueError:  # inherited from a class in C
        return None


def _signature(value):
    if not hasattr(value, "__struct_fields__"):
        return list(inspect.signature(value).parameters.values())
    # msgspec's own signature evaluates annotations, and fails on those imported for mypy only.
    fields = value.__struct_fields__
    defaults = value.__struct_defaults__
    defaults = (NODEFAULT,) * (len(fields) - len(defaults)) + defaults
    kinds = {True: Parameter.POSITIONAL_OR_KEYWORD, False: Parameter.KEYWORD_ONLY}
    return [
        Parameter(
            name,
            kinds[name in value.__match_args__],
            default=Parameter.empty if default is NODEFAULT else default,
        )
        for name, default in zip(fields, defaults, strict=True)
    ]


def _entry(name):
    parameters = _parameters(_resolve(name))
    return name if parameters is None else f"{name}({', '.join(_format_parameters(parameters))})"


def _format_parameters(parameters):
    tokens = []
    for param in parameters:
        if param.kind is Parameter.KEYWORD_ONLY and not any(word[0] == "*" for word in tokens):
            tokens.append("*")
        stars = {Parameter.VAR_POSITIONAL: "*", Parameter.VAR_KEYWORD: "**"}.get(param.kind, "")
        tokens.append(f"{stars}{param.name}{'' if param.default is param.empty else '='}")
    return tokens


def find_broken_entries(promised):
    """Yield the promised entries that this build lacks, or that cannot be called as before."""
    for entry in promised:
        name, is_callable, listed = entry.removesuffix(")").partition("(")
        try:
            value = _resolve(name)
        except (ImportError, AttributeError):
            yield f"{entry}: gone"
            continue
        if not is_callable:
            continue
        if not callable(value):
            yield f"{entry}: no longer callable"
            continue
        now = _format_parameters(_signature(value))
        if problem := incompatibility(listed.split(", ") if listed else [], now):
            yield f"{entry}: {problem}"


def incompatibility(before, now):
    """Return why a call that fitted the parameters `before` may not fit; empty if all do."""
    for index, word in enumerate(_positional(before)):
        if [param.rstrip("=") for param in _positional(now)[index : index + 1]] != [
            word.rstrip("=")
        ]:
            return f"{word.rstrip('=')} is no longer parameter {index + 1}"
    for word in before:
        if word.startswith("*"):
            if word != "*" and _stars(word) not in {_stars(param) for param in now if param != "*"}:
                return f"{word} is gone"
        elif word.rstrip("=") not in {param.rstrip("=") for param in now}:
            return f"{word.rstrip('=')} is gone"
    required = (word for word in now if not word.startswith("*") and not word.endswith("="))
    return next((f"{word} is now required" for word in required if word not in before), "")


def _positional(words):
    return words[: next((index for index, word in enumerate(words) if word[0] == "*"), len(words))]


def _stars(word):
    return word.count("*")
