"""The metrics of a server and of queues, as values and as text."""

import math

import hypothesis
import pytest
from hypothesis import strategies
from prometheus_client.parser import text_string_to_metric_families

from sturdis.access.metrics import samples as metrics_samples
from sturdis.access.metrics import server
from sturdis.access.metrics.samples import MAX_QUEUES, Metric, MetricSample, format_exposition
from sturdis.model import replies
from sturdis.model.bullmq.queues import Queue, QueueStats

pytestmark = pytest.mark.pure

INFO = (
    "# Server\r\nserver_time_usec:1795458741278305\r\nuptime_in_seconds:41\r\n\r\n# Memory\r\n"
    "used_memory:1048576\r\nmaxmemory:644245094\r\nlatest_fork_usec:250\r\n"
    "aof_last_write_status:err\r\n# Commandstats\r\n"
    "cmdstat_client|list:calls=3,usec=1500,usec_per_call=1.00,rejected_calls=2,failed_calls=1\r\n"
    "# Errorstats\r\nerrorstat_OOM:count=7\r\n# Keyspace\r\ndb3:keys=5,expires=2,avg_ttl=1500\r\n"
)


def index_samples(samples):
    return {(sample.metric.name, *sample.labels): sample.value for sample in samples}


def test_uses_redis_exporter_metric_names():
    values = index_samples(server.collect_samples(replies.parse(INFO), databases=4))
    expected = {
        ("redis_up",): 1,
        ("redis_uptime_in_seconds",): 41,
        ("redis_start_time_seconds",): 1795458700,
        ("redis_memory_used_bytes",): 1048576,
        ("redis_memory_max_bytes",): 644245094,
        ("redis_latest_fork_seconds",): 0.00025,
        ("redis_aof_last_write_status",): 0,
        ("redis_db_keys", "db0"): 0,
        ("redis_db_keys", "db3"): 5,
        ("redis_db_keys_expiring", "db3"): 2,
        ("redis_db_avg_ttl_seconds", "db3"): 1.5,
        ("redis_commands_total", "client|list"): 3,
        ("redis_commands_duration_seconds_total", "client|list"): 0.0015,
        ("redis_commands_rejected_calls_total", "client|list"): 2,
        ("redis_commands_failed_calls_total", "client|list"): 1,
        ("redis_errors_total", "OOM"): 7,
    }
    assert values | expected == values
    assert ("redis_connected_clients",) not in values, "a field that the server leaves out"
    assert ("redis_db_avg_ttl_seconds", "db0") not in values
    assert ("redis_db_keys", "db4") not in values


def test_metric_names_are_unique():
    names = [metric.name for metric in (*server.METRICS, *metrics_samples.QUEUE_METRICS)]
    assert len(set(names)) == len(names)


MAILS = QueueStats(
    Queue("bull", "mails"),
    is_paused=True,
    events=9,
    due=2,
    added_ms=1000,
    failed=3,
    completed=1,
    counter=7,
    counts={"active": 4, "waiting": 2},
)


def test_reports_queue_jobs_by_state():
    values = index_samples(
        metrics_samples.queue_samples([MAILS], 3500, left_out=7, is_searched=True)
    )
    assert values == {
        ("bullmq_job_count", "bull", "mails", "active"): 4,
        ("bullmq_job_count", "bull", "mails", "waiting"): 2,
        ("bullmq_queue_paused", "bull", "mails"): 1,
        ("bullmq_events_stream_length", "bull", "mails"): 9,
        ("bullmq_overdue_delayed_jobs", "bull", "mails"): 2,
        ("bullmq_oldest_waiting_job_age_seconds", "bull", "mails"): 2.5,
        ("bullmq_recent_jobs", "bull", "mails", "completed"): 1,
        ("bullmq_recent_jobs", "bull", "mails", "failed"): 3,
        ("bullmq_queues_left_out",): 7,
        ("bullmq_keys_not_searched",): 0,
        ("bullmq_queues_searched",): 1,
    }


def test_reports_busiest_queues_when_over_the_limit():
    idle = [
        MAILS._replace(queue=Queue("bull", str(number)), counts={"completed": 99}, failed=0)
        for number in range(MAX_QUEUES)
    ]
    selected = metrics_samples.select_queues([*idle, MAILS])
    assert len(selected) == MAX_QUEUES
    assert MAILS in selected


TEXT = strategies.text(strategies.characters(codec="utf-8"))


@pytest.mark.slow
@hypothesis.given(
    value=strategies.floats(allow_nan=False) | strategies.integers(-(2**53), 2**53),
    labels=strategies.tuples(TEXT, TEXT),
    meaning=TEXT,
)
def test_prometheus_parser_reads_the_output(value, labels, meaning):
    metric = Metric("a_metric", "gauge", meaning, ("one", "other"))
    written = format_exposition([MetricSample(metric, value, labels)]).decode()
    (family,) = text_string_to_metric_families(written)
    (sample,) = family.samples
    assert family.name == "a_metric"
    assert family.type == "gauge"
    assert sample.labels == {"one": labels[0], "other": labels[1]}
    assert math.isclose(sample.value, value, rel_tol=0)


def test_samples_are_grouped_under_one_header():
    counter = Metric("one_total", "counter", "1.", ("l",))
    gauge = Metric("other", "gauge", "2.")
    assert format_exposition([counter(1, "a"), gauge(0.5), counter(2, "b")]) == (
        b"# HELP one_total 1.\n# TYPE one_total counter\n"
        b'one_total{l="a"} 1.0\none_total{l="b"} 2.0\n'
        b"# HELP other 2.\n# TYPE other gauge\nother 0.5\n"
    )


def test_label_that_is_not_valid_utf_8_is_replaced():
    gauge = Metric("one", "gauge", "1.", ("l",))
    assert format_exposition([gauge(1, "a\udcff")]).endswith(b'one{l="a?"} 1.0\n')
