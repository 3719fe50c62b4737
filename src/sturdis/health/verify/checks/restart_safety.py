"""Checks whether the server's current settings and data would survive a restart."""

from collections.abc import Mapping

from sturdis.health.verify.checks.advice import (
    guard_steps,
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
    is_dragonfly,
    not_applicable,
    pass_result,
    require_append_only,
    require_fact,
    require_queues,
    unknown_result,
    warn_result,
)
from sturdis.health.verify.checks.memory import may_need_new_limit
from sturdis.health.verify.checks.server import FILENAME_SETTINGS
from sturdis.health.verify.checks.settings import (
    CHARTS_BY_CONFIG_PATH,
    explain_hidden_settings,
    find_conflicting_servers,
    has_written_snapshot,
    is_aof_complete,
    is_aof_on_since_startup,
    is_sturdis_managed,
    shares_files,
    suggest_persisting_settings,
)
from sturdis.model.facts import HostFacts, NotVisible, ServerFacts, Unavailable
from sturdis.model.render import metadata, objects
from sturdis.model.render.pod_scripts import DEFAULT_POD_PATHS
from sturdis.model.report import Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.model.steps import Precaution, Step, Steps, collect_steps, keep_together, make_step


def _check_data_dir(_spec: Spec, facts: ServerFacts) -> CheckResult:
    require_queues(facts)
    if _is_directory_deleted(facts):
        return _report_deleted_directory()
    all_neighbours = facts.machine.neighbours if isinstance(facts.machine, HostFacts) else ()
    other_servers = find_conflicting_servers(facts)
    for neighbour in other_servers:
        if neighbour.files:
            files = " and ".join(neighbour.files)
            return fail_result(
                f"{neighbour.name} writes the same files: {files}", _suggest_separate_dir(facts)
            )
    if other_servers:
        summary = (
            f"{other_servers[0].name} runs in the same directory, "
            "and its file names could not be checked"
        )
        return unknown_result(
            summary,
            "make sure that the two servers differ in dbfilename and appendfilename. "
            "Sturdis does not log in to other servers",
        )
    if is_sturdis_managed(facts) and not isinstance(facts.machine, Unavailable):
        return pass_result("the server refuses to start in a data directory that is already in use")
    require_fact(facts.machine, suggest_config_get(facts, "dir"))
    _require_folder(facts)
    if isinstance(all_neighbours, NotVisible):
        return not_applicable(all_neighbours.reason, _suggest_running_as_root(facts))
    return pass_result("no other server writes to the same files")


def _suggest_running_as_root(facts: ServerFacts) -> Step:
    return make_step("run the checks as root", facts.commands.sturdis("verify"))


def _is_directory_deleted(facts: ServerFacts) -> bool:
    """Return whether the data directory has been deleted.

    Redis reports `dir` using getcwd(), so the value is empty after a deletion.
    """
    # In Dragonfly, an empty `dir` is the default.
    if (
        not isinstance(facts.config, Mapping)
        or is_dragonfly(facts)
        or explain_hidden_settings(facts)
    ):
        return False
    return facts.config.get("dir") == ""


def _report_deleted_directory() -> CheckResult:
    restart = make_risky_step(
        "create the data directory again, and restart the server. If it refuses to stop because it "
        "cannot save, use SHUTDOWN NOSAVE"
    )
    return fail_result(
        "CONFIG GET dir returns an empty value",
        restart.with_precautions(Precaution("do not restart the server until the jobs are saved")),
        problem="the server's data directory was deleted",
        why="The jobs now exist only in memory, so the next restart loses all of them. The running "
        "server cannot write to the directory, even if you create it again.",
    )


def _require_folder(facts: ServerFacts) -> None:
    """Raise `InconclusiveCheckError` unless the server reports its data directory."""
    inspect_step = suggest_config_get(facts, "dir")
    reason = explain_hidden_settings(facts)
    if reason and not (isinstance(facts.config, Mapping) and "dir" in facts.config):
        raise InconclusiveCheckError(
            not_applicable(f"the data directory is unknown: {reason}", inspect_step)
        )
    require_fact(facts.config, inspect_step)


