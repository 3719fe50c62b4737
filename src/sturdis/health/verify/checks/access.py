"""Checks on access: whether the server answers and takes writes, who can connect, and metrics."""

from collections.abc import Mapping
from urllib.parse import urlsplit

from sturdis.health.verify.checks.advice import (
    show_info,
    show_user,
    step,
    steps,
    try_without_password,
)
from sturdis.health.verify.checks.check import (
    Check,
    Judgement,
    failed,
    info,
    is_dragonfly,
    known,
    not_applicable,
    number,
    passed,
    unknown,
    unseen,
    warned,
)
from sturdis.health.verify.checks.server_errors import (
    judge_error,
    judge_pause,
    judge_replica,
    restore_replicas,
)
from sturdis.health.verify.checks.settings import (
    SAVE_FIRST,
    change,
    has_our_file,
    safe_restart,
    setting,
)
from sturdis.model import replies
from sturdis.model.address import LOOPBACK, Address
from sturdis.model.commands import shell_command
from sturdis.model.facts import (
    ClusterFacts,
    Machine,
    NoScrape,
    NotVisible,
    Refused,
    RoundTrip,
    ServerFacts,
    Unseen,
)
from sturdis.model.manifests import NETWORK_POLICY
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.text.units import counted

NETWORK = ("redis://", "rediss://")
"""Prefixes of addresses that have a host."""


def _ping(_spec: Spec, facts: ServerFacts) -> Judgement:
    ping = known(facts.ping, show_user(facts))
    if ping.text == "PONG":
        return passed(f"PONG after {ping.milliseconds:.1f}ms")
    return judge_error(ping.text, facts)


def _round_trip(_spec: Spec, facts: ServerFacts) -> Judgement:
    result = facts.round_trip
    if facts.writes_paused:
        return judge_pause(facts)
    if isinstance(result, Unseen):
        return unseen(result, show_user(facts))
    if isinstance(result, Refused):
        return judge_error(result.reason, facts)
    if result.read == result.written and result.deleted == 1:
        return passed(f"wrote, read back and deleted {result.key}")
    deleted = counted(result.deleted, "key")
    evidence = f"wrote {result.written!r}, read {result.read!r}, deleted {deleted}"
    return failed(evidence, show_info(facts, "replication"))


MOVED = "connect to the server that the jobs were moved to. This server only has the old data"
"""The advice for an old server that `sturdis migrate` has made read-only."""


def _role(spec: Spec, facts: ServerFacts) -> Judgement:
    if info(facts, "role") == "master":
        return passed(f"master, with {counted(number(facts, 'connected_slaves'), 'replica')}")
    master = Address(info(facts, "master_host"), number(facts, "master_port"))
    if not master.port:
        return failed(
            "the server is read-only and has no master, because its jobs were moved", MOVED
        )
    return judge_replica(spec, facts, master)


def _replicas(spec: Spec, facts: ServerFacts) -> Judgement:
    field = "min_slaves_good_slaves"  # only present if min-replicas-to-write is in effect
    fields = known(facts.info, show_info(facts, "replication"))
    if field not in fields:
        info(facts, "role")  # a proxy may leave out the whole section
        return passed("writes do not depend on replicas")
    config = facts.config if isinstance(facts.config, Mapping) else {}
    min_replicas = max(1, replies.number(config, "min-replicas-to-write"))
    connected = f"{counted(number(facts, field), 'replica is', 'replicas are')} connected"
    evidence = f"{connected}, and writes require {min_replicas}"
    if number(facts, field) >= min_replicas:
        if "min-replicas-to-write" not in config:
            if isinstance(facts.round_trip, RoundTrip):
                return passed(f"{connected}, and a test write was accepted")
            setting(facts, "min-replicas-to-write")  # raises: one replica may be too few
        return passed(evidence)
    if spec.archive.max_loss is not None or replies.archivers(fields):
        return failed("the backup process is too far behind, or is not running", AWAIT_ARCHIVE)
    advice = restore_replicas(facts.commands)
    is_standalone = facts.is_watched is False and facts.sentinels is None and facts.slots is None
    if is_standalone and fields.get("connected_slaves") == "0" and not has_our_file(facts):
        disable_step = change(facts, {"min-replicas-to-write": "0"})
        advice = steps(
            advice,
            f"only if the server is meant to run without any replica or backup process, {disable_step}",
        )
    return failed(evidence, advice)


AWAIT_ARCHIVE = (
    "check the log of the backup process, and whether it can write to the backup location. The "
    "server accepts writes again once the backup has caught up"
)
"""The advice when writes are refused because the archiver has fallen behind."""


def _metrics(_spec: Spec, facts: ServerFacts) -> Judgement:
    scrape, verify = facts.scrape, facts.commands.sturdis("verify", "--metrics", "URL")
    advice = step("pass the URL of the metrics endpoint", verify)
    if isinstance(scrape, NotVisible):
        return not_applicable(scrape.reason, advice)
    if isinstance(scrape, Unseen):
        return unknown(scrape.reason, advice)
    inspect_step = shell_command("curl", "-s", scrape.url)
    if facts.cluster is not None and scrape.url.startswith("/"):
        inspect_step = facts.commands.kubectl("get", "--raw", scrape.url)
    inspect_step = step("check what the metrics endpoint returns", inspect_step)
    if isinstance(scrape, NoScrape):
        make_result = unknown if scrape.timed_out else failed
        return make_result(scrape.reason, inspect_step)
    up = scrape.samples.get("redis_up")
    if up == 1:
        return passed(f"redis_up 1 at {scrape.url}")
    description = "no redis_up metric" if up is None else f"redis_up {up:g}"
    return failed(f"{description} at {scrape.url}", inspect_step)


