"""Checks on the server's version, known bugs, settings and connection capacity."""

import re
from collections.abc import Sequence

from sturdis.health.verify.checks.advice import show_info, show_setting, step, steps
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
from sturdis.text.units import capitalized, counted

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


IN_A_CLUSTER = (
    "give each master a replica, which keeps the writes that the append-only file would lose"
)
"""Advice for a data-loss bug on a Redis Cluster, where the startup AOF check is not available."""


def _version(_spec: Spec, facts: ServerFacts) -> Judgement:
    if product_name := servers.other_product(known(facts.info, show_info(facts, "server"))):
        images = " or ".join(IMAGES.values())
        advice = may_empty(f"use Redis or Valkey, such as {images}")
        return warned(f"Sturdis is not tested with {product_name}", advice)
    release = _release(facts)
    if release.is_tested:
        return passed(f"{release}. Sturdis is tested with this release series")
    if release.is_known:
        return passed(
            f"{release}. Sturdis knows this version from its release notes, but is not tested "
            "with it"
        )
    if release.is_newer_than_known:
        return passed(f"{release}, which is newer than the versions that Sturdis is tested with")
    evidence = f"Sturdis is not tested with {release}"
    if release.product == "redis" and release.version[:2] == (6, 0):
        evidence = f"Sturdis can connect to {release}, but does not track its bugs"
    return warned(evidence, _leave_unknown_line(facts, release))


def _leave_unknown_line(facts: ServerFacts, release: Release) -> str:
    """Suggest upgrading an unknown version. A downgrade might fail to load the data."""
    upgrade = restarting(facts, _advice_to_upgrade(release))
    return steps(upgrade, "for a managed server, check the provider's release notes")


def _advice_to_upgrade(release: Release) -> str:
    upgrade = servers.upgrade_for(release)
    return "upgrade the server" if upgrade is None else _advice_to_run(upgrade)


def _advice_to_run(release: Release) -> str:
    """Advise one release series only: early patches of a newer series may be vulnerable."""
    major, minor, _patch = release.version
    return f"switch to {release} or a later {major}.{minor}.x version"


def _is_prevented(bug: servers.Defect, facts: ServerFacts) -> bool:
    is_protected_pod = facts.cluster is not None and workload.loads_twice(facts.cluster.pod)
    return bug.guarded and (facts.guarded or is_protected_pod)


def _defects(_spec: Spec, facts: ServerFacts) -> Judgement:
    if product_name := servers.other_product(known(facts.info, show_info(facts, "server"))):
        return _defects_of_other_product(product_name)
    release = _release(facts)
    if release.is_newer_than_known:
        return passed(_describe_newer_version(release, facts))
    if not release.is_known:
        advice = _leave_unknown_line(facts, release)
        return unknown(f"Sturdis has no list of known bugs for {release}", advice)
    bugs = servers.of(release.product, release.version)
    vulnerabilities = servers.vulnerabilities(release)
    data_loss_bugs = [bug for bug in bugs if bug.costs_jobs and not _is_prevented(bug, facts)]
    evidence = _list_bugs(data_loss_bugs or bugs, facts)
    if not data_loss_bugs and not vulnerabilities:
        return passed(evidence or "no known bugs")
    issues = ["a known data-loss bug"] if data_loss_bugs else []
    if vulnerabilities:
        issues.insert(0, "known vulnerabilities")
        names = ", ".join(vulnerability.name for vulnerability in vulnerabilities)
        rce_warning = (
            "clients can run code on the server's machine, unless your package has patches for "
            f"{names}"
        )
        evidence = f"{rce_warning}. {capitalized(evidence)}" if data_loss_bugs else rce_warning
    evidence = f"{release}. {capitalized(evidence)}"
    problem = "this server version has " + " and ".join(issues)
    advice = cure_first(_cure(facts, release, data_loss_bugs), facts.commands)
    return warned(evidence, advice, problem=problem)


def _describe_newer_version(release: Release, facts: ServerFacts) -> str:
    """Return where the list of known bugs ends, and which data-loss bugs were still open there."""
    major, minor = servers.newest_known_line(release.product)
    last_listed = f"{release.product} {major}.{minor}"
    evidence = f"{release} is newer than the list of known bugs, which ends at {last_listed}"
    open_bugs = [bug for bug in servers.of(release.product, release.version) if bug.costs_jobs]
    if open_bugs:
        evidence += f". Not fixed in {last_listed}: {_list_bugs(open_bugs, facts)}"
    return evidence


def _cure(facts: ServerFacts, release: Release, data_loss_bugs: list[servers.Defect]) -> str:
    """Return advice on fixing a version's vulnerabilities and data-loss bugs."""
    is_vulnerable = bool(servers.vulnerabilities(release))
    if not data_loss_bugs or facts.slots is not None:
        upgrades = [_advice_to_upgrade(release)] if is_vulnerable else []
        return restarting(
            facts, ", and ".join(upgrades + ([IN_A_CLUSTER] if data_loss_bugs else []))
        )
    upgrade = servers.upgrade_for(release) if is_vulnerable or release.is_too_old else None
    workaround = f"{data_loss_bugs[0].do} with {upgrade or release}"
    # The first version with the fix lacks later security fixes.
    fixed_version = servers.upgrade_for(servers.TORN_FIXED) or servers.TORN_FIXED
    # Switching product or deployment changes the data directory, so the AOF may be left behind.
    if servers.can_read(fixed_version, release):
        return may_empty(f"{_advice_to_run(fixed_version)}, or {workaround}")
    return may_empty(
        f"{workaround} ({fixed_version} has the fix, but cannot read this server's files)"
    )


