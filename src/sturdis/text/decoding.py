"""Decodes the files that users write. The only supported encoding is UTF-8."""

ENCODING_ADVICE = "save the file as UTF-8"


class EncodingError(ValueError):
    """The content is not UTF-8 text. The message never quotes it, since it may be secret."""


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
