"""Azure Blob Storage backend.

obstore supports its own AZURE_… variables, workload identity and managed identity. This module adds
support for the `az` CLI's variables, including the connection string shown in the portal.
"""

import base64
import os
import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, cast

from obstore.store import AzureStore as Container

from sturdis.data.archive.stores.bucket_settings import (
    AZURE_CONNECTION_ENV_VAR,
    OWN_PREFIX,
    SettingsError,
    check_endpoint,
    check_variables,
    reading_variables,
)
from sturdis.data.archive.stores.bucket_store import BucketStore
from sturdis.data.archive.stores.failures import StorageProvider

if TYPE_CHECKING:
    from obstore.store import AzureConfig, AzureCredential, ClientConfig, RetryConfig

CONNECTION_STRING_ENV_VAR = AZURE_CONNECTION_ENV_VAR

_SETTINGS = {
    "account_name": ("AccountName", "AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"),
    "account_key": ("AccountKey", "AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"),
    "sas_key": ("SharedAccessSignature", "AZURE_STORAGE_SAS_TOKEN", "AZURE_STORAGE_SAS_KEY"),
    "endpoint": ("BlobEndpoint", "AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
}
"""Maps each obstore setting to its connection string field and environment variables."""


class AzureStore(BucketStore):
    """A `Store` at az://CONTAINER/PREFIX."""

    provider = StorageProvider(
        "az",
        credentials=f"{CONNECTION_STRING_ENV_VAR}, AZURE_STORAGE_KEY or the managed identity",
        settings=f"{CONNECTION_STRING_ENV_VAR}, or AZURE_STORAGE_ACCOUNT and AZURE_STORAGE_KEY",
        right_to_delete="deleting blobs",
        endpoint="the storage account",
        bucket="container",
    )

    def _open(self, options: "ClientConfig", retries: "RetryConfig") -> Container:
        config = load_settings(os.environ)
        options["allow_http"] = config.get("endpoint", "").startswith("http://")
        has_own_variables = any(name.startswith(f"{OWN_PREFIX}AZURE_") for name in os.environ)
        return Container(
            self._name,
            prefix=self._prefix or None,
            config=cast("AzureConfig", config),
            client_options=options,
            retry_config=retries,
            credential_provider=_make_credential_provider(config) if has_own_variables else None,
        )


def _make_credential_provider(config: Mapping[str, str]) -> "Callable[[], AzureCredential] | None":
    """Return the key as a provider, which obstore prefers to the application's variables."""
    if key := config.get("account_key"):
        return lambda: {"access_key": key, "expires_at": None}
    if token := config.get("sas_key"):
        return lambda: {"sas_token": token, "expires_at": None}
    return None


def load_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Load obstore settings. The connection string takes precedence over other variables.

    Raises:
        SettingsError: The account name is missing, or a value is invalid.
    """
    with reading_variables(environ, "az") as variables:
        config = _build_settings(variables)
    if environ.keys() & _SETTINGS["endpoint"]:  # obstore would use the application's endpoint
        config.setdefault("endpoint", f"https://{config['account_name']}.blob.core.windows.net")
    return config


def _build_settings(environ: Mapping[str, str]) -> dict[str, str]:
    check_variables(environ, CONNECTION_STRING_ENV_VAR)
    pairs = (part.partition("=") for part in environ.get(CONNECTION_STRING_ENV_VAR, "").split(";"))
    fields = {key.strip().lower(): value.strip() for key, _equals, value in pairs}
    config = {}
    for setting, (field, *variables) in _SETTINGS.items():
        check_variables(environ, *variables)
        values = (fields.get(field.lower()), *map(environ.get, variables))
        if value := next(filter(None, values), None):
            config[setting] = value
    if "endpoint" in config:
        check_endpoint("AZURE_STORAGE_ENDPOINT or BlobEndpoint", config["endpoint"])
        # A SAS connection string includes the account name only in its endpoint.
        if match := re.match(r"https://(\w+)\.blob\.", config["endpoint"]):
            config.setdefault("account_name", match[1])
    if not re.fullmatch("[a-z0-9]+", account := config.get("account_name", "")):
        raise SettingsError(
            "the storage account name is missing, or contains characters other than lowercase "
            "letters and digits"
        )
    if "endpoint" not in config and (suffix := fields.get("endpointsuffix")):
        config["endpoint"] = check_endpoint("EndpointSuffix", f"https://{account}.blob.{suffix}")
    try:
        base64.b64decode(config.get("account_key", ""), validate=True)
    except ValueError:
        raise SettingsError("the account key is incomplete or not valid Base64") from None
    return config
