"""Builds the shell commands that are suggested to the user.

Commands include untrusted names from servers, files and clusters, such as a queue called
`$(reboot)`. All shell quoting and option escaping happens in this module.
"""

import re
import shlex
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from sturdis.model.address import DEFAULT_TLS, Tls, has_scheme, resembles_address
from sturdis.model.pod_caller import get_caller
from sturdis.text.invocation import DEFAULT_COMMAND, pod_namespace, sturdis

key_options: list[tuple[str, str]] = []
"""The current `--key-file` and `--recipient` options, included in suggested backup commands."""

SAVED_JOBS_FILENAME = "saved-jobs.jsonl"

COMMANDS_WITH_TARGET = (
    "advise",
    "cli",
    "connect",
    "copy",
    "doctor",
    "probe",
    "queues",
    "verify",
    "watch",
)
"""Subcommands that accept a Redis URL and connection options."""

COMMANDS_WITH_ADDRESS = ("down", *COMMANDS_WITH_TARGET)
"""Subcommands that accept a Redis URL."""

COMMANDS_WITH_NAMESPACE = (*COMMANDS_WITH_ADDRESS, "apply", "archive", "grow", "migrate", "restore")
"""Subcommands that accept `-n`."""

COMMANDS_WITH_CONTEXT = (
    "advise",
    "apply",
    "archive",
    "cli",
    "connect",
    "copy",
    "doctor",
    "grow",
    "migrate",
    "probe",
    "queues",
    "restore",
    "verify",
    "watch",
)
"""Subcommands that accept `--context`."""

COMMANDS_WITH_SPEC = (*COMMANDS_WITH_CONTEXT, "render", "up")
"""Subcommands that accept `--spec` and `--env`."""

_COMMANDS_FOR_DEPLOYMENT = (*COMMANDS_WITH_TARGET, "archive", "restore")
"""Subcommands in which `--context` takes the place of the server and the backup location."""

_COMMANDS_WITH_KEYS = ("archive", "restore")
_COMMANDS_WITH_NAMES = ("probe", "queues")
_COMMANDS_WITH_PATHS = ("archive", "copy", "queues restore", "repair", "restore")
_COMMANDS_WITH_QUEUE_LISTS = ("probe", "queues check", "queues clean", "queues repair")
_MIN_ARGUMENTS = {
    **dict.fromkeys(("queues promote", "queues remove", "queues retry", "queues show"), 2),
    **dict.fromkeys(("queues find", "queues pause", "queues restore", "queues resume"), 1),
    **dict.fromkeys(("copy", "repair", "restore"), 1),
}
"""Minimum argument count per subcommand, used to detect arguments that look like options."""

_FLAGS = ("--adopt", "--dry-run", "--history", "--tls-insecure", "--undo", "--yes")
"""Boolean flags that can precede a positional argument in suggested commands."""

_OPTION_PATTERN = re.compile(r"--[a-z][a-z-]*|-[a-zA-Z]")
_POWERSHELL_SAFE_PATTERN = re.compile(
    r"(?:[A-Za-z_/\\]|\.{1,2}[/\\])[\w@+=:./\\-]*|--?[A-Za-z][\w-]*|0|[1-9]\d{0,8}|[.-]", re.ASCII
)
"""Matches arguments that need no quoting in PowerShell. `1kb` would be parsed as a number, and a
bare `--` would not reach npx.ps1."""

_FILE_TOOLS = ("cd", "chmod", "chown", "cp", "ln", "mkdir", "mv", "rm")


def shell_command(*words: str) -> str:
    """Join arguments into a command line, quoted for the shell (PowerShell on Windows).

    Unprintable characters use the $'...' form of bash, ksh and zsh. Other shells read that as a
    different, harmless name.
    """
    if words and words[0] in _FILE_TOOLS:
        # Such a tool is suggested with at most one group of short options, which comes first.
        start = 2 if words[2:] and re.fullmatch(r"-[a-zA-Z]{1,2}", words[1]) else 1
        words = (
            *words[:start],
            *(f"./{arg}" if arg[:1] == "-" else arg for arg in words[start:]),
        )
    return (
        powershell_command(*words)
        if sys.platform == "win32"
        else " ".join(map(_quote_for_posix, words))
    )


def render_command(verb: str, args: Sequence[str]) -> str:
    """Return a Sturdis command as the user would type it. Every builder ends here."""
    words = verb.split()
    if (caller := get_caller()) and words and words[0] in _COMMANDS_FOR_DEPLOYMENT:
        if verb == "archive" and args:  # its task is passed as an argument
            words.append(args[0])
            args = args[1:]
        args = caller.adapt_arguments(" ".join(words), args)
    return f"{sturdis()} {shell_command(*words, *args)}"


