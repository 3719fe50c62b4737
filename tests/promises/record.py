"""Record a release: `python -m tests.promises.record NAME`; docs/releasing.md.

It records the Sturdis that is installed in the Python that runs it.
"""

import argparse
import tempfile
from pathlib import Path

from tests.promises import command_line, names, python_api, releases
from tests.promises.build import Build


def record(release, docs):
    (releases.FOLDER / release).mkdir(parents=True)
    with tempfile.TemporaryDirectory() as folder:
        lists = {
            "commands": ("Verbs, options, and command lines that parse.", command_line.entries()),
            "names": ("Names that users depend on.", names.entries(Build(folder), docs)),
            "python": ("Public Python names; `=` marks a default.", python_api.entries()),
        }
        for name, (about, entries) in lists.items():
            releases.write(release, name, about, entries)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", help="its version")
    parser.add_argument("--docs", type=Path, default=Path("docs"), help="its manual")
    arguments = parser.parse_args()
    record(arguments.release, arguments.docs)
