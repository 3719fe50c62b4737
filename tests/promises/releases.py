"""The record of each release: samples of what it stored, and what the latest one documents."""

from pathlib import Path

FOLDER = Path(__file__).with_name("released")

RELEASES = sorted(path.name for path in FOLDER.glob("[!.]*") if path.is_dir())

RELEASES_WITH_SHAPES = sorted(
    (path.parent.name for path in FOLDER.glob("*/shapes.txt")),
    key=lambda version: [*map(int, version.split("."))],
)

LATEST_RELEASE = RELEASES_WITH_SHAPES[-1]


def read(release, name):
    """Return the entries of one list of a release; a list that is missing is an error."""
    lines = (FOLDER / release / f"{name}.txt").read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def write(release, name, about, entries):
    lines = [f"# {about}", *sorted(set(entries))]
    (FOLDER / release / f"{name}.txt").write_text("".join(f"{line}\n" for line in lines))


def format_failure(promise, release, problems):
    """Return the message of a failed test."""
    listed = "".join(f"\n  {problem}" for problem in problems)
    return f"{promise.format(release)} (docs/upgrading.md#two-promises):{listed}"


INTERFACES = "Promise 1 is broken: programs that follow the docs of {} must keep working"
STORED_DATA = "Promise 2 is broken: what {} stored must open whole"
