"""`sturdis queues pause` and `resume`."""

import click

from sturdis.cli.queues.changes import logged, queue_names
from sturdis.cli.queues.options import Place, place_options, queue_argument, release_option
from sturdis.cli.shared import screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import CHECK_FAILED, OK


@click.command("pause", cls=TargetCommand)
@click.option(
    "--why",
    default="",
    metavar="TEXT",
    help="Record a reason for the pause, shown in the queue list.",
)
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
    """Pause a queue.

    Workers finish their active jobs, but fetch no new ones until you run `queues resume`.
    Producers can still add jobs.
    """
    from sturdis.model.bullmq.queues import named
    from sturdis.queues import change_rules

    parsed_queue = named(queue)
    with place.open_connection(output, target, "queues pause", queue) as (link, server, commands):
        log_entry: dict[str, object] = {"queue": parsed_queue.base, "changed": False, "why": why}
        with logged(output, "pause", server, log_entry):
            log_entry["changed"] = change_rules.pause(link, parsed_queue, why, release)
    if output.json:
        output.print_json({"target": server, **queue_names(parsed_queue), **log_entry})
    elif log_entry["changed"]:
        # Suggest our own resume: BullMQ 5 loses jobs when it resumes a queue to which BullMQ 6 has
        # added some.
        name = parsed_queue.base if queue.startswith("-") else queue
        resume = screen.suggestion("To resume it, run:", commands.sturdis("queues resume", name))
        output.text(screen.sections(screen.headline(f"Paused {parsed_queue}", "green"), resume))
    else:
        output.text(screen.headline(f"{parsed_queue} is already paused"))


@click.command("resume", cls=TargetCommand)
@click.option("--restored", is_flag=True, help="Resume all queues that were paused by a restore.")
@place_options
@json_option
@click.argument("queue", metavar="[QUEUE]", required=False)
@click.pass_obj
def resume(
    output: Output, target: str | None, queue: str | None, place: Place, *, restored: bool = False
) -> int:
    """Resume a paused queue.

    Workers start fetching the queue's jobs again. Pass either a queue or --restored.
    """
    from sturdis.model.bullmq.queues import named
    from sturdis.queues import change_rules

    if restored == (queue is not None):
        raise click.UsageError("Pass either a QUEUE or --restored.")
    if queue is None:
        return _resume_restored(output, target, place)
    parsed_queue = named(queue)
    with place.open_connection(output, target, "queues resume", queue) as (link, server, _commands):
        log_entry: dict[str, object] = {"queue": parsed_queue.base, "changed": False}
        with logged(output, "resume", server, log_entry):
            log_entry["changed"] = change_rules.resume(link, parsed_queue)
    text = (
        _resumed(parsed_queue)
        if log_entry["changed"]
        else screen.headline(f"{parsed_queue} is not paused")
    )
    output.print_result({"target": server, **queue_names(parsed_queue), **log_entry}, text)
    return OK


def _resumed(queue: object) -> str:
    return screen.headline(f"Resumed {queue}", "green")


def _resume_restored(output: Output, target: str | None, place: Place) -> int:
    from sturdis.access.bullmq import discovery, pausing
    from sturdis.access.redis import keyspace
    from sturdis.access.redis.masters import Masters
    from sturdis.queues import change_rules

    resumed = []
    with (
        place.open_connection(output, target, "queues resume", "--restored") as (
            link,
            server,
            _commands,
        ),
        Masters(link) as masters,
    ):
        snapshots, coverage = discovery.find(masters)
        for queue in (
            snapshot.queue for snapshot in snapshots if pausing.is_paused_by_restore(snapshot)
        ):
            log_entry: dict[str, object] = {"queue": queue.base, "changed": False}
            master = masters.get_connection(queue)
            with logged(output, "resume", server, log_entry), keyspace.selected(master, queue.db):
                log_entry["changed"] = change_rules.resume(master, queue)
            resumed.append(queue)
    for gap in coverage.gaps:
        output.warning(f"more queues may be paused: {gap}")
    names = [queue_names(queue) | {"db": queue.db or 0} for queue in resumed]
    values = {"target": server, "queues": names, "gaps": [*coverage.gaps]}
    empty_message = screen.headline("Found no queues that were paused by a restore")
    output.print_result(values, screen.lines(*map(_resumed, resumed)) or empty_message)
    return CHECK_FAILED if coverage.gaps else OK
