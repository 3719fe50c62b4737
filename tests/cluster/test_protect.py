"""The Deployment in examples/protect, installed with the commands in its guide."""

import re

import pytest

from tests.cluster import deployments
from tests.cluster.clusters import Shell
from tests.cluster.deployments import POD
from tests.cluster.machine.images import STURDIS
from tests.support.buckets import BUCKET
from tests.support.protect_examples import EXAMPLES, fill_in_settings, read_guide_lines
from tests.support.servers import wait_until


@pytest.mark.tier("s3")
@pytest.mark.parametrize("password", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_protects_a_running_redis_without_restarting_it(cluster, bucket, tmp_path, password):
    with deployments.temporary_deployment(
        cluster, tmp_path, lines="profile: plain\n", password=password
    ) as redis:

        def adapt(text):
            text = re.sub(r"(-n|namespace:) redis\b", rf"\1 {redis.namespace}", text)
            text = text.replace("redis-passwords", deployments.SECRET)
            text = text.replace("examples/protect", str(tmp_path))
            return text.replace("REGISTRY/sturdis:VERSION", STURDIS)

        def run(command):
            return Shell(cluster)(adapt(command))

        def read_containers():
            return cluster.get("-n", redis.namespace, "pod", POD)["status"]["containerStatuses"]

        def wait_for_backup():
            run(f"kubectl -n redis exec {POD} -c redis -- redis-cli incr writes")
            wait_until(
                lambda: "The backup is current" in run(f"{status} || true"),
                "the backup is current",
                every=2,
            )
            run(status)

        containers = read_containers()
        labels = cluster.get("namespace", redis.namespace)["metadata"]["labels"]
        assert labels["pod-security.kubernetes.io/enforce"] == "restricted"
        manifest = (EXAMPLES / "kubernetes.yaml").read_text()
        (tmp_path / "kubernetes.yaml").write_text(adapt(manifest))
        settings = bucket.environ(STURDIS_BACKUP=f"s3://{BUCKET}/{redis.namespace}")
        (tmp_path / "sturdis.env").write_text(fill_in_settings(**settings))
        status = re.search(r"value: (kubectl .*)", manifest)[1] + " archive status"

        create_secret, apply, wait, check = read_guide_lines("kubectl ")
        run(f"{create_secret} && {apply} && {wait}")
        assert "replication mode, kept for 30 days" in " ".join(run(check).split())
        wait_for_backup()

        old_pod = run("kubectl -n redis get pod -l app.kubernetes.io/name=sturdis -o name")
        run(f"kubectl -n redis rollout restart deploy/sturdis && {wait}")
        run(f"kubectl -n redis wait --for=delete {old_pod}")
        wait_for_backup()
        assert read_containers() == containers
