"""Resolves a bucket's endpoint, region, CA and credentials with AWS CLI precedence.

obstore reads the literal AWS_… variables, web identity tokens and the container and instance roles
itself. This module overrides the variables with their parsed values, and adds profiles and a
private certificate authority.
"""

import configparser
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from sturdis.data.archive.stores.bucket_settings import (
    AWS_ENDPOINT_ENV_VARS,
    AWS_KEY_ENV_VARS,
    SettingsError,
    check_endpoint,
    check_variables,
    reading_variables,
)
from sturdis.data.archive.stores.s3_addressing import (
    find_bucket_endpoint,
    read_virtual_hosted_switch,
)

if TYPE_CHECKING:
    from obstore.store import S3Credential

PROCESS_TIMEOUT_SECONDS = 60.0
"""The timeout for an external credential process."""

DEFAULT_REGION = "us-east-1"
"""The region that obstore assumes if none is configured."""

_CREDENTIAL_ENV_VARS = ("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE")
_WEB_IDENTITY_KEYS = ("web_identity_token_file", "role_arn", "role_session_name")


@dataclass(frozen=True)
class AwsSettings:
    """S3 client settings that obstore cannot read from the environment."""

    config: Mapping[str, str]
    allow_http: bool
    ca: bytes | None
    credentials: "Callable[[], S3Credential] | None" = field(repr=False)
    """A credential provider, or None to use obstore's own credential lookup."""
    endpoint: str = ""
    """The S3 endpoint URL, or an empty string for Amazon S3."""
    region: str = DEFAULT_REGION
    """The region that requests are signed for."""
    bucket_endpoint: str = ""
    """The endpoint including the bucket, if requests to `endpoint` are virtual-hosted."""
    sends_checksum: bool = True


def load_settings(environ: Mapping[str, str], bucket: str = "") -> AwsSettings:
    """Load settings from the AWS profile and the environment, which takes precedence.

    Raises:
        SettingsError: The profile or the CA file is missing or cannot be read.
    """
    with reading_variables(environ, "s3") as variables:
        return _build_settings(variables, environ, bucket)


