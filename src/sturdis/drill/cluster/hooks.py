"""User-defined commands from the `--hooks` file for controlling cluster nodes.

A command is a list of arguments and runs without a shell. The placeholders `{node}`, `{namespace}`,
`{pod}`, `{pod-uid}` and `{container-id}` are replaced by the server's values.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from sturdis import errors
from sturdis.drill import scenario_files
from sturdis.drill.scenario import Capabilities, Capability
from sturdis.errors import DrillError
from sturdis.model.spec import document
from sturdis.model.spec.yaml_lines import ParsedYaml, YamlProblem

Command = tuple[str, ...]

PLACEHOLDERS = ("node", "namespace", "pod", "pod-uid", "container-id")
"""Placeholder names that can appear in braces in a hook command."""

SERVER_PLACEHOLDERS = frozenset({"pod", "pod-uid", "container-id"})
"""Placeholders that identify the server itself, as opposed to its node."""

PLACEHOLDER_PATTERN = re.compile(r"\{([^{}]*)\}")


class LoadImages(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Container images for the load pods."""

    python: str = ""
    """An image with python3, bullmq and msgspec. Defaults to `tools.image`."""
    node: str = ""
    """An image with node and bullmq in /app/node_modules. If empty, only Python is used."""


class Hooks(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="kebab"):
    """Commands from the `--hooks` file. A fault is unavailable if its command is empty."""

    kill: Command = ()
    """Kill PID 1 in the server container, which ignores signals sent from inside it."""
    node_crash: Command = ()
    """Power the node off, and return once it is off."""
    node_return: Command = ()
    """Power the node on. Must be safe to run if it is already on."""
    partition: Command = ()
    """Drop all packets to and from the server's pod. Must take effect before the command exits."""
    partition_end: Command = ()
    """End the network partition. Must be safe to run if there is none."""
    images: LoadImages = LoadImages()


UNDO_HOOK_PAIRS = (("node-crash", "node-return"), ("partition", "partition-end"))
"""Pairs of a hook and its undo hook, which must be configured together."""

NO_HOOKS = Hooks()

COMMAND_FIELDS = ("kill", "node_crash", "node_return", "partition", "partition_end")
"""The fields of `Hooks` that are commands."""


@dataclass(frozen=True)
class HookContext:
    """The server's node, pod and container, used to expand hook placeholders."""

    node: str
    namespace: str
    pod: str
    pod_uid: str
    container_id: str

    @property
    def placeholder_values(self) -> Mapping[str, str]:
        """The value of each placeholder."""
        values = (self.node, self.namespace, self.pod, self.pod_uid, self.container_id)
        return dict(zip(PLACEHOLDERS, values, strict=True))


def expand_placeholders(command: Command, server: HookContext) -> Command:
    """Replace the placeholders in a command with the server's values."""
    values = server.placeholder_values
    return tuple(PLACEHOLDER_PATTERN.sub(lambda match: values[match[1]], arg) for arg in command)


def is_pod_scoped(command: Command) -> bool:
    """Return whether a command targets the server's pod or container, not its whole node.

    A command without a pod or container placeholder affects everything on the node.
    """
    return any(
        placeholder in SERVER_PLACEHOLDERS
        for arg in command
        for placeholder in PLACEHOLDER_PATTERN.findall(arg)
    )


def get_capabilities(hooks: Hooks) -> Capabilities:
    """Map each drill action to the reason it is unavailable, or to an empty string."""

    def explain_missing(command: Command, key: str) -> str:
        return "" if command else f"requires a `{key}` command in the --hooks file"

    return {
        Capability.DELETE_POD: "",
        Capability.RESTART: "",
        Capability.SET_CONFIGURATION: "",
        Capability.KILL: explain_missing(hooks.kill, "kill"),
        Capability.NODE: explain_missing(hooks.node_crash, "node-crash"),
        Capability.FIREWALL: explain_missing(hooks.partition, "partition"),
    }


def parse_hooks(text: str, path: str) -> Hooks:
    """Parse and validate `text`, the contents of the hooks file at `path`.

    Raises:
        DrillError: `drill.invalid`, with the validation errors.
        FormatError: `format.newer`.
    """
    parsed, parse_errors = document.read(text, "hooks file", source=path)
    if parse_errors:
        raise _invalid_hooks_error(path, "\n".join(map(str, parse_errors)))
    try:
        hooks = msgspec.convert(parsed.plain, Hooks)
    except msgspec.ValidationError as error:
        raise _invalid_hooks_error(
            path, _describe_unquoted_args(parsed) or str(error) + _suggest_key(parsed.plain)
        ) from error
    if problems := "; ".join(_find_problems(hooks)):
        raise _invalid_hooks_error(path, problems)
    return hooks


def _find_problems(hooks: Hooks) -> Iterator[str]:
    commands = {name.replace("_", "-"): getattr(hooks, name) for name in COMMAND_FIELDS}
    for fault_hook, undo_hook in UNDO_HOOK_PAIRS:
        if bool(commands[fault_hook]) != bool(commands[undo_hook]):
            present, missing = (
                (fault_hook, undo_hook) if commands[fault_hook] else (undo_hook, fault_hook)
            )
            yield f"`{present}` requires `{missing}`"
    for key, command in commands.items():
        for placeholder in (name for arg in command for name in PLACEHOLDER_PATTERN.findall(arg)):
            if placeholder not in PLACEHOLDERS:
                yield (
                    f"`{key}` uses the unknown placeholder {{{placeholder}}} (available: "
                    f"{', '.join(PLACEHOLDERS)})"
                )


def _describe_unquoted_args(text: ParsedYaml) -> str:
    """Describe each command argument that YAML does not parse as a string, such as -9."""
    commands = text.plain.items() if isinstance(text.plain, dict) else ()
    what = (
        "argument {} of `{}` must be quoted, because YAML does not read values such as -9, off "
        "or {{node}} as strings"
    )
    return "\n".join(
        str(YamlProblem(text.get_line_number((key, index)), what.format(index + 1, key)))
        for key, command in commands
        if isinstance(command, list)
        for index, arg in enumerate(command)
        if not isinstance(arg, str)
    )


def _suggest_key(plain: object) -> str:
    valid_keys = tuple(field.encode_name for field in msgspec.structs.fields(Hooks))
    unknown = (
        [str(key) for key in plain if key not in valid_keys] if isinstance(plain, dict) else []
    )
    return f"; {errors.did_you_mean(unknown[0], valid_keys)}" if unknown else ""


def _invalid_hooks_error(path: str, why: str) -> DrillError:
    return DrillError(
        "drill.invalid",
        f"the hooks in {path} are invalid",
        why=why,
        do="correct the file. See docs/drills.md#in-a-cluster for an example",
    )


def load_hooks(path: Path | None) -> Hooks:
    """Load hooks from a file, or return `NO_HOOKS` if `path` is None.

    Relative executable paths are resolved against the file's directory.

    Raises:
        DrillError: `drill.unreadable` or `drill.invalid`.
    """
    if path is None:
        return NO_HOOKS
    advice = "pass a UTF-8 YAML file. See docs/drills.md#in-a-cluster for an example"
    hooks = parse_hooks(scenario_files.read_yaml(path, "hooks file", do=advice), str(path))
    folder = path.resolve().parent
    commands = {name: _resolve_executable(getattr(hooks, name), folder) for name in COMMAND_FIELDS}
    return msgspec.structs.replace(hooks, **commands)


def _resolve_executable(command: Command, folder: Path) -> Command:
    executable = command[0] if command else ""
    return (str(folder / executable), *command[1:]) if "/" in executable else command
