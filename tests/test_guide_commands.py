"""Runs what the guides show without output: `sh` blocks, the S3 policy and the CI step.

The `console` blocks are run by test_docs.py.
"""

import os
import re
import subprocess
from contextlib import ExitStack

import pytest
import yaml

from sturdis.data.archive.stores.bucket_store import PART_SIZE
from sturdis.data.archive.stores.opening import open_store
from sturdis.errors import ArchiveError
from tests import documents
from tests.documents import ROOT, Example
from tests.support import buckets
from tests.support.servers import LOOPBACK, start_server
from tests.support.terminals import run_in_terminal
from tests.support.tls_servers import Authority, start_tls_server

pytestmark = [pytest.mark.slow, pytest.mark.tier("node"), pytest.mark.tier("redis-server")]

URL = "redis://127.0.0.1:6379"
START_BACKUP = f"sturdis archive run {URL} ./backup"
OBLITERATE = "node examples/bullmq/mails.mjs obliterate"


def read_code_blocks(page, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", (ROOT / "docs" / page).read_text())


def read_commands(page):
    return re.findall(r"(?m)^[^#\n].*", "".join(read_code_blocks(page, "sh")))


class Reader:
    """Types a guide's commands, against a server with the jobs of guide_jobs.mjs."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.stack = stack
        self.placeholders = {}
        self.environ = stack.enter_context(documents.work_folder(folder))
        self.server = self.start_server(URL)
        self.environ["REDIS_URL"] = self.placeholders[URL]
        self.run("node tests/support/guide_jobs.mjs mixed")

    def start_server(self, shown_url):
        data = self.folder / f"server-{len(self.placeholders)}"
        data.mkdir()
        server = self.stack.enter_context(start_server(data, "--repl-diskless-sync-delay", "0"))
        self.placeholders[shown_url] = f"redis://{LOOPBACK}:{server.port}"
        return server

    def fill_in(self, text):
        for placeholder, real in self.placeholders.items():
            text = text.replace(placeholder, real)
        return text

    def run(self, command, exit_code=0):
        """Run a command on a terminal, confirm its plan, and return its output."""
        code, output = run_in_terminal(
            ["bash", "-c", self.fill_in(command)],
            columns=200,
            answers=[(r"\[y/N\]", "y\n")],
            cwd=self.folder,
            **{**documents.preload_if_possible(command, self.environ), "NO_COLOR": "1"},
        )
        assert code == exit_code, f"$ {command}\n{output}"
        return output

    def start_backup(self, command):
        example = Example(self.fill_in(command), "…\n…every write is now backed up", frozenset())
        output = self.stack.enter_context(
            documents.run_in_background(example, self.folder, self.environ)
        )
        assert documents.matches(output, example.printed), output

    def waiting(self):
        return self.server.call("LLEN", "bull:mails:wait")


@pytest.fixture
def reader(tmp_path):
    with ExitStack() as stack:
        yield Reader(tmp_path, stack)


@pytest.mark.parametrize(
    ("page", "outputs"),
    [
        ("check-your-redis.md", ["Enabled the append-only file"]),
        ("debug.md", ["mails", ""]),
        pytest.param(
            "queues.md",
            [
                "5 failed", "Job 8", "4 matches", "Removed 1 job", "Removed 1 job",
                "Promoted 1 job", "Paused", "Resumed", "Nothing to clean", "Nothing to clean", "",
            ],
            marks=pytest.mark.tier("cel"),
        ),
    ],
)  # fmt: skip
def test_commands_of_a_guide_work_in_order(reader, page, outputs):
    reader.server.call("CONFIG", "SET", "maxmemory", "100mb")
    for command, output in zip(read_commands(page), outputs, strict=True):
        assert output in reader.run(command), command


@pytest.mark.parametrize(
    ("number", "waiting", "failed"), [(0, 4, 3), (1, 5, 2), (2, 7, 0), (3, 2, 3)]
)
def test_each_command_for_failed_jobs_selects_the_jobs_it_says(reader, number, waiting, failed):
    reader.run(read_commands("failed-jobs.md")[number])
    assert reader.waiting() == waiting
    assert reader.server.call("ZCARD", "bull:mails:failed") == failed


def test_doctor_options_work(reader):
    (reader.folder / "worker.log").write_text("Error: Missing lock for job 1. moveToFinished\n")
    for command in read_commands("stuck-jobs.md"):
        assert "mails" in reader.run(command, exit_code=1)
    assert "mails" in (reader.folder / "report.html").read_text()


def test_probe_passes_for_a_paused_queue(reader):
    (probe,) = read_commands("workers.md")
    reader.run(f"sturdis queues pause {URL} mails")
    assert "paused" in reader.run(probe)


def test_ci_step_fails_for_unsafe_settings_but_the_smoke_test_does_not(reader):
    step = yaml.safe_load(read_code_blocks("ci.md", "yaml")[0])[-1]
    assert set(step["env"]) == {"REDIS_URL", "REDISCLI_AUTH"}
    reader.run(step["run"].removeprefix("./node_modules/.bin/"), exit_code=1)
    assert "<failure" in (reader.folder / "verify.xml").read_text()
    smoke_test, as_json = read_commands("ci.md")
    assert '"mails"' in reader.run(as_json)
    reader.run(OBLITERATE)
    reader.run("node examples/bullmq/mails.mjs add && node examples/bullmq/mails.mjs work")
    reader.run(smoke_test)
    assert (reader.folder / "doctor.html").exists()


def test_acl_example_has_the_rules_that_the_security_page_documents():
    rules = re.search(r"'>monitor-password' (.*)", (ROOT / "docs/connecting.md").read_text())[1]
    in_a_table = rules.replace("'", "").replace("|", r"\|")
    assert f"`{in_a_table}`" in (ROOT / "docs/security.md").read_text()


def test_managed_guide_works_on_local_servers(reader):
    login, direct, tunnel, ignore, restore = read_commands("managed.md")
    host = tunnel.split()[-1]
    authority = Authority(reader.folder / "ca")
    files = authority.certificate("server", LOOPBACK, host.lower())
    reader.environ["SSL_CERT_FILE"] = authority.ca
    with start_tls_server(reader.folder / "tls", authority, files) as server:
        reader.run(f"sturdis cli {server.url} config set requirepass your-auth-token")
        for command in (direct, tunnel):
            local = re.sub(r"rediss://\S+", server.url, command)
            assert "passed" in reader.run(f"{login}; {local}", exit_code=1)
    reader.run(ignore, exit_code=1)
    reader.run(f"sturdis queues export {URL} --output saved-jobs.jsonl")
    reader.server.call("FLUSHALL")
    reader.run(restore)
    assert reader.waiting() == 2


def test_each_way_to_restore_returns_the_jobs(reader):
    table, find, doctor, restore, resume, removed, to_new, export = read_commands(
        "jobs-are-gone.md"
    )
    reader.start_backup(START_BACKUP)
    reader.run(f"{table} && {find}")
    reader.run(doctor, exit_code=1)
    reader.run(OBLITERATE)
    reader.run(f"{restore} && {resume}")
    assert reader.waiting() == 2
    reader.run(f"node examples/bullmq/mails.mjs add && sturdis queues remove {URL} mails 11")
    assert reader.waiting() == 4
    reader.run(removed)
    assert reader.waiting() == 5
    reader.run(f"sturdis archive status {URL} ./backup")
    reader.placeholders["redis://127.0.0.1:6390"] = reader.placeholders[URL]
    assert "Exported 13 jobs" in reader.run(export)
    reader.stack.close()  # stops the original server and its backup
    reader.server = reader.start_server("redis://NEW-HOST:6379")
    reader.run(to_new)
    assert reader.waiting() == 5
    reader.start_backup("sturdis archive run redis://NEW-HOST:6379 ./backup --adopt")


def test_backup_with_automatic_restores_passes_both_checks(reader):
    prove, verify, *_, start = read_commands("backup.md")
    reader.start_backup(start)
    assert "Restore test passed" in reader.run(prove)
    assert "No damage found" in reader.run(verify)


@pytest.mark.tier("age")
def test_encrypted_backup_starts(reader):
    reader.run("age-keygen -o key")
    reader.start_backup(read_commands("encryption.md")[0])
    assert "encrypted for" in reader.run(f"sturdis archive status {URL} ./backup --key-file key")


def get_restricted_credentials(policy, s3):
    """Return temporary credentials that MinIO restricts to a policy."""
    s3.request("curl", "GET", buckets.BUCKET)  # waits until the server is ready
    command = [
        "curl", "-sS", "--fail-with-body", "--aws-sigv4", "aws:amz:us-east-1:sts",
        "--user", f"{buckets.KEY}:{buckets.SECRET}",
        "--data", "Action=AssumeRole&Version=2011-06-15",
        "--data-urlencode", f"Policy={policy}", f"http://{s3.host}:{s3.port}/",
    ]  # fmt: skip
    reply = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    fields = dict(re.findall(r"<(\w+)>([^<]+)</", reply))
    return s3.environ(
        AWS_ACCESS_KEY_ID=fields["AccessKeyId"],
        AWS_SECRET_ACCESS_KEY=fields["SecretAccessKey"],
        AWS_SESSION_TOKEN=fields["SessionToken"],
    )


@pytest.mark.tier("s3")
@pytest.mark.tier("curl")
def test_s3_policy_allows_a_backup_and_a_restore_only_under_its_prefix(reader):
    s3 = reader.stack.enter_context(buckets.s3_server(reader.folder / "s3"))
    reader.placeholders |= {"BUCKET": buckets.BUCKET, "PREFIX": "production"}
    (policy,) = read_code_blocks("backup.md", "json")
    credentials = get_restricted_credentials(reader.fill_in(policy), s3)
    assert set(re.findall(r"export (\w+)", "".join(read_code_blocks("backup.md", "sh")))) < set(
        credentials
    )
    os.environ.update(credentials)
    reader.environ.update(credentials)

    with pytest.raises(ArchiveError) as exc_info:
        open_store(f"s3://{buckets.BUCKET}/staging").upload("object", [b"x"])
    assert "AccessDenied" in exc_info.value.why
    store = open_store(reader.fill_in("s3://BUCKET/PREFIX"))
    store.upload("multipart", [bytes(PART_SIZE), b"x"])
    assert store.objects() == [("multipart", PART_SIZE + 1)]
    store.remove("multipart")
    assert store.objects() == []

    (start,) = (command for command in read_commands("backup.md") if "s3://" in command)
    reader.start_backup(start)
    reader.run(f"sturdis archive test {URL} s3://BUCKET/PREFIX")
    reader.run(OBLITERATE)
    reader.run(f"sturdis restore s3://BUCKET/PREFIX --into {URL}")
    assert reader.waiting() == 2
    reader.run(f"sturdis archive status {URL} s3://BUCKET/PREFIX")