def powershell_command(*words: str) -> str:
    """Join arguments into a single command line, quoted for PowerShell."""
    line = " ".join(map(_quote_for_powershell, words))
    # Without `&`, PowerShell reads a quoted program name as a string.
    return f"& {line}" if words[1:] and line[0] in "'\"" else line


def _quote_for_powershell(arg: str) -> str:
    arg = arg.replace("\0", "\\x00")
    if _POWERSHELL_SAFE_PATTERN.fullmatch(arg):
        return arg
    # PowerShell treats typographic quotation marks like plain ones.
    if arg.isprintable():
        return "'" + re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", arg) + "'"
    escaped = re.sub('[`$"\u201c-\u201e]', r"`\g<0>", arg)
    return (
        '"'
        + "".join(
            character if character.isprintable() else _powershell_escape(character)
            for character in escaped
        )
        + '"'
    )


def _powershell_escape(character: str) -> str:
    units = character.encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
    return "".join(f"$([char]0x{unit})" for unit in units)


def is_ambiguous_argument(name: str) -> bool:
    """Return whether an argument could be mistaken for an option or a Redis URL."""
    return name.startswith("-") or has_scheme(name) or resembles_address(name)


def escape_positionals(names: Sequence[str]) -> list[str]:
    """Return names as trailing arguments, after `--` if one looks like an option or a target."""
    return ["--", *names] if any(map(is_ambiguous_argument, names)) else [*names]


def _quote_for_posix(arg: str) -> str:
    # Arguments cannot contain NUL. The shell would truncate the value, which could then refer to
    # something else.
    arg = arg.replace("\0", "\\x00")
    if not arg.isprintable():
        return _quote_ansi_c(arg)
    quoted = shlex.quote(arg)
    # zsh expands `=ls`, and punctuation after a word would seem to end the command.
    return f"'{quoted}'" if re.search(r"^=|,$|[^./]\.$", quoted) else quoted


def _escape_arguments(subcommand: str, args: Sequence[str]) -> Sequence[str]:
    """Escape names and paths with `--` or `./`, so that none is read as an option or a target."""
    name = subcommand.partition(" ")[0]
    if subcommand == "cli":
        start = 2 if args[:1] in (("--db",), ("--target",)) else 0
        # `cli` also looks for its own options and a target in the Redis command's arguments.
        is_safe = not any(
            _OPTION_PATTERN.match(arg) or has_scheme(arg) for arg in args[start + 1 :]
        )
        return args if is_safe else (*args[:start], "--", *args[start:])
    if subcommand == "queues" and args[:1] == ("restore",):
        return ("restore", *_escape_arguments("queues restore", args[1:]))
    takes_paths = subcommand in _COMMANDS_WITH_PATHS or name in _COMMANDS_WITH_PATHS
    if not (takes_paths or (name in _COMMANDS_WITH_NAMES and subcommand != "queues")):
        return args
    positions = _find_positionals(subcommand, args)
    if takes_paths:
        # `./` also lets a caller append options. Only an archive has a target among its arguments.
        needs_prefix = (
            is_ambiguous_argument
            if name not in ("archive", "restore")
            else lambda arg: arg[:1] == "-"
        )
        return [
            f"./{arg}" if index in positions and needs_prefix(arg) else arg
            for index, arg in enumerate(args)
        ]
    arguments = [args[index] for index in positions]
    if not any(map(is_ambiguous_argument, arguments)):
        return args
    options = [arg for index, arg in enumerate(args) if index not in positions and arg != "--"]
    return (*options, "--", *arguments)


def _find_positionals(subcommand: str, args: Sequence[str]) -> list[int]:
    """Return the indexes of the positional arguments."""
    positions: list[int] = []
    is_value = False
    for index, arg in enumerate(args):
        if (
            arg == "--"
            and not is_value
            and args[index + 1 :]
            and subcommand not in _COMMANDS_WITH_PATHS
        ):
            return [*positions, *range(index + 1, len(args))]
        is_option = bool(_OPTION_PATTERN.fullmatch(arg))
        if not (is_option or is_value):
            positions.append(index)
        is_value = is_option and arg not in _FLAGS
    minimum = _MIN_ARGUMENTS.get(subcommand, 0)
    if len(positions) >= minimum or (subcommand, *args[:1]) == ("queues resume", "--restored"):
        return positions
    if len(args) <= minimum:
        return [*range(len(args))]
    return positions or [1 if args[0] == "--undo" else 0]


def _quote_ansi_c(arg: str) -> str:
    plain = (
        char
        if char.isprintable() and char not in "\\'"
        else "".join(f"\\{byte:03o}" for byte in char.encode(errors="surrogateescape"))
        for char in arg
    )
    return f"$'{''.join(plain)}'"


