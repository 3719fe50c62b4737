"""What the help of each command begins with: an example, and the usual options."""

from collections.abc import Mapping
from typing import NamedTuple

ADDRESS = "redis://localhost:6379"


class Usage(NamedTuple):
    """The example of a command, and how its options are sorted. All others are listed as rare."""

    example: str
    """The arguments after the command's name."""
    usual: str = ""
    """The options that come first, separated by spaces."""
    changing: str = ""
    """The options that make the command change data, or change more of it."""
    changes_data: bool = False
    """Whether it changes jobs, stored data or a deployment without such an option."""


USAGE: Mapping[str, Usage] = {
    "verify": Usage(ADDRESS, "--verbose --ignore --json", "--write --restart"),
    "doctor": Usage(
        ADDRESS,
        "--logs --archive --ignore --verbose --json",
        "--append-only --heal --free-memory --copies --node-is-off --node-returned --promote",
    ),
    "watch": Usage(f"{ADDRESS} --listen 9180", "--notify --heartbeat --test --listen --archive"),
    "probe": Usage(f"{ADDRESS} mails --seconds 5", "--seconds --strict --json"),
    "queues": Usage(ADDRESS),
    "queues list": Usage(ADDRESS),
    "queues show": Usage(f"{ADDRESS} mails"),
    "queues find": Usage(f"{ADDRESS} mails --state failed", "--state --data --reason --since"),
    "queues check": Usage(ADDRESS),
    "queues memory": Usage(ADDRESS),
    "queues board": Usage(ADDRESS, changing="--write"),
    "queues export": Usage(f"{ADDRESS} -o jobs.jsonl"),
    "queues retry": Usage(
        f"{ADDRESS} mails --dry-run", "--reason --name --since --dry-run", changes_data=True
    ),
    "queues promote": Usage(f"{ADDRESS} mails --dry-run", "--name --dry-run", changes_data=True),
    "queues remove": Usage(
        f"{ADDRESS} mails --state failed --dry-run",
        "--state --reason --name --dry-run",
        changes_data=True,
    ),
    "queues clean": Usage(
        f"{ADDRESS} --keep 1d --dry-run", "--keep --keep-failed --dry-run", changes_data=True
    ),
    "queues pause": Usage(f"{ADDRESS} mails", changes_data=True),
    "queues resume": Usage(f"{ADDRESS} mails", changes_data=True),
    "queues repair": Usage(
        f"{ADDRESS} --dry-run", "--lost-jobs --stuck-parents --dry-run", changes_data=True
    ),
    "queues restore": Usage(f"{ADDRESS} jobs.jsonl --dry-run", "--dry-run", changes_data=True),
    "archive": Usage(f"run {ADDRESS} ./backup"),
    "archive run": Usage(f"{ADDRESS} ./backup", "--exports --key-file", "--keep"),
    "archive status": Usage(f"{ADDRESS} ./backup", "--key-file --json"),
    "archive list": Usage("./backup", "--key-file --json"),
    "archive log": Usage("./backup --accidents", "--accidents --queue --job"),
    "archive missing": Usage(f"{ADDRESS} ./backup", "--since --export"),
    "archive verify": Usage("./backup", "--key-file --json"),
    "archive prove": Usage(f"{ADDRESS} ./backup", "--key-file --json"),
    "archive snapshot": Usage("./backup", "--key-file --json"),
    "archive accept": Usage("./backup --queue mails", "--queue --to", changes_data=True),
    "archive prune": Usage("./backup --keep 30d --dry-run", "--keep --dry-run", changes_data=True),
    "restore": Usage(
        f"./backup --into {ADDRESS}",
        "--into --to --queue --all-queues --dry-run",
        "--replace",
        changes_data=True,
    ),
    "copy": Usage(f"{ADDRESS} ./copy"),
    "repair": Usage("./copy --dry-run", "--dry-run --undo", changes_data=True),
    "up": Usage("--detach", "--detach --ephemeral --port --data --archive", "--promote --drills"),
    "status": Usage(""),
    "down": Usage(""),
    "connect": Usage(ADDRESS),
    "cli": Usage(f"{ADDRESS} info memory"),
    "spec": Usage("show"),
    "spec show": Usage("--env prod"),
    "spec schema": Usage(""),
    "render": Usage("--as compose", "--output --stdout --helm --as --check"),
    "apply": Usage("--env prod --dry-run", "--context --env --dry-run", changes_data=True),
    "grow": Usage("--env prod --dry-run", "--context --env --dry-run", changes_data=True),
    "advise": Usage(f"{ADDRESS} --seconds 2", "--seconds --verbose"),
    "migrate": Usage(
        f"--from {ADDRESS} --to redis://localhost:6380 --dry-run",
        "--from --to --dry-run --confirm --abort",
        changes_data=True,
    ),
    "drill": Usage("run kill-9"),
    "drill list": Usage("", "--verbose"),
    "drill run": Usage("kill-9", "--all --rounds --seed", changes_data=True),
    "drill report": Usage("--html report.html"),
    "drill undo": Usage("", changes_data=True),
}
"""By the command's words after `sturdis`. A command without `usual` has one list of options."""
