"""`python -m bench.durability.journal [--package bull] SEED…`: test the journal with random losses.

A seed orders the five accidents and two healthy rounds, and places a burst and the kills of the
archiver (SIGKILL) among them. After each round come the restores that `archive status` advises, and
an account of every job. It exits 1 if a job was lost or repeated outside both the last second
before an accident and the recorded gaps, or if a healthy round was taken for a loss.
"""

import argparse
import random
import sys
from collections.abc import Iterator, Sequence

from msgspec import Struct
from tests.support import traffic
from tests.support.traffic import AffectedJob, Ledger, LossEvent, TrafficEnv

from sturdis.access.local import clock

HEALTHY = "healthy"

RATES = (30, 300, 1_000)

# The larger bulk has more events than BullMQ keeps.
BURST = 50_000
BULKS = (1_000, 10_000)

KILLS = 3

LOSS_WINDOW_SECONDS = 1.0


class Round(Struct, frozen=True):
    """A period of traffic with scheduled events."""

    kind: str
    queue: str
    """The queue to obliterate or drain."""
    rate: int
    bulk: int
    """The number of jobs per `addBulk` call in the burst, or 0 for no burst."""
    steps: Sequence[tuple[float, str]]
    """The scheduled steps, with their offsets in seconds from the start of the round."""

    def __str__(self) -> str:
        """Return a one-line summary."""
        kind = f"{self.kind} of {self.queue}" if self.kind in ("obliterate", "drain") else self.kind
        steps = ", ".join(f"{step} {seconds:.1f}" for seconds, step in self.steps)
        return f"{kind} at {self.rate:,} jobs a second ({steps})"


def main(words: list[str]) -> int:
    """Run a trial for each seed, and print its rounds."""
    parser = argparse.ArgumentParser(prog="python -m bench.durability.journal")
    parser.add_argument("seeds", type=int, nargs="+", metavar="SEED")
    parser.add_argument("--package", choices=("bullmq", "bull"), default="bullmq")
    options = parser.parse_args(words)
    faults = sum(run_trial(seed, options.package) for seed in options.seeds)
    return 1 if faults else 0


def plan(seed: int) -> Iterator[Round]:
    """Yield the rounds of a seed."""
    rng = random.Random(seed)  # noqa: S311  no secret
    kinds = [*traffic.LOSS_KINDS, HEALTHY, HEALTHY]
    rng.shuffle(kinds)
    with_burst = rng.randrange(len(kinds))
    with_kill = rng.sample(range(len(kinds)), KILLS)
    for number, kind in enumerate(kinds):
        accident = rng.uniform(3, 6)
        steps = [(accident + rng.uniform(0, 2), "end")]
        if kind != HEALTHY:
            steps.append((accident, "accident"))
        if kind == "rollback":
            steps.append((rng.uniform(0, accident - 1), "save"))
        if number == with_burst:
            steps.append((rng.uniform(0, accident), "burst"))
        if number in with_kill:
            kill = rng.uniform(0, accident + 1)
            steps += [(kill, "kill"), (kill + rng.uniform(0, 2), "start")]
        bulk = rng.choice(BULKS) if number == with_burst else 0
        yield Round(
            kind=kind,
            queue=rng.choice(traffic.QUEUES[1:]),
            rate=rng.choice(RATES),
            bulk=bulk,
            steps=sorted(steps),
        )


def run_trial(seed: int, package: str) -> int:
    """Play the rounds of a seed on one server and one store; return the number of faults."""
    ledger = Ledger()
    faults = 0
    with traffic.backup_env(package) as backup_env:
        backup_env.open_queues()
        backup_env.start_archiver()
        for planned in plan(seed):
            _print(f"{package} {seed}: {planned}")
            for fault in evaluate_round(backup_env, ledger, run_round(backup_env, planned)):
                _print(f"  FAULT: {fault}")
                faults += 1
    _print(f"{package} {seed}: {len(ledger.entries):,} jobs, {faults} faults")
    return faults


def run_round(backup_env: TrafficEnv, planned: Round) -> LossEvent | None:
    """Start the traffic of a round, and take its steps."""
    backup_env.app("produce", planned.rate, traffic.MIX)
    accident = None
    elapsed = 0.0
    for seconds, step in planned.steps:
        clock.sleep(seconds - elapsed)
        elapsed = seconds
        match step:
            case "accident":
                accident = backup_env.cause(planned.kind, planned.queue)
            case "save":
                backup_env.save()
            case "burst":
                backup_env.app("burst", "mails", BURST, planned.bulk)
            case "kill":
                backup_env.kill_archiver()
            case "start":
                backup_env.start_archiver()
    return accident


def evaluate_round(
    backup_env: TrafficEnv, ledger: Ledger, accident: LossEvent | None
) -> Iterator[str]:
    """Restore under light traffic, account for every job, and yield the faults."""
    backup_env.app("produce", min(RATES), traffic.MIX)
    restores = backup_env.restore()
    backup_env.app("stop")
    lost, repeated = ledger.account(backup_env.app("settle"), accident)
    yield from (f"a restore failed: {result['error']}" for result in restores if "error" in result)
    yield from (f"status still fails: {problem}" for problem in backup_env.status()["problems"])
    if restores and accident is None:
        yield f"healthy traffic was taken for a loss: {restores[0]}"
    _print(f"  restored: {[result.get('jobs') for result in restores]}")
    for outcome, jobs in (("lost", lost), ("repeated", repeated)):
        earlier = [job for job in jobs if not _is_recent(job, accident)]
        outside = [job for job in earlier if not job.is_in(backup_env.gaps)]
        recent = len(jobs) - len(earlier)
        in_gaps = len(earlier) - len(outside)
        _print(f"  {outcome}: {recent:,} of the last second, {in_gaps:,} in recorded gaps")
        if outside:
            oldest = min(outside, key=lambda job: job.time)
            entry = ledger.entries[oldest.uuid]
            yield f"{len(outside):,} other jobs are {outcome}, such as {entry}; {accident}"


def _is_recent(job: AffectedJob, accident: LossEvent | None) -> bool:
    return accident is not None and job.seconds_from(accident) <= LOSS_WINDOW_SECONDS


def _print(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
