"""Run the current build on a release's samples, and check what it reads."""

import json
import sqlite3
from contextlib import closing

import pytest
import yaml

from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.process.lease import ArchiverRecord
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.health.watch.history import HistoryDatabase
from sturdis.health.watch.observe.observer import ActivityFile
from sturdis.health.watch.state import WatchState
from sturdis.model import formats
from tests.promises import frozen, jobs, releases
from tests.promises.journal_samples import json_lines
from tests.promises.today import CurrentBuild


class Samples(CurrentBuild):
    """Today's build, in a copy of the samples of a release."""

    def __init__(self, release, folder):
        super().__init__(folder)
        self.release = release
        frozen.thaw(
            releases.FOLDER / release / "samples", releases.read(release, "samples"), folder
        )

    def expected(self, name):
        return json.loads((self.folder / f"expected/{name}.json").read_text())

    def hold(self, problems):
        if problems := list(problems):
            self.fail(*problems)

    def fail(self, *problems):
        pytest.fail(
            releases.format_failure(releases.STORED_DATA, self.release, problems), pytrace=False
        )

    def hold_fields(self, written, decoded, name):
        """Compare the JSON that the release wrote with what this build has decoded from it."""
        texts = json.dumps(written), formats.encode(decoded)
        self.hold(
            find_differences(*(json.loads(text, object_hook=_sort_sets) for text in texts), name)
        )

    def hold_file(self, path, record_type):
        """Check that every field of a JSON file is read."""
        content = path.read_bytes()
        self.hold_fields(json.loads(content), formats.decode(content, record_type), path.name)

    def hold_object(self, path, record_type):
        """Check that every field of a compressed record is read, and return the record."""
        (written,) = json_lines(path)
        record = formats.decode(formats.encode(written), record_type)
        self.hold_fields(written, record, path.name)
        return record

    def hold_export_backup(self, name):
        """Check that every field of a backup in export mode is read."""
        folder = self.folder / name
        store = FolderStore(folder)
        segment_names = segments.list_since(store, 0)
        assert len(segment_names) == len([*folder.glob("journal/*")]) > 0
        for segment in segments.read(store, segment_names):
            written = json_lines(folder / segment.name)
            self.hold_fields(written, [segment.header, *segment.blocks], segment.name)
        for path in folder.glob("exports/*.json"):
            self.hold_file(path, ExportRecord)
        self.hold_object(folder / "archiver.json.zst", ArchiverRecord)

    def hold_watch_state(self, name):
        """Check that every field in a state directory of `watch` is read. Return its notices."""
        folder = self.folder / name
        self.hold_file(folder / "state.json", WatchState)
        self.hold_file(folder / "activity.json", ActivityFile)
        with closing(sqlite3.connect(folder / "history.db")) as history:
            rows = history.execute("SELECT notice FROM notices ORDER BY rowid").fetchall()
        written = [json.loads(notice) for (notice,) in rows]
        self.hold_fields(
            written, HistoryDatabase(folder / "history.db", 60).notices(), "history.db"
        )
        return written

    def hold_contents(self, name, *options):
        """Start a server, and compare all that it holds with `expected/NAME.json`."""
        with self.up(*options) as variables:
            actual = jobs.contents(jobs.master_url(variables))
        self.hold(find_differences(self.expected(name), actual, name))
        self.hold(f"{name} has gained {key}" for key in actual.keys() - self.expected(name).keys())


def _sort_sets(fields):
    """Sort the arrays of strings, since a set is written in any order."""
    for value in fields.values():
        if isinstance(value, list) and all(isinstance(item, str) for item in value):
            value.sort()
    return fields


def find_differences(expected, found, path):
    """Yield the values that differ; an object may have gained fields."""
    if isinstance(expected, dict) and isinstance(found, dict):
        for key, value in expected.items():
            if key in found:
                yield from find_differences(value, found[key], f"{path}.{key}")
            else:
                yield f"{path}.{key} is gone"
    elif isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        for index, pair in enumerate(zip(expected, found, strict=True)):
            yield from find_differences(*pair, f"{path}[{index}]")
    elif expected != found:
        yield f"{path} was {expected!r}, and is {found!r}"


def for_releases_with(path):
    """Run a test for each release whose list of samples has `path`.

    `make test` checks the newest release, and `make test-all` checks the others too.
    """
    cases = [
        pytest.param(release, marks=() if release == releases.LATEST_RELEASE else pytest.mark.slow)
        for release in releases.RELEASES
        if any(entry.startswith(f"{path} ") for entry in releases.read(release, "samples"))
    ]
    assert cases, f"no release has the sample {path}"
    return pytest.mark.parametrize("stored", cases, indirect=True)


def read_records(path):
    if path.suffix == ".zst":
        return json_lines(path)
    text = path.read_text()
    return [*map(json.loads, text.splitlines() if path.suffix == ".jsonl" else [text])]


def render_over(stored, *options, spec="spec.yaml", migrated=()):
    """Render again. Only the files whose paths start with one of `migrated` may be removed."""
    command = ("render", "--spec", spec, *options)
    if not any(
        "secretKeyRef" in file.read_text() for file in stored.folder.glob(f"{options[1]}/**/*.yaml")
    ):
        # A tree without a password stays as it is until the user has chosen.
        assert stored.json(*command, statuses=(2,))["error"]["code"] == "spec.access"
        config = yaml.safe_load((stored.folder / spec).read_text())
        config["access"] = config.get("access", {}) | {"open": True}
        (stored.folder / spec).write_text(yaml.safe_dump(config))
    changes = stored.json(*command)["changes"]
    stored.hold(f"{change['path']} counts as edited" for change in changes if change["edited"])
    stored.hold(
        f"{change['path']} is removed"
        for change in changes
        if change["change"] == "removed" and not change["path"].startswith(migrated)
    )
    stored.run(*command, "--check")


def filter_job_keys(contents, name=jobs.QUEUE):
    """Return the keys of the queue that hold jobs, without its bookkeeping."""
    queue = f"bull:{name}:"
    bookkeeping = tuple(
        queue + part for part in ("events", "marker", "meta", "pc", "id", "sturdis")
    )
    own = (key for key in contents if key.startswith(queue) and not key.startswith(bookkeeping))
    return {key: contents[key] for key in own}
