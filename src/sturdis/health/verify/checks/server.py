"""Checks on the server: its release and known defects, its settings, and room for clients."""

import re

from sturdis.health.verify.checks.check import (
    Check,
    Judgement,
    UndecidedError,
    failed,
    info,
    is_dragonfly,
    known,
    not_applicable,
    number,
    passed,
    percent,
    unknown,
    warned,
)
from sturdis.health.verify.checks.settings import (
    change,
    hidden_settings,
    limit_memory,
    restarting,
    where_managed,
)
from sturdis.model import servers
from sturdis.model.facts import NotVisible, ServerFacts
from sturdis.model.precautions import cure_first, may_empty
from sturdis.model.render import redis_conf, workload
from sturdis.model.render.redis_conf import ServerSetup
from sturdis.model.report import Severity
from sturdis.model.servers import Release
from sturdis.model.spec import IMAGES, Spec

CLIENTS_WARN = 80
"""Percentage of maxclients in use above which to warn: docs/decisions/checks.md#thresholds."""

CLIENTS_FAIL = 95
"""Percentage of maxclients in use above which to fail: docs/decisions/checks.md#thresholds."""

JUDGED_ELSEWHERE = frozenset(
    {
        "appendfsync", "appendonly", "bind", "dir", "maxmemory-policy", "min-replicas-to-write",
        "port", "protected-mode", "save",
    }
)  # fmt: skip
"""Settings that have a check of their own, or depend on where the server runs."""

FILE_NAMES = ("dbfilename", "appenddirname", "appendfilename")
"""The settings that name the files in the server's folder."""


IN_A_CLUSTER = "give each master a replica, which keeps the writes that its file loses"
"""The advice for a data-loss defect on a Redis Cluster, where `up`'s guard is not available."""


def _version(_spec: Spec, facts: ServerFacts) -> Judgement:
    if other := servers.other_product(known(facts.info, facts.commands.redis("info", "server"))):
        images = " or ".join(IMAGES.values())
        do = may_empty(f"run Redis or Valkey, such as {images}")
        return warned(f"{other} is untested", do)
    release = _release(facts)
    if release.tested:
        return passed(f"{release}, of a release line that Sturdis is tested with")
    if release.known:
        return passed(f"{release}, known from its release notes; Sturdis is not tested with it")
    if release.newer_than_tables:
        return passed(f"{release}, newer than the versions that Sturdis is tested with")
    evidence = f"{release} is untested"
    if release.product == "redis" and release.version[:2] == (6, 0):
        evidence = f"{release} is supported as a target, but Sturdis does not track its bugs"
    return warned(evidence, _leave_unknown_line(facts, release))


def _leave_unknown_line(facts: ServerFacts, release: Release) -> str:
    """Return advice for an unknown release: never a downgrade, which may not load the data."""
    step = restarting(facts, _advice_to_upgrade(release))
    return f"{step}; for a managed server, see its provider's release notes"


def _advice_to_upgrade(release: Release) -> str:
    upgrade = servers.upgrade_for(release)
    return "upgrade the server" if upgrade is None else _advice_to_run(upgrade)


def _advice_to_run(release: Release) -> str:
    """Advise one release series only: early patches of a newer series may be vulnerable."""
    major, minor, _patch = release.version
    return f"run {release} or a later {major}.{minor}.x"


def _is_prevented(defect: servers.Defect, facts: ServerFacts) -> bool:
    in_a_safe_pod = facts.cluster is not None and workload.loads_twice(facts.cluster.pod)
    return defect.guarded and (facts.guarded or in_a_safe_pod)


