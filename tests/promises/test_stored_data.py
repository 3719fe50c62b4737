"""Promise 2: this build can read all sample data stored by earlier releases."""

import json
import socket

import msgspec
import pytest
import redis
import yaml

from sturdis.data.migrate.plan import MigrationMarker
from sturdis.model.manifests import get_ref
from sturdis.model.render import objects
from sturdis.model.spec import Spec, overrides
from tests.promises import compose, frozen, jobs, releases, samples
from tests.promises.build import EMBEDDED
from tests.promises.stored import filter_job_keys, find_differences, for_releases_with, render_over
from tests.support.servers import LOOPBACK, wait_until


def is_free(port):
    try:
        socket.create_server((LOOPBACK, port)).close()
    except OSError:
        return False
    return True


def read_files(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.parametrize("release", releases.RELEASES)
def test_stored_samples_match_recorded_release(release):
    listed = releases.read(release, "samples")
    if changed := list(frozen.differences(releases.FOLDER / release / "samples", listed)):
        pytest.fail(releases.format_failure(releases.STORED_DATA, release, changed), pytrace=False)


@for_releases_with("migrate-marker.json")
def test_sample_that_lost_a_field_is_detected(stored):
    (stored.folder / "migrate-marker.json").write_text("{}")
    (stored.folder / "single/server.json").unlink()
    assert list(frozen.differences(stored.folder, releases.read(stored.release, "samples"))) == [
        "migrate-marker.json is not what the release wrote",
        "single/server.json is missing",
    ]


@for_releases_with("single")
def test_data_directory_from_earlier_release_loads_all_keys(stored):
    stored.run("doctor", "--data", "single")
    stored.hold_contents("single", "--data", "single")


@for_releases_with("sentinel")
def test_sentinel_directory_from_earlier_release_loads_all_keys(stored):
    parts = json.loads((stored.folder / "sentinel/sentinel.json").read_text())
    ports = [*parts["servers"], *(sentinel["port"] for sentinel in parts["sentinels"])]
    wait_until(lambda: all(map(is_free, ports)), "the ports that the folder names are free")
    stored.hold_contents("sentinel", "--data", "sentinel", *samples.SENTINEL)


@for_releases_with("copy")
def test_copy_from_earlier_release_loads_all_keys(stored):
    stored.hold_contents("copy", "--data", "copy")


@for_releases_with("state/sturdis/queues.log")
def test_reads_pause_reason_from_earlier_release(stored):
    with stored.up("--data", "single", *EMBEDDED):
        details = stored.json("queues", "show", jobs.QUEUE)
    if not (details["paused"] and str(details["pause"]).endswith(": mail is down")):
        stored.fail(f"the note of the pause is lost: {details}")


@for_releases_with("repaired")
def test_repaired_directory_from_earlier_release_loads_all_keys(stored):
    stored.hold_contents("repaired", "--data", "repaired", *EMBEDDED)


@for_releases_with("repaired")
def test_undoes_repair_made_by_earlier_release(stored):
    (copy,) = stored.folder.glob("repaired.before-repair-*")
    damaged = read_files(copy / "appendonlydir")
    undone = stored.json("repair", "repaired", "--undo", "--yes")
    stored.hold(find_differences({"done": True}, undone, "undo"))
    stored.hold(
        find_differences(
            damaged, read_files(stored.folder / "repaired/appendonlydir"), "appendonlydir"
        )
    )


@for_releases_with("state/sturdis/drills")
def test_drill_run_is_reported_as_before(stored):
    expected = stored.expected("drill")
    del expected["folder"]
    stored.hold(find_differences(expected, stored.json("drill", "report"), "report"))
    stored.run("drill", "report", "--html", "report.html")
    assert "A killed server comes back" in (stored.folder / "report.html").read_text()
    assert stored.json("drill", "undo")["undone"] == []


@for_releases_with("export-failed.jsonl")
def test_exported_jobs_are_restored_field_for_field(stored):
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        for export in sorted(stored.folder.glob("export-*.jsonl")):
            stored.run("queues", "restore", export, "--yes", "--bullmq-version", "6")
        actual = jobs.contents(variables["REDIS_URL"])
    stored.hold(find_differences(filter_job_keys(stored.expected("export")), actual, "export"))


@for_releases_with("whole.jsonl")
def test_export_of_whole_queues_is_restored_field_for_field(stored):
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        stored.run("queues", "restore", "whole.jsonl", "--yes", "--no-pause")
        actual = jobs.contents(variables["REDIS_URL"])
    stored.hold(find_differences(filter_job_keys(stored.expected("whole")), actual, "whole"))


@for_releases_with("changed")
def test_undoes_queue_repair_made_by_earlier_release(stored):
    with stored.up("--data", "changed", *EMBEDDED) as variables:
        stored.run("queues", "restore", "undo-repair.jsonl", "--yes", "--bullmq-version", "6")
        actual = jobs.contents(variables["REDIS_URL"])
    dropped = f"bull:{jobs.QUEUE}:5"
    stored.hold(find_differences({dropped: stored.expected("changed")[dropped]}, actual, "changed"))


@for_releases_with("undo-retry.jsonl")
def test_restores_undo_files_of_retry_and_promote(stored):
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        for task in ("retry", "promote"):
            stored.run(
                "queues",
                "restore",
                f"undo-{task}.jsonl",
                "--again",
                "--yes",
                "--bullmq-version",
                "6",
            )
        actual = jobs.contents(variables["REDIS_URL"])
    keys = [f"bull:{jobs.QUEUE}:{name}" for name in ("2", "own-id", "4", "failed", "delayed")]
    stored.hold(
        find_differences({key: stored.expected("changed")[key] for key in keys}, actual, "changed")
    )


@for_releases_with("exports")
def test_store_of_periodic_exports_restores_its_queue(stored):
    stored.run("archive", "verify", "exports")
    with stored.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        stored.run(
            "restore", "exports", "--queue", jobs.QUEUE, "--into", url, "--yes", "--no-pause"
        )
        actual = jobs.contents(url)
    stored.hold(find_differences(filter_job_keys(stored.expected("exports")), actual, "exports"))


@for_releases_with("kept")
def test_saved_sentinel_copy_from_earlier_release_loads_all_keys(stored):
    stored.hold_contents("kept", "--data", "kept", *EMBEDDED)


@pytest.mark.tier("compose")
@pytest.mark.tier("sandbox")
@for_releases_with("compose")
def test_old_compose_volume_loads_with_new_compose_file(stored):
    stored.run(*compose.RENDER)
    with compose.running(stored) as call:
        stored.hold(find_differences(stored.expected("compose"), call("contents"), "compose"))


@for_releases_with("archive")
def test_backup_restores_all_its_keys(stored):
    store = (stored.folder / "archive").as_uri()
    stored.run("archive", "verify", store)
    stored.run("restore", store, "--into", "restored", *EMBEDDED, "--no-pause")
    with stored.up("--data", "restored", *EMBEDDED) as variables:
        actual = jobs.contents(variables["REDIS_URL"])
    expected = stored.expected("archive")
    counter = f"bull:{jobs.QUEUE}:id"
    assert int(actual[counter]) >= int(expected.pop(counter))  # raised, so that no id is reused
    stored.hold(find_differences(expected, actual, "archive"))


@for_releases_with("migrate-marker.json")
def test_marker_of_a_migration_is_respected(stored):
    marker = (stored.folder / "migrate-marker.json").read_text()
    decoded = msgspec.to_builtins(msgspec.json.decode(marker, type=MigrationMarker))
    stored.hold(find_differences(json.loads(marker), decoded, "marker"))
    with stored.up("--ephemeral", *EMBEDDED) as old, stored.up("--ephemeral", *EMBEDDED) as new:
        with redis.Redis.from_url(old["REDIS_URL"]) as client:
            client.set("sturdis:migrate", marker)
        servers = ("--from", old["REDIS_URL"], "--to", new["REDIS_URL"])
        refusal = stored.attempt("migrate", *servers, "--dry-run").stderr
    if f"is already being migrated to {json.loads(marker)['target']}" not in refusal:
        stored.fail(f"migrate overlooks the unfinished migration: {refusal}")


@for_releases_with("spec.yaml")
def test_old_config_keeps_its_meaning(stored):
    expected = stored.expected("spec")
    stored.hold(
        find_differences(expected, stored.json("spec", "show", "--spec", "shown.yaml"), "shown")
    )
    del expected["monitoring"]["exporter"]["image"]  # a default that follows security fixes
    stored.hold(
        find_differences(expected, stored.json("spec", "show", "--spec", "spec.yaml"), "spec")
    )


@for_releases_with("tree")
def test_old_tree_can_be_rendered_again(stored):
    render_over(stored, "-o", "tree")


@for_releases_with("chart")
def test_old_helm_chart_can_be_rendered_again(stored):
    chart = stored.folder / "chart/charts/jobs"
    before = {
        path.stem: {get_ref(manifest) for manifest in yaml.safe_load_all(path.read_text())}
        for path in chart.glob("environments/*.yaml")
    }
    # Format 2 has one template per object, in place of each environment's copy of all of them.
    copies = ("environments/", "templates/_objects-", "templates/objects.yaml")
    render_over(
        stored, "-o", "chart", "--helm", migrated=tuple(f"charts/jobs/{name}" for name in copies)
    )
    environments = yaml.safe_load((chart / "deployments.yaml").read_text())["environments"]
    assert before.keys() == environments.keys()
    for name, refs in before.items():
        spec = overrides.apply_overrides(Spec(), environments[name]["config"])
        after = set(map(get_ref, objects.deployment(spec).values()))
        stored.hold(f"{ref} of {name} is removed" for ref in refs - after)


@for_releases_with("customized-tree")
def test_custom_settings_and_pod_metadata_are_read(stored):
    expected = stored.expected("customized")
    del expected["monitoring"]["exporter"]["image"]  # a default that follows security fixes
    shown = stored.json("spec", "show", "--spec", "customized.yaml")
    stored.hold(find_differences(expected, shown, "customized"))
    render_over(stored, "-o", "customized-tree", spec="customized.yaml")


@for_releases_with("plain-tree")
def test_old_plain_tree_can_be_rendered_again(stored):
    expected = stored.expected("plain")
    del expected["monitoring"]["exporter"]["image"]  # a default that follows security fixes
    stored.hold(
        find_differences(expected, stored.json("spec", "show", "--spec", "plain.yaml"), "plain")
    )
    render_over(stored, "-o", "plain-tree", spec="plain.yaml")
