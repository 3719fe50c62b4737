"""The ordinary restarts that `--auto-restore` must cover. Each takes the running trial.

The loss ends when the old server has exited: nothing that happens later is excused.
"""

import itertools
import signal

from sturdis.access.local import clock
from tests.data.restore.live.ledger import MAX_UNOBSERVED_MS

ORDERS = tuple(itertools.product([("backup", "redis"), ("redis", "backup")], repeat=2))
"""The order of stopping, and the order of starting."""

SIGNALS = (signal.SIGTERM, signal.SIGKILL)

LONG_GAP_SECONDS = MAX_UNOBSERVED_MS / 1000 + 1.5


def restart_stack(trial):
    """Stop and start both processes. Neither keeps a local file.

    Seeds 1 to 4 have the four orders. Bull takes them in reverse, so that three seeds cover all of
    them in each mode. In the second order, the application works unobserved for too long.
    """
    deployment = trial.deployment
    index = (-trial.seed if trial.facts.library == "bull" else trial.seed - 1) % len(ORDERS)
    stop_order, start_order = ORDERS[index]
    signal_number = SIGNALS[(trial.seed + (trial.facts.mode == "exports")) % len(SIGNALS)]
    deployment.note(f"stop {stop_order} with {signal_number.name}, start {start_order}")

    stop = {"backup": _stop_backup, "redis": _stop_server}
    stop[stop_order[0]](trial, signal_number)
    clock.sleep(LONG_GAP_SECONDS if index == 1 else trial.random.uniform(0.1, 0.6))
    stop[stop_order[1]](trial, signal_number)
    deployment.snapshot.unlink(missing_ok=True)

    start = {
        "backup": lambda: deployment.start_backup(has_empty_disk=True),
        "redis": deployment.start_server,
    }
    start[start_order[0]]()
    clock.sleep(trial.random.uniform(0.7, 1.2))
    start[start_order[1]]()


def crash_server(trial):
    """Kill the server, which then loads the snapshot that it saved last."""
    _stop_server(trial, signal.SIGKILL)
    trial.deployment.start_server()


def replace_server(trial):
    """Switch the address to the empty server, and then stop the old server."""
    deployment = trial.deployment
    deployment.proxy.target = deployment.standby.port
    clock.sleep(trial.random.uniform(0, 0.5))
    _stop_server(trial, trial.random.choice(SIGNALS))
    deployment.server = deployment.standby


def _stop_server(trial, signal_number):
    trial.deployment.stop_server(signal_number)
    trial.facts.loss_ended = clock.now_ms()


def _stop_backup(trial, signal_number):
    trial.deployment.stop_backup(signal_number)
    trial.facts.backup_stopped = clock.now_ms()


RESTARTS = {
    "stack": restart_stack,
    "snapshot": crash_server,
    "idle-snapshot": crash_server,
    "replacement": replace_server,
}
