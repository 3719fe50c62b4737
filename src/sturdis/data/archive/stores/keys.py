"""Load the age keys for encrypted backups from the environment.

Like bucket credentials, keys are passed in environment variables, so they are available to every
store and to the restore test subprocess. `--key-file` and `--recipient` set these variables.
"""

import contextlib
import importlib.util
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from sturdis.access import installation
from sturdis.errors import MachineError, UsageError
from sturdis.model import commands
from sturdis.text import env_values

KEY_FILE_ENV_VAR = "STURDIS_KEY_FILE"
"""The paths of the key files, separated as in PATH."""

KEY_ENV_VAR = "STURDIS_KEY"
"""Environment variable holding key file contents, for platforms that pass secrets that way."""

RECIPIENTS_ENV_VAR = "STURDIS_RECIPIENTS"
"""Environment variable listing extra recipient public keys, separated by commas or spaces."""

MAX_KEY_FILE_BYTES = 1 << 20

_KEYGEN_HINT = "pass a key file created with `age-keygen -o key`"


@dataclass(frozen=True)
class EncryptionKeys:
    """The encryption keys configured for this process."""

    secrets: Mapping[str, str] = field(repr=False)
    """A mapping from public key to secret key."""
    recipients: frozenset[str] = frozenset()
    """Additional public keys whose secret keys are not available here."""


@contextlib.contextmanager
def using_keys(*files: str | os.PathLike[str], recipients: Sequence[str] = ()) -> Iterator[None]:
    """Use these encryption keys process-wide for the duration of the block.

    Args:
        files: Key files from `age-keygen`. Defaults to those set in the environment.
        recipients: Additional public keys to encrypt to.

    Raises:
        UsageError: `usage.key`.
    """
    values = {RECIPIENTS_ENV_VAR: ",".join(recipients)} if recipients else {}
    if paths := [_resolve_key_path(file) for file in files]:
        values[KEY_FILE_ENV_VAR] = os.pathsep.join(paths)
    previous = {name: os.environ.get(name) for name in values}
    if values:
        load({**os.environ, **values})  # fail early on invalid keys
    os.environ.update(values)
    try:
        with suggest_key_options(paths, recipients):
            yield
    finally:
        for name, value in previous.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


@contextlib.contextmanager
def suggest_key_options(paths: Sequence[str], public_keys: Sequence[str] = ()) -> Iterator[None]:
    """Add key files and recipients to the commands that are suggested during the block."""
    previous = [*commands.key_options]
    files = (("--key-file", path) for path in paths)
    # The variable may have been set for this command alone.
    recipient_options = (
        ("--recipient", key) for key in (*public_keys, *(get_recipients() if paths else ()))
    )
    commands.key_options[:] = dict.fromkeys((*previous, *files, *recipient_options))
    try:
        yield
    finally:
        commands.key_options[:] = previous


def _resolve_key_path(file: str | os.PathLike[str]) -> str:
    _reject_secret_key("the name of the key file", os.fspath(file))
    if not os.fspath(file):
        raise _empty_value_error("--key-file")
    path = str(Path(file).expanduser().absolute())
    if os.pathsep in path:
        raise _invalid_key_error(
            f"the key file {path}", f"its path contains a {os.pathsep!r}", "move the file"
        )
    return path


def get_key_files(environ: Mapping[str, str] = os.environ) -> tuple[str, ...]:
    """Return the key file paths set in the environment."""
    paths = _read_setting(environ, KEY_FILE_ENV_VAR).split(os.pathsep)
    return tuple(_resolve_key_path(path) for path in paths if path)


def get_recipients(environ: Mapping[str, str] = os.environ) -> tuple[str, ...]:
    """Return the recipient public keys set in the environment."""
    recipients = _read_setting(environ, RECIPIENTS_ENV_VAR).replace(",", " ").split()
    return tuple(map(env_values.unwrap, recipients))


def _read_setting(environ: Mapping[str, str], name: str) -> str:
    return env_values.read_variable(environ, name, env_values.parse_text, code="usage.key") or ""


