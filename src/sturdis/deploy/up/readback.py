"""Confirm that a server that was just started has applied its config file."""

import re
from collections.abc import Iterator

from sturdis.access.local import data_folder, ports
from sturdis.access.local.ports import ProbeAddress

_LOGGED_PORT_PATTERN = re.compile(r"Running mode=\w+, port=(\d+)")


def find_mismatches(address: ProbeAddress) -> list[str] | None:
    """Describe each setting that differs, or return None if the server cannot be asked yet."""
    try:
        # Only our server can listen on the private socket.
        if address.socket and ports.try_password(address).startswith("-WRONGPASS"):
            return ["it requires a different password"]
        info = ports.server_info(address)
        if ports.uses_config_file(info, address.conf):
            return list(_compare_settings(address, info))
    except OSError:
        pass
    # A server on another port never replies, but it logs that port.
    logged_ports = _LOGGED_PORT_PATTERN.findall(data_folder.read_log_tail(address.conf.parent))
    return (list(_compare_port(address, logged_ports[-1])) or None) if logged_ports else None


def _compare_port(address: ProbeAddress, port: str) -> Iterator[str]:
    if port != str(address.port):
        yield f"it listens on port {port} instead of {address.port}"


def _compare_settings(address: ProbeAddress, info: dict[str, str]) -> Iterator[str]:
    yield from _compare_port(address, info["tcp_port"])
    if address.password is not None and ports.try_password(address) != "+OK":
        yield "it does not require the password"
    if "sentinel" in (info.get("redis_mode"), info.get("server_mode")):
        return  # A sentinel has no data, and no CONFIG command.
    folder = ports.read_setting(address, "dir")
    if not address.conf.parent.samefile(folder):
        yield f"its data directory is {folder}"
    # INFO would not do: a replica suspends its AOF during a full sync.
    if ports.read_setting(address, "appendonly") != "yes":
        yield "its append-only file is turned off"
