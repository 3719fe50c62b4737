"""`make repair-record`: record repair results for each damage kind and server version.

Each server and kind is a line of JSON, added to `RESULTS_FILE`; the tables between the markers in
the drill record are drawn from all of them. A line that is there is not made again without
`--fresh`, so that a record may be taken in pieces.
"""

import argparse
import itertools
import sys
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from bench.durability import page
from msgspec import structs

from sturdis.access.local import binaries
from tests import matrix, tiers
from tests.data.repair import damage, running, table
from tests.data.repair.judge import Outcome
from tests.data.repair.table import KindSummary
from tests.matrix import Row

RESULTS_FILE = tiers.ROOT / "docs" / "repair-record.jsonl"
CASES_PER_KIND = 6
"""The default number of cases per damage kind and server."""


def main() -> int:
    """Run the missing cases and update the tables. Return 1 if any violates a rule."""
    args = _parse_args()
    known = table.decode(RESULTS_FILE.read_bytes()) if RESULTS_FILE.exists() else []
    broken = 0
    for row in matrix.ROWS:
        if args.server in {None, str(row)} and not row.missing():
            for line in _run_missing_cases(row, args, known):
                broken += line.broken
                with RESULTS_FILE.open("ab") as file:
                    file.write(table.encode(line))
    _update_tables()
    return 1 if broken else 0


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make repair-record")
    parser.add_argument("--server", choices=[str(row) for row in matrix.ROWS])
    parser.add_argument("--kind", choices=damage.KINDS)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--cases", type=int, default=CASES_PER_KIND, help="of each kind on each server"
    )
    parser.add_argument("--fresh", action="store_true", help="also what is on record")
    return parser.parse_args()


def _run_missing_cases(
    row: Row, asked: argparse.Namespace, known: Sequence[KindSummary]
) -> Iterator[KindSummary]:
    server = str(binaries.inspect(row.server))
    there = {
        recorded.kind
        for recorded in known
        if (recorded.server, recorded.seed) == (server, asked.seed)
    }
    kinds = [asked.kind] if asked.kind else damage.KINDS
    missing = [kind for kind in kinds if asked.fresh or kind not in there]
    if not missing:
        return
    sources = running.generate_sources(row.server, asked.seed)
    numbers = range(asked.cases)
    judged = [case for kind in missing for case in running.cases(asked.seed, numbers, [kind])]
    results = _report_violations(row, running.run_cases(sources, judged))
    day = datetime.now(UTC).date().isoformat()
    for _kind, outcomes in itertools.groupby(results, lambda outcome: outcome.case.kind):
        yield from (
            structs.replace(line, day=day) for line in table.summarize_by_kind(server, outcomes)
        )


def _report_violations(row: Row, outcomes: Iterator[Outcome]) -> Iterator[Outcome]:
    """Print each rule violation with a command that reproduces it."""
    for outcome in outcomes:
        for rule in outcome.broken:
            sys.stdout.write(
                f"{running.format_rerun_command(outcome.case, str(row))}    # {rule}\n"
            )
        yield outcome


def _update_tables() -> None:
    results = table.decode(RESULTS_FILE.read_bytes())
    sys.stdout.write("".join(f"{row}\n" for row in table.format_kind_table(results)))
    page.PAGE.write_text(
        page.replace_section(page.PAGE.read_text(), "repair", table.format_page_summary(results))
    )


if __name__ == "__main__":
    sys.exit(main())
