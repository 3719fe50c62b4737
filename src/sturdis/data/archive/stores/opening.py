"""Opens a store by address. This is the only module that knows about all backends."""

import os
import re
from collections.abc import Sequence
from urllib.parse import unquote, urlsplit

from sturdis.data.archive.stores import keys
from sturdis.data.archive.stores.store import Store
from sturdis.errors import UsageError
from sturdis.text.logs import Logger

logger = Logger(__name__)

ADDRESS_FORMATS_HELP = (
    "a directory (./PATH or file:///PATH), or a bucket (s3://, az:// or gs://BUCKET/PREFIX)"
)
"""Help text listing the supported backup location formats."""

_SCHEME_PATTERN = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:|[^/]*[@:]")


def open_store(address: str, key_files: Sequence[str] = ()) -> Store:
    """Open the store at a URL or directory path, with encryption if keys are configured.

    Args:
        address: The backup location.
        key_files: Key files to use if none are set in the environment.

    Raises:
        UsageError: `usage.store` or `usage.key`.
    """
    store = open_unencrypted_store(address)
    encryption_keys = keys.load(os.environ)
    if encryption_keys is None and key_files:
        encryption_keys = keys.load({keys.KEY_FILE_ENV_VAR: os.pathsep.join(key_files)})
    logger.debug("backup location: %s, encryption key: %s", store, encryption_keys is not None)
    if encryption_keys is None:
        return store
    from sturdis.data.archive.stores.encrypted_store import EncryptedStore

    return EncryptedStore(store, encryption_keys)


def open_unencrypted_store(address: str) -> Store:
    """Open a store without its encryption keys, or raise `UsageError` (`usage.store`)."""
    if address and not _SCHEME_PATTERN.match(address):
        return _open_folder(os.path.abspath(os.path.expanduser(address)))  # noqa: PTH100, PTH111
    try:
        parts = urlsplit(address)
        path = unquote(parts.path)
    except ValueError as error:
        raise _invalid_location_error("it is not a valid URL") from error
    if parts.username or parts.password:
        raise _invalid_location_error(
            "the URL contains a password. Put credentials in environment variables, such as "
            "AWS_ACCESS_KEY_ID"
        )
    if parts.query or parts.fragment:
        raise _invalid_location_error(
            "the URL cannot have a query or a fragment. In a path, write ? as %3F and # as %23"
        )
    is_local = parts.scheme == "file" and parts.netloc in ("", "localhost")
    if is_local and path.startswith("/"):
        return _open_folder(path)
    if is_bucket(address) and parts.hostname:
        return _open_bucket(parts.scheme, parts.netloc, path.strip("/"))
    raise _invalid_location_error("it is neither a path nor a bucket URL")


def is_bucket(address: str) -> bool:
    """Return whether an address is a bucket URL."""
    return address.lower().startswith(("s3://", "az://", "gs://"))


def _open_bucket(scheme: str, bucket: str, prefix: str) -> Store:
    if not re.fullmatch(r"[\w.-]+", bucket, re.ASCII):
        raise _invalid_location_error(
            "a bucket name can contain only letters, digits, dots and hyphens, and cannot have a "
            "port"
        )
    if scheme == "az":
        from sturdis.data.archive.stores.azure_store import AzureStore

        return AzureStore(bucket, prefix)
    if scheme == "gs":
        from sturdis.data.archive.stores.google_store import GoogleStore

        return GoogleStore(bucket, prefix)
    from sturdis.data.archive.stores.s3_store import S3Store

    return S3Store(bucket, prefix)


def _open_folder(path: str) -> Store:
    from sturdis.data.archive.stores.folder_store import FolderStore

    if not path.strip("/"):
        raise _invalid_location_error("the root directory cannot be used")
    return FolderStore(path)


def _invalid_location_error(why: str) -> UsageError:
    return UsageError(
        "usage.store", "the backup location is not valid", why=why, do=f"use {ADDRESS_FORMATS_HELP}"
    )
