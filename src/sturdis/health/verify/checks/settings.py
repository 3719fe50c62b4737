"""Reads server settings and builds advice on changing them permanently."""

from collections.abc import Callable, Mapping, Sequence

from msgspec import Struct

from sturdis.health.verify.checks.advice import (
    AUTO_RESTORE_ADVICE,
    guard_steps,
    make_risky_step,
    suggest_config_get,
)
from sturdis.health.verify.checks.check import (
    CheckResult,
    InconclusiveCheckError,
    fail_result,
    get_info_int,
    is_dragonfly,
    not_applicable,
    pass_result,
    unknown_result,
)
from sturdis.model import replies
from sturdis.model.commands import DEFAULT_COMMANDS, shell_command
from sturdis.model.facts import ColocatedServer, HostFacts, NotVisible, ServerFacts, Unavailable
from sturdis.model.providers import RedisProvider
from sturdis.model.spec import MAXMEMORY_PERCENT
from sturdis.model.steps import (
    Precaution,
    Step,
    Steps,
    StepsLike,
    collect_steps,
    keep_together,
    make_step,
)
from sturdis.text.units import human_bytes

INFO_FIELD_BY_SETTING = {
    "maxclients": "maxclients",
    "maxmemory": "maxmemory",
    "maxmemory-policy": "maxmemory_policy",
}
"""Maps settings to their equivalent INFO fields."""

STANDARD_SETTINGS = ("appendfsync", "appendonly", "maxmemory", "maxmemory-policy", "save")
"""Settings that every Redis and Valkey server has. If any is missing, the server hides its
settings."""

APPENDONLY_VALUES = {"0": "no", "1": "yes"}
"""Maps INFO's `aof_enabled` to the value of `appendonly`."""

DEFAULT_SETTINGS_LOCATION = (
    "in the provider's console or parameter group, or in redis.conf if you host the server yourself"
)

MIN_MULTI_SET_VERSION = 7
"""The first major version in which CONFIG SET accepts multiple settings."""

MIB = 2**20
GIB = 2**30

MAX_USED_PERCENT = 80
"""Maximum usage as a percentage of a suggested maxmemory. Higher usage triggers a `memory.used`
warning."""


class KnownHelmChart(Struct, frozen=True):
    """A Helm chart whose pods regenerate the server's configuration file on every start."""

    name: str
    where: str
    """The key in the chart's values that holds server settings."""


VALKEY_HELM = KnownHelmChart("valkey-helm", "valkeyConfig")

CHARTS_BY_CONFIG_PATH: Mapping[str, KnownHelmChart] = {
    "/data/conf/redis.conf": KnownHelmChart("redis-ha", "redis.config"),
    "/data/conf/valkey.conf": VALKEY_HELM,
    "/valkey-conf/valkey.conf": VALKEY_HELM,
    "/usr/local/etc/redis/redis.conf": KnownHelmChart("CloudPirates", "config.content"),
}
"""Known Helm charts, keyed by config file path. See docs/checks.md#settings-that-last."""


def explain_hidden_settings(facts: ServerFacts) -> str:
    """Explain why settings are hidden (e.g. on managed services), or return an empty string."""
    if isinstance(facts.config, NotVisible):
        return facts.config.reason
    if isinstance(facts.config, Unavailable) or is_dragonfly(facts):
        return ""
    missing = [name for name in STANDARD_SETTINGS if name not in facts.config]
    return "CONFIG GET shows only some settings" if missing else ""


def get_setting(facts: ServerFacts, name: str) -> str:
    """Return a setting's value from CONFIG GET, falling back to INFO.

    Raises:
        InconclusiveCheckError: The setting is hidden or does not exist.
    """
    if isinstance(facts.config, Mapping) and name in facts.config:
        return facts.config[name]
    if (value := _get_from_info(facts, name)) is not None:
        return value
    if reason := explain_hidden_settings(facts):
        raise InconclusiveCheckError(
            unknown_result(f"{name}: {reason}", f"look up {name} {get_settings_location(facts)}")
        )
    advice = suggest_config_get(facts, name)
    if isinstance(facts.config, Unavailable):
        raise InconclusiveCheckError(unknown_result(f"{name}: {facts.config.reason}", advice))
    make_result = not_applicable if is_dragonfly(facts) else unknown_result
    raise InconclusiveCheckError(make_result(f"{name}: this server has no such setting", advice))


