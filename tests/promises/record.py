"""Record a release: `python -m tests.promises.record VERSION`; docs/releasing.md.

It records the Sturdis that is installed in the Python that runs it.
"""

import argparse
import shutil
import tempfile
from pathlib import Path

from tests.promises import documented, frozen, releases, samples, stored_formats
from tests.promises.build import Build


def record_docs(release, docs):
    """Record what the manual shows. Only the latest release has such a record."""
    with tempfile.TemporaryDirectory() as folder:
        text = documented.format_record(docs, Build(folder))
    for earlier in releases.FOLDER.glob("*/documented.toml"):
        earlier.unlink()
    (releases.FOLDER / release / "documented.toml").write_text(text)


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
    record_docs(arguments.release, arguments.docs)
    record_shapes(arguments.release)
    record_samples(arguments.release)
