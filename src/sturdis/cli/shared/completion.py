"""Shell completion for drills, environments, kubectl contexts and queue names.

Errors yield no candidates, since a message would be printed into the user's command line.
"""

from collections.abc import Callable, Iterable
from pathlib import Path

import click

from sturdis.errors import SturdisError

Completer = Callable[[click.Context, click.Parameter, str], list[str]]

LOOK_SECONDS = 1.0
"""Time limit of the search for queue names."""

SAMPLE = 100
"""Number of keys sampled before the scan."""


def _completer(names: Callable[[click.Context], Iterable[str]]) -> Completer:
    """Return a click completer that filters the result of `names` by the typed prefix."""

    def complete(ctx: click.Context, _parameter: click.Parameter, typed: str) -> list[str]:
        try:
            return [name for name in sorted(names(ctx)) if name.startswith(typed)]
        except (OSError, SturdisError):
            return []

    return complete


def _drills(_ctx: click.Context) -> Iterable[str]:
    from sturdis.drill import scenario_files

    return (path.stem for path in scenario_files.FOLDER.glob("*.yaml"))


def _environments(ctx: click.Context) -> Iterable[str]:
    from sturdis.model.spec import load

    named = ctx.params.get("spec_file")
    if str(named) == load.STDIN:
        return ()
    return load.load_spec_file(Path(named) if named else None).environments


def _contexts(_ctx: click.Context) -> Iterable[str]:
    from sturdis.access.kubernetes import kubeconfig

    return kubeconfig.contexts()


def _queues(ctx: click.Context) -> Iterable[str]:
    from sturdis.access.bullmq import search
    from sturdis.access.reach.server import at_address
    from sturdis.access.redis import client
    from sturdis.model.target import TargetRequest

    request = TargetRequest(ctx.params.get("target"))
    server = at_address(request, reads_only=True)
    try:
        with server.link(life_seconds=2 * LOOK_SECONDS) as link:
            result = search.search_queues(link, sample=SAMPLE, seconds=LOOK_SECONDS)
    except client.RefusedError:
        return ()
    return (snapshot.queue.short for snapshot in result.queues if snapshot.queue.db is None)


drills, environments = _completer(_drills), _completer(_environments)
contexts, queue_names = _completer(_contexts), _completer(_queues)
