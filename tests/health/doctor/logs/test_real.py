"""Tests for diagnosing logs of real clients and servers, and for the suggested fixes."""

import gzip
import io
import json
import re
import subprocess
import traceback

import pytest
import redis

from sturdis.access.local import binaries, ports
from sturdis.health.doctor.logs import findings, kinds, run
from tests import tiers
from tests.support import SUPPORT
from tests.support.answers import scan_log
from tests.support.running import sturdis, with_sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.tls_servers import Authority, start_tls_server

pytestmark = pytest.mark.tier("embedded")

READONLY = "ReplyError: READONLY You can't write against a read only replica."
OOM = "ReplyError: OOM command not allowed when used memory > 'maxmemory'."


def diagnose_log(log: str):
    return findings.diagnose_logs("log", scan_log([log.encode()]))


def get_finding_ids(log: str) -> list[str]:
    return [finding.id.removeprefix("logs.") for finding in diagnose_log(log).found]


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
def test_diagnoses_node_mistakes_and_the_fixes_work(tmp_path):
    authority = Authority(tmp_path / "ca")
    with (
        start_server(tmp_path / "plain") as plain,
        start_server(tmp_path / "locked", "--requirepass", "private-password", ready="") as locked,
        start_server(
            tmp_path / "cluster",
            "--cluster-enabled",
            "yes",
            "--cluster-port",
            str(ports.free_port()),
        ) as cluster,
        start_tls_server(
            tmp_path / "tls", authority, authority.certificate("s", "redis.test")
        ) as tls,
    ):
        cluster.call("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_until(lambda: b"cluster_state:ok" in cluster.call("CLUSTER", "INFO"), "the cluster")
        where = {"plain": plain.port, "locked": locked.port, "cluster": cluster.port}
        where |= {"tls": tls.port, "closed": ports.free_port(), "ca": authority.ca}
        command = [tiers.program("node"), SUPPORT / "logged_errors.mjs", json.dumps(where)]
        results = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    assert len(results) > 25
    first = {kind: get_finding_ids(result["log"])[:1] for kind, result in results.items()}
    # Whether the server's close arrives as a reset is up to the kernel.
    assert first.pop("reset") in (["reset"], ["gave_up"])
    assert not {kind: results[kind]["log"] for kind in first if first[kind] != [kind]}
    assert {kind: result.get("cured") for kind, result in results.items()} == dict.fromkeys(
        results, 3
    )
    everything = "\n".join(result["log"] for result in results.values())
    assert "private-job-data" in everything
    assert "private-wrong" in everything
    assert "private-" not in repr(diagnose_log(everything))


def test_recognizes_redis_py_errors(tmp_path):
    def diagnose_command(port: int, *command, **options) -> list[str]:
        with (
            redis.Redis(LOOPBACK, port, retry=None, **options) as client,
            pytest.raises(redis.RedisError) as exc_info,
        ):
            client.execute_command(*command)
        return get_finding_ids("".join(traceback.format_exception(exc_info.value)))[:1]

    closed = ports.free_port()
    assert diagnose_command(closed, "PING") == ["loopback"]
    with start_server(tmp_path) as server:
        port = server.port
        assert diagnose_command(port, "PING", username="nobody", password="wrong") == [
            "wrong_password"
        ]
        assert diagnose_command(port, "BLPOP", "list", 0, socket_timeout=0.2) == ["socket_timeout"]
        assert diagnose_command(port, "EVALSHA", "0" * 40, 0) == ["no_script"]
        assert diagnose_command(port, "CLUSTER", "SLOTS") == ["not_a_cluster"]
        assert diagnose_command(port, "EVAL", "return redis.call('get', {})", 0) == [
            "script_argument"
        ]
        assert diagnose_command(port, "EVAL", "return ARGV[1] + 1", 0) == ["script_failed"]
        server.call("CONFIG", "SET", "maxmemory", 1)
        assert diagnose_command(port, "SET", "a", 1) == ["oom"]
        server.call("CONFIG", "SET", "maxmemory", 0)
        server.call("REPLICAOF", LOOPBACK, closed)
        assert diagnose_command(port, "SET", "a", 1) == ["readonly"]
        server.call("CONFIG", "SET", "requirepass", "secret")
        assert diagnose_command(port, "GET", "a") == ["no_password"]


def test_explains_failed_server_starts(tmp_path):
    def failed_start(*settings: str) -> str:
        command = [binaries.find_embedded(), "--bind", LOOPBACK, "--dir", tmp_path]
        command += ["--port", str(ports.free_port()), *settings]
        result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
        assert result.returncode
        return result.stdout + result.stderr

    with start_server(tmp_path, "--appendonly", "yes") as server:
        server.call_all([("SET", "a", "b" * 100), ("SAVE",)])
        assert get_finding_ids(failed_start("--port", str(server.port))) == ["port_taken"]
    healthy = (tmp_path / "server.log").read_text()
    assert diagnose_log(healthy).exit_status == 0
    assert get_finding_ids(failed_start("--requirepass")) == ["config"]

    snapshot = (tmp_path / "dump.rdb").read_bytes()
    (tmp_path / "dump.rdb").write_bytes(b"REDIS0079" + snapshot[9:])
    assert get_finding_ids(failed_start())[0] == "data_newer"
    (tmp_path / "dump.rdb").write_bytes(snapshot[:-20])
    assert get_finding_ids(failed_start()) == ["data_damaged"]
    next(tmp_path.glob("appendonlydir/*.incr.aof")).write_bytes(b"damaged\r\n")
    damaged = failed_start("--appendonly", "yes")
    assert get_finding_ids(damaged) == ["data_damaged"]
    assert diagnose_log(healthy + damaged).has_active_problem
    assert diagnose_log(damaged + healthy).has_active_problem  # the times decide, not the order
    with start_server(tmp_path / "later"):
        assert not diagnose_log(
            damaged + (tmp_path / "later/server.log").read_text()
        ).has_active_problem


def test_server_confirms_or_rules_out_a_cause(tmp_path):
    def compare_with_server(port: int):
        log = io.BufferedReader(io.BytesIO(f"{READONLY}\n{OOM}\n".encode()))
        result = run.examine_logs([("log", log)], "log", f"redis://{LOOPBACK}:{port}")
        return result, {finding.id: finding for finding in result.found}

    with start_server(tmp_path, "--maxmemory", "100mb") as server:
        result, findings_by_id = compare_with_server(server.port)
        assert result.found[0].id == "logs.readonly"
        assert "not connected to the master" in findings_by_id["logs.readonly"].why
        assert not findings_by_id["logs.oom"].is_active_problem
        assert "persistence.appendonly" in findings_by_id
        server.call_all(
            [("REPLICAOF", LOOPBACK, ports.free_port()), ("CONFIG", "SET", "maxmemory", 1)]
        )
        _, findings_by_id = compare_with_server(server.port)
        assert not [name for name in findings_by_id if name.startswith("logs.")]
        assert "reconnectOnError" in findings_by_id["role"].do
        assert 'in the log: "OOM command not allowed": once' in findings_by_id["memory.used"].seen
        assert findings_by_id["memory.used"].is_active_problem
    result, findings_by_id = compare_with_server(server.port)
    assert set(findings_by_id) == {"logs.readonly", "logs.oom"}
    assert result.unseen[0].ids == ("server",)
    assert "the server was not checked" in result.unseen[0].reason


def test_merges_log_and_server_findings(tmp_path):
    with start_server(tmp_path, "--save", "1000 1") as server:

        def diagnose_rejected_write(*ignore: str) -> list[tuple[str, bool]]:
            with pytest.raises(redis.ResponseError) as exc_info:
                redis.Redis(LOOPBACK, server.port).set("a", 1)
            log = io.BufferedReader(io.BytesIO(f"ReplyError: {exc_info.value}".encode()))
            report = run.examine_logs(
                [("log", log)], "log", f"redis://{LOOPBACK}:{server.port}", ignore=ignore
            )
            return [
                (finding.id, "in the log" in finding.seen)
                for finding in report.found
                if finding.is_active_problem
            ]

        server.call("CONFIG", "SET", "min-replicas-to-write", 1)
        assert diagnose_rejected_write() == [("replicas", True)]
        assert diagnose_rejected_write("replicas") == [("logs.noreplicas", False)]
        (tmp_path / "dump.rdb").mkdir()
        server.call_all([("CONFIG", "SET", "min-replicas-to-write", 0), ("BGSAVE",)])
        wait_until(lambda: server.info("persistence")["rdb_last_bgsave_status"] == "err", "failure")
        assert diagnose_rejected_write() == [("ping", True)]


def test_merge_table_names_existing_findings():
    documented = (SUPPORT.parents[1] / "docs/findings.md").read_text()
    names = {
        name.split()[0]
        for kind in kinds.load_kinds().values()
        for name in (*kind.same_as, *kind.explains, *kind.evidence_for, *kind.follows_findings)
    }
    assert [name for name in names if f"`{name}`" not in documented] == []


@pytest.mark.slow
def test_command_reads_a_pipe_or_a_file_without_a_server(tmp_path):
    piped = subprocess.run(
        ["sturdis", "doctor", "--logs", "-", "--json"],
        input=READONLY,
        capture_output=True,
        text=True,
        env=with_sturdis(),
        check=False,
    )
    assert piped.returncode == 1
    assert [finding["id"] for finding in json.loads(piped.stdout)["findings"]] == ["logs.readonly"]
    log = tmp_path / "worker.log.gz"
    log.write_bytes(gzip.compress(OOM.encode()))
    assert "critical[logs.oom]" in sturdis("doctor", "--logs", str(log)).stdout
    assert sturdis("doctor", "--logs", str(log), "--ignore", "logs.oom").returncode == 0
    log.write_bytes(log.read_bytes()[:-12])
    assert sturdis("doctor", "--logs", str(log)).returncode == 2
    missing = sturdis("doctor", "--logs", "AUTH private-password")
    assert missing.returncode == 2
    assert "private" not in missing.stderr


def examine_log(log: str, target: str):
    return run.examine_logs([("log", io.BufferedReader(io.BytesIO(log.encode())))], "log", target)


def run_node(code: str, *flags: str) -> str:
    command = [tiers.program("node"), *flags, "-e", f"(async () => {{ {code}; process.exit() }})()"]
    result = subprocess.run(
        command,
        cwd=SUPPORT.parent / "bullmq",
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    return result.stdout + result.stderr


@pytest.mark.parametrize(
    ("user", "cause"), [("private", "does not exist"), ("old", "is disabled"), ("app", "is wrong")]
)
def test_acl_log_selects_the_cause_of_wrongpass(tmp_path, user, cause):
    with start_server(tmp_path) as server:
        server.call_all([("ACL", "SETUSER", "old", ">a"), ("ACL", "SETUSER", "app", "on", ">b")])
        with pytest.raises(redis.RedisError) as exc_info:
            redis.Redis(LOOPBACK, server.port, username=user, password="a", retry=None).ping()
        finding = examine_log(str(exc_info.value), f"redis://{LOOPBACK}:{server.port}").found[0]
    assert re.fullmatch(rf"Likely cause: .*{cause}.*", finding.why), "the only cause"
    assert "private" not in repr(finding)


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
def test_bull_ignores_rediss_and_the_advised_option_connects(tmp_path):
    authority = Authority(tmp_path / "ca")
    with start_tls_server(
        tmp_path / "tls", authority, authority.certificate("s", "redis.test")
    ) as tls:

        def add_job(options: str) -> str:
            return run_node(f"""
                const queue = new (require('bull'))('a', 'rediss://{LOOPBACK}:{tls.port}',
                    {{ redis: {{ {options} }} }});
                queue.on('error', (error) => (console.error(error), process.exit()));
                await queue.add({{}}).then((job) => console.log(job.id), console.error)""")

        assert (
            "Bull 3 needs the option `redis: { tls: {} }`" in diagnose_log(add_job("")).found[0].do
        )
        ca = f"require('fs').readFileSync('{authority.ca}')"
        assert add_job(f"tls: {{ ca: {ca}, servername: 'redis.test' }}").startswith("1\n")


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
def test_distinguishes_bullmq_errors_from_processor_errors(tmp_path):
    with start_server(tmp_path) as server:
        log = run_node(f"""
            const {{ Queue, QueueEvents, Worker }} = require('bullmq-5');
            const connection = {{ host: '{LOOPBACK}', port: {server.port} }};
            const queue = new Queue('a', {{ connection }});
            const events = new QueueEvents('a', {{ connection }});
            await events.waitUntilReady();
            await queue.upsertJobScheduler('s', {{ pattern: '99 * * * *' }}).catch(console.error);
            const fail = async () => {{ throw new Error('no stock') }};
            const worker = new Worker('a', fail, {{ connection }});
            const failed = require('events').once(worker, 'failed');
            await (await queue.add('a', {{}})).waitUntilFinished(events).catch(console.error);
            console.error((await failed)[1]);
            const bull = new (require('bull'))('b', {{ redis: connection }});
            bull.process(fail);
            const job = await bull.add({{}});
            await job.finished().catch(console.error);
            await job.finished().catch(console.error)""")
    result = diagnose_log(log)
    assert [(error.signature, error.count) for error in result.other_errors] == [
        ("Error: no stock", 4)
    ], log
    assert [finding.id for finding in result.found] == ["logs.thrown"]
