"""Compare the CPU time of `doctor --logs` with `grep -c -E`, and measure its memory."""

import os
import random
import string
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.figures import check_at_most, check_baseline_ratio
from sturdis.health.doctor.logs import kinds

MEGABYTES = 100
PAIRS = 3

ERROR_TEMPLATE = (
    "worker-1  | {time} Error: connect ECONNREFUSED 10.0.0.{n}:6379\n"
    "worker-1  |     at TCPConnectWrap.afterConnect [as oncomplete] (node:net:1611:16) {{\n"
    "worker-1  |   errno: -111,\nworker-1  |   code: 'ECONNREFUSED',\n"
    "worker-1  |   syscall: 'connect',\nworker-1  |   address: '10.0.0.{n}',\n"
    "worker-1  |   port: 6379\nworker-1  | }}\n"
)
NORMAL_TEMPLATES = (
    'worker-1  | {{"level":30,"time":"{time}","jobId":"{id}","msg":"job completed","ms":{n}}}\n',
    "api-1     | {time} \x1b[32mINFO\x1b[39m GET /{name}/{id} 200 {n} ms, connection is reused\n",
    "worker-1  | {time} DEBUG job {id} is active, lock for job renewed in Redis after {n} ms\n",
    "db-1      | {time} LOG:  duration: {n} ms  statement: SELECT * FROM t WHERE a = '{name}'\n",
)


def generate_log_entries(size: int, share_of_errors: float) -> Iterator[str]:
    """Yield the entries of a Compose project's log; no two are alike."""
    rng = random.Random(1)  # noqa: S311  no secret
    while size > 0:
        form = ERROR_TEMPLATE if rng.random() < share_of_errors else rng.choice(NORMAL_TEMPLATES)
        time = f"2026-03-01T12:{rng.randrange(60):02}:{rng.randrange(60):02}.000Z"
        name = "".join(rng.choices(string.ascii_letters, k=8))
        job = rng.getrandbits(96)
        entry = form.format(time=time, name=name, id=f"{job:024x}", n=rng.randrange(1, 9))
        size -= len(entry)
        yield entry


def to_grep_pattern(message: kinds.MessageTemplate) -> str:
    """Return a message as a pattern for grep."""
    parts = (".*" if token in kinds.PLACEHOLDER_PATTERNS else token for token in message.tokens)
    return "[^a-z0-9]+".join(parts).removesuffix("[^a-z0-9]+.*")


def measure_command(*command: str | Path) -> tuple[float, float]:
    """Return the CPU time of a command in ms and its peak memory in MB."""
    # grep stops at the first match if it writes to /dev/null, and is slower in other locales.
    environ = {**os.environ, "LC_ALL": "C", "REDIS_URL": "", "REDIS_HOST": ""}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environ) as process:
        assert process.stdout.read()
        _pid, _status, usage = os.wait4(process.pid, 0)
    return 1000 * (usage.ru_utime + usage.ru_stime), usage.ru_maxrss / 1000


def run() -> bool:
    """Measure a log with an error in 1,000 entries, and one with nothing but errors."""
    results = []
    with tempfile.TemporaryDirectory() as folder:
        patterns = Path(folder, "patterns")
        log = Path(folder, "log")
        patterns.write_text(
            "".join(f"{to_grep_pattern(message)}\n" for message in kinds.load_messages())
        )
        ours = (Path(sys.executable).with_name("sturdis"), "doctor", "--logs", log)
        log.write_text(ERROR_TEMPLATE.format(time="", n=1))
        _, baseline_mb = measure_command(*ours)
        # grep only counts a matching line, where doctor also finds out whose error it is.
        for name, share, goal, limit in (("few errors", 0.001, 5, 9), ("only errors", 1, 10, 13)):
            with log.open("w") as file:
                file.writelines(generate_log_entries(MEGABYTES * 10**6, share))
            runs = [
                (
                    measure_command("grep", "-c", "-i", "-E", "-f", patterns, log),
                    measure_command(*ours),
                )
                for _ in range(PAIRS)
            ]
            pairs = [(grep[0], doctor[0]) for grep, doctor in runs]
            results.append(
                check_baseline_ratio(f"doctor --logs / grep, {name}", pairs, goal, limit=limit)
            )
            growth = max(doctor[1] for _grep, doctor in runs) - baseline_mb
            results.append(
                check_at_most(f"memory for {MEGABYTES} MB, above one error", growth, 10, "MB")
            )
    return all(results)
