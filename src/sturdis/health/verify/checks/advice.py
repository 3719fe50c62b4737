"""Builds check advice in the format expected by `pasteable.format_advice_lines`."""

from sturdis.model.facts import ClusterFacts, ServerFacts
from sturdis.model.steps import StepsLike, render_steps
from sturdis.text.pasteable import COMMAND_INDENT
from sturdis.text.units import capitalize

AUTO_RESTORE_ADVICE = (
    "if you cannot turn on persistence, run a backup with --auto-restore, which restores the jobs "
    "after a restart. See docs/backup.md#restore-automatically"
)


def format_step(purpose: str, *commands: str) -> str:
    """Format a step as a description followed by indented commands."""
    return "\n".join((f"{purpose}:", *(COMMAND_INDENT + command for command in commands)))


def join_steps(*parts: StepsLike) -> str:
    """Join the non-empty steps, capitalizing all but the first."""
    present = [part if isinstance(part, str) else render_steps(part) for part in parts if part]
    return "\n".join((*present[:1], *map(capitalize, present[1:])))


def suggest_info(facts: ServerFacts, *section: str) -> str:
    """Suggest running INFO, optionally for a single section."""
    name = " ".join(("INFO", *section))
    return format_step(f"check the output of {name}", facts.commands.redis("info", *section))


def suggest_config_get(facts: ServerFacts, name: str) -> str:
    """Suggest running CONFIG GET for a setting, or for all settings if `name` is `*`."""
    subject = {"*": "the server's settings", "dir": "the path of the data directory"}
    purpose = f"look up {subject.get(name, f'the {name} setting')}"
    return format_step(purpose, facts.commands.redis("config", "get", name))


def suggest_acl_check(facts: ServerFacts) -> str:
    """Suggest checking the user's ACL permissions after a rejected command."""
    return format_step(
        "check that the Redis user has the required permissions. To see which user is logged in",
        facts.commands.redis("acl", "whoami"),
    )


def suggest_auth_check(facts: ServerFacts) -> str:
    """Suggest checking whether the server requires a password."""
    return format_step(
        "check whether the server answers without a password", facts.commands.redis("ping")
    )


def suggest_redeploy(cluster: ClusterFacts) -> str:
    """Suggest redeploying so that the Kubernetes objects match the config file."""
    return format_step("deploy the current configuration", cluster.commands.sturdis("apply"))
