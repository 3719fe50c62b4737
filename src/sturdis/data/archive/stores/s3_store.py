"""Storage backend for Amazon S3 and S3-compatible providers."""

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

from obstore import exceptions
from obstore.store import S3Store as Bucket

from sturdis.data.archive.stores import aws, store
from sturdis.data.archive.stores.bucket_settings import SettingsError, rename_variables
from sturdis.data.archive.stores.bucket_store import (
    READ_TIMEOUT_SECONDS,
    BucketStore,
    is_not_implemented,
)
from sturdis.data.archive.stores.failures import StorageProvider
from sturdis.errors import ArchiveError

if TYPE_CHECKING:
    from obstore.store import ClientConfig, RetryConfig, S3Config, S3Credential

_WRONG_REGION_PATTERN = re.compile(
    r"redirect without LOCATION|<Code>PermanentRedirect<|the region '[^']*' is wrong"
)
"""Matches the obstore and S3 errors for a request sent to or signed for the wrong region."""


class S3Store(BucketStore):
    """A `Store` at s3://BUCKET/PREFIX.

    Every upload carries a checksum, which Object Lock requires, unless the provider refuses it.
    """

    provider = StorageProvider(
        "s3",
        credentials="AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_PROFILE or the role",
        settings="AWS_PROFILE, AWS_CA_BUNDLE and the files in ~/.aws",
        right_to_delete="s3:DeleteObject",
        private_ca="AWS_CA_BUNDLE",
        endpoint="AWS_ENDPOINT_URL",
    )

    def __init__(self, bucket: str, prefix: str, *, silence: float = READ_TIMEOUT_SECONDS) -> None:
        self._settings: aws.AwsSettings | None = None
        self._credentials_error = ""
        """The error from loading profile credentials, which obstore reports as a generic denial."""
        self._sends_checksum = True
        super().__init__(bucket, prefix, silence=silence)

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """See `Store.upload`."""
        try:
            super().upload(name, chunks)
        except ArchiveError as error:
            # Some providers reject checksums only for multipart uploads. The caller retries.
            if self._is_checksum_rejected(error.__cause__):
                self._set_checksum_enabled(on=False)
            raise

    def _put(self, name: str, content: bytes, *, only_new: bool) -> None:
        try:
            super()._put(name, content, only_new=only_new)
        except exceptions.GenericError as error:
            if not self._is_checksum_rejected(error):
                raise
            self._set_checksum_enabled(on=False)
            try:
                super()._put(name, content, only_new=only_new)
            except exceptions.GenericError:  # it was not the checksum
                self._set_checksum_enabled(on=True)
                raise

    def _is_checksum_rejected(self, error: BaseException | None) -> bool:
        if not self._sends_checksum or not isinstance(error, exceptions.GenericError):
            return False
        reply = str(error).partition("status code: 400")[2].lower()
        is_damaged = "mismatch" in reply or "baddigest" in reply
        return is_not_implemented(error) or ("checksum" in reply and not is_damaged)

    def _set_checksum_enabled(self, *, on: bool) -> None:
        self._sends_checksum = on
        self._clients = {}

    def _open(self, options: "ClientConfig", retries: "RetryConfig") -> Bucket:
        if (settings := self._settings) is None:
            settings = self._settings = aws.load_settings(os.environ, self._name)
            self._sends_checksum = settings.sends_checksum
        options["allow_http"] = settings.allow_http
        if settings.ca is not None:
            options["root_certificate"] = settings.ca
        # Some providers lack the bulk API, and we delete one object at a time anyway.
        config = cast("S3Config", {**settings.config, "disable_bulk_delete": True})
        if self._sends_checksum:
            config["checksum_algorithm"] = "SHA256"
        return Bucket(
            self._name,
            prefix=self._prefix or None,
            config=config,
            client_options=options,
            retry_config=retries,
            credential_provider=settings.credentials
            and self._wrap_credential_provider(settings.credentials),
        )

    def _wrap_credential_provider(
        self, provider: "Callable[[], S3Credential]"
    ) -> "Callable[[], S3Credential]":
        def provide() -> "S3Credential":
            self._credentials_error = ""
            try:
                return provider()
            except SettingsError as error:
                self._credentials_error = str(error)
                raise

        return provide

    @contextmanager
    def _translate_errors(self, name: str) -> Iterator[None]:
        try:
            with super()._translate_errors(name):
                yield
        except ArchiveError as error:
            error.do = rename_variables(error.do, os.environ, "s3")
            raise

    def _failure(self, error: Exception) -> ArchiveError:
        if self._settings is None or not _WRONG_REGION_PATTERN.search(str(error)):
            return super()._failure(error)
        from sturdis.data.archive.stores.s3_region import find_region  # urllib costs memory

        configured = self._settings.region
        region = find_region(self._name, self._settings, self._read_timeout)
        if region and region != configured:
            why = f"the bucket is in the region {region}, but the request was for {configured}"
            advice = f"set AWS_REGION={region}, then try again"
        else:
            why = f"S3 reports that the bucket is not at this endpoint in the region {configured}"
            advice = (
                "set AWS_REGION to the bucket's region, and check AWS_ENDPOINT_URL if it is set"
            )
        return store.unavailable_error(self._address, why, advice)

    def _get_credentials_error(self) -> str:
        return self._credentials_error