def _defects(_spec: Spec, facts: ServerFacts) -> Judgement:
    if other := servers.other_product(known(facts.info, facts.commands.redis("info", "server"))):
        return _defects_of_other_product(other)
    release = _release(facts)
    if release.newer_than_tables:
        return passed(_describe_newer_version(release, facts))
    if not release.known:
        do = _leave_unknown_line(facts, release)
        return unknown(f"the defects of {release} are not known", do)
    defects = servers.of(release.product, release.version)
    vulnerabilities = servers.vulnerabilities(release)
    harmful = [
        defect for defect in defects if defect.costs_jobs and not _is_prevented(defect, facts)
    ]
    evidence = "; ".join(_described(defect, facts) for defect in (harmful or defects))
    if not harmful and not vulnerabilities:
        return passed(evidence or "none known")
    harms = ["can lose jobs"] if harmful else []
    if vulnerabilities:
        harms.insert(0, "lets clients run code")
        names = ", ".join(vulnerability.name for vulnerability in vulnerabilities)
        runs_code = f"clients can run code on its machine, unless your package fixes {names}"
        evidence = f"{runs_code}; {evidence}" if harmful else runs_code
    problem = "a known defect of this release " + ", and another ".join(harms)
    do = cure_first(_cure(facts, release, harmful), facts.commands)
    return warned(evidence, do, problem=problem)


def _describe_newer_version(release: Release, facts: ServerFacts) -> str:
    """Return where the list of known bugs ends, and which data-loss bugs were still open there."""
    major, minor = servers.newest_known_line(release.product)
    last_listed = f"{release.product} {major}.{minor}"
    evidence = f"{release} is newer than the list of known bugs, which ends at {last_listed}"
    open_bugs = [
        _described(defect, facts)
        for defect in servers.of(release.product, release.version)
        if defect.costs_jobs
    ]
    if open_bugs:
        evidence += f". Not fixed in {last_listed}: {'; '.join(open_bugs)}"
    return evidence


def _cure(facts: ServerFacts, release: Release, harmful: list[servers.Defect]) -> str:
    """Return the step that ends the vulnerabilities of a release, and its `harmful` defects."""
    is_vulnerable = bool(servers.vulnerabilities(release))
    if not harmful or facts.slots is not None:
        step = _advice_to_upgrade(release)
        steps = ([step] if is_vulnerable else []) + ([IN_A_CLUSTER] if harmful else [])
        return restarting(facts, ", and ".join(steps))
    upgrade = servers.upgrade_for(release) if is_vulnerable or release.too_old else None
    guard = f"{harmful[0].do} with {upgrade or release}"
    # The first version with the fix lacks later security fixes.
    fixed = servers.upgrade_for(servers.TORN_FIXED) or servers.TORN_FIXED
    # Another product or deployment has another data folder, so even an AOF may be left behind.
    if servers.can_read(fixed, release):
        return may_empty(f"{_advice_to_run(fixed)}, or {guard}")
    return may_empty(f"{guard} ({fixed} has the fix, but cannot read this server's files)")


def _defects_of_other_product(name: str) -> Judgement:
    """Judge the defects of a Redis-compatible product, such as Dragonfly."""
    version = re.fullmatch(r"dragonfly df-v(\d+)\.(\d+)\.(\d+)", name)
    if version is None or tuple(map(int, version.groups())) > servers.SILENT_EVENTS:
        return not_applicable(f"the defects of {name} are not known here", "read its changelog")
    return warned(
        "QueueEvents fail, and waitUntilFinished never ends, with ioredis 6 [dragonfly#8064]",
        may_empty("set `protocol: 2` in the connection of QueueEvents, or run a newer Dragonfly"),
        problem="a known defect of this release breaks QueueEvents",
    )


def _described(defect: servers.Defect, facts: ServerFacts) -> str:
    prevented = " (prevented by the guard)" if _is_prevented(defect, facts) else ""
    return f"{defect.what} [{defect.reference}]{prevented}"


def _release(facts: ServerFacts) -> Release:
    show = facts.commands.redis("info", "server")
    product, _version = servers.told(known(facts.info, show))
    text = info(facts, f"{product}_version")
    release = servers.release_of(product, text)
    if release is None:
        raise UndecidedError(unknown(f"INFO says {product}_version:{text}", show))
    return release


