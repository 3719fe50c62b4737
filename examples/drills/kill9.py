"""Kills the server of a running `up` twice under load, and prints what became of every job.

sturdis up --ephemeral --drills -- python examples/drills/kill9.py
"""

import sys

from sturdis.api import Verdict
from sturdis.drill import run
from sturdis.drill.report import DrillOptions, format_outcome


def main() -> int:
    outcome = run.run_drill("kill-9", DrillOptions(target="up"), seed=1, rounds=2)
    print("\n".join(format_outcome(outcome)))
    return 0 if outcome.verdict is Verdict.PASS else 1


if __name__ == "__main__":
    sys.exit(main())