def _defects_of_other_product(name: str) -> Judgement:
    """Check a Redis-compatible product, such as Dragonfly, for known bugs."""
    version = re.fullmatch(r"dragonfly df-v(\d+)\.(\d+)\.(\d+)", name)
    if version is None or tuple(map(int, version.groups())) > servers.SILENT_EVENTS:
        return not_applicable(
            f"Sturdis has no list of known bugs for {name}", "check its changelog"
        )
    return warned(
        "with ioredis 6, QueueEvents fails and waitUntilFinished never returns [dragonfly#8064]",
        may_empty(
            "set `protocol: 2` in the connection options of QueueEvents, or upgrade Dragonfly"
        ),
        problem="this server version has a known bug that breaks QueueEvents",
    )


def _list_bugs(bugs: Sequence[servers.Defect], facts: ServerFacts) -> str:
    first, *others = [_described(bug, facts) for bug in bugs] or [""]
    return ". ".join((first, *map(capitalized, others)))


def _described(bug: servers.Defect, facts: ServerFacts) -> str:
    prevented = " (prevented by the startup AOF check)" if _is_prevented(bug, facts) else ""
    return f"{bug.what} [{bug.reference}]{prevented}"


def _release(facts: ServerFacts) -> Release:
    inspect_step = show_info(facts, "server")
    product, _version = servers.told(known(facts.info, inspect_step))
    text = info(facts, f"{product}_version")
    release = servers.release_of(product, text)
    if release is None:
        raise UndecidedError(
            unknown(
                f"INFO shows {product}_version:{text}, which is not a version number", inspect_step
            )
        )
    return release


def _configuration(spec: Spec, facts: ServerFacts) -> Judgement:
    if not facts.has_spec:
        verify = facts.commands.sturdis("verify", "--spec", "FILE")
        advice = step("pass a config file to compare the settings with", verify)
        return not_applicable("there is no sturdis.yaml for this server", advice)
    inspect_step = show_setting(facts, "*")
    if is_dragonfly(facts):
        return not_applicable("Dragonfly does not use the same settings as Redis", inspect_step)
    hidden_reason = hidden_settings(facts)
    manual_advice = f"compare sturdis.yaml with the settings {where_managed(facts)}"
    if isinstance(facts.config, NotVisible):
        return unknown(hidden_reason, manual_advice)
    config = known(facts.config, inspect_step)
    desired = {name: value for name, value in _spec_settings(spec) if name in config}
    if not desired:
        return unknown("none of the server's settings could be read", inspect_step)
    if config.get("maxmemory") == "0":  # reported by memory.maxmemory
        desired.pop("maxmemory", None)
    drift = {name: value for name, value in desired.items() if config[name] != value}
    if not drift:
        evidence = f"{len(desired)} settings match sturdis.yaml"
        return (
            unknown(f"{evidence}, but {hidden_reason}", manual_advice)
            if hidden_reason
            else passed(evidence)
        )
    evidence = ", ".join(
        f"{name} is {config[name]} (expected {value})" for name, value in drift.items()
    )
    limit = drift.pop("maxmemory", None)
    fixes = [change(facts, drift)] if drift else []
    fixes += [] if limit is None else [limit_memory(facts, int(limit))]
    return warned(evidence, steps(*fixes))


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
    return is_expected and field not in facts.info_or_empty


def _clients(_spec: Spec, facts: ServerFacts) -> Judgement:
    connected = number(facts, "connected_clients")
    maxclients = number(facts, "max_clients" if is_dragonfly(facts) else "maxclients")
    evidence = f"{connected} of {maxclients} connections in use"
    if not _provider_omits(facts, "blocked_clients"):
        evidence += f", {number(facts, 'blocked_clients')} of them blocked"
    rejected = 0
    if _provider_omits(facts, "rejected_connections"):
        evidence += ". The provider does not report rejected connections"
    elif not is_dragonfly(facts):  # Dragonfly reports -1
        rejected = number(facts, "rejected_connections")
        evidence += f". {counted(rejected, 'connection was', 'connections were')} rejected"
    advice = steps(
        step(
            "find out which clients hold the connections, and share connections where you can",
            facts.commands.redis("client", "list"),
        ),
        (
            "or, to allow twice as many connections, "
            f"{change(facts, {'maxclients': str(2 * maxclients)})}"
        ),
    )
    used_percent = percent(connected, maxclients)
    if used_percent > CLIENTS_FAIL:
        return failed(evidence, advice)
    return warned(evidence, advice) if used_percent > CLIENTS_WARN or rejected else passed(evidence)


SERVER = (
    Check(
        "server.version",
        "the server runs a known version, or a newer one",
        "Sturdis does not know the file formats and bugs of other versions.",
        _version,
        problem="Sturdis does not know this server version",
    ),
    Check(
        "server.defects",
        "the server version has no known data-loss bug or vulnerability that applies here",
        "Bugs in the server can affect your jobs even if it is configured correctly.",
        _defects,
        problem="this server version has a known data-loss bug",
    ),
    Check(
        "configuration",
        "all other settings match sturdis.yaml",
        "A setting that was changed at runtime may revert at the next restart.",
        _configuration,
        problem="the server's settings differ from sturdis.yaml",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
        settings=tuple(name for name, _value in _spec_settings(Spec())),
    ),
    Check(
        "clients",
        "the server has spare connections and has not rejected any",
        (
            "Each worker needs two connections. If the server rejects them, the worker cannot "
            "process jobs."
        ),
        _clients,
        problem="the server is running out of connections",
        fail=Severity.CRITICAL,
        warn=Severity.MINOR,
    ),
)
"""The version, settings and connection checks, in display order."""