def _configuration(spec: Spec, facts: ServerFacts) -> Judgement:
    if not facts.has_spec:
        return not_applicable(
            "no spec describes this server", facts.commands.sturdis("verify", "--spec", "FILE")
        )
    show = facts.commands.redis("config", "get", "*")
    if is_dragonfly(facts):
        return not_applicable("Dragonfly has other settings", show)
    hidden = hidden_settings(facts)
    by_hand = f"compare the spec with the settings {where_managed(facts)}"
    if isinstance(facts.config, NotVisible):
        return unknown(hidden, by_hand)
    config = known(facts.config, show)
    wanted = {name: value for name, value in _spec_settings(spec) if name in config}
    if not wanted:
        return unknown("none of its settings can be read", show)
    if config.get("maxmemory") == "0":  # reported by memory.maxmemory
        wanted.pop("maxmemory", None)
    drift = {name: value for name, value in wanted.items() if config[name] != value}
    if not drift:
        evidence = f"{len(wanted)} settings match the spec"
        return unknown(f"{evidence}, but {hidden}", by_hand) if hidden else passed(evidence)
    evidence = "; ".join(f"{name} {config[name]}, not {value}" for name, value in drift.items())
    limit = drift.pop("maxmemory", None)
    steps = [change(facts, drift)] if drift else []
    steps += [] if limit is None else [limit_memory(facts, int(limit))]
    return warned(evidence, "\n".join(steps))


def _spec_settings(spec: Spec) -> list[tuple[str, str]]:
    return [
        (directive.name, " ".join(directive.arguments))
        for directive in redis_conf.directives(spec, ServerSetup("/", "127.0.0.1", 0))
        if directive.name not in JUDGED_ELSEWHERE
    ]


OTHERS = ("disable-thp", "enable-protected-configs", "snapshot_cron")
"""Unused, and kept for compatibility. Checks declare their settings in `Check.settings`."""


def settings_looked_at() -> tuple[str, ...]:
    """Return the name of every setting that a check reads."""
    from sturdis.health.verify.checks import settings_to_read  # the package imports this module

    return settings_to_read()


def _provider_omits(facts: ServerFacts, field: str) -> bool:
    """Return whether INFO lacks a field, as is normal for the server's provider."""
    is_expected = facts.provider is not None and field in facts.provider.info_omits
    return is_expected and field not in facts.seen_info


def _clients(_spec: Spec, facts: ServerFacts) -> Judgement:
    connected = number(facts, "connected_clients")
    maxclients = number(facts, "max_clients" if is_dragonfly(facts) else "maxclients")
    evidence = f"{connected} of {maxclients} connections"
    if not _provider_omits(facts, "blocked_clients"):
        evidence += f", {number(facts, 'blocked_clients')} of them blocked"
    rejected = 0
    if _provider_omits(facts, "rejected_connections"):
        evidence += "; the provider does not report rejected connections"
    elif not is_dragonfly(facts):  # which reports -1
        rejected = number(facts, "rejected_connections")
        evidence += f"; {rejected} were rejected"
    do = f"{facts.commands.redis('client', 'list')}    shows who has them; share connections, or "
    do += (
        f"allow more, such as twice as many:\n{change(facts, {'maxclients': str(2 * maxclients)})}"
    )
    share = percent(connected, maxclients)
    if share > CLIENTS_FAIL:
        return failed(evidence, do)
    return warned(evidence, do) if share > CLIENTS_WARN or rejected else passed(evidence)


SERVER = (
    Check(
        "server.version",
        "the server runs a known version, or a newer one",
        "The file formats and defects of other releases are not known.",
        _version,
        problem="Sturdis does not know the server's release",
    ),
    Check(
        "server.defects",
        "no known defect of this release can lose jobs here, or lets clients run code",
        "Some releases have known security or data-loss bugs.",
        _defects,
        problem="a known defect of this release can lose jobs",
    ),
    Check(
        "configuration",
        "all other settings match the spec",
        "A setting that was changed at run time may change back at the next restart.",
        _configuration,
        problem="settings differ from the spec",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
        settings=tuple(name for name, _value in _spec_settings(Spec())),
    ),
    Check(
        "clients",
        "there is room for more connections, and none was rejected",
        "A worker needs two connections; if they are rejected, it processes nothing.",
        _clients,
        problem="connections are running out",
        fail=Severity.CRITICAL,
        warn=Severity.MINOR,
    ),
)
"""The checks on the server's release, settings and connections, in display order."""