def _get_from_info(facts: ServerFacts, name: str) -> str | None:
    info = facts.info_or_empty
    if name == "appendonly":
        return APPENDONLY_VALUES.get(info.get("aof_enabled", ""))
    return info.get(INFO_FIELD_BY_SETTING.get(name, ""))


def check_setting(
    facts: ServerFacts,
    name: str,
    wanted: str,
    *,
    accept: Callable[[str], bool],
    consequence: str = "",
) -> CheckResult:
    """Check a setting's value. A failed result has the `consequence` and a fix.

    Raises:
        InconclusiveCheckError: The setting's value is unknown.
    """
    value = get_setting(facts, name)
    if accept(value):
        return pass_result(f"{name} {value}")
    summary = f"with {name} {value}, {consequence}" if consequence else f"{name} {value}"
    return fail_result(summary, suggest_setting_change(facts, {name: wanted}))


def suggest_setting_change(facts: ServerFacts, values: Mapping[str, str]) -> Steps:
    """Return advice on changing settings, both at run time and permanently."""
    if facts.provider is not None and not facts.provider.is_container:
        return _suggest_provider_change(facts.provider, values)
    if explain_hidden_settings(facts):
        return _suggest_external_change(values)
    if is_dragonfly(facts):
        return _suggest_dragonfly_flags(facts, values)
    if facts.slots is not None:
        return keep_together(
            _suggest_config_set(facts, values), "then do the same on this master's replicas"
        )
    return _suggest_config_set(facts, values)


DRAGONFLY_FLAGS = {
    "maxclients": "--maxclients={}",
    "maxmemory": "--maxmemory={}",
    "maxmemory-policy": "--cache_mode=false",
}
"""Maps the checked Redis settings to their Dragonfly command-line flags."""


def _suggest_dragonfly_flags(facts: ServerFacts, values: Mapping[str, str]) -> Steps:
    flags = " ".join(
        DRAGONFLY_FLAGS.get(name, name).format(value) for name, value in values.items()
    )
    return save_dragonfly_first(facts, f"restart Dragonfly with {flags}")


def save_dragonfly_first(facts: ServerFacts, *steps: StepsLike) -> Steps:
    """Add a snapshot as the precaution of steps that restart Dragonfly."""
    return guard_steps(Precaution(SAVE_FIRST_ADVICE, (facts.commands.redis("save"),)), *steps)


SAVE_FIRST_ADVICE = (
    "Dragonfly has no append-only file, so take a snapshot before you restart it. The reply "
    "must be OK"
)
"""Advice before restarting Dragonfly, which loses all writes since its last snapshot."""


def _suggest_config_set(facts: ServerFacts, values: Mapping[str, str]) -> Steps:
    """Return advice on changing settings on this server only."""
    command = _build_config_set(facts, values)
    set_now = make_step(f"set {' and '.join(values)} on the running server", command)
    if "appendonly" in values:
        if shares_files(facts):
            return collect_steps(
                "give this server its own data directory first (see persistence.folder). "
                "Turning on the append-only file now would overwrite files that another server "
                "uses"
            )
        if owners := [
            other.name for other in get_colocated_servers(facts) if other.shares_only_aof
        ]:
            migrate = facts.commands.migrate_from(facts.address)
            return guard_steps(
                Precaution(
                    "do not turn it on for this server, because that would overwrite the "
                    f"append-only file of {owners[0]}"
                ),
                make_step(
                    (
                        "start a new server with `appendonly yes` and its own data directory, "
                        "then move all jobs there"
                    ),
                    migrate,
                ),
            )
        if not _is_data_dir_local(facts):
            return _suggest_manual_aof_setup(facts, command)
        enable_command = facts.commands.sturdis("doctor", "--append-only")
        return (
            make_step(
                "turn it on without a restart. This backs up any old data files first",
                enable_command,
            ),
        )
    if is_sturdis_managed(facts):
        return collect_steps(set_now)
    return keep_together(set_now, suggest_persisting_settings(facts, values))


def _is_data_dir_local(facts: ServerFacts) -> bool:
    machine = None if facts.cluster else facts.machine  # those facts were read in the pod
    return isinstance(machine, HostFacts) and not isinstance(machine.disk_free, NotVisible)


