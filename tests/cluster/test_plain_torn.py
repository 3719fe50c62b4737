"""`profile: plain` after a write that was cut short inside a transaction."""

from tests.cluster.applying import Applying
from tests.cluster.deployments import POD, Deployed
from tests.support.servers import wait_until

TRANSACTION = "redis.call('set', 'a', 1) redis.call('set', 'b', string.rep('x', 99))"
TEAR = "truncate -s -40 /data/appendonlydir/*incr.aof"


def test_a_rewrite_makes_the_change_of_profile_safe(cluster, namespace, tmp_path):
    applying = Applying(cluster, namespace, tmp_path)
    deployed = Deployed(cluster, namespace, applying.spec(profile="plain"))
    applying.apply()
    applying.redis("eval", TRANSACTION, "0")
    applying.kubectl("exec", POD, "--", "sh", "-c", TEAR)
    applying.kubectl("delete", "pod", POD)
    applying.apply()
    applying.redis("set", "later", "1")
    assert deployed.verify().verdict("persistence.loaded") == "fail"

    applying.redis("bgrewriteaof")
    wait_until(
        lambda: "aof_rewrite_in_progress:0" in applying.redis("info", "persistence"), "the rewrite"
    )
    assert deployed.verify().verdict("persistence.loaded") != "fail"
    applying.spec(profile="full")
    applying.apply()
    assert applying.redis("get", "later") == "1"
