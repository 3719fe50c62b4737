"""Encrypt and decrypt age streams with pyrage, using constant memory."""

import io
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from queue import SimpleQueue
from threading import Thread

import pyrage

BATCH_BYTES = 1 << 20
"""Streams smaller than this are processed in one call. Larger ones need a thread."""


class NoMatchingKeyError(Exception):
    """Raised if no key decrypts the header, due to either wrong keys or corruption."""


class CorruptStreamError(Exception):
    """The encrypted stream is damaged or was tampered with."""


def is_public_key(text: str) -> bool:
    """Return whether a string is a valid age public key, including its checksum."""
    try:
        pyrage.x25519.Recipient.from_str(text)
    except pyrage.RecipientError:
        return False
    return True


def encrypt(chunks: Iterable[bytes], recipients: Sequence[str]) -> Iterator[bytes]:
    """Encrypt a stream for the given public keys, and yield the encrypted chunks."""
    public_keys = [pyrage.x25519.Recipient.from_str(recipient) for recipient in recipients]
    batches = _iter_batches(chunks)
    first = next(batches, b"")
    if len(first) < BATCH_BYTES:
        yield pyrage.encrypt(first, public_keys)
    else:
        pipe = _Pipe(lambda file: pyrage.encrypt_io(file, file, public_keys))
        yield from pipe.convert(itertools.chain((first,), batches))


class Decryptor:
    """Decrypts streams using any of the given secret keys."""

    def __init__(self, secrets: Iterable[str]) -> None:
        self._identities = [pyrage.x25519.Identity.from_str(secret) for secret in secrets]

    def decrypt(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Decrypt a stream, authenticating each chunk before yielding it.

        Raises:
            NoMatchingKeyError: None of the keys decrypts the header.
            CorruptStreamError: The stream is corrupt.
        """
        batches = _iter_batches(chunks)
        first = next(batches, b"")
        try:
            if len(first) < BATCH_BYTES:
                yield pyrage.decrypt(first, self._identities)
            else:
                pipe = _Pipe(lambda file: pyrage.decrypt_io(file, file, self._identities))
                yield from pipe.convert(itertools.chain((first,), batches))
        except (pyrage.DecryptError, OSError) as error:  # a store raises its own errors
            if "no matching keys" in str(error).lower():
                raise NoMatchingKeyError from error
            raise CorruptStreamError(str(error)) from error


def _iter_batches(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Regroup chunks into batches of at least `BATCH_BYTES` bytes, except for the last."""
    pending = []
    size = 0
    for chunk in chunks:
        pending.append(chunk)
        size += len(chunk)
        if size >= BATCH_BYTES:
            yield b"".join(pending)
            pending = []
            size = 0
    if size:
        yield b"".join(pending)


class _Pipe:
    """Adapts a file-to-file copy function into an iterator.

    This is the only streaming API that pyrage offers, so it runs in a thread that alternates with
    the caller. The input is read in the caller's thread, and input errors propagate unchanged.
    """

    def __init__(self, copy: Callable[["_Pipe"], None]) -> None:
        self._copy = copy
        self._input: SimpleQueue[bytes] = SimpleQueue()
        self._needs_input: SimpleQueue[bool] = SimpleQueue()
        """The worker thread sends True when it needs input and False when it is done."""
        self._unread = io.BytesIO()
        self._is_at_end = False
        self._output: list[bytes] = []
        self._error: Exception | None = None
        self._is_complete = False

    def convert(self, batches: Iterator[bytes]) -> Iterator[bytes]:
        """Feed non-empty batches to the copy function and yield its output."""
        thread = Thread(target=self._run, name="age", daemon=True)
        thread.start()
        try:
            needs_input = True
            while needs_input:
                needs_input = self._needs_input.get()
                if self._output:
                    output = b"".join(self._output)
                    self._output = []
                    yield output
                if needs_input:
                    self._input.put(next(batches, b""))
        finally:
            # A thread woken during interpreter shutdown would be killed inside Rust code.
            if not sys.is_finalizing():
                self._input.put(b"")
                thread.join()
        if not self._is_complete:  # never store a partial object as if it were complete
            raise self._error or RuntimeError("pyrage failed")

    def _run(self) -> None:
        try:
            self._copy(self)
            self._is_complete = True
        except (pyrage.EncryptError, pyrage.DecryptError, OSError) as error:
            self._error = error
        finally:
            self._needs_input.put(item=False)

    def read(self, size: int = -1) -> bytes:
        """Return the next input bytes for pyrage, or empty bytes at EOF."""
        while not (data := self._unread.read(size)) and not self._is_at_end:
            self._needs_input.put(item=True)
            batch = self._input.get()
            self._unread, self._is_at_end = io.BytesIO(batch), not batch
        return data

    def write(self, data: bytes) -> int:
        """Buffer output written by pyrage."""
        self._output.append(data)
        return len(data)

    def flush(self) -> None:
        """No-op, required by pyrage."""