def _suggest_manual_aof_setup(facts: ServerFacts, command: str) -> Steps:
    """Return the manual steps for `doctor --append-only` on a remote or container server."""
    config = facts.config if isinstance(facts.config, Mapping) else {}
    if config.get("dir") == "":
        return collect_steps(
            f"move the jobs to a new server with `{DEFAULT_COMMANDS.sturdis('migrate')}`, because "
            "this server's "
            "data directory was deleted"
        )
    file = config.get("appenddirname") or config.get("appendfilename", "appendonly.aof")
    names = shell_command(file, config.get("dbfilename", "dump.rdb"))
    backup_command = (
        f"{shell_command('cd', config.get('dir', 'DIR'))} && for f in {names}; do "
        'test ! -e "$f" || test -e "$f.copy" || cp -a "$f" "$f.copy"; done'
    )
    if is_sturdis_managed(facts):  # It restarts with the AOF on, so it would not load a snapshot.
        if cluster := facts.cluster:
            in_pod = ("exec", cluster.pod["metadata"]["name"], "-c", "redis", "--", "sh", "-c")
            backup_command = cluster.commands.kubectl(*in_pod, backup_command)
        return keep_together(
            make_step(
                "turning it on replaces any append-only file that the server already has. First "
                "back that up, in the server's pod or container. Move away older .copy files "
                "before you run this",
                backup_command,
            ),
            make_step("turn on the append-only file", command),
        )
    return keep_together(
        make_step(
            (
                "turn it on without a restart. First back up any old data files, on the "
                "server's machine or in its container (docker exec -it NAME sh)"
            ),
            backup_command,
        ),
        make_step(
            "take a snapshot, in case the server crashes during the next step",
            facts.commands.redis("bgsave"),
        ),
        make_step("turn on the append-only file", command),
        make_step(
            (
                "do not restart the server yet. Run the checks again to see how to make the "
                "change permanent"
            ),
            facts.commands.sturdis("verify"),
        ),
    )


def suggest_restart(facts: ServerFacts) -> Step:
    """Suggest restarting the server, with a warning if data could be lost."""
    return add_restart_warning(facts, "restart the server")


def add_restart_warning(facts: ServerFacts, step: str) -> Step:
    """Add a data loss warning to a restart step if the server could restart empty.

    Only a self-hosted server that started with its AOF on is known to keep its data.
    """
    is_managed = facts.provider is not None or bool(explain_hidden_settings(facts))
    return make_step(step, may_lose_data=is_managed or not is_aof_on_since_startup(facts))


def _build_config_set(facts: ServerFacts, values: Mapping[str, str]) -> str:
    """Build the CONFIG SET command line. Before Redis 7.0, each setting needs its own call."""
    redis = facts.commands.redis
    values = _format_memory_units(values)
    major = facts.info_or_empty.get("redis_version", "").partition(".")[0]
    if major.isdecimal() and int(major) >= MIN_MULTI_SET_VERSION:
        return redis("config", "set", *(word for pair in values.items() for word in pair))
    return " && ".join(redis("config", "set", name, value) for name, value in values.items())


def is_sturdis_managed(facts: ServerFacts) -> bool:
    """Return whether the server starts with the settings from sturdis.yaml."""
    return facts.guarded or facts.cluster is not None


def get_settings_location(facts: ServerFacts) -> str:
    """Describe where to change settings on a server that hides them."""
    return facts.provider.settings if facts.provider else DEFAULT_SETTINGS_LOCATION


def suggest_larger_plan(facts: ServerFacts, otherwise: StepsLike) -> Steps:
    """Return the provider's plan upgrade advice, or `otherwise` if not applicable."""
    if facts.provider is None or facts.provider.is_container:
        return collect_steps(otherwise)
    return collect_steps(facts.provider.upgrade_step)


def _suggest_provider_change(provider: RedisProvider, values: Mapping[str, str]) -> Steps:
    advice_by_setting: dict[str, Step | Steps] = {
        "appendonly": provider.persistence_step,
        "maxclients": provider.upgrade_step,
        "maxmemory": provider.upgrade_step,
        "maxmemory-policy": provider.eviction_steps,
    }
    fixes = [advice_by_setting[name] for name in values if name in advice_by_setting]
    if others := {name: value for name, value in values.items() if name not in advice_by_setting}:
        fixes.append(
            make_risky_step(
                f"set {_format_settings(others)} {provider.settings}, if your plan allows it"
            )
        )
    return collect_steps(*dict.fromkeys(fixes))


