"""`sturdis watch`: tell the team when something breaks."""

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.ignore import ignore_option, with_spec
from sturdis.cli.options import (
    AGE,
    ClusterOptions,
    ReachOptions,
    cluster_options,
    json_option,
    key_option,
    listen_address,
    named_spec,
    reach_options,
    spec_option,
    typed_spec,
)
from sturdis.cli.output import Output
from sturdis.cli.targets import TargetCommand
from sturdis.errors import CHECK_FAILED, OK, UsageError
from sturdis.invocation import sturdis

if TYPE_CHECKING:
    from sturdis.watch.run import Settings, View, Watcher

NOTIFY_VARIABLE, HEARTBEAT_VARIABLE = "STURDIS_NOTIFY", "STURDIS_HEARTBEAT"

SHORTEST_SECONDS, LONGEST_SECONDS = 1, 86_400


@click.command(cls=TargetCommand)
@click.option(
    "--notify",
    multiple=True,
    metavar="URL",
    help=f"Send messages here; or @FILE (default: ${NOTIFY_VARIABLE}).",
)
@click.option(
    "--heartbeat",
    metavar="URL",
    help=f"Call each round; or @FILE (default: ${HEARTBEAT_VARIABLE}).",
)
@click.option("--test", is_flag=True, help="Send one message, and end.")
@click.option(
    "--listen",
    callback=listen_address,
    metavar="[HOST:]PORT",
    help="Serve a page and /metrics there.",
)
@click.option("--every", type=AGE, help="Time between rounds (default: 1m).")
@click.option("--repeat", type=AGE, default="4h", help="Repeat critical findings (default: 4h).")
@click.option("--archive", metavar="STORE", help="Also watch this backup, and name the undo.")
@key_option
@ignore_option
@click.option("--error-texts", is_flag=True, help="Quote the errors of jobs in messages.")
@click.option(
    "--state",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Keep the state and the history here.",
)
@spec_option("that of the running up")
@cluster_options
@reach_options
@json_option
@click.pass_obj
def command(
    output: Output,
    *,
    notify: Sequence[str],
    heartbeat: str | None,
    test: bool,
    listen: tuple[str, int] | None,
    every: float | None,
    repeat: float,
    archive: str | None,
    ignore: Sequence[str],
    error_texts: bool,
    state: Path | None,
    spec_file: Path | None,
    environment: str | None,
    where: ClusterOptions,
    target: str | None,
    reach: ReachOptions,
) -> int:
    """Run doctor in a loop, and send a message when something breaks.

    A finding is told once it has held for two rounds, and again when it is over. Restarts,
    failovers, flushes and lost jobs are told at once. It only reads, and runs until it is stopped.
    """
    from sturdis.watch.run import Settings, Watcher

    if every is not None and not SHORTEST_SECONDS <= every <= LONGEST_SECONDS:
        raise click.BadParameter("it must be between 1s and 1d.", param_hint="'--every'")
    urls, beat = destinations(notify, heartbeat)
    spec = named_spec(spec_file, environment)
    accepted = with_spec(output, ignore, spec)
    settings = Settings(every, urls, beat, state, archive, accepted, repeat, error_texts)
    if test:
        return _test(output, settings)
    request = reach.anywhere(
        output, target, where, "watch", typed=typed_spec(spec_file, environment)
    )
    with (
        Watcher(request, spec, settings, output.warning) as watcher,
        _page(output, watcher, listen),
    ):
        if not urls:
            output.warning("messages are only printed here; --notify URL sends them")
        watcher.run(threading.Event(), _Printer(output, watcher).show)
    return OK


@contextmanager
def _page(output: Output, watcher: "Watcher", listen: tuple[str, int] | None) -> Iterator[None]:
    if listen is None:
        yield
        return
    from sturdis.watch.page.server import PASSWORD_VARIABLE, Page

    with Page(watcher, *listen, os.environ.get(PASSWORD_VARIABLE)) as page:
        output.aside(f"the page is at {page.url}, and the metrics are at {page.url}metrics")
        yield


def destinations(notify: Sequence[str], heartbeat: str | None) -> tuple[list[str], str | None]:
    """Return the URLs for messages and that of the heartbeat, as typed or from their variables."""
    beats = _urls([heartbeat] if heartbeat is not None else [], HEARTBEAT_VARIABLE)
    if beats[1:]:
        raise click.BadParameter("there is more than one URL.", param_hint="'--heartbeat'")
    return _urls(notify, NOTIFY_VARIABLE), next(iter(beats), None)


def _urls(typed: Sequence[str], variable: str) -> list[str]:
    """Return the URLs that were typed, else those of a variable; `@FILE` has one in each line.

    Raises:
        UsageError: `usage`: a file cannot be read, or a value or file is empty.
    """
    urls = []
    for word in typed or os.environ.get(variable, "").split():
        try:
            text = Path(word[1:]).read_text("utf-8-sig") if word.startswith("@") else word
        except (OSError, ValueError) as error:
            raise _no_url(getattr(error, "strerror", None) or "it is not text") from error
        lines = [line for line in map(str.strip, text.splitlines()) if line and line[0] != "#"]
        if not lines:
            raise _no_url("it is empty; perhaps it came from a variable that is not set")
        urls += lines
    return urls


def _no_url(why: str) -> UsageError:
    return UsageError(
        "usage",
        "a value or file of --notify or --heartbeat has no URL",
        why=why,
        do="give a URL, or @FILE with one URL in each line",
    )


def _test(output: Output, settings: "Settings") -> int:
    from sturdis.watch.run import send_test

    if not settings.notify:
        raise UsageError(
            "usage",
            "--test has nowhere to send its message",
            why=f"neither --notify nor {NOTIFY_VARIABLE} is set",
            do=f"{sturdis()} watch --test --notify URL",
        )
    failures = send_test(settings, "none, in a test")
    if output.json:
        sent = [{"name": name, "error": why or None} for name, why in failures.items()]
        output.value({"destinations": sent})
    else:
        for name, why in failures.items():
            output.text(f"{name}: {f'failed: {why}' if why else 'delivered'}")
    return CHECK_FAILED if any(failures.values()) else OK


class _Printer:
    """Prints the messages, what cannot be seen, and once the cost."""

    def __init__(self, output: Output, watcher: "Watcher") -> None:
        self._output, self._has_shown_cost = output, False
        view = watcher.view
        output.aside(
            f"watching {view.target} every {view.every:g} s; state in {watcher.folder.path}"
        )

    def show(self, view: "View") -> None:
        from sturdis.watch.notices import Message

        output = self._output
        if not self._has_shown_cost and (view.memory or view.queues):
            self._has_shown_cost = True
            a_day = float(f"{view.commands * 86_400 / view.every:.2g}")
            output.aside(
                f"{len(view.queues):,} queues; a round sends about {view.commands:,} commands, "
                f"which is about {a_day:,.0f} commands a day"
            )
            for reason in view.unseen:
                output.aside(f"unseen: {reason}")
        if view.told:
            message = Message(view.target, view.told)
            output.value(message.values()) if output.json else output.text(f"{message.body}\n")