def _check_startup_drift(spec: Spec, facts: ServerFacts) -> CheckResult | None:
    """Return an unknown result if the pod's startup may not match the config, else None."""
    if facts.guarded or facts.cluster is None:
        return None
    advice = "redeploy from sturdis.yaml (see cluster.drift for the differences)"
    if metadata.is_plain(spec):
        if objects.runs_rendered_command(facts.cluster.wanted, facts.cluster.pod):
            return None
        return unknown_result("the pod's command does not match sturdis.yaml", advice)
    return unknown_result(
        "the pod's start script does not match sturdis.yaml, or its ConfigMap cannot be read",
        advice,
    )


def _suggest_separate_dir(facts: ServerFacts) -> Steps:
    migrate = facts.commands.migrate_from(facts.address, "--copy")
    return guard_steps(
        Precaution(
            "do not restart either server or take a snapshot, because that may overwrite the "
            "other server's data"
        ),
        make_step(
            (
                "start a new server with `appendonly yes` and its own data directory, then move "
                "all jobs there"
            ),
            migrate,
        ),
        (
            "once the migration is confirmed, stop this server with SHUTDOWN NOSAVE, which "
            "writes no files"
        ),
        (
            "then run BGREWRITEAOF on the other server, because its append-only file contains "
            "writes from both servers"
        ),
    )


def _report_open_transaction(facts: ServerFacts, location: str | Unavailable) -> CheckResult:
    rewrite = make_step(
        "rewrite the append-only file before any restart, and repeat until this check passes",
        facts.commands.redis("bgrewriteaof"),
    )
    if isinstance(location, Unavailable):
        return unknown_result(f"the append-only file could not be read: {location.reason}", rewrite)
    return fail_result(
        f"{location} has no EXEC",
        rewrite,
        problem="do not restart: the append-only file has an unfinished transaction",
        why="A restart can lose later writes, or run finished jobs again. The data in memory is "
        "not affected.",
    )


def _check_data_loaded(spec: Spec, facts: ServerFacts) -> CheckResult:
    require_append_only(facts)
    if facts.cluster is not None and facts.cluster.open_transaction != "":
        return _report_open_transaction(facts, facts.cluster.open_transaction)
    if facts.cluster is not None and metadata.is_plain(spec):
        return not_applicable(
            (
                "with `profile: plain`, nothing checks for an existing snapshot before the server "
                "starts"
            ),
            (
                "set `profile: full` in sturdis.yaml, which stops the server from starting empty "
                "when a snapshot exists"
            ),
        )
    if is_sturdis_managed(facts):
        success = pass_result(
            "the startup AOF check stops the server from starting without its data"
        )
        return _check_startup_drift(spec, facts) or success
    machine = require_fact(facts.machine, suggest_config_get(facts, "dir"))
    _require_folder(facts)
    old_snapshot = require_fact(machine.old_snapshot, _suggest_running_as_root(facts))
    if old_snapshot is None or not old_snapshot.is_left_out:
        return pass_result("the server did not skip an existing snapshot at startup")
    return fail_result(
        (
            "the server started with an empty append-only file, and did not load the keys in "
            f"{old_snapshot.path}"
        ),
        collect_steps(
            make_step(
                "back up the snapshot now, because the next snapshot overwrites it",
                old_snapshot.backup_command,
            ),
            (
                "to recover its keys, stop the server and move the append-only file to another "
                "directory. Everything written since the server started will then exist only in "
                "that directory"
            ),
            "copy the backup over the snapshot, and start the server with `appendonly no`",
        ),
    )


def _check_aof_stays_enabled(spec: Spec, facts: ServerFacts) -> CheckResult:
    require_append_only(facts)
    if result := _check_startup_settings(spec, facts):
        return _check_hidden_changes(facts) or result
    if is_aof_on_since_startup(facts):
        return pass_result("the append-only file has been on since the server started")
    inspect = facts.commands.redis("info", "persistence")
    verify = facts.commands.sturdis("verify")
    if not facts.changes.counted:
        return not_applicable(
            "the server's statistics were reset (see settings.lasting)",
            suggest_info(facts, "persistence"),
        )
    if not is_aof_complete(facts):
        return warn_result(
            "the first rewrite of the append-only file has not finished",
            collect_steps(
                make_step("wait until this shows aof_rewrite_in_progress:0", inspect),
                make_step("then run the checks again", verify),
            ),
        )
    if "appendonly" not in _find_unsaved_settings(facts):
        file = get_info_field(facts, "config_file")
        return pass_result(
            f"{file} has `appendonly yes`, although the start command could override it"
        )
    verb = "were" if facts.changes.is_certain else "may have been"
    return warn_result(
        (
            f"settings {verb} changed since the server started, and the changes may not be in its "
            "configuration"
        ),
        _suggest_saving_settings(spec, facts),
    )