def load(environ: Mapping[str, str]) -> EncryptionKeys | None:
    """Load the keys configured in the environment, or return None if there are none.

    Raises:
        UsageError: `usage.key`.
        MachineError: `machine.unsupported`.
    """
    texts = {f"the key file {path}": _read(path) for path in get_key_files(environ)}
    if env_values.is_set(environ, KEY_ENV_VAR):
        value = environ[KEY_ENV_VAR]
        is_quoted = value.lstrip()[0] in env_values.QUOTES
        texts[KEY_ENV_VAR] = env_values.unwrap(value) if is_quoted else value  # keeps line numbers
    public_keys = get_recipients(environ)
    if (texts or public_keys) and importlib.util.find_spec("pyrage") is None:
        raise MachineError(
            "machine.unsupported",
            "encrypted backups require the pyrage package",
            why="pyrage has no prebuilt package for musl systems such as Alpine, so it is not "
            "installed there",
            do="use a system with glibc, such as Debian. To build pyrage instead, run `apk add "
            f"build-base cargo`, and then {installation.build_install_command('pyrage')}",
        )
    if texts:
        secrets: dict[str, str] = {}
        for source, text in texts.items():
            secrets |= _parse_secret_keys(source, text)
        return EncryptionKeys(secrets, frozenset(map(_parse_recipient, public_keys)))
    for name in (KEY_FILE_ENV_VAR, KEY_ENV_VAR):
        if name in environ:  # a missing secret must not result in an unencrypted backup
            raise _empty_value_error(name)
    if public_keys:
        why = "the backup process must read its own backup to resume and to run restore tests"
        raise UsageError(
            "usage.key", "--recipient requires a key file", why=why, do="add --key-file"
        )
    return None


def _read(path: str) -> str:
    source = f"the key file {path}"
    try:
        if not stat.S_ISREG(Path(path).stat().st_mode):
            why = "the key is read more than once, so it must be in a regular file"
            raise _invalid_key_error(
                source, why, f"{_KEYGEN_HINT}, or put the key in {KEY_ENV_VAR}"
            )
        with Path(path).open("rb") as file:
            return file.read(MAX_KEY_FILE_BYTES).decode("utf-8-sig", errors="replace")
    except PermissionError as error:
        raise _invalid_key_error(
            source, "permission denied", "give this user permission to read the file"
        ) from error
    except OSError as error:
        raise _invalid_key_error(source, error.strerror or str(error)) from error


def _parse_secret_keys(source: str, text: str) -> dict[str, str]:
    """Parse an `age-keygen` file. Errors never quote its lines, which may be secret."""
    import pyrage

    if text.lstrip().startswith(("age-encryption.org/", "-----BEGIN AGE")):
        why = "the key is itself encrypted"
        raise _invalid_key_error(
            source,
            why,
            (f'decrypt it into the environment variable:\n  export {KEY_ENV_VAR}="$(age -d FILE)"'),
        )
    by_public_key = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), start=1):
        if line.startswith("#"):
            continue
        try:
            for secret_key in line.split():  # values in a .env file are limited to one line
                by_public_key[str(pyrage.x25519.Identity.from_str(secret_key).to_public())] = (
                    secret_key
                )
        except (pyrage.IdentityError, UnicodeError):
            kind = "a public key" if line.startswith("age1") else "unrecognized text"
            why = f"line {number} is {kind}, not a secret key (AGE-SECRET-KEY-1…)"
            raise _invalid_key_error(source, why) from None
    if not by_public_key:
        raise _invalid_key_error(source, "it does not contain a key")
    return by_public_key


def _parse_recipient(text: str) -> str:
    import pyrage

    _reject_secret_key("a recipient", text)
    try:
        return str(pyrage.x25519.Recipient.from_str(text))
    except (pyrage.RecipientError, UnicodeError):
        advice = (
            "pass a public key. To print the public key of a key file, run:\n  age-keygen -y FILE"
        )
        raise _invalid_key_error(
            f"the recipient {text}", "it is not a public key (age1…)", advice
        ) from None


def _reject_secret_key(source: str, text: str) -> None:
    if "AGE-SECRET-KEY-" in text.upper():
        advice = (
            f"pass the secret key in a file or in {KEY_ENV_VAR}. A recipient is a public key, "
            "which starts with age1"
        )
        raise _invalid_key_error(source, "it is a secret key", advice)


def _empty_value_error(name: str) -> UsageError:
    why = "the value is empty, which can mean that an environment variable is not set"
    return _invalid_key_error(
        name, why, "provide a value, or remove the setting for an unencrypted backup"
    )


def _invalid_key_error(source: str, why: str, advice: str = _KEYGEN_HINT) -> UsageError:
    return UsageError("usage.key", f"cannot use {source}", why=why, do=advice)
