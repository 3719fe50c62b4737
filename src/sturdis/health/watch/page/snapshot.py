"""Renders a single doctor run as a static page, for `doctor --html`."""

import time
from collections.abc import Callable
from contextlib import suppress

from sturdis.errors import SturdisError
from sturdis.health.doctor.diagnosis import Diagnoses
from sturdis.health.doctor.observe.routine import DoctorSession
from sturdis.health.watch.alerting.events import CounterBaseline
from sturdis.health.watch.history import (
    HISTORY_FILENAME,
    HistoryDatabase,
    compute_queue_metrics,
    get_memory_reading,
)
from sturdis.health.watch.observe import backup
from sturdis.health.watch.page import content
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.run import DEFAULT_INTERVAL_SECONDS
from sturdis.health.watch.state import default_state_dir
from sturdis.health.watch.target import resolve_watch_target
from sturdis.health.watch.view import WatchView
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, TargetRequest


def build_html_report(
    examine: Callable[..., Diagnoses],
    request: TargetRequest | ClusterRequest | None,
    spec: Spec | None,
    store: str | None,
) -> tuple[Diagnoses, str]:
    """Run doctor without job error messages, and return its result and the HTML page.

    Charts are included if the default `watch` state directory has history for the target.

    Args:
        examine: Callback that runs `doctor`. Takes a `routine` keyword argument.
        request: The target being inspected, or None for a data directory.
        spec: The expected configuration, as passed to `doctor`.
        store: The backup location, as passed to `doctor`.
    """
    started_at = time.time()
    routine = DoctorSession(repeats=False)
    with routine.collect_samples() as masters:
        diagnoses = examine(routine=routine)
    round_ = CheckRound(started_at, time.time(), diagnoses, masters)
    archive = None
    if isinstance(request, ClusterRequest):
        archive = backup.summarize_deployed_backup(diagnoses, round_.at)
    history = None
    with suppress(SturdisError, OSError):  # the findings are useful on their own
        if target := resolve_watch_target(request, spec) if request else None:
            if store := store or target.archive:
                archive = backup.summarize_backup(
                    target.build_advice(store), target.key_files, round_.at
                )
                archive = backup.apply_check(archive, diagnoses, target.key_files)
            path = default_state_dir(target.name) / HISTORY_FILENAME
            history = HistoryDatabase(path, DEFAULT_INTERVAL_SECONDS) if path.is_file() else None
    view = WatchView(
        diagnoses.target,
        DEFAULT_INTERVAL_SECONDS,
        round_.at,
        findings=diagnoses.found,
        unseen=[unavailable.reason for unavailable in diagnoses.unseen],
        queues=compute_queue_metrics(round_, CounterBaseline()),
        counts={name: queue.after.counts for name, queue in round_.queues.items()},
        memory=get_memory_reading(round_),
        archive=archive,
        snapshots=[queue.after for queue in round_.queues.values()],
        coverage=diagnoses.coverage,
    )
    concerns = {
        str(row.queue): "partly checked" for row in diagnoses.states if row.checked != "full"
    }
    concerns |= {
        concern.queue_label: concern.status for concern in diagnoses.concerns if concern.queue_label
    }
    concerns |= dict.fromkeys(diagnoses.doubtful, "may be stuck")
    return diagnoses, content.render_dashboard(view, history, round_.at, concerns=concerns)
