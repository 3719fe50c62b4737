"""Builds the advice of checks, in the form that `pasteable.format_advice_lines` describes."""

from sturdis.model.facts import ClusterFacts, ServerFacts
from sturdis.text.pasteable import COMMAND_INDENT
from sturdis.text.units import capitalize

AUTO_RESTORE_ADVICE = (
    "if you cannot turn on persistence, run a backup with --auto-restore, which restores the jobs "
    "after a restart. See docs/backup.md#restore-automatically"
)


def format_step(purpose: str, *commands: str) -> str:
    """Return a line that says what the commands are for, with each command below it."""
    return "\n".join((f"{purpose}:", *(COMMAND_INDENT + command for command in commands)))


def join_steps(*parts: str) -> str:
    """Join the non-empty steps, capitalizing all but the first."""
    present = [part for part in parts if part]
    return "\n".join((*present[:1], *map(capitalize, present[1:])))


def suggest_info(facts: ServerFacts, *section: str) -> str:
    """Return the advice to read INFO, or one section of it."""
    name = " ".join(("INFO", *section))
    return format_step(f"check the output of {name}", facts.commands.redis("info", *section))


def suggest_config_get(facts: ServerFacts, name: str) -> str:
    """Return the advice to read one setting, or all of them if `name` is `*`."""
    subject = {"*": "the server's settings", "dir": "the path of the data directory"}
    purpose = f"look up {subject.get(name, f'the {name} setting')}"
    return format_step(purpose, facts.commands.redis("config", "get", name))


def suggest_acl_check(facts: ServerFacts) -> str:
    """Return the advice for a command that may have been refused because of the user's ACL."""
    return format_step(
        "check that the Redis user has the required permissions. To see which user is logged in",
        facts.commands.redis("acl", "whoami"),
    )


def suggest_auth_check(facts: ServerFacts) -> str:
    """Return the advice to find out whether the server requires a password."""
    return format_step(
        "check whether the server answers without a password", facts.commands.redis("ping")
    )


def suggest_redeploy(cluster: ClusterFacts) -> str:
    """Return the advice to make the Kubernetes objects match the config file."""
    return format_step("deploy the current configuration", cluster.commands.sturdis("apply"))
