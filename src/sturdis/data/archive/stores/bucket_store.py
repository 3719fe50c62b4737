"""Bucket storage using obstore. See docs/decisions/archive.md#over-a-real-network."""

import contextlib
import itertools
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, TypeVar

import obstore
from obstore import exceptions
from obstore.store import ObjectStore as Bucket

from sturdis.access import certificates
from sturdis.access.local import clock
from sturdis.access.timing import TimedRequest
from sturdis.data.archive.stores import fail_fast, failures, store
from sturdis.data.archive.stores.bucket_settings import SettingsError
from sturdis.data.archive.stores.failures import StorageProvider
from sturdis.data.archive.stores.store import ExistsError
from sturdis.errors import ArchiveError
from sturdis.text.logs import Logger

if TYPE_CHECKING:
    from obstore import GetOptions, PutMode
    from obstore.store import ClientConfig, RetryConfig

logger = Logger(__name__)

READ_TIMEOUT_SECONDS = 15
"""The idle timeout for a request."""

DEADLINE_FACTOR = 3
"""A response that trickles is cut off after this many idle timeouts. A download then resumes."""

RETRY_SECONDS = 5
"""How long obstore retries a request that fails immediately."""

MAX_ATTEMPTS = 3
"""The maximum number of attempts when a connection drops or times out."""

MAX_RESUME_TIMEOUTS = 8
"""A download is abandoned after this many `READ_TIMEOUT_SECONDS` periods without data."""

# The upload rates in bytes per second that timeouts assume, as obstore reports no progress. A first
# attempt that is cheap to repeat assumes the usual rate, and any other the slowest.
TYPICAL_UPLOAD_RATE = 1 << 20
SLOW_UPLOAD_RATE = 32 << 10

PART_SIZE = 8 << 20
"""Multipart upload part size. With S3's limit of 10,000 parts, objects can reach 80 GB."""

MAX_CONCURRENT_PARTS = 2
"""Maximum number of parts uploaded concurrently, and therefore held in memory."""

MIN_CHUNK_SIZE = 32 << 10
"""Minimum download chunk size. An interrupted download resumes after the last chunk."""

Result = TypeVar("Result")