def _check_hidden_changes(facts: ServerFacts) -> CheckResult | None:
    """Warn if a server that hides its settings has run CONFIG SET; otherwise return None."""
    fields = require_fact(facts.info, suggest_info(facts, "server"))
    file = fields.get("config_file")
    changes = facts.changes
    reason = explain_hidden_settings(facts)
    is_changed = changes.made and changes.is_certain and not changes.is_role_only
    if reason and file and changes.counted and is_changed:
        return warn_result(
            f"settings were changed since the server started, and cannot be read: {reason}",
            f"before the next restart, make sure that {file} has `appendonly yes`",
        )
    return None


def _check_runtime_changes(spec: Spec, facts: ServerFacts) -> CheckResult:
    require_queues(facts)
    if result := _check_startup_settings(spec, facts):
        return result
    inspect = suggest_info(facts, "commandstats")
    if "maxmemory-policy" not in _get_durability_settings(facts):
        return not_applicable(
            "the eviction policy must be fixed first (see memory.policy)", inspect
        )
    if (
        get_info_field(facts, "aof_enabled") == "1"
        and _check_aof_stays_enabled(spec, facts).verdict is Verdict.WARN
    ):
        return not_applicable("persistence.lasting already reports the changed settings", inspect)
    if not facts.changes.is_certain:
        return not_applicable(
            "before Redis 7.0, the statistics do not distinguish CONFIG SET from CONFIG GET",
            inspect,
        )
    summary = (
        "settings were changed at runtime"
        if facts.changes.counted
        else "settings may have been changed at runtime"
    )
    if facts.changes.counted and facts.changes.is_role_only:
        summary = "the server's role was changed, for example by a failover"
    return warn_result(
        summary,
        _suggest_saving_settings(spec, facts),
        evidence=[
            (
                "Sturdis cannot tell which settings will survive a restart, because command-line "
                "options override the configuration file"
            )
        ],
    )


def _suggest_saving_settings(spec: Spec, facts: ServerFacts) -> Steps:
    """Suggest persisting the settings and taking a snapshot as a fallback."""
    unsaved = dict(_find_unsaved_settings(facts))
    if may_need_new_limit(spec, facts):  # the advice to change it also says how to persist it
        unsaved.pop("maxmemory", None)
    return keep_together(
        suggest_persisting_settings(facts, unsaved) if unsaved else "",
        _suggest_snapshot(facts),
        make_step("after the restart, run the checks again", facts.commands.sturdis("verify")),
    )


def _suggest_snapshot(facts: ServerFacts) -> Steps:
    """Return advice to run BGSAVE before a restart, in case the AOF is off afterwards.

    BGSAVE overwrites the existing RDB, which may hold other data, so that is copied first.
    """
    purpose = (
        "take a snapshot just before the next restart, so that the data survives even if the "
        "append-only file is then off"
    )
    command = facts.commands.redis("bgsave")
    if shares_files(facts):
        return collect_steps(
            "do not take a snapshot or restart until this server has its own data directory (see "
            "persistence.folder)"
        )
    if not isinstance(facts.info, Unavailable) and has_written_snapshot(facts.info):
        return (make_step(purpose, command),)
    old_snapshot = (
        facts.machine.old_snapshot if isinstance(facts.machine, HostFacts) else NotVisible("")
    )
    if isinstance(old_snapshot, NotVisible):
        return collect_steps(
            f"{purpose}. First check that the data directory has no snapshot with other data, "
            "which would be overwritten"
        )
    if old_snapshot is not None:
        command = f"{old_snapshot.backup_command} && {command}"
    return (make_step(purpose, command),)


