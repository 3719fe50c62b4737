"""`sturdis queues pause` and `resume`."""

import click

from sturdis.cli.queues.changes import logged, queue_names
from sturdis.cli.queues.options import Place, place_options, queue_argument, release_option
from sturdis.cli.shared import completion
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import CHECK_FAILED, OK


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
    from sturdis.model.bullmq.queues import named
    from sturdis.queues import change_rules

    parsed = named(queue)
    with place.opened(output, target, "queues pause", queue) as (link, server, commands):
        log_entry: dict[str, object] = {"queue": parsed.base, "changed": False, "why": why}
        with logged(output, "pause", server, log_entry):
            log_entry["changed"] = change_rules.pause(link, parsed, why, release)
    if output.json:
        output.value({"target": server, **queue_names(parsed), **log_entry})
    else:
        # Suggest our own resume: BullMQ 5 loses jobs when it resumes a queue to which BullMQ 6 has
        # added some.
        name = parsed.base if queue.startswith("-") else queue
        resume = f"{commands.sturdis('queues resume', name)}\n  lets workers go on"
        output.text(
            f"paused {parsed}\n{resume}" if log_entry["changed"] else f"{parsed} was paused already"
        )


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
    from sturdis.model.bullmq.queues import named
    from sturdis.queues import change_rules

    if restored == (queue is not None):
        raise click.UsageError("Name either a QUEUE or --restored.")
    if queue is None:
        return _resume_restored(output, target, place)
    parsed = named(queue)
    with place.opened(output, target, "queues resume", queue) as (link, server, _commands):
        log_entry: dict[str, object] = {"queue": parsed.base, "changed": False}
        with logged(output, "resume", server, log_entry):
            log_entry["changed"] = change_rules.resume(link, parsed)
    text = f"resumed {parsed}" if log_entry["changed"] else f"{parsed} was not paused"
    output.answer({"target": server, **queue_names(parsed), **log_entry}, text)
    return OK


def _resume_restored(output: Output, target: str | None, place: Place) -> int:
    from sturdis.access.bullmq import discovery, pausing
    from sturdis.access.redis import keyspace
    from sturdis.access.redis.masters import Masters
    from sturdis.queues import change_rules

    resumed = []
    with (
        place.opened(output, target, "queues resume", "--restored") as (link, server, _commands),
        Masters(link) as masters,
    ):
        snapshots, coverage = discovery.find(masters)
        for queue in (
            snapshot.queue for snapshot in snapshots if pausing.is_paused_by_restore(snapshot)
        ):
            log_entry: dict[str, object] = {"queue": queue.base, "changed": False}
            master = masters.link_of(queue)
            with logged(output, "resume", server, log_entry), keyspace.selected(master, queue.db):
                log_entry["changed"] = change_rules.resume(master, queue)
            resumed.append(queue)
    for gap in coverage.gaps:
        output.warning(f"more queues may be paused: {gap}")
    names = [queue_names(queue) | {"db": queue.db or 0} for queue in resumed]
    values = {"target": server, "queues": names, "gaps": [*coverage.gaps]}
    lines = "\n".join(f"resumed {queue}" for queue in resumed)
    output.answer(values, lines or "found no queue that a restore has paused")
    return CHECK_FAILED if coverage.gaps else OK
