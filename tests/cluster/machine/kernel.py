"""Save and restore the kernel settings that the kubelets change."""

from pathlib import Path

from tests.cluster.machine.places import STATE

SETTINGS = ("vm/overcommit_memory", "vm/panic_on_oom", "kernel/panic", "kernel/panic_on_oops")
"""The /proc/sys settings that the kubelet's container manager changes at startup."""

KEPT = STATE / "kernel"


def keep() -> None:
    """Save the current kernel settings, unless they have already been saved."""
    if not KEPT.exists():
        KEPT.write_text("".join(f"{name} {_value(name)}\n" for name in SETTINGS))


def give_back() -> None:
    """Restore the saved kernel settings, skipping any that are read-only."""
    if not KEPT.exists():
        return
    for line in KEPT.read_text().splitlines():
        name, _blank, value = line.partition(" ")
        if _value(name) != value:
            try:
                Path("/proc/sys", name).write_text(value)
            except OSError:
                continue


def _value(name: str) -> str:
    return Path("/proc/sys", name).read_text().strip()
