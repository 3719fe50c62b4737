"""Reading metrics endpoints, ours and the real redis_exporter's."""

import contextlib
import os
import subprocess
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from sturdis.access.local import ports
from sturdis.access.metrics.samples import format_exposition
from sturdis.access.metrics.source import MetricsSource
from sturdis.access.redis.client import RedisConnection
from tests import matrix
from tests.support.servers import LOOPBACK, wait_until

Labels = frozenset[tuple[str, str]]


@dataclass(frozen=True)
class ScrapeResult:
    """One scrape: the kind of each name, and each value by its name and labels."""

    kinds: Mapping[str, str]
    values: Mapping[tuple[str, Labels], float]

    def get_label_sets(self, name: str) -> set[Labels]:
        """Return all label sets of a metric."""
        return {labels for metric, labels in self.values if metric == name}

    def value(self, name: str, **labels: str) -> float:
        """Return the value of the sample with this name and these labels."""
        return self.values[name, frozenset(labels.items())]

    def states(self, **queue: str) -> dict[str, float]:
        """Return a queue's job counts by state."""
        samples = (
            (dict(labels), value)
            for (name, labels), value in self.values.items()
            if name == "bullmq_job_count"
        )
        return {
            labels["state"]: value for labels, value in samples if labels.items() >= queue.items()
        }


def read(text: str) -> ScrapeResult:
    """Read a text as Prometheus does."""
    kinds = {}
    values = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            kinds[sample.name] = family.type
            values[sample.name, frozenset(sample.labels.items())] = float(sample.value)
    return ScrapeResult(kinds, values)


def scrape(url: str) -> ScrapeResult:
    """Scrape once."""
    with urllib.request.urlopen(url) as reply:
        return read(reply.read().decode())


@contextlib.contextmanager
def exporter(redis_url: str, binary: Path = matrix.EXPORTER, **environ: str) -> Iterator[str]:
    """Run the real exporter until the block ends; give the address of its metrics.

    `environ` are settings of its own: `REDIS_EXPORTER_…`.
    """
    port = ports.free_port()
    command = [str(binary), "-web.listen-address", f"{LOOPBACK}:{port}"]
    with subprocess.Popen(
        [*command, "-redis.addr", redis_url],
        stderr=subprocess.DEVNULL,
        env={**os.environ, **environ},
    ) as process:
        url = f"http://{LOOPBACK}:{port}/metrics"
        try:
            wait_until(lambda: _is_serving(url), "the exporter")
            yield url
        finally:
            process.kill()


def assert_new_exporter_is_never_refused(admin: RedisConnection, port: int, **environ: str) -> None:
    """Scrape a new server with the newest exporter, and assert that no command was refused."""
    admin.call("CONFIG", "RESETSTAT")
    admin.call("ACL", "LOG", "RESET")
    url = f"redis://{LOOPBACK}:{port}"
    with exporter(url, matrix.NEW_EXPORTER, REDIS_USER="exporter", **environ) as metrics_url:
        scraped = scrape(metrics_url)
    assert scraped.value("redis_up") == 1
    assert scraped.value("redis_exporter_last_scrape_error", err="") == 0
    assert admin.call("ACL", "LOG") == ()
    assert b"NOPERM" not in admin.call("INFO", "errorstats")
    assert b"cmdstat_command|info:" in admin.call("INFO", "commandstats")
    has_commandlog = admin.call("COMMAND", "INFO", "COMMANDLOG") != (None,)
    assert bool(scraped.get_label_sets("redis_commandlog_slow_length")) == has_commandlog


def _is_serving(url: str) -> bool:
    try:
        scrape(url)
    except OSError:
        return False
    return True


def scrape_source(reader: MetricsSource) -> ScrapeResult:
    return read(format_exposition(reader.read()).decode())
