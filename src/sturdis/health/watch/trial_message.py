"""Sends the test notification of `watch --test` and `protect --check`."""

import time
from functools import partial

from sturdis.access.deadline import start_call
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.settings import WatchSettings
from sturdis.model.report import Severity

TEST_SUMMARY = "this notification was sent with the --test option, and no server was checked"


def send_test(settings: WatchSettings, target: str, summary: str = TEST_SUMMARY) -> dict[str, str]:
    """Send a test message to each destination and ping the heartbeat URL.

    Return a mapping of destination names to errors, with an empty string for success.

    Raises:
        UsageError: A URL is invalid (`usage`).
    """
    finding = Diagnosis.create(
        id="test",
        severity=Severity.MINOR,
        title="alerts from Sturdis will arrive here",
        summary=summary,
    )
    message = settings.deployment.build_message(target, [Notice("test", time.time(), finding)])
    destinations = settings.shared_destinations
    heartbeat = settings.shared_heartbeat
    calls = {
        destination.name: start_call(partial(destination.send, message))
        for destination in destinations
    }
    if heartbeat:
        calls["heartbeat"] = start_call(heartbeat.send_heartbeat)
    return {name: str(call.result()) for name, call in calls.items()}