def _access(_spec: Spec, facts: ServerFacts) -> Judgement:
    if known(facts.password_required, try_without_password(facts)):
        return passed("a password is required")
    if is_dragonfly(facts):
        return _access_to_dragonfly(facts)
    bind = setting(facts, "bind")
    bind_addresses = [address.removeprefix("-") for address in bind.split()]
    if bind_addresses and all(address in LOOPBACK for address in bind_addresses):
        return _local_only(facts, f"only local clients can connect (bind {bind})")
    if setting(facts, "protected-mode") == "yes" and not (bind and _is_before_7(facts)):
        return _local_only(facts, "protected-mode blocks clients on other machines")
    if facts.cluster is not None:
        return _access_in_cluster(facts.cluster)
    description = bind or "all interfaces"
    return warned(
        f"no password is required, and the server listens on {description}",
        steps(
            "set `requirepass` or `bind 127.0.0.1` in the server's redis.conf",
            f"then {safe_restart(facts)}",
        ),
    )


def _access_to_dragonfly(facts: ServerFacts) -> Judgement:
    """Check a passwordless Dragonfly server, whose bind address is only visible locally."""
    bind_addresses = facts.machine.listening if isinstance(facts.machine, Machine) else ()
    description = ", ".join(bind_addresses)
    if bind_addresses and all(address in LOOPBACK for address in bind_addresses):
        return _local_only(facts, f"only local clients can connect (it listens on {description})")
    evidence = (
        f"listens on {description}"
        if bind_addresses
        else "does not report which addresses it listens on"
    )
    bind = ", or with --bind=127.0.0.1" if bind_addresses else ""
    return warned(
        f"no password is required, and Dragonfly {evidence}",
        steps(
            f"restart Dragonfly with --requirepass=PASSWORD{bind}",
            SAVE_FIRST.format(save=facts.commands.redis("save")),
        ),
    )


def _is_before_7(facts: ServerFacts) -> bool:
    """Return whether this is Redis 5 or 6, where setting `bind` disables protected mode."""
    return info(facts, "redis_version").startswith(("5.", "6."))


def _local_only(facts: ServerFacts, reason: str) -> Judgement:
    """Check a server that only accepts local clients. Remote access suggests a proxy."""
    host = urlsplit(facts.address).hostname
    if facts.cluster is None and facts.address.startswith(NETWORK) and host not in LOOPBACK:
        return unknown(
            (
                f"no password is required, and {reason}. However, the server answers at {host}, "
                "possibly through a proxy"
            ),
            "set a password, or check who can reach that address",
        )
    return passed(f"no password is required, but {reason}")


def _access_in_cluster(cluster: ClusterFacts) -> Judgement:
    apply = cluster.commands.sturdis("apply")
    advice = step(
        (
            "set `access: {passwordSecret: NAME, networkPolicy: true}` in sturdis.yaml, then "
            "deploy the change"
        ),
        apply,
    )
    for ref, live in cluster.live.items():
        if ref.kind == NETWORK_POLICY and isinstance(live, Unseen):
            return unknown(
                f"no password is required, and the NetworkPolicy could not be read: {live.reason}",
                advice,
            )
        if ref.kind == NETWORK_POLICY and isinstance(live, dict):
            evidence = (
                f"no password is required. The cluster has {ref}, but not every network plugin "
                "enforces network policies"
            )
            return unknown(evidence, advice)
    return warned(
        "no password is required, and every pod in the cluster can reach the port", advice
    )


ANSWERING = (
    Check(
        "ping",
        "the server answers PING with PONG",
        "A server that answers with an error, such as LOADING, MISCONF or NOAUTH, cannot be used.",
        _ping,
        problem="the server does not answer PING with PONG",
        fail=Severity.CRITICAL,
        settings=("dir",),
    ),
    Check(
        "roundtrip",
        "a key can be written, read and deleted",
        "A server that rejects writes stops every queue, even if it still answers PING.",
        _round_trip,
        problem="writing, reading or deleting a test key failed",
    ),
    Check(
        "role",
        "the server is a master",
        "Writes to a replica are rejected or lost, and workers get stuck in an error loop.",
        _role,
        problem="the server is a replica",
        fail=Severity.CRITICAL,
    ),
    Check(
        "replicas",
        "enough replicas are connected for writes",
        (
            "With fewer replicas than min-replicas-to-write, the server rejects every job, even "
            "though it still answers PING."
        ),
        _replicas,
        problem="writes are refused: too few replicas are connected",
        fail=Severity.CRITICAL,
        settings=("min-replicas-to-write",),
    ),
)
"""The checks that the server answers and accepts writes. They are shown first."""

AROUND = (
    Check(
        "metrics",
        "the metrics endpoint reports redis_up 1",
        "Without metrics, your alerts do not fire when something goes wrong.",
        _metrics,
        problem="no metrics are available",
        fail=Severity.MINOR,
    ),
    Check(
        "access",
        "only authorized clients can connect",
        "Anyone who can connect can read and delete every job.",
        _access,
        problem="anyone who can reach the port can connect",
        settings=("bind", "port", "protected-mode"),
    ),
)
"""The checks on metrics and access control, shown after those on the server itself."""
