"""Tests that findings name their source: a field, a script or a connection."""

import random
import subprocess
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from sturdis.access.bullmq.job_sizes import plan_ranges
from sturdis.access.redis.client import RedisConnection
from sturdis.cli.queues.detail import read_health
from sturdis.health.doctor.facts import ServerLoadSample, SlowCommand
from sturdis.health.doctor.observe.activity import parse_slowlog
from sturdis.health.doctor.observe.job_sizes import add_job_sizes
from sturdis.health.doctor.rules.redis.memory import set_cleanup_advice
from sturdis.model import address
from sturdis.model.bullmq.queues import MemoryShare, Queue
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.queues.detail import inspect_queue
from tests import tiers
from tests.support import SUPPORT, examining, healthy_facts, live_facts
from tests.support.faults import url_of
from tests.support.servers import Server, start_server

MAILS = Queue("bull", "mails")


@pytest.fixture
def server(tmp_path) -> Iterator[Server]:
    with start_server(tmp_path / "data", *examining.SETTINGS) as started:
        yield started


@pytest.fixture
def conn(server) -> Iterator[RedisConnection]:
    with RedisConnection(address.parse(url_of(server))) as connection:
        yield connection


def run_bullmq(server: Server, library: str, step: str) -> None:
    script = str(SUPPORT / "operations.mjs")
    subprocess.run(
        [tiers.program("node"), script, str(server.port), library, step], check=True, timeout=30
    )


@pytest.mark.pure
def test_sample_uses_its_limit_and_covers_every_state():
    rng = random.Random(93)  # noqa: S311
    for _ in range(300):
        counts = [rng.randrange(10 ** rng.randrange(5)) for _ in range(rng.randrange(1, 25))]
        limit = rng.randrange(len(counts), 1000)
        jobs = [
            (state, job) for state, positions in plan_ranges(counts, limit) for job in positions
        ]
        assert len(jobs) == len(set(jobs)) == min(limit, sum(counts))
        assert all(0 <= job < counts[state] for state, job in jobs)
        assert len(dict(jobs)) == sum(map(bool, counts))


@pytest.mark.parametrize(
    ("count", "permission", "claim"),
    [
        (300, "+memory", "is logs of job 77"),
        (300, "-memory", "is progress of job 78"),
        (3000, "+memory", "in a sample of 1,000 of 3,000 jobs is logs of job 77"),
    ],
)
def test_queues_show_finds_the_largest_field(server, conn, count, permission, claim):
    server.call("HSET", MAILS.key("meta"), "version", "bullmq:6.7.0")
    server.call_all(("HSET", f"bull:mails:{job}", "data", "{}") for job in range(count))
    server.call("RPUSH", MAILS.key("wait"), *range(count))
    server.call("RPUSH", MAILS.key("77:logs"), "x" * 9000)
    server.call("HSET", MAILS.key("78"), "progress", "x" * 5000)
    server.call("ACL", "SETUSER", "default", permission)
    (fact,), _attempts, _profile = read_health(conn, inspect_queue(conn, MAILS))
    assert fact.startswith(f"the largest field {claim} (")


@pytest.mark.slow
def test_full_memory_finding_reports_largest_job_field(server):
    server.call("HSET", MAILS.key("77"), "returnvalue", "x" * 500_000)
    examining.fill_with_completed_jobs(server)
    finding = examining.get_finding(examining.diagnose_target(server), "memory.used")
    assert "the data field holds 89%" in finding.seen
    assert "the largest field is returnvalue of job 77" in finding.seen


def test_ordinary_queues_are_not_measured(server, conn):
    sample = replace(live_facts.HEALTHY_SAMPLE, counts={"waiting": 20_000})
    memory = [MemoryShare("jobs", MAILS, "waiting", 20_000, 10 << 20)]
    activity = live_facts.make_running_server(
        queues=live_facts.queue(sample), memory=memory
    ).activity
    add_job_sizes(conn, activity)
    assert "cmdstat_lrange" not in server.info("commandstats")


