"""The registry of all environment variables. `make docs` renders it into docs/environment.md."""

import difflib
import re
from collections.abc import Iterable

import click

from sturdis.cli.protect.options import protect_options

PREFIX = "STURDIS_"

MIN_SIMILARITY = 0.75

_LIKELY_GUESSES = {"ENCRYPTION_KEY": "STURDIS_KEY", "ENCRYPTION_KEY_FILE": "STURDIS_KEY_FILE"}
"""Wrong names that are not similar to the right ones, and would leave the backup unencrypted."""

Section = dict[str, str]
"""Maps a variable, or several related ones separated by spaces, to a description in Markdown."""

_SERVICE: Section = {
    "PORT": "Port of the dashboard and /healthz, unless `STURDIS_LISTEN` is set.",
    "STURDIS_WATCH_PASSWORD": "Password of the dashboard, with any username.",
    "STURDIS_JSON": "Print JSON instead of text.",
}

_REDIS: Section = {
    "STURDIS_TARGET": "Redis URL for all commands. It takes precedence over `REDIS_URL`.",
    "REDIS_URL": "Your application's Redis URL. See [which commands use it]"
    "(targets.md#the-default-server).",
    "REDIS_HOST REDIS_PORT": "Address of Redis, if `REDIS_URL` is not set.",
    "REDIS_DB": "Database number, with `REDIS_HOST`.",
    "REDIS_TLS": "Use TLS, with `REDIS_HOST`.",
    "REDIS_USERNAME REDIS_PASSWORD": "Login for the server in `REDIS_URL` or `REDIS_HOST`.",
    "REDISCLI_AUTH": "Password for any server. See [the order](targets.md#password-sources).",
    "STURDIS_PASSWORD_FILE": "File with the password. It is reread for each new connection.",
    "STURDIS_MASTER_NAME REDIS_MASTER_NAME": "Name of the master, if Sentinel monitors several.",
    "REDIS_SENTINELS": "Addresses of the sentinels. The local server sets it for your command.",
    "STURDIS_TLS_CA": "File with the CA certificate that signed the server's certificate.",
    "STURDIS_TLS_CERT STURDIS_TLS_KEY": "Files with the client certificate and its private key.",
    "STURDIS_TLS_SERVER_NAME": "Host name to expect in the server's certificate.",
    "STURDIS_TLS_INSECURE": "Do not verify the server's certificate.",
    "STURDIS_PROVIDER": "Your [provider](managed.md#providers), if it is not detected.",
    "STURDIS_MAXMEMORY": "Memory limit of Redis, such as `250mb`, if INFO hides it.",
    "STURDIS_ALLOW_EVICTION": "Read from a nearly full server, even if that can evict keys.",
}

_BACKUP: Section = {
    "STURDIS_KEY": "Private key that [encrypts and decrypts the backup](encryption.md).",
    "STURDIS_KEY_FILE": "Files with private keys, separated by colons.",
    "STURDIS_RECIPIENTS": "Public keys to encrypt the backup for, separated by commas or spaces.",
    "STURDIS_MEMORY_LIMIT": "Memory limit of the Sturdis container, such as `512Mi`, if its cgroup "
    "does not show it. [Restores and their tests](protect.md#memory) stay below this limit.",
    "RAILWAY_ENVIRONMENT_ID RENDER_SERVICE_ID FLY_APP_NAME HEROKU_APP_ID": "Set by the platform. "
    "The backup uses it to recognize [a copied environment](protect.md#copied-environments).",
    "STURDIS_ARCHIVE_HEARTBEAT": "URL that `archive run` pings while the backup is current.",
}

_S3: Section = {
    "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN": "Credentials.",
    "AWS_WEB_IDENTITY_TOKEN_FILE": "Token file for an IAM role, as on EKS.",
    "AWS_PROFILE AWS_DEFAULT_PROFILE": "Profile in the AWS config files.",
    "AWS_CONFIG_FILE AWS_SHARED_CREDENTIALS_FILE": "Paths of the AWS config files.",
    "AWS_REGION AWS_DEFAULT_REGION": "Region of the bucket.",
    "AWS_ENDPOINT_URL_S3 AWS_ENDPOINT_URL AWS_ENDPOINT": "URL of an S3-compatible service.",
    "AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "Put the bucket's name in the endpoint's host name.",
    "AWS_S3_URL_STYLE": "Railway's form of the previous setting: `virtual` or `path`.",
    "AWS_CA_BUNDLE": "File with the endpoint's CA certificate.",
    "AWS_REQUEST_CHECKSUM_CALCULATION": "Set it to `when_required` to upload without checksums.",
}

_AZURE: Section = {
    "AZURE_STORAGE_CONNECTION_STRING": "Account, credentials and endpoint in one value.",
    "AZURE_STORAGE_ACCOUNT AZURE_STORAGE_ACCOUNT_NAME": "Name of the storage account.",
    "AZURE_STORAGE_KEY AZURE_STORAGE_ACCOUNT_KEY": "Account key.",
    "AZURE_STORAGE_SAS_TOKEN AZURE_STORAGE_SAS_KEY": "Shared access signature.",
    "AZURE_STORAGE_ENDPOINT AZURE_ENDPOINT": "URL of a custom endpoint.",
}