def _build_settings(
    environ: Mapping[str, str], literal: Mapping[str, str], bucket: str
) -> AwsSettings:
    """Build the settings from the parsed variables. `literal` has those that obstore reads."""
    check_variables(environ, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
    name = environ.get("AWS_PROFILE") or environ.get("AWS_DEFAULT_PROFILE")
    has_credentials = any(map(environ.get, _CREDENTIAL_ENV_VARS))
    # If the environment has credentials, the default profile may be for another provider.
    profile = {} if has_credentials and not name else _read_profile(environ, name)
    endpoint = ""
    if variable := next(
        (candidate for candidate in AWS_ENDPOINT_ENV_VARS if candidate in environ), None
    ):
        check_variables(environ, variable)
        endpoint = check_endpoint(variable, environ[variable])
    if not endpoint and (endpoint := _profile_endpoint(profile)):
        check_endpoint("endpoint_url of the profile", endpoint)
    bucket_endpoint = bucket and find_bucket_endpoint(environ, endpoint, bucket)
    is_virtual_hosted = bucket_endpoint or read_virtual_hosted_switch(environ)
    region = _resolve_region(environ, profile, has_endpoint=bool(endpoint))
    config = {
        "region": region,
        "virtual_hosted_style_request": "true" if is_virtual_hosted else "false",
    }
    if endpoint:
        config["endpoint"] = bucket_endpoint or endpoint
        if "AWS_ENDPOINT_URL_S3" in literal:  # obstore prefers it to `endpoint`
            config["aws_endpoint_url_s3"] = config["endpoint"]
    if token_file := environ.get("AWS_WEB_IDENTITY_TOKEN_FILE"):
        config["web_identity_token_file"] = token_file
    if environ.get("AWS_SESSION_TOKEN"):
        check_variables(environ, "AWS_SESSION_TOKEN")
    credentials = None
    if not has_credentials and "web_identity_token_file" in profile:
        config |= {key: profile[key] for key in _WEB_IDENTITY_KEYS if key in profile}
    elif not has_credentials:
        credentials = _make_credential_provider(name or "default", profile)
    if not credentials and any(environ.get(key) != literal.get(key) for key in AWS_KEY_ENV_VARS):
        credentials = _make_key_provider(environ)
    ca = _read_ca(environ.get("AWS_CA_BUNDLE") or profile.get("ca_bundle"))
    checksum_mode = environ.get("AWS_REQUEST_CHECKSUM_CALCULATION", "")
    allow_http = endpoint.startswith("http://")
    return AwsSettings(
        config=config,
        allow_http=allow_http,
        ca=ca,
        credentials=credentials,
        endpoint=endpoint,
        region=region,
        bucket_endpoint=bucket_endpoint,
        sends_checksum=checksum_mode.lower() != "when_required",
    )


def _make_key_provider(environ: Mapping[str, str]) -> "Callable[[], S3Credential]":
    """Return the keys as a provider, to which obstore does not add the environment's token."""
    key_id, secret, token = map(environ.get, AWS_KEY_ENV_VARS)
    if not (key_id and secret):
        raise SettingsError(
            "the credentials are incomplete", "set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    return _Credentials(key_id, secret, token or None).to_obstore


def _resolve_region(
    environ: Mapping[str, str], profile: Mapping[str, str], *, has_endpoint: bool
) -> str:
    env_region = environ.get("AWS_REGION") or environ.get("AWS_DEFAULT_REGION")
    region = env_region or profile.get("region", "")
    if not re.fullmatch(r"[\w.-]*", region, re.ASCII):
        raise SettingsError(
            f"{region!r} is not a valid region", "set AWS_REGION to a region such as eu-west-1"
        )
    if not region and not has_endpoint:  # it becomes part of Amazon's host name
        check_variables(environ, "AWS_REGION", "AWS_DEFAULT_REGION")
    return region or DEFAULT_REGION


def _read_profile(environ: Mapping[str, str], name: str | None) -> dict[str, str]:
    config = _read_ini(environ.get("AWS_CONFIG_FILE") or "~/.aws/config")
    secrets = _read_ini(environ.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials")
    profile_name = name or "default"
    sections = (
        config.get("default") if profile_name == "default" else None,
        config.get(f"profile {profile_name}"),
        secrets.get(profile_name),
    )
    if name and all(section is None for section in sections):
        raise SettingsError(f"the AWS profile {name} does not exist")
    profile = {key: value for section in sections for key, value in (section or {}).items()}
    services = config.get(f"services {profile.get('services')}", {})
    return profile | ({"s3": services["s3"]} if "s3" in services else {})


def _read_ini(path: str) -> dict[str, dict[str, str]]:
    parser = configparser.RawConfigParser(strict=False)
    try:
        parser.read(Path(path).expanduser(), encoding="utf-8")
    except RuntimeError:  # the user has no home folder
        return {}
    except (configparser.Error, UnicodeError):  # the error quotes lines, which may be secrets
        raise SettingsError(f"{path} is not a valid INI file") from None
    return {section: dict(parser[section]) for section in parser.sections()}


def _profile_endpoint(profile: Mapping[str, str]) -> str:
    """Return the endpoint from the `s3` section, falling back to the profile's own endpoint."""
    pairs = (line.partition("=") for line in profile.get("s3", "").splitlines())
    nested = {key.strip(): value.strip() for key, _equals, value in pairs}
    return nested.get("endpoint_url") or profile.get("endpoint_url", "")


def _read_ca(path: str | None) -> bytes | None:
    if not path:
        return None
    try:
        content = Path(path).expanduser().read_bytes()
    except OSError as error:
        raise SettingsError(f"cannot read the CA bundle {path}: {error.strerror}") from error
    if b"-----BEGIN CERTIFICATE-----" not in content:
        raise SettingsError(f"the CA bundle {path} contains no PEM certificate")
    return content


def _make_credential_provider(
    name: str, profile: Mapping[str, str]
) -> "Callable[[], S3Credential] | None":
    if profile.keys() & {"role_arn", "sso_session", "sso_start_url", "login_session"}:
        if shutil.which("aws") is None:
            raise SettingsError(
                f"the profile {name} uses a role or a login, which requires the `aws` CLI"
            )
        export = ("aws", "configure", "export-credentials", "--format", "process")
        return partial(_run_process, name, (*export, "--profile", name))
    if "aws_access_key_id" in profile:
        if "aws_secret_access_key" not in profile:
            raise SettingsError(f"the profile {name} has no aws_secret_access_key")
        keys = profile["aws_access_key_id"], profile["aws_secret_access_key"]
        return _Credentials(*keys, profile.get("aws_session_token")).to_obstore
    if "credential_process" in profile:
        try:
            return partial(_run_process, name, shlex.split(profile["credential_process"]))
        except ValueError as error:
            raise SettingsError(f"credential_process of the profile {name}: {error}") from error
    return None


class _Credentials(msgspec.Struct, frozen=True, rename="pascal"):
    """The output of a `credential_process`."""

    access_key_id: str
    secret_access_key: str
    session_token: str | None = None
    expiration: datetime | None = None

    def to_obstore(self) -> "S3Credential":
        return {
            "access_key_id": self.access_key_id,
            "secret_access_key": self.secret_access_key,
            "token": self.session_token,
            "expires_at": self.expiration and self.expiration.astimezone(UTC),
        }


def _run_process(name: str, command: Sequence[str]) -> "S3Credential":
    """Run a credential process and parse its output, which is never displayed."""
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=PROCESS_TIMEOUT_SECONDS,
            check=True,
        )
        return msgspec.json.decode(result.stdout, type=_Credentials).to_obstore()
    except (OSError, IndexError, subprocess.SubprocessError, msgspec.MsgspecError):
        why = (
            f"the credential program for the profile {name} returned no credentials. Its login "
            "may have expired"
        )
        raise SettingsError(why) from None
