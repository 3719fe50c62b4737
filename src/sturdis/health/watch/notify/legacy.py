"""Lets pager incidents be resolved that earlier versions opened, one for each finding ID."""

from collections.abc import Iterable

from sturdis.health.watch.notices import fingerprint


def format_incident_name(finding_id: str) -> str:
    """Return the name under which such an incident is tracked."""
    return f"finding {finding_id}"


def build_incident_keys(target: str, paged_ids: Iterable[str]) -> dict[str, str]:
    """Rebuild the keys of such incidents, which the stored state does not have."""
    return {format_incident_name(name): fingerprint(f"{target} {name} 0") for name in paged_ids}