_GOOGLE: Section = {
    "GOOGLE_APPLICATION_CREDENTIALS GOOGLE_SERVICE_ACCOUNT": "File with a service account key.",
    "GOOGLE_SERVICE_ACCOUNT_KEY": "Service account key, as JSON.",
    "GOOGLE_ALLOW_HTTP": "Allow an endpoint without TLS, such as a local proxy.",
}

_GENERAL: Section = {
    "STURDIS_SPEC": "Path of the [config file](spec.md).",
    "STURDIS_COMMAND": "What suggested commands start with, such as "
    "`docker compose exec sturdis sturdis`.",
    "STURDIS_DEBUG": "Print the [debug log](debug.md).",
    "STURDIS_DRILL_HOOKS": "Hooks file for [drills](drills.md).",
    "KUBECONFIG": "Paths of the kubeconfig files.",
    "HTTPS_PROXY HTTP_PROXY NO_PROXY": "Proxy for HTTP requests, such as to the Kubernetes API.",
    "SSL_CERT_FILE SSL_CERT_DIR": "CA certificates to trust instead of the system's.",
    "NO_COLOR": "Turn off colors, if it has any value.",
    "TERM": "The value `dumb` turns off colors and live progress.",
    "TZ": "Time zone for local times, such as the time of the daily digest.",
    "TMPDIR": "Directory for temporary files.",
    "XDG_STATE_HOME XDG_DATA_HOME XDG_CACHE_HOME": "Base directories for "
    "[the files that Sturdis keeps](uninstall.md).",
}

INTERNAL_VARIABLES = frozenset({
    # Set by Sturdis for its own processes and pods.
    "STURDIS_NOHUP", "STURDIS_PASSWORD", "STURDIS_POD_NAMESPACE", "STURDIS_SHIM",
    "STURDIS_SHIM_FOLDER", "STURDIS_CALLER", "_STURDIS_COMPLETE",
    # Read by the Google storage client. Sturdis keeps them from replacing prefixed credentials.
    "GOOGLE_SERVICE_ACCOUNT_PATH", "GOOGLE_BASE_URL", "GOOGLE_BEARER_TOKEN",
    # Set by Kubernetes, the shell or Git.
    "KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT", "HOME", "PATH", "VIRTUAL_ENV",
    "GIT_COMMON_DIR", "GIT_DIR", "GIT_INDEX_FILE", "GIT_PREFIX", "GIT_WORK_TREE",
})  # fmt: skip

_SERVICE_LINK = re.compile(r"_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)\w*)?)$")
"""Kubernetes sets such variables for each Service, whose name may start with `sturdis`."""


def list_sections() -> dict[str, Section]:
    """Return the documented variables, by section title."""
    return {
        "The protect command": _describe_protect_options() | _SERVICE,
        "Redis": _REDIS,
        "Backups": _BACKUP,
        "Amazon S3": _S3,
        "Azure Blob Storage": _AZURE,
        "Google Cloud Storage": _GOOGLE,
        "General": _GENERAL,
    }


def _describe_protect_options() -> Section:
    options = click.command(protect_options(lambda: None)).params
    variables = {
        option.opts[0]: option.envvar[0] for option in options if isinstance(option.envvar, list)
    }
    section = {}
    for option in options:
        if isinstance(option, click.Option):
            text = (option.help or "").partition(" Also set by ")[0]
            text = re.sub(r"--[a-z-]+", lambda flag: f"`{variables.get(flag[0], flag[0])}`", text)
            if option.metavar and ":" in option.metavar:
                text += f" The format is `{option.metavar}`."
            section[variables[option.opts[0]]] = text
    return section


def list_documented_names() -> list[str]:
    """Return the name of every variable that users can set."""
    names = [name for rows in list_sections().values() for row in rows for name in row.split()]
    return names + [PREFIX + name for row in _S3 | _AZURE | _GOOGLE for name in row.split()]


def describe_misspelled_variables(names: Iterable[str]) -> list[str]:
    """Return a warning for each unknown STURDIS_ variable whose name is close to a known one."""
    documented = list_documented_names()
    # The common prefix would make all names look similar.
    by_suffix = _LIKELY_GUESSES | {
        name.removeprefix(PREFIX): name for name in documented if name.startswith((PREFIX, "REDIS"))
    }
    warnings: list[str] = []
    for name in sorted({*names} - {*documented} - INTERNAL_VARIABLES):
        if name.startswith(PREFIX) and not _SERVICE_LINK.search(name):
            suffix = name.removeprefix(PREFIX).upper()
            warnings += (
                f"{name} is not a Sturdis setting, and is ignored. Did you mean {by_suffix[match]}?"
                for match in difflib.get_close_matches(suffix, by_suffix, 1, MIN_SIMILARITY)
            )
    return warnings
