"""Reads the small text files that users write. The only supported encoding is UTF-8."""

import errno
from typing import BinaryIO

from sturdis.text.units import human_bytes

MAX_BYTES = 1 << 20
"""The default size limit. It guards against a wrong path, and endless input like /dev/zero."""

ENCODING_ADVICE = "save the file as UTF-8"


class EncodingError(ValueError):
    """The content is not UTF-8 text. The message never quotes it, since it may be secret."""


def read_text(file: BinaryIO, max_bytes: int = MAX_BYTES, errors: str = "strict") -> str:
    """Read and `decode` a file, without reading beyond the size limit.

    Raises:
        OSError: The file is unreadable or too large. `strerror` has the reason.
        EncodingError: As in `decode`.
    """
    content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise OSError(errno.EFBIG, f"it is larger than {human_bytes(max_bytes)}")
    return decode(content, errors)


def decode(content: bytes, errors: str = "strict") -> str:
    """Decode UTF-8 with an optional byte order mark. `errors` is as in `bytes.decode`.

    Raises:
        EncodingError: The content has NUL bytes, or is invalid and `errors` is `strict`.
    """
    if b"\0" in content:  # UTF-16 without a byte order mark is often valid UTF-8
        raise EncodingError("it contains NUL bytes, as UTF-16 and binary files do")
    try:
        return content.decode("utf-8-sig", errors)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        why = f"line {line}: invalid UTF-8: {error.reason} at byte {error.start}"
        raise EncodingError(why) from None