@dataclass(frozen=True)
class BackupDefaults:
    """STURDIS_BACKUP and the environment's server, which suggested commands can omit."""

    stores: Collection[str]
    """The spellings of the backup location."""
    urls: Collection[str]
    """The spellings of the server's address."""
    has_local_server: bool = False

    def shorten_archive_args(self, args: Sequence[str]) -> Sequence[str]:
        """Omit the location and server from the arguments of `archive`, which start with a task."""
        positions = _find_positionals("archive", args)[1:]
        values = [args[index] for index in positions]
        if values and values[-1] in self.stores and all(url in self.urls for url in values[:-1]):
            return [arg for index, arg in enumerate(args) if index not in positions]
        return args

    def shorten_restore_args(self, args: Sequence[str]) -> Sequence[str]:
        """Omit the location and server from the arguments of `restore`, except a full restore."""
        if not args or args[0] not in self.stores:
            return args
        if "--into" not in args[:-1]:
            return args[1:]
        index = args.index("--into")
        is_full = {"--queue", "--all-queues"}.isdisjoint(args)
        needs_address = is_full and ("--to" in args or "--replace" in args)
        if needs_address or args[index + 1] not in self.urls:
            return args
        return [*args[1:index], *args[index + 2 :]]

    def can_omit_address(self, verb: str, args: Sequence[str]) -> bool:
        """Return whether a command only reads, and uses the environment's server by default."""
        if verb == "doctor":
            options = set(filter(_OPTION_PATTERN.fullmatch, args))
            return options <= {"-v", "--verbose", "--queue"}
        return not self.has_local_server and _reads_dotenv(verb, args)


_backup_defaults: BackupDefaults | None = None


def set_backup_defaults(defaults: BackupDefaults | None) -> None:
    """Set what suggested commands omit. Only the CLI calls this."""
    global _backup_defaults  # noqa: PLW0603
    _backup_defaults = defaults


