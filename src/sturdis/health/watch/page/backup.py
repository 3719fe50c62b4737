"""Renders the backup summary on the dashboard's first screen."""

from collections.abc import Iterator

from sturdis.data.archive.status.overview import BackupOverview
from sturdis.health.watch.page.markup import UNKNOWN_HTML, render_tag
from sturdis.health.watch.view import WatchView
from sturdis.text.units import format_duration, human_bytes


def render_summary(view: WatchView, now: float) -> Iterator[str]:
    """Yield HTML for the backup's lag, last restore test and automatic restore setting."""
    if view.archive is None and view.at is not None:
        yield (
            "<p>No backup is configured. <small>Set STURDIS_BACKUP for protect, "
            "or pass --archive to watch.</small></p>"
        )
        return
    lag = restore_test = auto_restore = UNKNOWN_HTML
    if view.archive and (overview := view.archive.overview):
        lag = _render_lag(overview)
        restore_test = _render_restore_test(overview, now)
        auto_restore = _render_auto_restore(overview)
    yield f"<dl><div><dt>Backup lag</dt><dd>{lag}</dd></div>"
    yield f"<div><dt>Restore test</dt><dd>{restore_test}</dd></div>"
    yield f"<div><dt>Auto-restore</dt><dd>{auto_restore}</dd></div></dl>"


def _render_lag(overview: BackupOverview) -> str:
    if "no_archiver" in overview.fault_codes:
        return render_tag("serious", "backup stopped")
    if overview.lag_bytes is not None:
        lag = human_bytes(overview.lag_bytes) if overview.lag_bytes else "up to date"
    elif overview.write_age_ms is not None and "other_server" not in overview.fault_codes:
        lag = f"saved {format_duration(overview.write_age_ms / 1000)} ago"
    else:
        return UNKNOWN_HTML
    return render_tag("serious", lag) if "behind" in overview.fault_codes else lag


def _render_restore_test(overview: BackupOverview, now: float) -> str:
    result = overview.restore_test
    is_blocked = "unproven" in overview.fault_codes
    if result is None:
        return render_tag("serious", "not running") if is_blocked else "none yet"
    age = f"{format_duration(max(0, now - result.time_ms / 1000))} ago"
    if result.differences:
        return f"{render_tag('serious', 'failed')} <small>{age}</small>"
    if is_blocked:
        return f"{render_tag('serious', 'not running')} <small>passed {age}</small>"
    return f"passed <small>{age}{', queues only' if result.left_out else ''}</small>"


def _render_auto_restore(overview: BackupOverview) -> str:
    if overview.auto_restore is None:
        return UNKNOWN_HTML
    if not overview.auto_restore:
        return "off"
    return "on <small>but stopped</small>" if "no_archiver" in overview.fault_codes else "on"
