"""Commands that are suggested to the user, for the same target.

They contain names from servers, files and clusters, where a queue may be called `$(reboot)`. This
is the only place that quotes them for the shell.
"""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass

from sturdis.address import NO_FILES, Tls

WITH_TARGET = ("advise", "cli", "copy", "doctor", "probe", "queues", "verify")
"""Verbs that take a target and the options to reach it."""

WITH_ADDRESS = ("connect", "down", *WITH_TARGET)
"""Verbs that take a target."""

WITH_NAMESPACE = (*WITH_ADDRESS, "apply", "archive", "grow", "migrate", "restore")
"""Verbs that take `-n`."""

WITH_CONTEXT = (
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
)
"""Verbs that take `--context`."""

WITH_SPEC = (*WITH_CONTEXT, "render", "up")
"""Verbs that take `--spec` and `--env`."""


def shell_command(*words: str) -> str:
    """Return a command that a shell reads back as these words, on one line.

    What cannot be printed is written as bash, ksh and zsh read it; to others it is another name.
    """
    return " ".join(shlex.quote(word) if word.isprintable() else _escaped(word) for word in words)


def _escaped(word: str) -> str:
    plain = (
        char
        if char.isprintable() and char not in "\\'"
        else "".join(f"\\{byte:03o}" for byte in char.encode(errors="surrogateescape"))
        for char in word
    )
    return f"$'{''.join(plain)}'"


@dataclass(frozen=True)
class Commands:
    """Composes commands for the same target; none contains a password."""

    address: str | None = None
    """None: not needed."""
    password_file: str | None = None
    """The value of --password-file; `-` asks for the password."""
    tls: Tls = NO_FILES
    context: str | None = None
    """The context of the kubeconfig."""
    namespace: str = ""
    """The deployment's namespace."""
    spec_namespace: str = ""
    """The namespace in the spec."""
    spec_file: str | None = None
    environment: str | None = None
    master_name: str | None = None
    """The value of --master-name."""
    master_of: tuple[str, str] | None = None
    """A sentinel's address and its master's. `cli` names the latter: both answer INFO."""

    def sturdis(self, verb: str, *words: str) -> str:
        """Return a command of Sturdis; a verb with several tasks is `queues clean`."""
        name, _space, task = verb.partition(" ")
        place = [self.address] if self.address and name in WITH_ADDRESS else []
        if verb == "cli" and self.master_of and place == [self.master_of[0]]:
            place = [self.master_of[1]]
        if place and (task or verb in ("cli", "copy", "probe")):
            place = ["--target", *place]
        options = option_words(self._options(name))
        return shell_command("sturdis", *verb.split(" "), *place, *options, *words)

    def redis(self, *words: str, db: int | None = None) -> str:
        """Return a command that sends a Redis command to the target.

        Args:
            words: The Redis command.
            db: Its database; None: that of the target.
        """
        return self.sturdis("cli", *(() if db is None else ("--db", str(db))), *words)

    def kubectl(self, *words: str, namespace: str | None = None) -> str:
        """Return a command of kubectl.

        Args:
            words: The words after its options.
            namespace: None: the deployment's; empty: none, for objects without one.
        """
        where = self.namespace if namespace is None else namespace
        place = option_words({"--context": self.context, "-n": where})
        return shell_command("kubectl", *place, *words)

    def _options(self, verb: str) -> Mapping[str, str | None]:
        options: dict[str, str | None] = {}
        if verb in WITH_CONTEXT:
            options["--context"] = self.context
        if verb in WITH_NAMESPACE and self.namespace != self.spec_namespace:
            options["-n"] = self.namespace
        if verb in WITH_SPEC and (
            self.context or verb != "cli"
        ):  # `cli` uses the spec only in a cluster
            options |= {"--spec": self.spec_file, "--env": self.environment}
        if verb in WITH_TARGET:
            options |= {"--password-file": self.password_file, "--tls-ca": self.tls.ca}
            options |= {"--tls-cert": self.tls.cert, "--tls-key": self.tls.key}
            options["--master-name"] = self.master_name
        return options


def option_words(options: Mapping[str, str | None]) -> list[str]:
    """Return the options that have a value as words of a command."""
    return [word for option, value in options.items() if value for word in (option, value)]


PLAIN = Commands()
"""Commands without a target."""
