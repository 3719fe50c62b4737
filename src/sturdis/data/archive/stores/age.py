"""Encrypts and decrypts streams in the age format, with pyrage, in flat memory."""

import io
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from queue import SimpleQueue
from threading import Thread

import pyrage

AT_ONCE = 1 << 20
"""Bytes up to which a stream is converted in one call; a longer one needs a thread."""


class NoMatchingKeyError(Exception):
    """No key decrypts the header: the object is for other keys, or is damaged."""


class CorruptError(Exception):
    """The encrypted stream is damaged or was tampered with."""


def is_public_key(text: str) -> bool:
    """Return whether a text is a public key, with the right checksum."""
    try:
        pyrage.x25519.Recipient.from_str(text)
    except pyrage.RecipientError:
        return False
    return True


def encrypt(chunks: Iterable[bytes], recipients: Sequence[str]) -> Iterator[bytes]:
    """Yield a stream, encrypted for public keys."""
    public_keys = [pyrage.x25519.Recipient.from_str(recipient) for recipient in recipients]
    batches = _batches(chunks)
    first = next(batches, b"")
    if len(first) < AT_ONCE:
        yield pyrage.encrypt(first, public_keys)
    else:
        pipe = _Pipe(lambda file: pyrage.encrypt_io(file, file, public_keys))
        yield from pipe.convert(itertools.chain((first,), batches))


class Decryptor:
    """Decrypts with any of some secret keys."""

    def __init__(self, secrets: Iterable[str]) -> None:
        self._identities = [pyrage.x25519.Identity.from_str(secret) for secret in secrets]

    def decrypt(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the content of a stream; each part is authenticated before it is yielded.

        Raises:
            NoMatchingKeyError: None of the keys decrypts the header.
            CorruptError: The stream is damaged.
        """
        batches = _batches(chunks)
        first = next(batches, b"")
        try:
            if len(first) < AT_ONCE:
                yield pyrage.decrypt(first, self._identities)
            else:
                pipe = _Pipe(lambda file: pyrage.decrypt_io(file, file, self._identities))
                yield from pipe.convert(itertools.chain((first,), batches))
        except (pyrage.DecryptError, OSError) as error:  # a store raises its own errors
            if "no matching keys" in str(error).lower():
                raise NoMatchingKeyError from error
            raise CorruptError(str(error)) from error


def _batches(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield a stream in parts of which only the last is shorter than `AT_ONCE`."""
    pending, size = [], 0
    for chunk in chunks:
        pending.append(chunk)
        size += len(chunk)
        if size >= AT_ONCE:
            yield b"".join(pending)
            pending, size = [], 0
    if size:
        yield b"".join(pending)


class _Pipe:
    """Turns a function that copies from file to file into an iterator.

    pyrage streams only in that way, so it runs in a thread, which takes turns with the caller. The
    input is read in the caller's thread, and its errors reach the caller as they are.
    """

    def __init__(self, copy: Callable[["_Pipe"], None]) -> None:
        self._copy = copy
        self._input: SimpleQueue[bytes] = SimpleQueue()
        self._is_hungry: SimpleQueue[bool] = SimpleQueue()
        """The thread ends its turn with True if it needs input, and with False if it is done."""
        self._unread = io.BytesIO()
        self._is_at_end = False
        self._output: list[bytes] = []
        self._error: Exception | None = None
        self._is_complete = False

    def convert(self, batches: Iterator[bytes]) -> Iterator[bytes]:
        """Yield the output for an input without empty parts."""
        thread = Thread(target=self._run, name="age", daemon=True)
        thread.start()
        try:
            is_hungry = True
            while is_hungry:
                is_hungry = self._is_hungry.get()
                if self._output:
                    output, self._output = b"".join(self._output), []
                    yield output
                if is_hungry:
                    self._input.put(next(batches, b""))
        finally:
            if not sys.is_finalizing():  # a thread that wakes then is killed inside Rust's frames
                self._input.put(b"")
                thread.join()
        if not self._is_complete:  # half an object must never be stored as a whole one
            raise self._error or RuntimeError("pyrage failed")

    def _run(self) -> None:
        try:
            self._copy(self)
            self._is_complete = True
        except (pyrage.EncryptError, pyrage.DecryptError, OSError) as error:
            self._error = error
        finally:
            self._is_hungry.put(item=False)

    def read(self, size: int = -1) -> bytes:
        """Return the next input, for pyrage; empty at its end."""
        while not (data := self._unread.read(size)) and not self._is_at_end:
            self._is_hungry.put(item=True)
            batch = self._input.get()
            self._unread, self._is_at_end = io.BytesIO(batch), not batch
        return data

    def write(self, data: bytes) -> int:
        """Take output, from pyrage."""
        self._output.append(data)
        return len(data)

    def flush(self) -> None:
        """Do nothing; pyrage calls it."""
