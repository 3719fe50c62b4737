"""The column `pod` of the table in docs/targets.md."""

import os

import pytest

from sturdis.access.kubernetes.api import Cluster as Api
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.model.address import Address
from sturdis.model.manifests import POD, Ref
from sturdis.model.render.redis_conf import STURDIS
from sturdis.model.servers import REDIS_PORT
from tests import targets
from tests.cluster import deployments

pytestmark = pytest.mark.xdist_group("targets")


@pytest.fixture(scope="module")
def pod(cluster, tmp_path_factory):
    with deployments.deployed(cluster, tmp_path_factory.mktemp("targets"), password=True) as found:
        ref = Ref(POD, deployments.POD, found.namespace)
        with Api(cluster.context) as api, PortForward(api, ref, REDIS_PORT) as forward:
            login = {"username": STURDIS.name, "password": found.passwords[-1]}
            yield found, Address("", path=forward.path, **login)


ELSEWHERE = {"migrate", "restore", "archive status", "archive prove", "archive missing"}
"""They need a second server or a bucket: test_migrate.py and test_restore.py run them on pods."""


@pytest.mark.parametrize(
    "verb", [one for one in targets.parameters() if ELSEWHERE.isdisjoint(one.values)]
)
@pytest.mark.thorough
def test_a_verb_covers_the_pod_or_refuses_it(pod, verb, tmp_path):
    deployed, address = pod
    words = ("--context", deployed.cluster.context, "--spec", str(deployed.file))
    site = targets.Site(words, dict.fromkeys(targets.QUEUES, address), os.environ, tmp_path)
    targets.cross(site, verb, "pod")
