"""Run the drills for docs/drill-record.md.

Usage: `python -m bench.durability [DRILL…] [--server RELEASE] [--compare] [--fresh] [--page]`

Runs the missing batches for all servers in parallel, and writes docs/drill-record.md. Batches are
recorded atomically, so an interrupted run resumes where it stopped.
"""

import argparse
import subprocess
import sys
from collections.abc import Sequence

from tests import matrix
from tests.matrix import Row

from bench.durability import batches, page, plan, results
from bench.durability.plan import BatchRequest
from sturdis.drill.configurations import CONFIGURATIONS, DEFAULT_CONFIGURATION

NICE = 10
"""A full run takes an hour, so it runs at low priority."""


def main(words: Sequence[str]) -> int:
    """Run the requested batches. Return 1 if a batch on our configuration does not pass."""
    args = parse(words)
    rows = [row for row in matrix.ROWS if not args.server or str(row) in args.server]
    planned = list(select_batches(args, rows))
    if args.worker:
        return run_pending_batches(planned)
    if args.fresh:
        results.remove_batches({batches.key(request) for request in planned})
    exit_code = 0 if args.page else run_all(words, rows, planned)
    page.write()
    return exit_code


def parse(words: Sequence[str]) -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(prog="make drill-record")
    parser.add_argument("drills", nargs="*", help="drills; all of the record by default")
    parser.add_argument("--server", action="append", choices=[str(row) for row in matrix.ROWS])
    parser.add_argument("--compare", action="store_true", help="the other configurations instead")
    parser.add_argument("--others", action="store_true", help="every other drill once instead")
    parser.add_argument("--configuration", action="append", choices=CONFIGURATIONS)
    parser.add_argument("--fresh", action="store_true", help="what is on record is run again")
    parser.add_argument("--page", action="store_true", help="only write docs/drill-record.md")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args(words)


def select_batches(asked: argparse.Namespace, rows: Sequence[Row]) -> Sequence[BatchRequest]:
    """Return the batches selected on the command line."""
    if asked.compare:
        names = asked.configuration or list(CONFIGURATIONS)
        requests = plan.iter_comparison_batches(asked.drills, names)
        return [request for request in requests if request.row in rows]
    if asked.others:
        return list(plan.iter_other_batches(asked.drills, rows, batches.list_local_scenarios()))
    return list(plan.iter_main_batches(asked.drills, rows))


def run_all(words: Sequence[str], rows: Sequence[Row], wanted: Sequence[BatchRequest]) -> int:
    """Run each server's batches in a separate process, since rigs are thread-bound."""
    for row in rows:
        if missing := row.missing():
            sys.stdout.write(f"{row}: not run: {missing}\n")
    here = [
        row for row in rows if not row.missing() and any(request.row is row for request in wanted)
    ]
    rest = [word for word in words if word != "--fresh"]
    start = ["nice", "-n", str(NICE), sys.executable, "-m", "bench.durability", "--worker", *rest]
    running = [subprocess.Popen([*start, "--server", str(row)], cwd=results.ROOT) for row in here]
    try:
        return max((process.wait() for process in running), default=0)
    finally:
        for process in running:
            process.wait()  # after Ctrl-C, let each worker undo its faults


def run_pending_batches(wanted: Sequence[BatchRequest]) -> int:
    """Run the unrecorded batches in order. Return 1 if any on our config does not pass."""
    exit_code = 0
    for request in wanted:
        if batches.key(request) in {recorded.key for recorded in results.read()}:
            continue
        batch = batches.run(request)
        if batches.should_record(request, batch):
            results.append(batch)
        sys.stdout.write(f"{batches.format_summary(batch)}\n")
        sys.stdout.flush()
        bad = bool(batch.reasons) and batch.configuration == DEFAULT_CONFIGURATION
        exit_code = max(exit_code, int(bad))
    return exit_code


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
