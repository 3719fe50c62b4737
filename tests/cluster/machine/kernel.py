"""Save and restore the kernel settings that the kubelets change."""

from pathlib import Path

from tests.cluster.machine.places import STATE

SETTINGS = ("vm/overcommit_memory", "vm/panic_on_oom", "kernel/panic", "kernel/panic_on_oops")
"""The /proc/sys settings that the kubelet's container manager changes at startup."""

SAVED_SETTINGS_PATH = STATE / "kernel"


def save_settings() -> None:
    """Save the current kernel settings, unless they have already been saved."""
    if not SAVED_SETTINGS_PATH.exists():
        SAVED_SETTINGS_PATH.write_text(
            "".join(f"{name} {_read_setting(name)}\n" for name in SETTINGS)
        )


def restore_settings() -> None:
    """Restore the saved kernel settings, skipping any that are read-only."""
    if not SAVED_SETTINGS_PATH.exists():
        return
    for line in SAVED_SETTINGS_PATH.read_text().splitlines():
        name, _blank, value = line.partition(" ")
        if _read_setting(name) != value:
            try:
                Path("/proc/sys", name).write_text(value)
            except OSError:
                continue


def _read_setting(name: str) -> str:
    return Path("/proc/sys", name).read_text().strip()