def _suggest_external_change(values: Mapping[str, str]) -> Steps:
    if "appendonly" in values:
        return collect_steps(
            make_risky_step(
                "turn on persistence where the server is managed, such as in the provider's console"
            ),
            make_step(
                "if you host the server yourself, allow the CONFIG command first. Do not just "
                "add `appendonly yes` to redis.conf, because the server would start empty",
                continues_previous=True,
            ),
            AUTO_RESTORE_ADVICE,
        )
    return (make_risky_step(f"set {_format_settings(values)} {DEFAULT_SETTINGS_LOCATION}"),)


def _format_settings(values: Mapping[str, str], prefix: str = "") -> str:
    lines = (
        shell_command(f"{prefix}{name}", value)
        for name, value in _format_memory_units(values).items()
    )
    *others, last = (f"`{line}`" for line in lines)
    return f"{', '.join(others)} and {last}" if others else last


def _format_memory_units(values: Mapping[str, str]) -> Mapping[str, str]:
    """Return the settings with maxmemory expressed in the largest exact unit."""
    size = replies.get_int_field(values, "maxmemory")
    for unit, factor in (("gb", GIB), ("mb", MIB)):
        if size and size % factor == 0:
            return {**values, "maxmemory": f"{size // factor}{unit}"}
    return values


def round_limit(size: int) -> int:
    """Round a memory limit down to whole GiB or MiB, reducing it by at most 10%."""
    return next((size - size % unit for unit in (GIB, MIB) if size >= 10 * unit), size)


STALE_AOF_WARNING = (
    "if the server has restarted in the meantime, run `verify` again first. Otherwise the server "
    "would load an outdated append-only file"
)


def get_colocated_servers(facts: ServerFacts) -> Sequence[ColocatedServer]:
    """Return the other detected servers that may use the same files."""
    others = facts.machine.neighbours if isinstance(facts.machine, HostFacts) else ()
    return () if isinstance(others, NotVisible) else others


def find_conflicting_servers(facts: ServerFacts) -> list[ColocatedServer]:
    """Return the servers that write, or may write, to the same files as this server."""
    is_aof_off = not isinstance(facts.info, Unavailable) and facts.info.get("aof_enabled") == "0"
    sharing = (neighbour for neighbour in get_colocated_servers(facts) if neighbour.files != ())
    return [neighbour for neighbour in sharing if not (is_aof_off and neighbour.shares_only_aof)]


def shares_files(facts: ServerFacts) -> bool:
    """Return whether another server may be writing to the same files."""
    return bool(find_conflicting_servers(facts))


def suggest_persisting_settings(facts: ServerFacts, values: Mapping[str, str]) -> Steps:
    """Return advice on making CONFIG SET changes survive a restart."""
    lines = _format_settings(values)
    info = facts.info_or_empty
    file = info.get("config_file", "")
    if chart := CHARTS_BY_CONFIG_PATH.get(file):
        return (
            add_restart_warning(
                facts,
                (
                    "before the next restart, also set "
                    f"{lines} in the Helm values ({chart.where} in "
                    f"the {chart.name} chart), or in the file mounted at {file}"
                ),
            ),
        )
    warning = STALE_AOF_WARNING if "appendonly" in values else ""
    if provider := facts.provider:
        persist_step = (
            "before the next restart, also add "
            f"{_format_settings(values, prefix='--')} {provider.settings}"
        )
        if "appendonly" in values:
            persist_step += f", and keep the data directory on a {provider.name} volume"
        return keep_together(make_risky_step(persist_step), warning)
    if not file:
        is_container = info.get("process_id") == "1"
        return keep_together(
            _suggest_startup_flags(facts, values, is_container=is_container), warning
        )
    if others := [
        neighbour.name for neighbour in get_colocated_servers(facts) if neighbour.reads_config
    ]:
        return collect_steps(
            f"give this server its own configuration file, with {lines}. Another server "
            f"({others[0]}) also reads {file}, and would start empty with `appendonly yes`"
        )
    persist_step = (
        f"before the next restart, also set {lines} in {file}, or in whatever generates that file"
    )
    if "appendonly" not in values:
        return collect_steps(persist_step)
    return keep_together(
        persist_step,
        (
            "do not do this if another server reads the same file, even if that server is "
            "stopped. Without an append-only file of its own, it would start empty"
        ),
        warning,
    )


def _suggest_startup_flags(
    facts: ServerFacts, values: Mapping[str, str], *, is_container: bool
) -> Steps:
    where = "the command that starts the server"
    if is_container:
        where = "the container's command (`command` in Compose, `commonConfiguration` in Bitnami)"
    persist_step = (
        f"before the next restart, also add {_format_settings(values, prefix='--')} to {where}, "
        "along with "
        "any other settings you changed"
    )
    if not is_container:
        return collect_steps(persist_step)
    if "appendonly" in values:
        persist_step += ", and keep the data directory on a volume"
    return (
        add_restart_warning(facts, persist_step),
    )  # changing the command recreates the container


