"""Take over generated deployments from real Argo CD and Helm, with the Prometheus Operator.

Needs `make cluster GITOPS=1`.
"""

import argparse
import os
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests import tiers
from tests.cluster import clusters, takeover_trial
from tests.cluster.clusters import Cluster
from tests.cluster.handwritten_gitops import SEEDS, GitOpsDeployment
from tests.cluster.machine.places import MachineError
from tests.cluster.machine.processes import LOW_CPU_GO_ENV

from bench.figures import check_at_most


def run(*args: str) -> bool:
    """Run the benchmark and return whether every takeover passed."""
    options = _parse_options(args)
    deployments = {seed: GitOpsDeployment.generate(seed) for seed in options.seeds}
    for seed, old in deployments.items():
        print(f"seed {seed}: {', '.join(old.list_traits())}")
    if options.list:
        return True
    if reason := tiers.missing("gitops") or tiers.missing("monitoring"):
        print(f"takeover: skipped: {reason}")
        return True
    cluster = clusters.find()
    assert isinstance(cluster, Cluster)
    os.environ.update(LOW_CPU_GO_ENV, KUBECONFIG=str(cluster.kubeconfig))
    folder = Path(tempfile.mkdtemp(prefix="sturdis-takeover-"))
    print(f"transcripts: {folder}/SEED/transcript.txt", flush=True)
    with (
        clusters.acquire_cluster_lock(alone=False),
        takeover_trial.run_controllers(cluster, deployments.values()),
        ThreadPoolExecutor(options.parallel) as pool,
    ):
        results = list(
            pool.map(lambda seed: _run_seed(cluster, seed, folder / str(seed)), deployments)
        )
    return check_at_most(f"failed takeovers, of {len(results)}", results.count(False), 0, "")


def _parse_options(args: tuple[str, ...]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench takeover", description=__doc__)
    parser.add_argument(
        "--seeds", type=int, nargs="+", default=SEEDS, help="default: 0 to 11, and 23"
    )
    parser.add_argument("--parallel", type=int, default=4, help="takeovers at a time (default: 4)")
    parser.add_argument("--list", action="store_true", help="only describe the deployments")
    return parser.parse_args(args)


def _run_seed(cluster: Cluster, seed: int, folder: Path) -> bool:
    folder.mkdir()
    started_at = time.monotonic()
    try:
        result = takeover_trial.run_trial(cluster, GitOpsDeployment.generate(seed), folder)
    except (AssertionError, MachineError) as error:
        (folder / "failure.txt").write_text(traceback.format_exc())
        summary = str(error).partition("\n")[0]
        print(f"seed {seed}: FAILED: {summary:.300} (see {folder}/failure.txt)", flush=True)
        return False
    print(f"seed {seed}: passed in {time.monotonic() - started_at:.0f}s, {result}", flush=True)
    return True
