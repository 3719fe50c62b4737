"""Checks on whether a restart would keep the server's current settings and data."""

from collections.abc import Mapping

from sturdis.health.verify.checks.check import (
    Check,
    Judgement,
    UndecidedError,
    failed,
    info,
    is_dragonfly,
    known,
    not_applicable,
    passed,
    require_append_only,
    require_queues,
    unknown,
    warned,
)
from sturdis.health.verify.checks.server import FILE_NAMES
from sturdis.health.verify.checks.settings import (
    CHARTS,
    has_our_file,
    hidden_settings,
    how_to_keep,
    is_file_complete,
    is_on_since_start,
    rivals,
    shares_files,
    wrote_snapshot,
)
from sturdis.model.facts import Machine, NotVisible, ServerFacts, Unseen
from sturdis.model.precautions import may_empty
from sturdis.model.render import metadata, objects
from sturdis.model.render.pod_scripts import IN_A_POD
from sturdis.model.report import Severity, Verdict
from sturdis.model.spec import Spec


def _folder(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_queues(facts)
    if _is_directory_deleted(facts):
        return _deleted_directory()
    folder = facts.commands.redis("config", "get", "dir")
    all_neighbours = facts.machine.neighbours if isinstance(facts.machine, Machine) else ()
    sharing = rivals(facts)
    for neighbour in sharing:
        if neighbour.files:
            files = " and ".join(neighbour.files)
            return failed(f"{neighbour.name} writes the same files: {files}", _to_own_folder(facts))
    if sharing:
        evidence = f"{sharing[0].name} runs there too, and does not say which files it writes"
        return warned(evidence, _to_own_folder(facts))
    if has_our_file(facts) and not isinstance(facts.machine, Unseen):
        return passed("it starts in no folder that is in use")
    known(facts.machine, f"{folder}    names its folder")
    _require_folder(facts)
    if isinstance(all_neighbours, NotVisible):
        return not_applicable(all_neighbours.reason, f"as root, {facts.commands.sturdis('verify')}")
    return passed("no other server writes its files")


def _is_directory_deleted(facts: ServerFacts) -> bool:
    """Return whether `dir` is empty. Redis answers with getcwd(), which fails after a deletion."""
    # In Dragonfly, an empty `dir` is the default.
    if not isinstance(facts.config, Mapping) or is_dragonfly(facts) or hidden_settings(facts):
        return False
    return facts.config.get("dir") == ""


def _deleted_directory() -> Judgement:
    restart = may_empty("Create the data directory again, and restart the server")
    return failed(
        "CONFIG GET dir returns an empty value",
        f"do not restart the server until the jobs are saved\n{restart}",
        problem="the server's data directory was deleted",
        why="The jobs now exist only in memory, so the next restart loses all of them. The running "
        "server cannot write to the directory, even if you create it again.",
    )


def _require_folder(facts: ServerFacts) -> None:
    """Raise `UndecidedError` unless the server has named its data folder."""
    show = facts.commands.redis("config", "get", "dir")
    reason = hidden_settings(facts)
    if reason and not (isinstance(facts.config, Mapping) and "dir" in facts.config):
        raise UndecidedError(not_applicable(f"its folder is not known: {reason}", show))
    known(facts.config, show)


def _started_otherwise(spec: Spec, facts: ServerFacts) -> Judgement | None:
    """Return an unknown result for a pod that may not start as its spec says, else None."""
    if facts.guarded or facts.cluster is None:
        return None
    if metadata.is_plain(spec):
        if objects.runs_rendered_command(facts.cluster.wanted, facts.cluster.pod):
            return None
        return unknown("the pod's command differs from the spec's", "cluster.drift says how")
    return unknown(
        "the pod's start script differs from the spec's, or its ConfigMap cannot be read",
        "cluster.drift says which",
    )


def _to_own_folder(facts: ServerFacts) -> str:
    migrate = facts.commands.sturdis(
        "migrate", "--copy", "--from", facts.address, "--to", "ADDRESS"
    )
    return (
        "restart neither, and take no snapshot: that may replace the data of the other. Start a "
        "new server with `appendonly yes` in a folder of its own; then\n"
        f"{migrate}    moves all jobs there. When it has confirmed that, end this server by "
        "SHUTDOWN NOSAVE, which writes no file; then BGREWRITEAOF on the other, whose file holds "
        "writes of both"
    )


def _left_open(facts: ServerFacts, place: str | Unseen) -> Judgement:
    rewrite = f"{facts.commands.redis('bgrewriteaof')}    before any restart, and until this passes"
    if isinstance(place, Unseen):
        return unknown(f"its append-only file could not be read: {place.reason}", rewrite)
    return failed(
        f"{place} has no EXEC",
        rewrite,
        problem="do not restart: the append-only file has an unfinished transaction",
        why="The next start can lose later writes, or run finished jobs again. The server's "
        "memory is not affected until then.",
    )


def _loaded(spec: Spec, facts: ServerFacts) -> Judgement:
    require_append_only(facts)
    if facts.cluster is not None and facts.cluster.open_transaction != "":
        return _left_open(facts, facts.cluster.open_transaction)
    if facts.cluster is not None and metadata.is_plain(spec):
        return not_applicable(
            "with profile: plain, nothing looks for a snapshot before a start",
            "profile: full in the spec refuses to start empty beside a snapshot",
        )
    if has_our_file(facts):
        guarded = passed("the guard refuses to start it without them")
        return _started_otherwise(spec, facts) or guarded
    folder = facts.commands.redis("config", "get", "dir")
    machine = known(facts.machine, f"{folder}    names its folder")
    _require_folder(facts)
    old_snapshot = known(machine.old_snapshot, f"as root, {facts.commands.sturdis('verify')}")
    if old_snapshot is None or not old_snapshot.is_left_out:
        return passed("its append-only file did not begin empty beside a snapshot")
    return failed(
        f"its append-only file began empty beside {old_snapshot.path}, which has keys and was not "
        "loaded",
        f"{old_snapshot.keep}    at once: the next snapshot replaces it\n"
        "to get its keys back: stop the server, move its append-only file to another folder, put "
        "the copy back in the place of the snapshot, and start with `appendonly no`; what was "
        "written since is only in that folder then",
    )


def _append_only(spec: Spec, facts: ServerFacts) -> Judgement:
    require_append_only(facts)
    if judgement := _judge_by_startup(spec, facts):
        return _judge_hidden_changes(facts) or judgement
    if is_on_since_start(facts):
        return passed("it has been on since the server started")
    inspect, verify = facts.commands.redis("info", "persistence"), facts.commands.sturdis("verify")
    if not facts.changes.counted:
        return not_applicable("its statistics were reset; settings.lasting says more", inspect)
    if not is_file_complete(facts):
        return warned(
            "its first rewrite is not complete",
            f"{inspect}    shows aof_rewrite_in_progress:0 when it is; then {verify}",
        )
    if "appendonly" not in _unsaved(facts):
        file = info(facts, "config_file")
        return passed(f"{file} has `appendonly yes`, unless its start command says otherwise")
    were = "were" if facts.changes.is_certain else "may have been"
    return warned(
        f"settings {were} changed since the server started, and may not be in its configuration",
        _advice_to_persist(facts),
    )


def _judge_hidden_changes(facts: ServerFacts) -> Judgement | None:
    """Warn if a server that hides its settings has run CONFIG SET; otherwise return None."""
    fields = known(facts.info, facts.commands.redis("info", "server"))
    file, changes = fields.get("config_file"), facts.changes
    reason = hidden_settings(facts)
    is_changed = changes.made and changes.is_certain and not changes.is_role_only
    if reason and file and changes.counted and is_changed:
        return warned(
            f"settings were changed since the server started; {reason}",
            f"before the next restart, see that {file} has `appendonly yes`",
        )
    return None


def _settings(spec: Spec, facts: ServerFacts) -> Judgement:
    require_queues(facts)
    if judgement := _judge_by_startup(spec, facts):
        return judgement
    inspect = facts.commands.redis("info", "commandstats")
    if "maxmemory-policy" not in _protective_settings(facts):
        return not_applicable("memory.policy comes first", inspect)
    if info(facts, "aof_enabled") == "1" and _append_only(spec, facts).verdict is Verdict.WARN:
        return not_applicable("persistence.lasting says how to keep them", inspect)
    if not facts.changes.is_certain:
        return not_applicable(
            "before Redis 7.0, statistics do not tell CONFIG SET from GET", inspect
        )
    changed = "some were changed" if facts.changes.counted else "some may have been changed"
    if facts.changes.counted and facts.changes.is_role_only:
        changed = "its role was changed, as in a failover"
    return warned(
        f"{changed}, and only a restart shows what lasts: options of the command that "
        "starts the server override its file",
        _advice_to_persist(facts),
    )


def _advice_to_persist(facts: ServerFacts) -> str:
    """Return advice on persisting the settings, and on a snapshot in case that fails."""
    unsaved = _unsaved(facts)
    keep = f"{how_to_keep(facts, unsaved)}\n" if unsaved else ""
    return f"{keep}{_advice_to_snapshot(facts)}; after it, {facts.commands.sturdis('verify')}"


def _advice_to_snapshot(facts: ServerFacts) -> str:
    """Return advice to run BGSAVE before a restart, in case the AOF is off afterwards.

    BGSAVE overwrites the existing RDB, which may hold other data, so that is copied first.
    """
    keeps = "just before the next restart keeps the data even if the append-only file is off then"
    command = facts.commands.redis("bgsave")
    if shares_files(facts):
        return "take no snapshot before the next restart: persistence.folder comes first"
    if not isinstance(facts.info, Unseen) and wrote_snapshot(facts.info):
        return f"{command}    {keeps}"
    old = facts.machine.old_snapshot if isinstance(facts.machine, Machine) else NotVisible("")
    if isinstance(old, NotVisible):
        return f"a snapshot {keeps}; but see first that none with other data is in its folder"
    if old is not None:
        command = f"{old.keep} && {command}"
    return f"{command}    {keeps}"


def _judge_by_startup(spec: Spec, facts: ServerFacts) -> Judgement | None:
    """Judge a server whose startup settings are known to be in effect, or are not visible.

    Return None if settings may have been changed at run time.
    """
    inspect = facts.commands.redis("info", "commandstats")
    known(facts.info, inspect)
    if reason := hidden_settings(facts):
        return not_applicable(f"its start cannot be seen: {reason}", inspect)
    if is_dragonfly(facts):
        return not_applicable("Dragonfly does not count changes", inspect)
    if has_our_file(facts):
        as_specified = passed("the server starts with the settings of its spec")
        return _started_otherwise(spec, facts) or as_specified
    if facts.changes.counted and not facts.changes.made:
        return passed("none was changed since the server started")
    if _is_rendered(facts):
        return passed("Sturdis deployed it, so it starts with the settings of its spec")
    return None


def _is_rendered(facts: ServerFacts) -> bool:
    """Return whether a server runs from the files of a rendered deployment.

    Such a deployment's scripts call CONFIG SET for failovers and certificates, which is harmless. A
    caller that has only an address, such as `watch`, has no spec to recognise it by.
    """
    config = facts.config if isinstance(facts.config, Mapping) else {}
    files = (IN_A_POD.conf, f"{IN_A_POD.data}/redis.conf")  # sentinels need a writable copy
    has_our_users = config.get("aclfile") == IN_A_POD.users
    has_our_certificate = config.get("tls-cert-file") == f"{metadata.TLS_FOLDER}/tls.crt"
    return (has_our_users or has_our_certificate) and info(facts, "config_file") in files


def _unsaved(facts: ServerFacts) -> Mapping[str, str]:
    """Return the job-protecting settings that are not known to be in the configuration file."""
    saved = facts.machine.saved if isinstance(facts.machine, Machine) else NotVisible("")
    if isinstance(saved, NotVisible) or info(facts, "config_file") in CHARTS:
        return _protective_settings(facts)
    return {
        name: value
        for name, value in _protective_settings(facts).items()
        if saved.get(name) != value
    }


def _protective_settings(facts: ServerFacts) -> Mapping[str, str]:
    """Return the current settings whose loss at a restart could cost jobs."""
    config = known(facts.config, facts.commands.redis("config", "get", "*"))
    values = {
        name: config.get(name) for name in ("appendonly", "dir", "maxmemory", "maxmemory-policy")
    }
    if not is_file_complete(facts):
        del values["appendonly"]
    if config.get("enable-protected-configs") == "no":  # CONFIG SET cannot have changed `dir`
        del values["dir"]
    harmful = ("no", "0")
    return {
        name: value
        for name, value in values.items()
        if value and value not in harmful and (name != "maxmemory-policy" or value == "noeviction")
    }


LASTING = (
    Check(
        "persistence.folder",
        "no other server writes the files in its folder",
        "Each replaces the other's, and at the next start one of them loads the wrong data.",
        _folder,
        problem="two servers write the same files",
        fail=Severity.CRITICAL,
        warn=Severity.SERIOUS,
        settings=("dir", *FILE_NAMES),
    ),
    Check(
        "persistence.loaded",
        "the server loaded the data in its folder",
        "With `appendonly yes` it loads no snapshot: it starts empty, and looks well.",
        _loaded,
        problem="the server started without the keys of a snapshot",
        fail=Severity.CRITICAL,
    ),
    Check(
        "persistence.lasting",
        "the append-only file stays on after a restart",
        "CONFIG SET ends with the process: the next one may start without the file, and empty.",
        _append_only,
        problem="the append-only file is on, but may be off after a restart",
        fail=Severity.SERIOUS,
        warn=Severity.SERIOUS,
        settings=("aclfile", "tls-cert-file"),
    ),
    Check(
        "settings.lasting",
        "the settings are those that the server started with",
        "What was changed since may change back, such as to a policy that evicts jobs.",
        _settings,
        problem="a restart may bring other settings",
        settings=("dir", "enable-protected-configs"),
    ),
)
"""The checks on what survives a restart, in display order."""