def has_written_snapshot(info: Mapping[str, str]) -> bool:
    """Return whether INFO shows that the current process has written the RDB file."""
    succeeded = info.get("rdb_last_bgsave_status") == "ok"  # rdb_saves counts failures too
    return succeeded and info.get("rdb_saves", "0") != "0" and info["rdb_bgsave_in_progress"] == "0"


def is_aof_complete(facts: ServerFacts) -> bool:
    """Return whether the AOF is enabled and contains the full dataset.

    After `appendonly yes`, the file is only complete once the first rewrite finishes. If the
    setting is persisted before then and the server is killed, it restarts empty.
    """
    info = facts.info_or_empty
    running = ("aof_rewrite_in_progress", "aof_rewrite_scheduled")
    return (
        info.get("aof_enabled") == "1"
        and info.get("aof_last_bgrewrite_status") == "ok"
        and all(info.get(field, "0") == "0" for field in running)
    )


def is_aof_on_since_startup(facts: ServerFacts) -> bool:
    """Return whether the server is known to have started with AOF enabled.

    Enabling the AOF at run time needs CONFIG SET and causes a rewrite. Both show in INFO.
    """
    info = facts.info_or_empty
    changes = facts.changes
    if not is_aof_complete(facts):
        return False
    if "aof_rewrites" in info:
        never_rewritten = info["aof_rewrites"] == "0"
    else:  # before Redis 7.0
        never_rewritten = info.get("aof_last_rewrite_time_sec") == "-1"
    is_untouched = changes.is_role_only or not changes.made
    return is_sturdis_managed(facts) or (changes.counted and (never_rewritten or is_untouched))


def get_used_bytes(facts: ServerFacts) -> int:
    """Return the size of the data, in memory or on disk, whichever is larger.

    Raises:
        InconclusiveCheckError: The dataset size is unknown.
    """
    return max(
        get_info_int(facts, "used_memory"),
        replies.get_int_field(facts.info_or_empty, "aof_base_size"),
    )


def get_usable_memory(facts: ServerFacts) -> int:
    """Return the server's cgroup or host memory limit in bytes, or 0 if unknown."""
    limit = facts.machine.memory_limit if isinstance(facts.machine, HostFacts) else 0
    return limit if isinstance(limit, int) else 0


def suggest_maxmemory(facts: ServerFacts, wanted: int) -> Steps:
    """Return advice on setting maxmemory to `wanted` (0 if unknown), if the data fits.

    Without a config file or a cgroup limit, the user is asked to choose a size, because the machine
    may be shared. The advice also sets noeviction if needed, since a limit alone would let the
    server evict keys.

    Raises:
        InconclusiveCheckError: The dataset size is unknown.
    """
    used = get_used_bytes(facts)
    if not wanted or 100 * used <= MAX_USED_PERCENT * wanted:
        saved = facts.machine.saved if isinstance(facts.machine, HostFacts) else NotVisible("")
        saved_policy = "" if isinstance(saved, NotVisible) else saved.get("maxmemory-policy", "")
        policies = {get_setting(facts, "maxmemory-policy"), saved_policy or "noeviction"}
        policy = {} if policies == {"noeviction"} else {"maxmemory-policy": "noeviction"}
        host_memory = replies.get_int_field(facts.info_or_empty, "total_system_memory")
        if facts.has_spec or 0 < get_usable_memory(facts) < host_memory:
            return suggest_setting_change(facts, {"maxmemory": str(wanted)} | policy)
        return keep_together(
            (
                "choose a SIZE, such as 512mb or 2gb. It should be well above the "
                f"{human_bytes(used)} in use, so that your largest backlog fits, and at most "
                f"{MAXMEMORY_PERCENT}% of the memory available to this server"
            ),
            suggest_setting_change(facts, {"maxmemory": "SIZE"} | policy),
        )
    return keep_together(
        add_restart_warning(
            facts, "first delete data that you no longer need, or give the server more memory"
        ),
        (
            f"the server uses {human_bytes(used)}, which is too much for a maxmemory of "
            f"{human_bytes(wanted)}. With a limit below the size of its data, it would reject "
            "writes or evict keys"
        ),
    )
