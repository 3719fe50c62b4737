"""Take over one generated Argo CD deployment. `make bench ARGS=takeover` runs all twelve."""

import pytest

from tests.cluster import takeover_trial
from tests.cluster.handwritten_gitops import SEEDS, GitOpsDeployment

SEED = 6
PRUNED_AUTOMATICALLY = {"manual sync": False, "no pruning": False}
RISKS = {
    "pruned-claim": {
        "separate claim": True,
        "other directory": True,
        "shared Application": False,
        **PRUNED_AUTOMATICALLY,
    },
    "pruned-secret": {"Secret in Git": True, "Namespace in Git": True, **PRUNED_AUTOMATICALLY},
    "lost-label": {"monitor label": True, "other directory": False, "shared Application": False},
    "two-owners": {"shared Application": True, "headless": True, **PRUNED_AUTOMATICALLY},
    "shared-namespace": {"shared Application": True, "Namespace in Git": True},
    "replaced-source": {"other project": True, "other branch": True, "shared Application": False},
    "replaced-policy": {"named destination": True, "manual sync": True},
    "label-conflict": {"name prefix": True, "second headless Service": True},
    "old-monitor": {"PodMonitor": True, "other port name": True},
    "helm-dns-name": {"Helm": True, "second headless Service": True},
    "wrong-size": {"small": True, "separate claim": False},
}


@pytest.mark.parametrize("risk", RISKS)
def test_benchmark_seeds_cover_known_risks(risk):
    deployments = [GitOpsDeployment.generate(seed).list_traits() for seed in SEEDS]
    wanted = {"Helm": False} | RISKS[risk]
    assert wanted in [{name: name in traits for name in wanted} for traits in deployments]


@pytest.mark.tier("gitops")
@pytest.mark.tier("monitoring")
@pytest.mark.xdist_group("namespace redis or Argo CD")
def test_printed_steps_keep_jobs_application_and_monitoring(cluster, tmp_path, report_metrics):
    old = GitOpsDeployment.generate(SEED)
    with takeover_trial.run_controllers(cluster, [old]):
        result = takeover_trial.run_trial(cluster, old, tmp_path)
    report_metrics(f"takeover of seed {SEED} through Argo CD: {result}")
