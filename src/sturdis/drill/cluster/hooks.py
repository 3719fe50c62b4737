"""Hooks: the user's commands that control the nodes of a cluster, in the file of `--hooks`.

A command is a list of words that no shell reads. In each word `{node}`, `{namespace}`, `{pod}`,
`{pod-uid}` and `{container-id}` stand for those of the server.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from sturdis import errors
from sturdis.drill import scenario_files
from sturdis.drill.scenario import Abilities, Ability
from sturdis.errors import DrillError
from sturdis.spec import document
from sturdis.spec.yaml_lines import Problem, Text

Command = tuple[str, ...]

PLACES = ("node", "namespace", "pod", "pod-uid", "container-id")
"""What may be in braces."""

OF_SERVER = frozenset({"pod", "pod-uid", "container-id"})
"""Those that identify the server."""

BRACED = re.compile(r"\{([^{}]*)\}")


class Images(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Images for the pods of load."""

    python: str = ""
    """Contains python3 with bullmq and msgspec; empty: `tools.image` of the spec."""
    node: str = ""
    """Contains node, and bullmq in /app/node_modules; empty: only Python makes load."""


class Hooks(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="kebab"):
    """The commands; an empty one means that its fault is not available."""

    kill: Command = ()
    """Kill process 1 of the server's container, which ignores signals from inside."""
    node_crash: Command = ()
    """Turn the node off; returns when it is off."""
    node_return: Command = ()
    """Turn it on again; harmless if it is on."""
    partition: Command = ()
    """Drop all packets between the server's pod and others, from its return on."""
    partition_end: Command = ()
    """Let them pass again; harmless if they do."""
    images: Images = Images()


PAIRS = (("node-crash", "node-return"), ("partition", "partition-end"))
"""Pairs of a hook and the one that undoes it: neither is accepted alone."""

NONE = Hooks()

COMMANDS = ("kill", "node_crash", "node_return", "partition", "partition_end")
"""Names of the commands."""


@dataclass(frozen=True)
class NodeServer:
    """Where the server is, for the braces of a command."""

    node: str
    namespace: str
    pod: str
    pod_uid: str
    container_id: str

    @property
    def words(self) -> Mapping[str, str]:
        """What stands in each place."""
        values = (self.node, self.namespace, self.pod, self.pod_uid, self.container_id)
        return dict(zip(PLACES, values, strict=True))


def about(command: Command, server: NodeServer) -> Command:
    """Return the command with the server's values in place of the braces."""
    words = server.words
    return tuple(BRACED.sub(lambda found: words[found[1]], word) for word in command)


def names_server(command: Command) -> bool:
    """Return whether a command acts on the server alone, and not on its whole node.

    One that names neither pod nor container does the same to everything that runs there.
    """
    return any(place in OF_SERVER for word in command for place in BRACED.findall(word))


def abilities(hooks: Hooks) -> Abilities:
    """Return what can be done to a deployment in a cluster with these hooks."""

    def why(command: Command, key: str) -> str:
        return "" if command else f"no command `{key}` for it in the file of --hooks"

    return {
        Ability.DELETE_POD: "",
        Ability.RESTART: "",
        Ability.SET_CONFIGURATION: "",
        Ability.KILL: why(hooks.kill, "kill"),
        Ability.NODE: why(hooks.node_crash, "node-crash"),
        Ability.FIREWALL: why(hooks.partition, "partition"),
    }


def parse_hooks(text: str, path: str) -> Hooks:
    """Return the hooks in `text`, the content of the file `path`.

    Raises:
        DrillError: `drill.invalid`, with what is wrong.
        FormatError: `format.newer`.
    """
    said, unreadable = document.read(text, "file of hooks", source=path)
    if unreadable:
        raise _invalid(path, "\n".join(map(str, unreadable)))
    try:
        hooks = msgspec.convert(said.plain, Hooks)
    except msgspec.ValidationError as error:
        raise _invalid(path, _unquoted_words(said) or str(error) + _meant(said.plain)) from error
    if problems := "; ".join(_problems(hooks)):
        raise _invalid(path, problems)
    return hooks


def _problems(hooks: Hooks) -> Iterator[str]:
    commands = {name.replace("_", "-"): getattr(hooks, name) for name in COMMANDS}
    for breaks, undoes in PAIRS:
        if bool(commands[breaks]) != bool(commands[undoes]):
            given, missing = (breaks, undoes) if commands[breaks] else (undoes, breaks)
            yield f"`{given}` needs `{missing}`"
    for key, command in commands.items():
        for place in (found for word in command for found in BRACED.findall(word)):
            if place not in PLACES:
                yield f"`{key}` names {{{place}}}; there are {', '.join(PLACES)}"


def _unquoted_words(text: Text) -> str:
    """Return a line for each word of a command that YAML does not read as text, such as -9."""
    commands = text.plain.items() if isinstance(text.plain, dict) else ()
    what = "word {} of `{}` is not text for YAML, as -9, off and {{node}} are not: quote it"
    return "\n".join(
        str(Problem(text.line((key, index)), what.format(index + 1, key)))
        for key, command in commands
        if isinstance(command, list)
        for index, word in enumerate(command)
        if not isinstance(word, str)
    )


def _meant(plain: object) -> str:
    known = tuple(field.encode_name for field in msgspec.structs.fields(Hooks))
    odd = [str(key) for key in plain if key not in known] if isinstance(plain, dict) else []
    return f"; {errors.did_you_mean(odd[0], known)}" if odd else ""


def _invalid(path: str, why: str) -> DrillError:
    return DrillError(
        "drill.invalid",
        f"the hooks in {path} are invalid",
        why=why,
        do="docs/drills.md#in-a-cluster shows the file",
    )


def read(path: Path | None) -> Hooks:
    """Return the hooks in a file; None: there are none.

    The path of a program is relative to the folder of the file.

    Raises:
        DrillError: `drill.unreadable` or `drill.invalid`.
    """
    if path is None:
        return NONE
    do = "name a YAML file in UTF-8; docs/drills.md#in-a-cluster shows one"
    hooks = parse_hooks(scenario_files.read_yaml(path, "file of hooks", do=do), str(path))
    folder = path.resolve().parent
    commands = {name: _resolved(getattr(hooks, name), folder) for name in COMMANDS}
    return msgspec.structs.replace(hooks, **commands)


def _resolved(command: Command, folder: Path) -> Command:
    program = command[0] if command else ""
    return (str(folder / program), *command[1:]) if "/" in program else command
