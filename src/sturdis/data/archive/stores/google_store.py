"""Google Cloud Storage backend.

No emulator supports the XML API that obstore uses, so the contract tests cannot cover this store.
Instead, it checks the contract against the real bucket before its first write.
"""

import contextlib
import json
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, cast

from obstore import exceptions
from obstore.store import GCSStore

from sturdis.data.archive.stores import contract, store
from sturdis.data.archive.stores.bucket_settings import (
    OWN_PREFIX,
    SettingsError,
    check_variables,
    reading_variables,
)
from sturdis.data.archive.stores.bucket_store import BucketStore
from sturdis.data.archive.stores.failures import StorageProvider
from sturdis.text.env_values import parse_boolean, read_variable

if TYPE_CHECKING:
    from obstore.store import ClientConfig, GCSConfig, RetryConfig

_CREDENTIALS_HINT = (
    "GOOGLE_APPLICATION_CREDENTIALS, GOOGLE_SERVICE_ACCOUNT_KEY or the workload identity"
)

_KEY_FILE_ENV_VARS = ("GOOGLE_SERVICE_ACCOUNT", "GOOGLE_APPLICATION_CREDENTIALS")
_SETTINGS = {
    "GOOGLE_APPLICATION_CREDENTIALS": "application_credentials",
    "GOOGLE_SERVICE_ACCOUNT": "service_account",
    "GOOGLE_SERVICE_ACCOUNT_KEY": "service_account_key",
}
_KEY_FILE_ALIASES = ("GOOGLE_SERVICE_ACCOUNT_PATH", "SERVICE_ACCOUNT")
"""Other names under which obstore reads GOOGLE_SERVICE_ACCOUNT from the environment."""

_OVERRIDING_ENV_VARS = ("GOOGLE_BASE_URL", "GOOGLE_BEARER_TOKEN")
"""obstore prefers these to the endpoint and the account of a key."""

_GCLOUD_LOGIN_FILE = "~/.config/gcloud/application_default_credentials.json"

_UNSUPPORTED_CREDENTIALS = {
    "external_account": "Workload Identity Federation",
    "external_account_authorized_user": "Workforce Identity Federation",
    "impersonated_service_account": "service account impersonation",
}
"""Maps credential file types that obstore does not support to the features that issue them."""


class _BaseGoogleStore(BucketStore):
    provider = StorageProvider(
        "gs",
        credentials=_CREDENTIALS_HINT,
        settings=_CREDENTIALS_HINT,
        right_to_delete="storage.objects.delete",
    )

    def _open(self, options: "ClientConfig", retries: "RetryConfig") -> GCSStore:
        with reading_variables(os.environ, "gs") as variables:
            check_variables(variables, *_KEY_FILE_ENV_VARS)
            options["allow_http"] = bool(
                read_variable(variables, "GOOGLE_ALLOW_HTTP", parse_boolean)
            )
            try:
                return GCSStore(
                    self._name,
                    prefix=self._prefix or None,
                    config=_build_config(variables),
                    client_options=options,
                    retry_config=retries,
                )
            except exceptions.BaseError:  # it may quote the key
                raise _credentials_error(variables) from None


def _build_config(variables: Mapping[str, str]) -> "GCSConfig":
    # obstore reads these two itself, and only a value of the same kind overrides them.
    for name in ("GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_KEY"):
        if name in os.environ and name not in variables:
            raise SettingsError(
                "the application's service account would be used instead of the one for Sturdis",
                f"pass the service account for Sturdis in {name} instead",
            )
    has_own_account = any(OWN_PREFIX + name in os.environ for name in _SETTINGS)
    for name in _OVERRIDING_ENV_VARS:
        if has_own_account and name in os.environ:
            raise SettingsError(
                f"the application's {name} would override the service account for Sturdis",
                f"unset it for Sturdis, for example by starting the command with `env -u {name}`",
            )
    config = {key: variables[name] for name, key in _SETTINGS.items() if name in variables}
    has_own_file = f"{OWN_PREFIX}GOOGLE_APPLICATION_CREDENTIALS" in os.environ
    if has_own_file and len(config) == 1 and _find_key_file_alias():
        config["service_account"] = config["application_credentials"]  # overrides the alias
    return cast("GCSConfig", config)


def _find_key_file_alias() -> str | None:
    return next((name for name in _KEY_FILE_ALIASES if name in os.environ), None)


def _credentials_error(environ: Mapping[str, str]) -> SettingsError:
    """Build an error explaining why the credentials were rejected, without exposing them."""
    for source, credentials_type in _iter_credential_types(environ):
        if feature := _UNSUPPORTED_CREDENTIALS.get(credentials_type):
            return SettingsError(
                (
                    f"{source} contains credentials of type {credentials_type} ({feature}), which "
                    "Sturdis does not support"
                ),
                (
                    "set GOOGLE_APPLICATION_CREDENTIALS to a service account's key file.\n"
                    "On Google Cloud, you can instead remove these credentials to use the attached "
                    "service account"
                ),
            )
    if "GOOGLE_SERVICE_ACCOUNT" not in environ and (alias := _find_key_file_alias()):
        return SettingsError(
            f"cannot read the service account's key. The storage client takes {alias} for the "
            "path of a key file",
            f"unset {alias}, or pass a key file in GOOGLE_SERVICE_ACCOUNT",
        )
    return SettingsError("cannot read the service account's key")


def _iter_credential_types(environ: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each credentials source (variable or file) and its `type` field."""
    if key := environ.get("GOOGLE_SERVICE_ACCOUNT_KEY"):
        yield "GOOGLE_SERVICE_ACCOUNT_KEY", _parse_credential_type(key)
    paths = {name: environ[name] for name in _KEY_FILE_ENV_VARS if name in environ}
    if "GOOGLE_APPLICATION_CREDENTIALS" not in paths:
        paths[_GCLOUD_LOGIN_FILE] = _GCLOUD_LOGIN_FILE
    for source, path in paths.items():
        with contextlib.suppress(OSError, RuntimeError):  # RuntimeError means no home directory
            yield source, _parse_credential_type(Path(path).expanduser().read_bytes())


def _parse_credential_type(credentials: str | bytes) -> str:
    try:
        return str(json.loads(credentials)["type"])
    except (KeyError, TypeError, ValueError):
        return ""


class GoogleStore(_BaseGoogleStore):
    """A `Store` at gs://BUCKET/PREFIX."""

    _is_verified = False

    def create(self, name: str, content: bytes) -> None:
        """See `Store.create`."""
        self._verify_contract()
        super().create(name, content)

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """See `Store.upload`."""
        self._verify_contract()
        super().upload(name, chunks)

    def _verify_contract(self) -> None:
        if self._is_verified:
            return
        if violation := contract.find_violation(
            _BaseGoogleStore(self._name, self._prefix, silence=self._read_timeout)
        ):
            advice = (
                "access the bucket as s3:// with an HMAC key and AWS_ENDPOINT_URL, or use "
                "another backup location"
            )
            raise store.unavailable_error(str(self), f"in a test, {violation}", advice)
        self._is_verified = True
