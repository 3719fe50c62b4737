"""Compare the running server's settings, commands and modules with the new server's."""

import re
from collections.abc import Iterator, Mapping, Sequence

from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.comparison import declared_settings, users
from sturdis.deploy.apply.comparison.difference import Difference, Outcome, Unchecked
from sturdis.deploy.apply.comparison.server_config import ServerConfig
from sturdis.deploy.apply.facts import ApplyFacts, PodServerInfo
from sturdis.model import spec as specs
from sturdis.model.facts import Unavailable
from sturdis.model.render import metadata, redis_conf, workload
from sturdis.model.servers import DEFAULT_DATABASE_COUNT
from sturdis.model.spec import Spec, server_settings
from sturdis.model.spec.server_settings import matches_any
from sturdis.model.spec.value_types import SETTING_VALUE_PATTERN

CHECKED_ELSEWHERE = (
    "dir", "appendonly", "appendfilename", "appenddirname", "requirepass", "aclfile", "maxmemory",
)  # fmt: skip

ALIASES = ("*slave*", "*ziplist*", "lua-time-limit")
"""Old names that CONFIG GET reports in addition to the current ones."""

HARMLESS_SETTINGS = (
    "aof-timestamp-enabled", "daemonize", "supervised", "pidfile", "unixsocketperm",
    "always-show-logo", "*proc-title*", "tls-cert-file", "tls-key-file",
)  # fmt: skip

SAFE_SETTINGS = (
    "log*", "syslog-*", "slowlog-*", "commandlog-*", "latency-*", "acllog-*", "hz", "dynamic-hz",
    "lazyfree-*", "active*", "io-threads*", "*-max-listpack-*", "*-max-intset-*", "stream-node-*",
    "lfu-*", "maxmemory-samples", "maxmemory-policy", "auto-aof-rewrite-*", "aof-load-truncated",
    "aof-use-rdb-preamble", "no-appendfsync-on-rewrite", "save", "dbfilename", "rdb*",
    "stop-writes-on-bgsave-error", "databases", "timeout", "tcp-*", "repl-*", "shutdown-*",
    "enable-*", "locale-collate", "masterauth", "primaryauth",
)  # fmt: skip
"""Settings whose change is shown, but neither cuts off clients nor weakens the server."""

EFFECTS = {
    "save": "The append-only file keeps the data, but dump.rdb is no longer updated",
    "maxmemory-policy": "A full server rejects writes instead of evicting keys",
    "notify-keyspace-events": "This affects clients that subscribe to keyspace events",
    "replicaof": "The server would stop following its master",
}

ADVICE = {
    "port": "the new server always listens on port 6379 without TLS. Check that your clients use "
    "the Service, and that this port may be open",
    "tls-port": "set access.tlsSecret, and switch TLS clients to port 6380",
}


def check_extra_settings(spec: Spec, facts: ApplyFacts, server: ServerConfig) -> Iterator[Outcome]:
    """Check that a server starts with `engine.settings`."""
    if not spec.engine.settings:
        return
    image = takeover.get_running_image(facts.pod)
    subject = f"that {specs.engine_image(spec)} accepts engine.settings"
    if server.rejected_setting:
        yield Difference(
            "engine.settings",
            f"{image} does not start with these settings: {server.rejected_setting}",
            advice="correct or remove that setting",
        )
    elif isinstance(server.reference, Unavailable):
        yield Unchecked(subject, server.reference.reason)
    elif image != specs.engine_image(spec):
        yield Unchecked(subject, f"they were only tested with {image}")


def compare_settings(
    spec: Spec,
    facts: ApplyFacts,
    server: ServerConfig,
    conf_files: Sequence[str | Unavailable] = (),
) -> Iterator[Outcome]:
    """Yield every setting that would change."""
    current = server.settings
    if isinstance(current, Unavailable):
        yield Unchecked(
            "the server's settings outside its arguments and ConfigMaps", current.reason
        )
        if unread := [item.reason for item in conf_files if isinstance(item, Unavailable)]:
            yield Difference(
                "settings",
                f"are unknown, because the server's ConfigMap cannot be read either: {unread[0]}",
                advice="run this command as a user who can read that ConfigMap",
            )
        texts = [item for item in conf_files if isinstance(item, str)]
        current = _read_declared_settings(spec, facts, texts)
        yield from _check_unknown_password(spec, facts, current)
        yield from _check_declared_databases(current.pop("databases", ""))
    reference = server.reference
    if isinstance(reference, Unavailable):
        yield Unchecked("which settings differ from their defaults", reference.reason)
        reference = {}
    planned = {**reference, **_get_managed_settings(spec)}
    for name in sorted(current.keys() & planned.keys()):
        if current[name] != planned[name] and not _is_harmless(name, current, facts):
            yield _describe_change(spec, name, current[name], planned[name])


