"""Checks for the server's version, known bugs, settings and connection capacity."""

import re
from collections.abc import Mapping, Sequence

from sturdis.health.verify.checks.advice import (
    introduce_steps,
    make_risky_step,
    suggest_config_get,
    suggest_info,
)
from sturdis.health.verify.checks.check import (
    Check,
    CheckResult,
    InconclusiveCheckError,
    fail_result,
    get_info_field,
    get_info_int,
    is_dragonfly,
    not_applicable,
    pass_result,
    percent,
    require_fact,
    unknown_result,
    warn_result,
)
from sturdis.health.verify.checks.memory import leaves_rewrite_headroom
from sturdis.health.verify.checks.settings import (
    add_restart_warning,
    explain_hidden_settings,
    get_settings_location,
    suggest_maxmemory,
    suggest_setting_change,
)
from sturdis.model import server_bugs, servers
from sturdis.model.facts import NotVisible, ServerFacts
from sturdis.model.render import redis_conf, workload
from sturdis.model.render.redis_conf import ServerSetup
from sturdis.model.report import Severity
from sturdis.model.servers import ServerVersion
from sturdis.model.spec import DEFAULT_IMAGES, Spec
from sturdis.model.steps import Step, Steps, collect_steps, keep_together, make_step
from sturdis.text.units import capitalize, pluralize

CLIENTS_WARN_PERCENT = 80
"""Warning threshold as a percentage of maxclients. See docs/decisions/checks.md#thresholds."""

CLIENTS_FAIL_PERCENT = 95
"""Failure threshold as a percentage of maxclients. See docs/decisions/checks.md#thresholds."""

DRIFT_EXEMPT_SETTINGS = frozenset(
    {
        "appendfsync", "appendonly", "bind", "dir", "maxmemory-policy", "min-replicas-to-write",
        "port", "protected-mode", "save",
    }
)  # fmt: skip
"""Settings excluded from drift detection because they are checked separately or are
environment-specific."""

FILENAME_SETTINGS = ("dbfilename", "appenddirname", "appendfilename")
"""Settings that control file names in the data directory."""


ADD_REPLICAS_ADVICE = (
    "give each master a replica, which keeps the writes that the append-only file would lose"
)
"""Advice for a data-loss bug on a Redis Cluster, where the startup AOF check is not available."""


def _check_version(_spec: Spec, facts: ServerFacts) -> CheckResult:
    if product_name := servers.detect_other_product(
        require_fact(facts.info, suggest_info(facts, "server"))
    ):
        images = " or ".join(DEFAULT_IMAGES.values())
        advice = make_risky_step(f"use Redis or Valkey, such as {images}")
        return warn_result(f"Sturdis is not tested with {product_name}", advice)
    release = _require_version(facts)
    if release.is_tested:
        return pass_result(f"{release}. Sturdis is tested with this release series")
    if release.is_known:
        return pass_result(
            f"{release}. Sturdis knows this version from its release notes, but is not tested "
            "with it"
        )
    if release.is_newer_than_known:
        return pass_result(
            f"{release}, which is newer than the versions that Sturdis is tested with"
        )
    summary = f"Sturdis is not tested with {release}"
    if release.product == "redis" and release.version[:2] == (6, 0):
        summary = f"Sturdis can connect to {release}, but does not track its bugs"
    return warn_result(summary, _suggest_supported_version(facts, release))


def _suggest_supported_version(facts: ServerFacts, release: ServerVersion) -> Steps:
    """Suggest upgrading an unknown version. A downgrade might fail to load the data."""
    upgrade = add_restart_warning(facts, _describe_upgrade(release))
    return collect_steps(upgrade, "for a managed server, check the provider's release notes")


def _describe_upgrade(release: ServerVersion) -> str:
    upgrade = server_bugs.find_recommended_upgrade(release)
    return "upgrade the server" if upgrade is None else _describe_switch(upgrade)