class BucketStore(ABC):
    """A `Store` under a bucket prefix. `silence` is the timeout in seconds."""

    provider: ClassVar[StorageProvider]

    def __init__(self, bucket: str, prefix: str, *, silence: float = READ_TIMEOUT_SECONDS) -> None:
        self._address = f"{self.provider.scheme}://{bucket}/{prefix}".rstrip("/")
        self._name = bucket
        self._prefix = prefix
        self._has_timed_out = fail_fast.has_timed_out.get()
        if self._has_timed_out:
            silence = min(silence, fail_fast.READ_TIMEOUT_SECONDS)
        self._read_timeout = silence
        self._clients: dict[tuple[float, float], Bucket] = {}
        self._upload_rate: float = SLOW_UPLOAD_RATE
        self._is_slow = False
        self.is_atomic = True
        """False once the store has rejected a conditional create as not implemented."""
        with self._translate_errors(""):
            self._bucket = self._get_client(silence)

    def __str__(self) -> str:
        return self._address

    def create(self, name: str, content: bytes) -> None:
        """See `Store.create`."""
        with self._request("create", name):
            if self._create(name, content):
                return
        # We may have created the object ourselves if the request was retried after a lost response.
        if b"".join(self.read(name)) != content:
            raise ExistsError(name)

    def _create(self, name: str, content: bytes) -> bool:
        """Create an object, and return False if it already exists."""
        if self.is_atomic:
            try:
                self._put(name, content, only_new=True)
            except exceptions.AlreadyExistsError:
                return False
            except exceptions.GenericError as error:
                if not is_not_implemented(error):
                    raise
                self.is_atomic = False
            else:
                return True
        try:
            self._retry(lambda: obstore.get(self._bucket, name))
        except (exceptions.NotFoundError, FileNotFoundError):
            self._put(name, content, only_new=False)
            return True
        return False

    def _put(self, name: str, content: bytes, *, only_new: bool) -> None:
        mode: PutMode = "create" if only_new else "overwrite"
        rates = iter(() if self._is_slow else (TYPICAL_UPLOAD_RATE,))

        def attempt() -> None:
            started_at = time.monotonic()
            with self._upload_client(len(content), next(rates, self._upload_rate)) as client:
                obstore.put(client, name, content, mode=mode, use_multipart=False)
            if len(content) > SLOW_UPLOAD_RATE:
                self._is_slow = time.monotonic() - started_at > self._read_timeout / 2

        self._retry(attempt)

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """See `Store.upload`."""
        source = iter(chunks)
        first = bytearray()
        while len(first) < PART_SIZE and (chunk := next(source, None)) is not None:
            first += chunk
        with self._request("upload", name):
            if len(first) < PART_SIZE:
                self._put(name, bytes(first), only_new=False)
                return
            parts = itertools.chain(_drain(first), source)
            with self._upload_client(PART_SIZE, self._upload_rate, retries_timeouts=True) as client:
                obstore.put(
                    client, name, parts, chunk_size=PART_SIZE, max_concurrency=MAX_CONCURRENT_PARTS
                )

    def read(self, name: str) -> Iterator[bytes]:
        """See `Store.read`. Interrupted or stalled downloads are resumed."""
        with self._request("read", name):
            result = self._retry(lambda: obstore.get(self._bucket, name))
            size = result.meta["size"]
            version = result.meta["e_tag"]
            bytes_read = 0
            waiting_since = time.monotonic()
            retries = 0
            while bytes_read < size:
                try:
                    if retries:
                        options: GetOptions = {"range": {"offset": bytes_read}}
                        result = obstore.get(self._bucket, name, options=options)
                        if (result.meta["size"], result.meta["e_tag"]) != (size, version):
                            raise store.unavailable_error(
                                str(self), f"{name} changed while it was being read"
                            )
                    for chunk in result.stream(MIN_CHUNK_SIZE):
                        bytes_read += len(chunk)
                        yield bytes(chunk)
                        waiting_since = time.monotonic()
                        retries = 0
                except exceptions.GenericError as error:
                    waited = time.monotonic() - waiting_since
                    max_timeouts = 1 if self._has_timed_out else MAX_RESUME_TIMEOUTS
                    if not _is_transient(error) or waited > max_timeouts * self._read_timeout:
                        raise
                    logger.debug("retrying the download of %s from byte %d", name, bytes_read)
                    clock.sleep(min(retries / 2, RETRY_SECONDS))
                retries += 1

    def exists(self, name: str) -> bool:
        """Return whether an object exists, using a single request."""
        with self._request("look up", name):
            try:
                obstore.head(self._bucket, name)
            except (exceptions.NotFoundError, FileNotFoundError):
                return False
        return True

    def objects(self, below: str = "") -> list[tuple[str, int]]:
        """See `Store.objects`."""
        with self._request("list", below):
            return self._retry(lambda: self._list(below, ""))

    def objects_after(self, after: str, below: str = "") -> list[tuple[str, int]]:
        """See `list_after`. It also works if the provider ignores or rejects the start name."""
        start = max(after, below[:-1])
        if "/" in below and len(start) <= below.rindex("/") + 1 and below.startswith(start):
            start = ""  # some providers reject a start outside of the directory
        with self._request("list after", start or below):
            try:
                listing = self._retry(lambda: self._list(below, start))
            except exceptions.GenericError as error:
                if not (is_not_implemented(error) or _get_http_status(error) == "400"):
                    raise
                listing = self._retry(lambda: self._list(below, ""))
        return [entry for entry in listing if entry[0] > after]

    def _list(self, below: str, start: str) -> list[tuple[str, int]]:
        # obstore only lists whole directories, so filter the names afterwards.
        folder = below.rpartition("/")[0] or None
        listing: list[tuple[str, int]] = []
        for page in obstore.list(self._bucket, folder, offset=start or None, chunk_size=1000):
            # A folder that was created in a provider's console is an object without a name.
            entries = [(item["path"], item["size"]) for item in page if item["path"]]
            listing += (entry for entry in entries if entry[0].startswith(below))
            has_passed = any(name[: len(below)] > below for name, _size in entries[-1:])
            if start and has_passed and entries == sorted(entries):  # not every provider sorts
                break
        return sorted(listing)

    def remove(self, name: str) -> None:
        """See `Store.remove`."""
        with self._request("remove", name), contextlib.suppress(FileNotFoundError):
            try:
                self._retry(lambda: obstore.delete(self._bucket, name))
            except exceptions.PermissionDeniedError as error:
                why = "the credentials do not have permission to delete objects"
                advice = f"grant {self.provider.right_to_delete}, or prune with other credentials"
                raise store.unavailable_error(self._address, why, advice) from error

    def _get_client(self, timeout: float, retry_seconds: float = RETRY_SECONDS) -> Bucket:
        """Return a client that uses `timeout` as its response and read timeout."""
        if (key := (timeout, retry_seconds)) not in self._clients:
            options: ClientConfig = {
                "timeout": timedelta(seconds=DEADLINE_FACTOR * timeout),
                "read_timeout": timedelta(seconds=timeout),
            }
            # Credential requests use these options too. `_open` may replace the CA.
            if ca_file := certificates.find_fallback_ca_file():
                options["root_certificate"] = Path(ca_file).read_bytes()
            retries: RetryConfig = {
                "max_retries": 3,
                "retry_timeout": timedelta(seconds=retry_seconds),
            }
            try:
                self._clients[key] = self._open(options, retries)
            except ValueError as error:
                raise SettingsError(failures.summarize_error(str(error))) from error
        return self._clients[key]

    @abstractmethod
    def _open(self, options: "ClientConfig", retries: "RetryConfig") -> Bucket:
        """Return a new client.

        Raises:
            SettingsError: The provider's environment variables or config files are invalid.
        """

    def _get_credentials_error(self) -> str:
        return ""

    @contextlib.contextmanager
    def _upload_client(
        self, size: int, rate: float, *, retries_timeouts: bool = False
    ) -> Iterator[Bucket]:
        """Yield a client whose timeout allows for `size` bytes. The timeout grows if it expires."""
        needed = 0.75 + size / rate / self._read_timeout
        timeout = self._read_timeout * 2 ** math.ceil(math.log2(needed))  # few distinct clients
        try:
            yield self._get_client(timeout, 2 * timeout if retries_timeouts else RETRY_SECONDS)
        except exceptions.GenericError as error:
            if _is_timeout(error) and timeout > self._read_timeout and rate <= SLOW_UPLOAD_RATE:
                self._upload_rate = max(self._upload_rate / 2, SLOW_UPLOAD_RATE / 16)
            raise

    def _retry(self, request: Callable[[], Result]) -> Result:
        """Retry an idempotent request, since obstore gives up on timeouts and broken replies."""
        for _attempt in range(MAX_ATTEMPTS - 1):
            try:
                return request()
            except exceptions.GenericError as error:
                if not _is_transient(error) or (self._has_timed_out and _is_timeout(error)):
                    raise
                logger.debug("retrying after HTTP status %s", _get_http_status(error) or "none")
        return request()

    @contextlib.contextmanager
    def _request(self, action: str, name: str) -> Iterator[None]:
        if self._has_timed_out and self._has_timed_out.is_set():
            raise store.unavailable_error(self._address, "it does not respond", "try again later")
        with TimedRequest(logger, action, name or self), self._translate_errors(name):
            yield

    @contextlib.contextmanager
    def _translate_errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except (exceptions.NotFoundError, FileNotFoundError) as error:
            raise self._not_found_error(name, error) from error
        except (exceptions.PermissionDeniedError, exceptions.UnauthenticatedError) as error:
            raise self._access_error(error) from error
        except SettingsError as error:
            advice = error.do or f"check {self.provider.settings}"
            raise store.unavailable_error(self._address, str(error), advice) from error
        except exceptions.BaseError as error:
            if self._has_timed_out and _is_timeout(error):
                self._has_timed_out.set()
            raise self._failure(error) from error

    def _access_error(self, error: Exception) -> ArchiveError:
        why, advice = failures.explain_access_error(str(error), self.provider)
        return store.unavailable_error(self._address, self._get_credentials_error() or why, advice)

    def _failure(self, error: Exception) -> ArchiveError:
        why, advice = failures.explain_request_error(str(error), self.provider, self._name)
        return store.unavailable_error(self._address, self._get_credentials_error() or why, advice)

    def _not_found_error(self, name: str, error: Exception) -> ArchiveError:
        """Build the error for a 404, which can refer to an object, a bucket or a user."""
        # A reverse proxy can answer an upload with 404 while the service behind it is down.
        is_upload = any(f"Error performing {method} " in str(error) for method in ("PUT", "POST"))
        code = failures.parse_error_code(str(error))
        if code in ("", "NoSuchKey", "BlobNotFound") and not is_upload:
            return store.missing_object_error(self._address, name)
        return self._failure(error)


def _drain(buffer: bytearray) -> Iterator[bytes]:
    """Yield a buffer's contents in chunks, releasing the memory along the way."""
    while buffer:
        chunk = bytes(buffer[: 1 << 20])
        del buffer[: 1 << 20]
        yield chunk


def is_not_implemented(error: Exception) -> bool:
    """Return whether the server rejected a request as not implemented."""
    return _get_http_status(error) == "501" or "<Code>NotImplemented<" in str(error)


def _get_http_status(error: Exception) -> str:
    """Return an error's HTTP status, or an empty string if there was no response."""
    return failures.parse_http_status(str(error))


def _is_timeout(error: Exception) -> bool:
    return "TimedOut" in str(error)


def _is_transient(error: Exception) -> bool:
    """Return whether an error is worth retrying."""
    if status := _get_http_status(error):
        return status in ("408", "429", "500", "502", "503", "504")
    return "InvalidCertificate" not in str(error)
