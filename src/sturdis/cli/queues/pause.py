"""`sturdis queues pause` and `resume`."""

import click

from sturdis.cli.queues.changes import log_change, queue_name_fields
from sturdis.cli.queues.options import (
    ServerOptions,
    add_server_options,
    bullmq_version_option,
    queue_argument,
)
from sturdis.cli.shared import screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import CHECK_FAILED, OK


@click.command("pause", cls=TargetCommand)
@click.option(
    "--reason",
    "why",
    default="",
    metavar="TEXT",
    help="Record a reason for the pause, shown in the queue list.",
)
@bullmq_version_option
@add_server_options
@json_option
@queue_argument
@click.pass_obj
def pause(
    output: Output,
    why: str,
    release: int | None,
    target: str | None,
    queue: str,
    server_options: ServerOptions,
) -> None:
    """Pause a queue.

    Workers finish their active jobs, but fetch no new ones until you run `queues resume`.
    Producers can still add jobs.
    """
    from sturdis.access.bullmq import pausing
    from sturdis.access.bullmq.queues import snapshot_queues
    from sturdis.model.bullmq import n8n
    from sturdis.model.bullmq.queues import parse_queue_name
    from sturdis.queues import change_rules

    parsed_queue = parse_queue_name(queue)
    with server_options.open_connection(output, target, "queues pause", queue) as (
        conn,
        server,
        commands,
    ):
        log_entry: dict[str, object] = {"queue": parsed_queue.base, "changed": False, "why": why}
        with log_change(output, "pause", server, log_entry):
            log_entry["changed"] = change_rules.pause(conn, parsed_queue, why, release)
        n8n_names = [parsed_queue] if n8n.is_queue_name(parsed_queue.name) else []
        if any(pausing.may_be_n8n(conn, snapshot) for snapshot in snapshot_queues(conn, n8n_names)):
            output.warning(f"if this is n8n's queue, resume it soon: {n8n.PAUSE_HAZARD}")
    if output.json:
        output.print_json({"target": server, **queue_name_fields(parsed_queue), **log_entry})
    elif log_entry["changed"]:
        # Suggest our own resume command, because BullMQ 5 loses jobs when it resumes a queue that
        # contains jobs added by BullMQ 6.
        name = parsed_queue.base if queue.startswith("-") else queue
        resume = screen.format_suggestion(
            "To resume it, run:", commands.sturdis("queues resume", name)
        )
        output.text(
            screen.join_sections(screen.format_headline(f"Paused {parsed_queue}", "green"), resume)
        )
    else:
        output.text(screen.format_headline(f"{parsed_queue} is already paused"))


@click.command("resume", cls=TargetCommand)
@click.option("--restored", is_flag=True, help="Resume all queues that were paused by a restore.")
@click.option("--force", is_flag=True, help="Resume a queue even if its jobs were migrated.")
@add_server_options
@json_option
@click.argument("queue", metavar="[QUEUE]", required=False)
@click.pass_obj
def resume(
    output: Output,
    target: str | None,
    queue: str | None,
    server_options: ServerOptions,
    *,
    restored: bool = False,
    force: bool = False,
) -> int:
    """Resume a paused queue.

    Workers start fetching the queue's jobs again. Pass either a queue or --restored.
    """
    from sturdis.model.bullmq.queues import parse_queue_name
    from sturdis.queues import change_rules

    if restored == (queue is not None):
        raise click.UsageError("Pass either a QUEUE or --restored.")
    if queue is None:
        return _resume_restored_queues(output, target, server_options)
    parsed_queue = parse_queue_name(queue)
    with server_options.open_connection(output, target, "queues resume", queue) as (
        conn,
        server,
        _commands,
    ):
        log_entry: dict[str, object] = {"queue": parsed_queue.base, "changed": False}
        with log_change(output, "resume", server, log_entry):
            log_entry["changed"] = change_rules.resume(conn, parsed_queue, force=force)
    text = (
        _format_resumed_message(parsed_queue)
        if log_entry["changed"]
        else screen.format_headline(f"{parsed_queue} is not paused")
    )
    output.print_result({"target": server, **queue_name_fields(parsed_queue), **log_entry}, text)
    return OK


def _format_resumed_message(queue: object) -> str:
    return screen.format_headline(f"Resumed {queue}", "green")


def _resume_restored_queues(
    output: Output, target: str | None, server_options: ServerOptions
) -> int:
    from sturdis.access.bullmq import discovery, pausing
    from sturdis.access.redis import keyspace
    from sturdis.access.redis.masters import Masters
    from sturdis.queues import change_rules

    resumed = []
    with (
        server_options.open_connection(output, target, "queues resume", "--restored") as (
            conn,
            server,
            _commands,
        ),
        Masters(conn) as masters,
    ):
        snapshots, coverage = discovery.find_queues(masters)
        for queue in (
            snapshot.queue for snapshot in snapshots if pausing.is_paused_by_restore(snapshot)
        ):
            log_entry: dict[str, object] = {"queue": queue.base, "changed": False}
            master = masters.get_connection(queue)
            with (
                log_change(output, "resume", server, log_entry),
                keyspace.using_database(master, queue.db),
            ):
                log_entry["changed"] = change_rules.resume(master, queue)
            resumed.append(queue)
    for gap in coverage.gaps:
        output.warning(f"more queues may be paused: {gap}")
    names = [queue_name_fields(queue) | {"db": queue.db or 0} for queue in resumed]
    values = {"target": server, "queues": names, "gaps": [*coverage.gaps]}
    empty_message = screen.format_headline("Found no queues that were paused by a restore")
    output.print_result(
        values, screen.join_lines(*map(_format_resumed_message, resumed)) or empty_message
    )
    return CHECK_FAILED if coverage.gaps else OK
