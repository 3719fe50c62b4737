"""The script that reads a server's configuration in its pod, and the parser for its output.

Defaults depend on the version and build, and one value has many spellings. So the script briefly
starts an empty reference server from the same binary, with only `engine.settings`. That server has
no TCP port and does not use the data volume.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from sturdis.deploy.apply.comparison import module_data
from sturdis.model import modules, replies
from sturdis.model.facts import Unavailable
from sturdis.model.spec.server_settings import SECRET_SETTINGS, matches_any

REFERENCE_SERVER_BYTES = 16 << 20
"""The free memory that the container must have before the reference server is started."""

REFERENCE_SCRIPT = rf"""
limit=$1; shift
ask_reference() {{ (unset REDISCLI_AUTH; "$cli" -s "$folder/socket" "$@"); }}
used=$(cat /proc/[0-9]*/status 2>/dev/null | awk '/^RssAnon:/ {{ n += $2 }} END {{ print n + 0 }}')
if [ "$limit" -gt 0 ] && [ $((limit - used * 1024)) -lt {REFERENCE_SERVER_BYTES} ]; then
  echo "reference the container has too little free memory"
elif folder=$(mktemp -d /dev/shm/sturdis.XXXXXX); then
  server=$(command -v redis-server || echo valkey-server)
  printf '%s\n' "$@" 'port 0' 'save ""' "dir $folder" "unixsocket $folder/socket" >"$folder/conf"
  timeout 15 "$server" "$folder/conf" >"$folder/log" 2>&1 &
  until [ "$(ask_reference PING 2>&1)" = PONG ] || ! kill -0 $! 2>/dev/null; do sleep 0.1; done
  reference=$(ask_reference -2 --json CONFIG GET '*' 2>/dev/null) ||
    reference=$(tail -n 1 "$folder/log")
  names=$(ask_reference COMMAND LIST 2>/dev/null | grep -v '|' | tr '\n' ' ')
  rejected=$(sed -n 's/^.* # //; /^>>> /,$p' "$folder/log" | tr '\n' ' ')
  kill $! 2>/dev/null; wait; rm -r "$folder"
  printf '%s\n' "reference $reference" "command-names $names" "rejected $rejected"
fi
"""
"""Takes the container's memory limit (0 for none), followed by redis.conf lines."""

RUNNING_SERVER_SCRIPT = r"""
ask() {
  label=$1; shift
  printf '%s %s\n' "$label" "$("$cli" -2 --json "$@" 2>&1 | tail -n 1)"
}
ask settings CONFIG GET '*'
ask users ACL LIST
[ -z "$names" ] || ask commands COMMAND INFO $names
"$cli" CLIENT LIST 2>&1 | sed 's/^/client /'
"$cli" INFO commandstats modules 2>&1 | sed 's/^/info /'
"""
"""Runs after `REFERENCE_SCRIPT`."""

HIDDEN_VALUE = "(not shown)"


@dataclass(frozen=True)
class ServerConfig:
    """The configuration of a running server."""

    settings: Mapping[str, str] | Unavailable
    reference: Mapping[str, str] | Unavailable
    """The settings of the same binary when it is started with only `engine.settings`."""
    users: Sequence[str] | Unavailable = field(default=(), repr=False)
    """The lines of ACL LIST, which contain password hashes."""
    clients: Sequence[Mapping[str, str]] | Unavailable = ()
    renamed_commands: Sequence[str] | Unavailable = ()
    """The commands that are disabled or renamed."""
    command_calls: Mapping[str, int] = field(default_factory=dict)
    modules: Sequence[str] = ()
    """The modules that the append-only file may need."""
    rejected_setting: str = ""
    """The binary's error message if it does not start with `engine.settings`."""


def build_unavailable(reason: Unavailable) -> ServerConfig:
    """Return the configuration of a server that could not be queried."""
    return ServerConfig(
        settings=reason, reference=reason, users=reason, clients=reason, renamed_commands=reason
    )


def parse(text: str) -> ServerConfig:
    """Parse the output of the scripts."""
    sections: dict[str, list[str]] = {}
    for line in text.split("\n"):
        label, _, content = line.rstrip().partition(" ")
        sections.setdefault(label, []).append(content)
    output = {label: "\n".join(lines).strip() for label, lines in sections.items()}
    info = output.get("info", "")
    reference = _parse_settings(output.get("reference", ""))
    calls = re.findall(r"(?m)^cmdstat_(\S+):calls=(\d+)", info)
    return ServerConfig(
        settings=_parse_settings(output.get("settings", "")),
        reference=reference,
        users=_parse_array(output.get("users", "")),
        clients=_parse_clients(output.get("client", "")),
        renamed_commands=(
            reference if isinstance(reference, Unavailable) else _find_renamed_commands(output)
        ),
        command_calls={name: int(count) for name, count in calls},
        modules=_find_needed_modules(info, output.get("module-data", "")),
        rejected_setting=_parse_rejection(output.get("rejected", "")),
    )


def _find_needed_modules(info: str, search_result: str) -> list[str]:
    pairs = re.findall(r"(?m)^module:name=([^,]+),ver=(\d+)", info)
    versions = {name: int(version) for name, version in pairs}
    if search_result == module_data.NOT_FOUND:
        return modules.find_required_modules(versions, has_search_data=False)
    return sorted(versions.keys() - modules.BUILT_IN_MODULES)


def _parse_rejection(message: str) -> str:
    # Redis 8 assumes that an unknown setting belongs to a module.
    return re.sub(r"Module Configuration .*", "Unknown setting", message.replace(">>> ", ""))


def _parse_array(reply: str) -> list[Any] | Unavailable:
    if not reply.startswith("["):
        return _parse_error(reply)
    try:
        return list(json.loads(reply))
    except ValueError:  # do not quote the reply, which may contain the password
        return Unavailable("the server's reply could not be parsed")


def _parse_error(reply: str) -> Unavailable:
    message = reply.rpartition("\n")[2].removeprefix("error:").strip('" ')
    return Unavailable(message or "the server did not respond")


def _parse_settings(reply: str) -> dict[str, str] | Unavailable:
    items = _parse_array(reply)
    if isinstance(items, Unavailable):
        return items
    return {
        name: HIDDEN_VALUE if value and matches_any(name, SECRET_SETTINGS) else value or ""
        for name, value in zip(items[::2], items[1::2], strict=False)
    }


def _parse_clients(reply: str) -> list[dict[str, str]] | Unavailable:
    lines = [line for line in reply.split("\n") if line.startswith("id=")]
    return [replies.parse_subfields(line, " ") for line in lines] or _parse_error(reply)


def _find_renamed_commands(output: Mapping[str, str]) -> list[str] | Unavailable:
    details = _parse_array(output.get("commands", ""))
    if isinstance(details, Unavailable):
        return details
    names = output["command-names"].split()
    return sorted(name for name, detail in zip(names, details, strict=False) if detail is None)
