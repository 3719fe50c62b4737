"""The column `pod` of the table in docs/targets.md."""

import os

import pytest

from sturdis.access.kubernetes.api import Cluster as Api
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.model.address import Address
from sturdis.model.manifests import POD, Ref
from sturdis.model.render.redis_conf import STURDIS_USER
from sturdis.model.servers import REDIS_PORT
from tests import targets
from tests.cluster import deployments

pytestmark = pytest.mark.xdist_group("targets")


@pytest.fixture(scope="module")
def pod(cluster, tmp_path_factory):
    with deployments.temporary_deployment(
        cluster, tmp_path_factory.mktemp("targets"), password=True
    ) as deployment:
        ref = Ref(POD, deployments.POD, deployment.namespace)
        with Api(cluster.context) as api, PortForward(api, ref, REDIS_PORT) as forward:
            login = {"username": STURDIS_USER.name, "password": deployment.passwords[-1]}
            yield deployment, Address("", path=forward.path, **login)


ELSEWHERE = {"migrate", "restore", "archive status", "archive test", "archive missing"}
"""They need a second server or a bucket: test_migrate.py and test_restore.py run them on pods."""


@pytest.mark.parametrize(
    "verb", [param for param in targets.parameters() if ELSEWHERE.isdisjoint(param.values)]
)
@pytest.mark.thorough
def test_command_supports_kubernetes_or_fails_clearly(pod, verb, tmp_path):
    deployed, address = pod
    args = ("--context", deployed.cluster.context, "--spec", str(deployed.file))
    target_env = targets.TargetEnv(
        args, dict.fromkeys(targets.QUEUES, address), os.environ, tmp_path
    )
    targets.assert_documented_support(target_env, verb, "pod")
