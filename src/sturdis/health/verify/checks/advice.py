"""Steps and precautions that several checks share."""

from msgspec.structs import replace

from sturdis.model.facts import ClusterFacts, ServerFacts
from sturdis.model.steps import (
    Precaution,
    Step,
    Steps,
    StepsLike,
    collect_steps,
    make_step,
)

AUTO_RESTORE_ADVICE = (
    "if you cannot turn on persistence, run a backup with --auto-restore, which restores the jobs "
    "after a restart. See docs/backup.md#restore-automatically"
)


DO_NOT_RESTART = Precaution("do not restart the server")

RETENTION_OPTIONS = {"completed": "removeOnComplete", "failed": "removeOnFail"}

MAX_SUGGESTED_RETENTION = 1_000
"""The highest retention count to suggest for finished jobs or events."""


def make_risky_step(text: str) -> Step:
    """Return a step that may empty the server."""
    return make_step(text, may_lose_data=True)


def guard_steps(precaution: Precaution, *parts: StepsLike) -> Steps:
    """Add a precaution to each step."""
    return tuple(step.with_precautions(precaution) for step in collect_steps(*parts))


def introduce_steps(introduction: str, steps: StepsLike) -> Steps:
    """Start the first step with a condition or a conjunction."""
    first, *others = collect_steps(steps)
    return replace(first, text=f"{introduction} {first.text}"), *others


def choose_retention_limit(count: int) -> int:
    """Return how many of `count` finished jobs or events to keep. A thousand may not fit.

    The result has one significant digit, so that separate samples of a busy queue agree.
    """
    limit = max(1, min(MAX_SUGGESTED_RETENTION, count // 10))
    return limit - limit % int(10 ** (len(str(limit)) - 1))


def make_retention_step(text: str, state: str) -> Step:
    """Return a step that sets removeOnComplete or removeOnFail, with a warning to clean first."""
    warning = (
        f"do not set {RETENTION_OPTIONS[state]} while the queue has many thousands of {state} "
        "jobs. A worker may delete them all at once, which can block Redis for seconds"
    )
    return make_step(text).with_precautions(Precaution(warning))


def suggest_cleaning(command: str) -> Step:
    """Suggest a `queues clean` command that keeps the jobs of the last hour."""
    return make_step(
        "delete the jobs that finished more than an hour ago (see --keep). This saves them to a "
        "file first",
        command,
    )


def suggest_info(facts: ServerFacts, *section: str) -> Step:
    """Suggest running INFO, optionally for a single section."""
    name = " ".join(("INFO", *section))
    return make_step(f"check the output of {name}", facts.commands.redis("info", *section))


def suggest_config_get(facts: ServerFacts, name: str) -> Step:
    """Suggest running CONFIG GET for a setting, or for all settings if `name` is `*`."""
    subject = {"*": "the server's settings", "dir": "the path of the data directory"}
    purpose = f"look up {subject.get(name, f'the {name} setting')}"
    return make_step(purpose, facts.commands.redis("config", "get", name))


def suggest_acl_check(facts: ServerFacts) -> Step:
    """Suggest checking the user's ACL permissions after a rejected command."""
    return make_step(
        "check that the Redis user has the required permissions. To see which user is logged in",
        facts.commands.redis("acl", "whoami"),
    )


def suggest_auth_check(facts: ServerFacts) -> Step:
    """Suggest checking whether the server requires a password."""
    return make_step(
        "check whether the server answers without a password", facts.commands.redis("ping")
    )


def suggest_redeploy(cluster: ClusterFacts) -> Step:
    """Suggest redeploying so that the Kubernetes objects match the config file."""
    return make_step("deploy the current configuration", cluster.commands.sturdis("apply"))