@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("library", ["bullmq-4", "bullmq-5", "bullmq"])
def test_slow_log_shows_method_and_host(server, conn, library):
    server.call("CONFIG", "SET", "slowlog-log-slower-than", 0)
    server.call("CONFIG", "SET", "slowlog-max-len", 1000)
    run_bullmq(server, library, "methods")
    entries = parse_slowlog(conn.call("SLOWLOG", "GET", 1000), 0)[::-1]
    assert " ".join(dict.fromkeys(entry.operation for entry in entries if entry.operation)) == (
        "add() or addBulk() getState() getJobs() changePriority() remove() retryJobs() "
        "promoteJobs() clean() drain() obliterate()"
    )
    assert {entry.host for entry in entries} == {"127.0.0.1"}
    assert "SECRET" not in str(entries)


@pytest.mark.pure
@pytest.mark.parametrize(
    ("key", "operation", "source", "fix"),
    [
        ("SECRET", "", "(script 44522e23)", "make the script"),
        ("bull:mails:wait", "drain()", "for drain() on bull:mails", "instead of drain()"),
        ("bull:gone:meta", "obliterate()", "for obliterate() on bull:gone", "pass a count"),
    ],
)
def test_busy_server_finding_identifies_script(key, operation, source, fix):
    before = {"used_cpu_user": "0", "used_cpu_sys": "0"}
    slow = [SlowCommand(1, 0.2, "evalsha", key, "10.0.0.9", operation, "44522e23")] * 9
    load = ServerLoadSample(2, before, before | {"used_cpu_user": "2"}, slow)
    queues = live_facts.queue(live_facts.HEALTHY_SAMPLE)
    facts = live_facts.make_running_server(load=load, queues=queues, clients=[live_facts.WORKER])
    finding = live_facts.get_only_diagnosis(facts)
    assert f"9 calls of EVALSHA {source} from 10.0.0.9" in finding.seen
    assert finding.do.startswith(fix)
    assert "SECRET" not in str(finding)


@pytest.mark.pure
@pytest.mark.parametrize(
    ("fields", "behavior", "fix"),
    [
        ({"flags": "P", "pending": 1 << 30}, "not reading its messages", "disconnect"),
        ({"flags": "O", "pending": 1 << 30}, "running MONITOR", "disconnect"),
        ({"flags": "b", "command": "blpop", "queued": 1 << 30}, "a blocking BLPOP", "give the"),
    ],
)
def test_memory_in_buffers_is_not_blamed_on_jobs(fields, behavior, fix):
    client = live_facts.client(**fields)
    activity = live_facts.make_running_server(
        clients=[client],
        after=healthy_facts.INFO | {"mem_clients_normal": str(1 << 30)},
        memory=[MemoryShare("jobs", MAILS, "completed", 20_000, 10 << 20)],
    ).activity
    finding = set_cleanup_advice(live_facts.diagnose_full_memory(), activity, DEFAULT_COMMANDS, ())
    assert client.address in finding.explanation.summary
    assert behavior in finding.explanation.summary
    assert finding.do.startswith(fix)
    assert len(finding.steps) == 1


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
def test_advice_replaces_a_stopped_repeatable_job_in_the_old_format(server, tmp_path):
    run_bullmq(server, "bullmq-4", "add")
    (old_key,) = server.call("ZRANGE", MAILS.key("repeat"), 0, -1)
    # Like a worker of BullMQ 5.56, finish the job without scheduling the next run.
    (job,) = server.call("ZRANGE", MAILS.key("delayed"), 0, -1) or server.call(
        "LRANGE", MAILS.key("wait"), 0, -1
    )
    server.call("DEL", MAILS.key("delayed"), MAILS.key("wait"))
    server.call("HSET", MAILS.key(job), "processedOn", 1, "finishedOn", 2)
    server.call("ZADD", MAILS.key("completed"), 2, job)
    finding = examining.get_finding(examining.diagnose_target(server), "schedulers.dead")
    examining.run_advised_commands(finding.do, tmp_path)
    run_bullmq(server, "bullmq-5", "repeat")
    assert server.call("ZRANGE", MAILS.key("repeat"), 0, -1) != (old_key,)