def _describe_switch(release: ServerVersion) -> str:
    """Suggest a single release series, since early versions of newer ones may be vulnerable."""
    major, minor, _patch = release.version
    return f"switch to {release} or a later {major}.{minor}.x version"


def _is_prevented(bug: server_bugs.ServerBug, facts: ServerFacts) -> bool:
    is_protected_pod = facts.cluster is not None and workload.has_aof_preload_step(
        facts.cluster.pod
    )
    return bug.guarded and (facts.guarded or is_protected_pod)


def _check_known_bugs(_spec: Spec, facts: ServerFacts) -> CheckResult:
    if product_name := servers.detect_other_product(
        require_fact(facts.info, suggest_info(facts, "server"))
    ):
        return _check_other_product_bugs(product_name)
    release = _require_version(facts)
    if release.is_newer_than_known:
        return pass_result(_describe_newer_version(release, facts))
    if not release.is_known:
        advice = _suggest_supported_version(facts, release)
        return unknown_result(f"Sturdis has no list of known bugs for {release}", advice)
    bugs = server_bugs.find_known_bugs(release.product, release.version)
    vulnerabilities = server_bugs.find_vulnerabilities(release)
    data_loss_bugs = [bug for bug in bugs if bug.costs_jobs and not _is_prevented(bug, facts)]
    if not data_loss_bugs and not vulnerabilities:
        return pass_result(_list_bugs(bugs, facts) or "no known bugs")
    defects = [_describe_bug(bug, facts) for bug in data_loss_bugs]
    issues = ["a known data-loss bug"] if data_loss_bugs else []
    if vulnerabilities:
        issues.insert(0, "known vulnerabilities")
        names = ", ".join(vulnerability.name for vulnerability in vulnerabilities)
        rce_warning = (
            "clients can run code on the server's machine, unless your package has patches for "
            f"{names}"
        )
        defects.insert(0, rce_warning)
    problem = "this server version has " + " and ".join(issues)
    step = _suggest_bug_fix(facts, release, data_loss_bugs)
    # The export that precedes such a step would otherwise read as the fix.
    fix = keep_together("plan an upgrade, in this order" if step.may_lose_data else "", step)
    return warn_result(f"in {release}, {defects[0]}", fix, problem=problem, evidence=defects[1:])


def _describe_newer_version(release: ServerVersion, facts: ServerFacts) -> str:
    """Describe the last version in the known bug list and its unfixed data-loss bugs."""
    major, minor = servers.get_latest_known_series(release.product)
    last_listed = f"{release.product} {major}.{minor}"
    summary = f"{release} is newer than the list of known bugs, which ends at {last_listed}"
    open_bugs = [
        bug
        for bug in server_bugs.find_known_bugs(release.product, release.version)
        if bug.costs_jobs
    ]
    if open_bugs:
        summary += f". Not fixed in {last_listed}: {_list_bugs(open_bugs, facts)}"
    return summary


def _suggest_bug_fix(
    facts: ServerFacts, release: ServerVersion, data_loss_bugs: list[server_bugs.ServerBug]
) -> Step:
    """Return advice on fixing a version's vulnerabilities and data-loss bugs."""
    is_vulnerable = bool(server_bugs.find_vulnerabilities(release))
    if not data_loss_bugs or facts.slots is not None:
        upgrades = [_describe_upgrade(release)] if is_vulnerable else []
        return add_restart_warning(
            facts, ", and ".join(upgrades + ([ADD_REPLICAS_ADVICE] if data_loss_bugs else []))
        )
    upgrade = (
        server_bugs.find_recommended_upgrade(release)
        if is_vulnerable or release.is_too_old
        else None
    )
    workaround = f"{data_loss_bugs[0].do} with {upgrade or release}"
    # The first version with the fix lacks later security fixes.
    fixed_version = (
        server_bugs.find_recommended_upgrade(server_bugs.TORN_WRITE_FIX_VERSION)
        or server_bugs.TORN_WRITE_FIX_VERSION
    )
    # Switching product or deployment changes the data directory, so the AOF may be left behind.
    if servers.can_read(fixed_version, release):
        return make_risky_step(f"{_describe_switch(fixed_version)}, or {workaround}")
    advice = f"{workaround} ({fixed_version} has the fix, but cannot read this server's files)"
    if upgrade:
        advice = f"upgrade to {upgrade}. To also prevent the data loss, {advice}"
    return make_risky_step(advice)


