"""Record a release: `python -m tests.promises.record VERSION`; docs/releasing.md.

It records the Sturdis that is installed in the Python that runs it.
"""

import argparse
import shutil
import tempfile
from pathlib import Path

from tests.promises import (
    command_line,
    frozen,
    names,
    python_api,
    releases,
    samples,
    stored_formats,
    tour,
)
from tests.promises.build import Build


def record_surface(release, docs):
    with tempfile.TemporaryDirectory() as folder:
        build = Build(folder)
        lists = {
            "commands": ("Verbs, options, and command lines that parse.", command_line.entries()),
            "names": ("Names that users depend on.", names.entries(build, docs)),
            "json": ("Fields of each verb's --json, with their types.", tour.entries(build)),
            "python": ("What library.md offers; `=` marks a default.", python_api.entries(docs)),
        }
        for name, (about, entries) in lists.items():
            releases.write(release, name, about, entries)


def record_shapes(release):
    with tempfile.TemporaryDirectory() as folder:
        about = "The shape and version of each stored format; tests/promises/shapes.py."
        releases.write(release, "shapes", about, stored_formats.entries(Build(folder)))


def record_samples(release):
    with tempfile.TemporaryDirectory(prefix="samples-") as folder:
        samples.write(Build(folder))
        about = "Path, mode, time of change and SHA-256 of all that is in samples/."
        releases.write(release, "samples", about, frozen.entries(Path(folder)))
        shutil.copytree(folder, releases.FOLDER / release / "samples")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", help="its version")
    parser.add_argument("--docs", type=Path, default=Path("docs"), help="its manual")
    arguments = parser.parse_args()
    if arguments.release in releases.RELEASES:
        parser.error(f"{arguments.release} is recorded already, and a record never changes")
    (releases.FOLDER / arguments.release).mkdir()
    record_surface(arguments.release, arguments.docs)
    record_shapes(arguments.release)
    record_samples(arguments.release)