def _read_declared_settings(
    spec: Spec, facts: ApplyFacts, conf_files: Sequence[str]
) -> dict[str, str]:
    container = takeover.find_server_container(takeover.get_old_template(spec, facts)["spec"])
    declared = declared_settings.parse(conf_files, takeover.get_command_line(container or {}))
    kept = {
        name for name, value in spec.engine.settings.items() if declared.get(name) == str(value)
    }
    # `compare_commands` reports renamed commands, without their secret new names.
    return {
        name: value for name, value in declared.items() if name not in {*kept, "rename-command"}
    }


def _check_declared_databases(count: str) -> Iterator[Difference]:
    """Yield the risk that `takeover.check_persistence` only sees through CONFIG GET."""
    if count.isdecimal() and int(count) > DEFAULT_DATABASE_COUNT:
        yield Difference(
            "setting/databases",
            f"changes from {count} to {DEFAULT_DATABASE_COUNT}. Commands in the append-only file "
            "for the extra databases would be applied to the wrong databases",
            advice=f"move all data out of databases {DEFAULT_DATABASE_COUNT} and higher, and run "
            "BGREWRITEAOF. Then accept this difference",
        )


def _check_unknown_password(
    spec: Spec, facts: ApplyFacts, declared: Mapping[str, str]
) -> Iterator[Difference]:
    """Yield the risks of replacing a server whose password could not be tested."""
    if isinstance(facts.running, PodServerInfo):
        if facts.running.needs_password is not None:
            return
        yield Difference(
            "server",
            "does not answer PING on port 6379 without TLS, so its password and ACL users are "
            "unknown. The new server may reject its clients, or accept anyone",
            advice="if it is only loading or busy, try again. Otherwise, check yourself that "
            "access.passwordSecret has its password, and that clients use the default user",
        )
    if declared.get("requirepass") and not (spec.access.password_secret or spec.access.open):
        yield Difference(
            "setting/requirepass",
            "the old server is configured with a password, but the new one would have none",
            config={"access.passwordSecret": metadata.secret_name(spec)},
        )


def _get_managed_settings(spec: Spec) -> dict[str, str]:
    """Return the values of the settings that `engine.settings` cannot change."""
    directives = redis_conf.iter_directives(spec, workload.build_server_setup(spec))
    return {"unixsocket": "", "tls-port": "0"} | {
        directive.name: " ".join(directive.arguments)
        for directive in directives
        if server_settings.get_validation_error(directive.name)
    }


def _is_harmless(name: str, current: Mapping[str, str], facts: ApplyFacts) -> bool:
    if name == "bind":
        return bool({"*", "0.0.0.0"} & set(current[name].split()))  # noqa: S104  only compared
    if name == "protected-mode":  # it has no effect on a server with a password
        return isinstance(facts.running, PodServerInfo) and bool(facts.running.needs_password)
    if name.startswith("tls-") and current.get("tls-port") == "0":
        return True
    return matches_any(name, (*CHECKED_ELSEWHERE, *ALIASES, *HARMLESS_SETTINGS))


def _describe_change(spec: Spec, name: str, before: str, after: str) -> Difference:
    difference_id = f"setting/{name}"
    text = f"changes from {before or 'empty'} to {after or 'empty'}"
    if name in EFFECTS:
        text += f". {EFFECTS[name]}"
    if name == "appendfsync" and before == "always":
        text += ". A power failure could lose the last two seconds of writes"
        return Difference(difference_id, text, config={"persistence.fsync": before})
    if name == "appendfsync" or name in spec.engine.settings:
        return Difference(difference_id, text, is_blocking=False)
    is_reserved = server_settings.get_validation_error(name)
    can_keep = not is_reserved and re.fullmatch(SETTING_VALUE_PATTERN, before)
    return Difference(
        difference_id,
        text,
        is_blocking=not matches_any(name, SAFE_SETTINGS),
        config={"engine.settings": {name: before}} if can_keep else {},
        advice=ADVICE.get(name, ""),
    )


def compare_commands(spec: Spec, server: ServerConfig) -> Iterator[Outcome]:
    """Yield the modules that would be unloaded, and the commands that would be enabled again."""
    if server.modules:
        yield Difference(
            "modules",
            f"the new server does not load {', '.join(server.modules)}. It cannot start if the "
            "append-only file contains their data or commands",
            advice="BullMQ needs no modules. If you have deleted their data, run BGREWRITEAOF. "
            "To leave this server and its files unchanged, move "
            "the jobs to a new deployment instead (see docs/migrate.md)",
        )
    if isinstance(server.renamed_commands, Unavailable):
        yield Unchecked("which commands are disabled", server.renamed_commands.reason)
    elif server.renamed_commands:
        names = ", ".join(server.renamed_commands).upper()
        text = f"these disabled or renamed commands get their standard names back: {names}"
        stay_denied = users.restricts_commands(spec, server) and all(
            map(users.is_restricted, server.renamed_commands)
        )
        # The append-only file records a command under the name that the client used.
        were_used = any(server.command_calls.get(name) for name in server.renamed_commands)
        yield Difference(
            "setting/rename-command",
            text + (". ACL rules restrict them instead" if stay_denied else ""),
            is_blocking=were_used or not stay_denied,
            advice="if clients have written data with a renamed command, run BGREWRITEAOF before "
            "the takeover, or the new server cannot load its file",
        )
