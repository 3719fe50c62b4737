"""Programs that use the Python names of earlier releases run unchanged, and are warned."""

import importlib
import pkgutil
import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from sturdis import former, wiring
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.errors import UsageError
from sturdis.former.renamed_methods import RENAMED_METHODS
from sturdis.model import address
from sturdis.model.bullmq import events
from sturdis.model.bullmq.queues import Queue
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from tests.promises import python_api, releases
from tests.promises.build import EMBEDDED
from tests.promises.today import CurrentBuild
from tests.support.journals import node_application

quiet = pytest.mark.filterwarnings(r"ignore:sturdis\.\S+ is deprecated:DeprecationWarning")


def resolve_old_name(name):
    return pkgutil.resolve_name(f"sturdis.{name}")


@pytest.mark.slow
def test_example_of_71b5e86_runs_unchanged(tmp_path):
    example = releases.FOLDER / "71b5e86/programs/kill9.py"
    result = CurrentBuild(tmp_path).run(
        "up", "--ephemeral", *EMBEDDED, "--drills", "--", sys.executable, example
    )
    assert " processed, 0 lost\n" in result.stdout
    assert "pass          kills 2, as expected" in result.stdout
    assert "DeprecationWarning: sturdis.wiring.drill is deprecated" in result.stderr


@pytest.mark.slow
def test_library_calls_of_71b5e86_return_the_same_results():
    program = Path(__file__).with_name("library_user.py")
    result = subprocess.run([sys.executable, program], capture_output=True, text=True, check=False)
    assert result.stdout.splitlines() == [
        "call 1", "resolve False", "heal []", "copy 3", "sample-password", "sample-password",
        "up 0 True 62914560", "repair False", "doctor 0", "spec.unreadable",
    ], result.stderr  # fmt: skip


def test_moved_names_resolve_and_warn():
    for module, names in former.moved().items():
        imported = importlib.import_module(module)  # without a warning: those are errors here
        for name in names.keys() - {former.ALL}:
            home, current = former.today(module, name)
            with warnings.catch_warnings(record=True, action="always") as recorded:
                value = getattr(imported, name)
            assert value is getattr(importlib.import_module(home), current)
            assert [(warning.category, warning.filename) for warning in recorded] == [
                (DeprecationWarning, __file__)
            ]


def test_renamed_methods_resolve_and_warn():
    for module, classes in RENAMED_METHODS.items():
        for class_name, renames in classes.items():
            cls = resolve_old_name(f"{module}:{class_name}")
            assert not renames.keys() & renames.values(), "an alias would hide a current method"
            for former_name, name in renames.items():
                with pytest.warns(DeprecationWarning, match=f"{former_name} is .*: use {name}$"):
                    assert getattr(cls, former_name) == getattr(cls, name)


@quiet
def test_renamed_methods_and_properties_work_on_instances():
    queue = Queue("bull", "mails")
    assert queue.short == "mails"
    assert list(queue.counting()) == list(queue.build_count_commands())


@quiet
def test_overriding_a_former_method_name_overrides_the_current_one():
    class LoudQueue(Queue):
        @property
        def short(self):
            return super().short.upper()

    assert LoudQueue("bull", "mails").short_name == "MAILS"
    assert Queue("bull", "mails").short_name == "mails"


def test_functions_and_classes_of_0_2_0_are_kept_or_listed():
    lost = python_api.find_broken_entries(releases.read("0.2.0", "python-internal"))
    listed = releases.read("0.2.0", "python-not-kept")
    assert sorted(re.sub(r"\(.*\)", "", line) for line in lost) == sorted(listed)


def test_former_modules_support_star_import():
    program = "from sturdis.core.errors import *; print(SturdisError.__module__)"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert result.stdout == b"sturdis.errors\n"


@quiet
def test_explicit_export_list_includes_the_former_names():
    exported = resolve_old_name("queues.check.run:__all__")
    assert {"checking", "open_check_session"} <= set(exported)


def test_renamed_name_is_found_in_the_modules_that_import_it():
    with pytest.warns(DeprecationWarning, match=r"redis\.client\.RedisConnection$"):
        assert resolve_old_name("access.bullmq.scripts:Link") is RedisConnection
    with pytest.raises(AttributeError, match="has no attribute 'Link'"):
        resolve_old_name("text.units:Link")


def test_deprecation_warning_shows_new_import_path():
    with pytest.warns(DeprecationWarning, match=r"use sturdis\.errors\.SturdisError$"):
        resolve_old_name("core.errors:SturdisError")


def test_unknown_names_are_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("sturdis.core.wings")
    with pytest.raises(AttributeError, match="has no attribute 'fly'"):
        resolve_old_name("core.errors:fly")