def _check_startup_settings(spec: Spec, facts: ServerFacts) -> CheckResult | None:
    """Return a result if the startup settings are known to be in effect or are hidden.

    Return None if settings may have been changed at run time.
    """
    inspect = suggest_info(facts, "commandstats")
    require_fact(facts.info, inspect)
    if reason := explain_hidden_settings(facts):
        return not_applicable(f"the startup settings are not visible: {reason}", inspect)
    if is_dragonfly(facts):
        return not_applicable("Dragonfly does not report whether settings were changed", inspect)
    if is_sturdis_managed(facts):
        success = pass_result("the server starts with the settings from sturdis.yaml")
        return _check_startup_drift(spec, facts) or success
    if facts.changes.counted and not facts.changes.made:
        return pass_result("no setting was changed since the server started")
    if _is_rendered(facts):
        return pass_result(
            "Sturdis deployed the server, so it starts with the settings from sturdis.yaml"
        )
    return None


def _is_rendered(facts: ServerFacts) -> bool:
    """Return whether the server uses the config files from a rendered deployment.

    These deployments make harmless CONFIG SET calls for failovers and certificates. Callers that
    only have an address, such as `watch`, cannot use a spec to identify them.
    """
    config = facts.config if isinstance(facts.config, Mapping) else {}
    files = (
        DEFAULT_POD_PATHS.conf,
        f"{DEFAULT_POD_PATHS.data}/redis.conf",
    )  # sentinels need a writable copy
    has_our_users = config.get("aclfile") == DEFAULT_POD_PATHS.users
    has_our_certificate = config.get("tls-cert-file") == f"{metadata.TLS_FOLDER}/tls.crt"
    return (has_our_users or has_our_certificate) and get_info_field(facts, "config_file") in files


def _find_unsaved_settings(facts: ServerFacts) -> Mapping[str, str]:
    """Return the durability settings that may be missing from the configuration file."""
    saved = facts.machine.saved if isinstance(facts.machine, HostFacts) else NotVisible("")
    if (
        isinstance(saved, NotVisible)
        or get_info_field(facts, "config_file") in CHARTS_BY_CONFIG_PATH
    ):
        return _get_durability_settings(facts)
    return {
        name: value
        for name, value in _get_durability_settings(facts).items()
        if saved.get(name) != value
    }


def _get_durability_settings(facts: ServerFacts) -> Mapping[str, str]:
    """Return the current settings that must survive a restart to avoid losing jobs."""
    config = require_fact(facts.config, suggest_config_get(facts, "*"))
    values = {
        name: config.get(name) for name in ("appendonly", "dir", "maxmemory", "maxmemory-policy")
    }
    if not is_aof_complete(facts):
        del values["appendonly"]
    if config.get("enable-protected-configs") == "no":  # CONFIG SET cannot have changed `dir`
        del values["dir"]
    disabled_values = ("no", "0")
    return {
        name: value
        for name, value in values.items()
        if value
        and value not in disabled_values
        and (name != "maxmemory-policy" or value == "noeviction")
    }


RESTART_SAFETY_CHECKS = (
    Check(
        "persistence.folder",
        "the data directory exists, and no other server writes to the same files",
        (
            "The servers overwrite each other's files, so one of them will load the wrong data at "
            "its next start."
        ),
        _check_data_dir,
        problem="two servers write to the same files",
        fail=Severity.CRITICAL,
        settings=("dir", *FILENAME_SETTINGS),
    ),
    Check(
        "persistence.loaded",
        "the server loaded its existing data at startup",
        (
            "With `appendonly yes`, Redis ignores the snapshot. If there is no append-only file "
            "yet, it starts empty and reports no error."
        ),
        _check_data_loaded,
        problem="the server started without loading its snapshot",
        fail=Severity.CRITICAL,
    ),
    Check(
        "persistence.lasting",
        "the append-only file stays on after a restart",
        (
            "Changes made with CONFIG SET are lost at a restart. The server may then start empty, "
            "without the append-only file."
        ),
        _check_aof_stays_enabled,
        problem="the append-only file is on, but may be off after a restart",
        fail=Severity.SERIOUS,
        warn=Severity.SERIOUS,
        settings=("aclfile", "tls-cert-file"),
    ),
    Check(
        "settings.lasting",
        "the settings have not changed since the server started",
        "A restart can undo runtime changes, and could bring back a policy that evicts jobs.",
        _check_runtime_changes,
        problem="settings may revert at the next restart",
        settings=("dir", "enable-protected-configs"),
    ),
)
"""The restart safety checks, in display order."""