def _check_other_product_bugs(name: str) -> CheckResult:
    """Check a Redis-compatible product, such as Dragonfly, for known bugs."""
    version = re.fullmatch(r"dragonfly df-v(\d+)\.(\d+)\.(\d+)", name)
    if version is None or tuple(map(int, version.groups())) > servers.LAST_XREAD_BUG_VERSION:
        return not_applicable(
            f"Sturdis has no list of known bugs for {name}", "check its changelog"
        )
    return warn_result(
        "with ioredis 6, QueueEvents fails and waitUntilFinished never returns [dragonfly#8064]",
        make_risky_step(
            "set `protocol: 2` in the connection options of QueueEvents, or upgrade Dragonfly"
        ),
        problem="this server version has a known bug that breaks QueueEvents",
    )


def _list_bugs(bugs: Sequence[server_bugs.ServerBug], facts: ServerFacts) -> str:
    first, *others = [_describe_bug(bug, facts) for bug in bugs] or [""]
    return ". ".join((first, *map(capitalize, others)))


def _describe_bug(bug: server_bugs.ServerBug, facts: ServerFacts) -> str:
    prevented = " (prevented by the startup AOF check)" if _is_prevented(bug, facts) else ""
    return f"{bug.what} [{bug.reference}]{prevented}"


def _require_version(facts: ServerFacts) -> ServerVersion:
    inspect_step = suggest_info(facts, "server")
    product, _version = servers.get_reported_version(require_fact(facts.info, inspect_step))
    text = get_info_field(facts, f"{product}_version")
    release = servers.parse_product_version(product, text)
    if release is None:
        raise InconclusiveCheckError(
            unknown_result(
                f"INFO shows {product}_version:{text}, which is not a version number", inspect_step
            )
        )
    return release


def _check_configuration(spec: Spec, facts: ServerFacts) -> CheckResult:
    if not facts.has_spec:
        verify = facts.commands.sturdis("verify", "--spec", "FILE")
        advice = make_step("pass a config file to compare the settings with", verify)
        return not_applicable("there is no sturdis.yaml for this server", advice)
    inspect_step = suggest_config_get(facts, "*")
    if is_dragonfly(facts):
        return not_applicable("Dragonfly does not use the same settings as Redis", inspect_step)
    hidden_reason = explain_hidden_settings(facts)
    manual_advice = f"compare sturdis.yaml with the settings {get_settings_location(facts)}"
    if isinstance(facts.config, NotVisible):
        return unknown_result(hidden_reason, manual_advice)
    config = require_fact(facts.config, inspect_step)
    desired = {name: value for name, value in _get_expected_settings(spec) if name in config}
    if not desired:
        return unknown_result("none of the server's settings could be read", inspect_step)
    if config.get("maxmemory") == "0":  # reported by memory.maxmemory
        desired.pop("maxmemory", None)
    drift = {name: value for name, value in desired.items() if config[name] != value}
    if not drift:
        summary = f"{len(desired)} settings match sturdis.yaml"
        if hidden_reason:
            return unknown_result(f"{summary}, but {hidden_reason}", manual_advice)
        # Only the settings in `Check.settings` are read from the server.
        if unread := [name for name in spec.engine.settings if name not in desired]:
            summary += f". Not compared: {', '.join(unread)}"
        return pass_result(summary)
    summary = "on the running server, " + ", ".join(
        f"{name} is {config[name]} (expected {value})" for name, value in drift.items()
    )
    limit = drift.pop("maxmemory", None)
    fixes = [suggest_setting_change(facts, drift)] if drift else []
    if limit is not None and leaves_rewrite_headroom(facts, int(limit)):
        fixes.append(suggest_maxmemory(facts, int(limit)))
    elif limit is not None:
        resize = "lower memory.limit in sturdis.yaml, or give the server more memory"
        fixes.append((add_restart_warning(facts, resize),))
    return warn_result(summary, collect_steps(*fixes))


