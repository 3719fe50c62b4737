"""Versioning of the stored data formats. See docs/upgrading.md.

Each stored JSON object has a `format` field, which defaults to the first version. Readers check the
version before decoding anything else, so a newer format is never mistaken for corruption.
"""

import json
from typing import TypeVar

import msgspec

from sturdis.errors import FormatError

FIRST_VERSION = 1
"""The format version assumed for data without a version field."""

_T = TypeVar("_T")


class _Versioned(msgspec.Struct):
    format: int = FIRST_VERSION


def version_of(content: bytes | str) -> int:
    """Return the format version of a JSON object.

    Anything unreadable counts as the first version, whose decoder then reports the damage.
    """
    try:
        return msgspec.json.decode(content, type=_Versioned).format
    except (msgspec.DecodeError, UnicodeError):
        return FIRST_VERSION


def require_known(name: str, version: int, newest: int = FIRST_VERSION) -> None:
    """Reject format versions above `newest`. `name` identifies the data in the error.

    Raises:
        FormatError: `format.newer`.
    """
    if version > newest:
        raise FormatError(
            "format.newer",
            f"{name} was written by a newer version of Sturdis",
            why=f"it uses format version {version}, but this version of Sturdis only reads up to "
            f"{newest}",
            do="upgrade Sturdis, and run the command again",
        )


def require_readable(name: str, content: bytes | str, newest: int = FIRST_VERSION) -> None:
    """Reject a JSON object whose format version is above `newest`.

    Raises:
        FormatError: `format.newer`.
    """
    require_known(name, version_of(content), newest)


def encode(value: object) -> bytes:
    """Encode a value as JSON, falling back to `json` for surrogates in non-UTF-8 names."""
    try:
        return msgspec.json.encode(value)
    except UnicodeEncodeError:
        return json.dumps(msgspec.to_builtins(value, str_keys=True)).encode()


def decode(content: bytes, kind: type[_T]) -> _T:
    """Decode the output of `encode` into an instance of `kind`.

    Raises:
        ValueError: The data is corrupt.
    """
    try:
        return msgspec.json.decode(content, type=kind)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from error
    except msgspec.DecodeError:
        try:
            return msgspec.convert(json.loads(content), kind, str_keys=True)
        except (msgspec.ValidationError, RecursionError) as error:
            raise ValueError(str(error)) from error
