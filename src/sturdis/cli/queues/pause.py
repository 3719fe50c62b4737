"""`sturdis queues pause` and `resume`."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.changes import logged
from sturdis.cli.queues.options import Place, place_options, queue_argument, release_option
from sturdis.cli.shared import completion
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import CHECK_FAILED, OK

if TYPE_CHECKING:
    from sturdis.bullmq.queues import Queue


@click.command("pause", cls=TargetCommand)
@click.option("--why", default="", metavar="TEXT", help="Reason for the pause.")
@release_option
@place_options
@json_option
@queue_argument
@click.pass_obj
def pause(
    output: Output,
    why: str,
    release: int | None,
    target: str | None,
    queue: str,
    place: Place,
) -> None:
    """Stop workers from fetching jobs; adds still work."""
    from sturdis.bullmq.queues import named
    from sturdis.queues import change_rules

    one = named(queue)
    with place.opened(output, target, "queues pause", queue) as (link, server, commands):
        done: dict[str, object] = {"queue": one.base, "changed": False, "why": why}
        with logged(output, "pause", server, done):
            done["changed"] = change_rules.pause(link, one, why, release)
    if output.json:
        output.value({"target": server, **_names(one), **done})
    else:
        # BullMQ 5 loses jobs when it resumes a queue to which BullMQ 6 has added some
        name = one.base if queue.startswith("-") else queue
        resume = f"{commands.sturdis('queues resume', name)}\n  lets workers go on"
        output.text(f"paused {one}\n{resume}" if done["changed"] else f"{one} was paused already")


@click.command("resume", cls=TargetCommand)
@click.option("--restored", is_flag=True, help="Resume all queues that a restore has paused.")
@place_options
@json_option
@click.argument("queue", metavar="[QUEUE]", required=False, shell_complete=completion.queue_names)
@click.pass_obj
def resume(
    output: Output, target: str | None, queue: str | None, place: Place, *, restored: bool = False
) -> int:
    """Let workers fetch the jobs of a paused queue again."""
    from sturdis.bullmq.queues import named
    from sturdis.queues import change_rules

    if restored == (queue is not None):
        raise click.UsageError("Name either a QUEUE or --restored.")
    if queue is None:
        return _resume_restored(output, target, place)
    one = named(queue)
    with place.opened(output, target, "queues resume", queue) as (link, server, _commands):
        done: dict[str, object] = {"queue": one.base, "changed": False}
        with logged(output, "resume", server, done):
            done["changed"] = change_rules.resume(link, one)
    if output.json:
        output.value({"target": server, **_names(one), **done})
    else:
        output.text(f"resumed {one}" if done["changed"] else f"{one} was not paused")
    return OK


def _resume_restored(output: Output, target: str | None, place: Place) -> int:
    from sturdis.jobs import discovery, pausing
    from sturdis.queues import change_rules
    from sturdis.redis import queues
    from sturdis.redis.masters import Masters

    resumed = []
    with (
        place.opened(output, target, "queues resume", "--restored") as (link, server, _commands),
        Masters(link) as masters,
    ):
        found, coverage = discovery.find(masters)
        for queue in (one.queue for one in found if pausing.is_paused_by_restore(one)):
            done: dict[str, object] = {"queue": queue.base, "changed": False}
            master = masters.link_of(queue)
            with logged(output, "resume", server, done), queues.selected(master, queue.db):
                done["changed"] = change_rules.resume(master, queue)
            resumed.append(queue)
    for gap in coverage.gaps:
        output.warning(f"more queues may be paused: {gap}")
    if output.json:
        names = [_names(queue) | {"db": queue.db or 0} for queue in resumed]
        output.value({"target": server, "queues": names, "gaps": [*coverage.gaps]})
    else:
        lines = "\n".join(f"resumed {queue}" for queue in resumed)
        output.text(lines or "found no queue that a restore has paused")
    return CHECK_FAILED if coverage.gaps else OK


def _names(queue: "Queue") -> dict[str, object]:
    return {"prefix": queue.prefix, "name": queue.name, "queue": queue.base}