def _get_expected_settings(spec: Spec) -> list[tuple[str, str]]:
    return [
        (directive.name, " ".join(directive.arguments))
        for directive in redis_conf.iter_directives(spec, ServerSetup("/", "127.0.0.1", 0))
        if directive.name not in DRIFT_EXEMPT_SETTINGS
    ]


def _is_omitted_by_provider(facts: ServerFacts, field: str) -> bool:
    """Return whether an INFO field is missing because the provider normally omits it."""
    is_expected = facts.provider is not None and field in facts.provider.info_omits
    return is_expected and field not in facts.info_or_empty


def _may_reject_remote_clients(facts: ServerFacts) -> bool:
    is_protected = isinstance(facts.config, Mapping) and facts.config.get("protected-mode") == "yes"
    return is_protected and facts.password_required is False


def _check_clients(_spec: Spec, facts: ServerFacts) -> CheckResult:
    connected = get_info_int(facts, "connected_clients")
    maxclients = get_info_int(facts, "max_clients" if is_dragonfly(facts) else "maxclients")
    summary = f"{connected} of {maxclients} connections in use"
    if not _is_omitted_by_provider(facts, "blocked_clients"):
        summary += f", {get_info_int(facts, 'blocked_clients')} of them blocked"
    rejected = 0
    if _is_omitted_by_provider(facts, "rejected_connections"):
        summary += ". The provider does not report rejected connections"
    elif not is_dragonfly(facts):  # Dragonfly reports -1
        rejected = get_info_int(facts, "rejected_connections")
        summary += f". {pluralize(rejected, 'connection was', 'connections were')} rejected"
    if rejected and _may_reject_remote_clients(facts):
        summary += ", either at this limit or by protected mode"
    advice = collect_steps(
        make_step(
            "find out which clients hold the connections, and share connections where you can",
            facts.commands.redis("client", "list"),
        ),
        introduce_steps(
            "or, to allow twice as many connections,",
            suggest_setting_change(facts, {"maxclients": str(2 * maxclients)}),
        ),
    )
    used_percent = percent(connected, maxclients)
    if used_percent > CLIENTS_FAIL_PERCENT:
        return fail_result(summary, advice)
    return (
        warn_result(summary, advice)
        if used_percent > CLIENTS_WARN_PERCENT or rejected
        else pass_result(summary)
    )


SERVER_CHECKS = (
    Check(
        "server.version",
        "the server runs a known version, or a newer one",
        "Sturdis does not know the file formats and bugs of other versions.",
        _check_version,
        problem="Sturdis does not know this server version",
    ),
    Check(
        "server.defects",
        "the server version has no known data-loss bug or vulnerability that applies here",
        "Bugs in the server can affect your jobs even if it is configured correctly.",
        _check_known_bugs,
        problem="this server version has a known data-loss bug",
    ),
    Check(
        "configuration",
        "all other settings match sturdis.yaml",
        "A setting that was changed at runtime may revert at the next restart.",
        _check_configuration,
        problem="the server's settings differ from sturdis.yaml",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
        settings=tuple(name for name, _value in _get_expected_settings(Spec())),
    ),
    Check(
        "clients",
        "the server has spare connections and has not rejected any",
        (
            "Each worker needs two connections. If the server rejects them, the worker cannot "
            "process jobs."
        ),
        _check_clients,
        problem="the server is running out of connections",
        fail=Severity.CRITICAL,
        warn=Severity.MINOR,
    ),
)
"""The version, settings and connection checks, in display order."""