@dataclass(frozen=True)
class Commands:
    """Builds suggested commands for a target. Passwords are never included."""

    address: str | None = None
    """The Redis URL to include in commands, or None if the default applies."""
    password_file: str | None = None
    """The --password-file value, or `-` to prompt for the password."""
    tls: Tls = DEFAULT_TLS
    context: str | None = None
    """The kubeconfig context."""
    namespace: str = ""
    """The deployment's namespace."""
    spec_namespace: str = ""
    """The namespace from the config file."""
    spec_file: str | None = None
    environment: str | None = None
    master_name: str | None = None
    """The value of --master-name."""
    master_of: tuple[str, str] | None = None
    """A (sentinel, master) address pair. Redis commands are sent to the master."""
    saved_jobs: str = SAVED_JOBS_FILENAME
    """The suggested file name for exporting jobs before a risky step. Empty if none is writable."""
    implied: "tuple[str | None, Commands] | None" = None
    """An address from `.env`, and a builder that omits it from read-only commands."""

    def sturdis(self, verb: str, *words: str) -> str:
        """Return a Sturdis command; `verb` includes the subcommand, as in `queues clean`.

        Names and paths are escaped so that they are not parsed as options. If an optional name,
        such as a second job ID, could look like an option, pass it through `escape_positionals`.
        """
        if self.implied and self.implied[0] == self.address and _reads_dotenv(verb, words):
            return self.implied[1].sturdis(verb, *words)
        if verb == "doctor" and words[:1] == ("--archive",) and not self.context:
            words = (*words, *(arg for pair in key_options if pair[0] not in words for arg in pair))
        defaults = None if self.context or "--context" in words else _backup_defaults
        if defaults and self.address in defaults.urls:
            if verb == "doctor" and words[:2] in [
                ("--archive", store) for store in defaults.stores
            ]:
                words = words[2:]
            if defaults.can_omit_address(verb, words):
                return replace(self, address=None).sturdis(verb, *words)
        name, _space, task = verb.partition(" ")
        target = [self.address] if self.address and name in COMMANDS_WITH_ADDRESS else []
        is_for_master = verb == "cli" and words[:1] != ("sentinel",)
        if is_for_master and self.master_of and target == [self.master_of[0]]:
            target = [self.master_of[1]]
        # A positional target is only recognized by its scheme, which a placeholder lacks.
        if target and (task or verb in ("cli", "copy", "probe")) and not has_scheme(target[0]):
            target = ["--target", *target]
        options = options_to_args(self._get_options(name))
        rest = _escape_arguments(verb, words)
        if defaults and verb == "restore":
            rest = defaults.shorten_restore_args(rest)
        elif defaults and name == "archive":
            rest = defaults.shorten_archive_args([*task.split(), *rest])[len(task.split()) :]
        if self.tls.insecure and name in COMMANDS_WITH_TARGET:
            options.append("--tls-insecure")
        is_in_cluster = self.context or "--context" in rest  # its pod has the keys
        pairs = key_options if name in _COMMANDS_WITH_KEYS and not is_in_cluster else []
        keys = [arg for pair in pairs for arg in pair]
        return render_command(verb, (*target, *options, *rest, *keys))

    def migrate_from(self, source: str, *flags: str) -> str:
        """Return the command that moves the target's data to a server that the user chooses."""
        login = () if self.context else self.archive_options()
        return self.sturdis("migrate", *flags, "--from", source, "--to", "ADDRESS", *login)

    def with_address(self, address: str) -> "Commands":
        """Return the builder for another server with the same credentials."""
        return Commands(address, self.password_file, self.tls, saved_jobs=self.saved_jobs)

    def has_default_backup(self) -> bool:
        """Return whether STURDIS_BACKUP is the backup of this target."""
        defaults = None if self.context else _backup_defaults
        return bool(defaults and self.address in defaults.urls)

    def format_rerun(self, verb: str, *typed: str) -> str:
        """Return the command line that the user typed, to suggest running it again."""
        if verb == "queues export" and typed[-2:-1] == ("--output",):
            return self.sturdis(verb, *typed[-2:], *escape_positionals(typed[:-2]))
        return self.sturdis(
            verb, *(escape_positionals(typed) if verb in _COMMANDS_WITH_QUEUE_LISTS else typed)
        )

    def redis(self, *words: str, db: int | None = None) -> str:
        """Return a command that sends a Redis command to the target.

        Args:
            words: The Redis command and its arguments.
            db: The database number, or None for the target's database.
        """
        return self.sturdis("cli", *(() if db is None else ("--db", str(db))), *words)

    def kubectl(self, *words: str, namespace: str | None = None) -> str:
        """Return a kubectl command line.

        Args:
            words: The kubectl subcommand and its arguments.
            namespace: Defaults to the deployment's namespace. Pass an empty string for
                cluster-scoped objects.
        """
        effective_namespace = self.namespace if namespace is None else namespace
        options = options_to_args({"--context": self.context, "-n": effective_namespace})
        return shell_command("kubectl", *options, *words)

    def _get_options(self, subcommand: str) -> Mapping[str, str | None]:
        options: dict[str, str | None] = {}
        if subcommand in COMMANDS_WITH_CONTEXT:
            options["--context"] = self.context
        if subcommand in COMMANDS_WITH_NAMESPACE and self.namespace != self.spec_namespace:
            options["-n"] = self.namespace
        if subcommand in COMMANDS_WITH_SPEC and (
            self.context or subcommand != "cli"
        ):  # `cli` uses the spec only in a cluster
            options |= {"--spec": self.spec_file, "--env": self.environment}
        return (
            options | self.connection_options() if subcommand in COMMANDS_WITH_TARGET else options
        )

    def connection_options(self) -> dict[str, str | None]:
        """Return the connection options (password file, TLS, master name) and their values."""
        options = {"--password-file": self.password_file, "--tls-ca": self.tls.ca}
        options |= {"--tls-cert": self.tls.cert, "--tls-key": self.tls.key}
        options["--tls-server-name"] = self.tls.server_name
        return options | {"--master-name": self.master_name}

    def archive_options(self) -> tuple[str, ...]:
        """Return the command-line connection options for `archive` and `restore`."""
        if self.context:
            return tuple(options_to_args(self._get_options("restore")))
        insecure = ["--tls-insecure"] if self.tls.insecure else []
        return (*options_to_args(self.connection_options()), *insecure)


def _reads_dotenv(subcommand: str, args: Sequence[str]) -> bool:
    """Return whether a command is read-only and can therefore take its address from `.env`."""
    if subcommand in ("doctor", "verify"):
        return set(args) <= {"-v", "--verbose"}
    return subcommand in ("queues", "queues check", "queues find", "queues memory", "queues show")


def options_to_args(options: Mapping[str, str | None]) -> list[str]:
    """Convert options to command-line arguments, skipping options without a value."""
    return [arg for option, value in options.items() if value for arg in (option, value)]


DEFAULT_COMMANDS = Commands()
"""A command builder with no target."""


def build_restore_command(
    store: str, which: Sequence[str], into: Sequence[str], point: Sequence[str]
) -> str:
    """Build the `sturdis restore` command for the selected queues.

    Args:
        store: The backup location.
        which: The queue selection options.
        into: The target and its `archive_options`. The target is empty for a
            Kubernetes deployment.
        point: The options that select a loss or a restore point.
    """
    if namespace := pod_namespace():
        # This pod has no server binary and too little memory for the data. It also cannot know the
        # cluster's name in the user's kubeconfig.
        quoted_args = shell_command("-n", namespace, *which, *point)
        return (
            f'{DEFAULT_COMMAND} restore --context "$(kubectl config current-context)" {quoted_args}'
        )
    target, *options = into
    destination = ("--into", target) if target else ()
    return DEFAULT_COMMANDS.sturdis("restore", store, *which, *destination, *options, *point)
