"""Run a single case: `python -m tests.data.repair.case SEED:KIND:N [--server NAME]`.

Prints what --fix and repair keep and which rule is broken, and leaves the folder: damaged, fixed
and repaired.
"""

import argparse
import sys
import tempfile
from pathlib import Path

from sturdis.model.aof.guard import AOF_DIRNAME
from tests import matrix
from tests.data.repair.judge import Case, evaluate_case
from tests.data.repair.running import generate_sources, repair_folder


def main() -> int:
    """Evaluate the case, and return 1 if it violates a rule."""
    parser = argparse.ArgumentParser(prog="python -m tests.data.repair.case")
    parser.add_argument("case", metavar="SEED:KIND:N")
    rows = {str(row): row for row in matrix.ROWS}
    parser.add_argument("--server", choices=rows)
    args = parser.parse_args()
    seed, kind, number = args.case.split(":")
    case = Case(int(seed), kind, int(number))
    row = rows[args.server] if args.server else matrix.ROWS[case.seed % len(matrix.ROWS)]
    source = generate_sources(row.server, case.seed, [case.shape])[case.shape]
    folder = Path(tempfile.mkdtemp(prefix="repair-case-"))
    for name, files in {"whole": source.files, "damaged": case.damaged(source).files}.items():
        (folder / name / AOF_DIRNAME).mkdir(parents=True)
        for file, content in files.items():
            (folder / name / AOF_DIRNAME / file).write_bytes(content)
    outcome = evaluate_case(case, source, folder, repair_folder)
    _print_line(f"{case} on {row.name}, folder {case.shape}: {folder}")
    for mark in case.damaged(source).marks:
        _print_line(f"damaged       {mark.file} from {mark.start} to {mark.end}")
    _print_line(f"acknowledged  {outcome.acknowledged}; {len(outcome.following)} follow the damage")
    _print_line(f"--fix keeps   {len(outcome.by_fix)}")
    _print_line(f"repair keeps  {len(outcome.by_repair)} {outcome.refused}")
    _print_line(f"harmed        {outcome.harm}")
    for uuid in sorted(outcome.by_fix - outcome.by_repair)[:10]:
        _print_line(f"only by fix   {uuid}")
    for rule in outcome.limits:
        _print_line(f"limit         {rule}")
    for rule in outcome.broken:
        _print_line(f"broken        {rule}")
    return 1 if outcome.broken else 0


def _print_line(line: str) -> None:
    sys.stdout.write(f"{line}\n")


if __name__ == "__main__":
    sys.exit(main())
