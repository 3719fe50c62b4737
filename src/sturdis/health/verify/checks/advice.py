"""Builds the advice of checks, in the form that `pasteable.advice_lines` describes."""

from sturdis.model.facts import ClusterFacts, ServerFacts
from sturdis.text.pasteable import COMMAND_INDENT
from sturdis.text.units import capitalized

AUTO_RESTORE = (
    "if you cannot turn on persistence, run a backup with --auto-restore, which restores the jobs "
    "after a restart. See docs/backup.md#restore-automatically"
)


def step(purpose: str, *commands: str) -> str:
    """Return a line that says what the commands are for, with each command below it."""
    return "\n".join((f"{purpose}:", *(COMMAND_INDENT + command for command in commands)))


def steps(*parts: str) -> str:
    """Join the non-empty steps, capitalizing all but the first."""
    present = [part for part in parts if part]
    return "\n".join((*present[:1], *map(capitalized, present[1:])))


def show_info(facts: ServerFacts, *section: str) -> str:
    """Return the advice to read INFO, or one section of it."""
    name = " ".join(("INFO", *section))
    return step(f"check the output of {name}", facts.commands.redis("info", *section))


def show_setting(facts: ServerFacts, name: str) -> str:
    """Return the advice to read one setting, or all of them if `name` is `*`."""
    subject = {"*": "the server's settings", "dir": "the path of the data directory"}
    purpose = f"look up {subject.get(name, f'the {name} setting')}"
    return step(purpose, facts.commands.redis("config", "get", name))


def show_user(facts: ServerFacts) -> str:
    """Return the advice for a command that may have been refused because of the user's ACL."""
    return step(
        "check that the Redis user has the required permissions. To see which user is logged in",
        facts.commands.redis("acl", "whoami"),
    )


def try_without_password(facts: ServerFacts) -> str:
    """Return the advice to find out whether the server requires a password."""
    return step("check whether the server answers without a password", facts.commands.redis("ping"))


def redeploy(cluster: ClusterFacts) -> str:
    """Return the advice to make the Kubernetes objects match the config file."""
    return step("deploy the current configuration", cluster.commands.sturdis("apply"))