@quiet
def test_legacy_request_object_connects_to_server(tmp_path):
    Path(tmp_path, "password").write_text("sample-password")
    options = ("--ephemeral", *EMBEDDED, "--password-file", "password")
    with CurrentBuild(tmp_path).up(*options) as variables:
        address = f"redis://{variables['REDIS_URL'].rpartition('@')[2]}"
        request = resolve_old_name("core.aim:TargetRequest")(address, "sample-password", "password")
        assert request.commands.password_file == "password"
        wiring.call(["set", "key", "value"], request)
        assert wiring.call(["strlen", "key"], request) == 5
        findings = wiring.verify(request, read_only=True).findings
        assert {finding.check: finding.verdict for finding in findings}["ping"] is Verdict.PASS


@quiet
def test_legacy_api_reads_and_renders_config(tmp_path):
    file = tmp_path / "app.yaml"
    file.write_text("name: jobs\ngitops: {repoURL: 'https://git.example/app.git'}\n")
    assert isinstance(wiring.load_spec(file), resolve_old_name("core.spec:Spec"))
    wiring.render(tmp_path, spec_file=file, agree=lambda _plan: None)
    sized = wiring.sized(file)
    assert sized.name == "jobs"
    assert sized.claim == "data-jobs-0"
    assert sized.files
    assert all((tmp_path / path).is_file() for path in sized.files)


@quiet
def test_hashes_match_those_of_0_3_0():
    """A pager resolves an incident only under the key with which it was opened."""
    assert resolve_old_name("watch.notices:digest")("abc") == "ba7816bf8f01cfea414140de5dae2223"
    key = resolve_old_name("watch.incidents:key")("redis://cache:6379", "jobs", "bull:mails 5")
    assert key == "b6178d4403c35b59c3c2c2c3ea8dbccb"


@pytest.mark.slow
@quiet
@pytest.mark.tier("node")
def test_new_jobs_and_the_newest_events_are_read_as_in_0_3_0(tmp_path):
    queue = Queue("bull", "mails")
    with CurrentBuild(tmp_path).up("--ephemeral", *EMBEDDED) as variables:
        server = address.parse(variables["REDIS_URL"])
        with node_application(server.port) as application:
            application(
                "await flows.add({ name: 'parent', queueName: 'mails', opts: { jobId: 'parent' },"
                " children: [{ name: 'child', queueName: 'mails', opts: { jobId: 'child' } }] });"
                "await add('mails', { jobId: 'single', deduplication: { id: 'once' } });"
            )
        with RedisConnection(server) as conn:
            ids = [b"parent", b"child", b"single", b"missing"]
            jobs = resolve_old_name("jobs.reader:read_new")(conn, queue, ids, {b"parent"})
            (reply,) = execute_pipeline(
                conn, [resolve_old_name("redis.events:ask_newest")(queue, 2)]
            )
    assert {job_id: (job.fields["name"], job.parts) for job_id, job in jobs.items()} == {
        b"parent": ("parent", {"dependencies": ["bull:mails:child"]}),
        b"child": ("child", {}),
        b"single": ("job", {"deduplication": ["once", "-1"]}),
    }
    assert [(event.kind, event.job) for event in events.parse(reply)] == [
        ("waiting", b"single"),
        ("added", b"single"),
    ]


class Listener:
    def __init__(self):
        self.heard = []

    def begins(self, drill, seed, rounds):
        self.heard.append((drill, seed, rounds))

    def part(self, part, _number):
        self.heard.append(part.value)

    def ended(self, run, folder):
        self.heard.append((run.verdict, Path(folder).is_dir()))


@quiet
def test_drills_are_listed_run_and_reported_with_the_former_request():
    choices = resolve_old_name("core.drill.stored:Choices")(server="embedded")
    drill = str(Path(__file__).with_name("drill.yaml"))
    request = resolve_old_name("core.drill.asking:DrillRequest")(choices, (drill,), seed=7)
    assert [(entry.scenario.name, entry.lacking) for entry in wiring.list_drills(request)] == [
        ("sample", ())
    ]
    listener = Listener()
    (stored,) = wiring.run_drills(request, listener)
    assert listener.heard[0] == (drill, 7, 1)
    assert "fault" in listener.heard
    assert listener.heard[-1] == (Verdict.PASS, True)
    assert wiring.report_drill().run == stored


@quiet
def test_drill_targets_only_the_requested_deployment():
    cluster = resolve_old_name("core.cluster_aim:ClusterRequest")("some-context")
    request = resolve_old_name("core.drill.asking:DrillRequest")(
        cluster=cluster, spec=Spec(name="other")
    )
    with pytest.raises(UsageError, match="the file of its spec"):
        wiring.list_drills(request)
