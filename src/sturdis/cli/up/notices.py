"""What `sturdis up` prints about its server: a banner and lines of text, or JSON."""

import sys
from collections.abc import Callable, Iterator, Mapping

import click
from msgspec import structs

from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import is_terminal, paint
from sturdis.data.archive.notices import Notice as ArchiveNotice
from sturdis.deploy.up import supervisor
from sturdis.deploy.up.supervisor import Notice
from sturdis.model.aof.guard import GuardResult
from sturdis.model.target import UpServer
from sturdis.text import units
from sturdis.text.invocation import sturdis

Notify = Callable[[Notice], None]
NotifyBoth = Callable[[Notice | ArchiveNotice], None]
"""Takes the notices of the server, and of its archiver."""

SIGKILL = 9

BAR_STEPS = 100
"""Steps of the progress bar: per cent."""

PRINTED_STEP = 25
"""Without a terminal, loading progress is printed in steps of this many per cent."""


def printing(output: Output, *, beside_command: bool) -> NotifyBoth:
    """Return a callback that prints the notices of the server and of its archiver."""
    from sturdis.cli.archive import notices as archive_notices

    of_server = (json_notices if output.json else text_notices)(
        output, beside_command=beside_command
    )
    of_archive = archive_notices.printing(output, err=beside_command)

    def notify(notice: Notice | ArchiveNotice) -> None:
        if isinstance(notice, ArchiveNotice):
            of_archive(notice)
        else:
            of_server(notice)

    return notify


def json_notices(output: Output, *, beside_command: bool) -> Notify:
    """Return a callback that prints notices as JSON; to stderr if `up` also runs a command."""

    def notify(notice: Notice) -> None:
        output.value(_values(notice), err=beside_command)

    return notify


def text_notices(output: Output, *, beside_command: bool) -> Notify:
    """Print the banner when the server is ready, and everything else as a line to stderr."""
    progress = _Progress()

    def notify(notice: Notice) -> None:
        match notice:
            case supervisor.Loading(loaded=loaded, total=total):
                progress.show(loaded, total)
                return
            case supervisor.Ready(serving=serving) if not beside_command:
                ending = f"{sturdis()} verify     (in another terminal); Ctrl-C here stops it"
                text, to_stderr = banner(serving, ending), False
            case supervisor.Ready(serving=serving):
                text, to_stderr = f"sturdis: {serving.url}  {serving.server}", True
                # With sentinels, the note is about the password.
                if serving.note and serving.sentinels is None:
                    text += f"\nsturdis: {serving.note}"
            case _:
                text, to_stderr = "\n".join(f"sturdis: {line}" for line in _lines(notice)), True
        progress.done()
        output.text(text, err=to_stderr)

    return notify


class _Progress:
    """Shows the server's loading progress: a bar on a terminal, else occasional lines."""

    def __init__(self) -> None:
        self._bar: click._termui_impl.ProgressBar[int] | None = None
        self._printed = 0

    def show(self, loaded: int, total: int) -> None:
        share = min(BAR_STEPS * loaded // max(total, 1), BAR_STEPS)
        if not is_terminal(sys.stderr):
            if share >= self._printed + PRINTED_STEP:
                self._printed = share
                size = units.human_bytes(total)
                click.echo(f"sturdis: loading: {share}% of {size}", err=True)
            return
        if self._bar is None:
            label = f"loading {units.human_bytes(total)}"
            self._bar = click.progressbar(length=BAR_STEPS, label=label, file=sys.stderr)
            self._bar.__enter__()
        self._bar.update(share - self._bar.pos)

    def done(self) -> None:
        self._printed = 0
        if self._bar is not None:
            self._bar.update(BAR_STEPS - self._bar.pos)
            self._bar.__exit__(None, None, None)
            self._bar = None


def _lines(notice: Notice) -> Iterator[str]:
    match notice:
        case supervisor.OfMember(member=member, notice=of_member):
            yield from (f"{member}: {line}" for line in _lines(of_member))
        case supervisor.Promoted(url=url, seconds=seconds):
            after = f", {seconds:.1f}s after the last one ended" if seconds else ""
            yield f"{url} is {paint('the master', 'green', sys.stderr)} now{after}"
        case supervisor.Elected(master=master, why=why, holdings=holdings):
            yield f"{master} starts as master: {why}"
            yield from (f"  {line}" for line in holdings)
        case supervisor.Kept(path=path, holds=holds, removed=removed):
            yield f"the master may lack some of its data ({holds}); a copy is kept in {path}"
            yield from (f"removed the older copy {name} to make room" for name in removed)
        case supervisor.Failed(what=what, why=why):
            yield f"{paint('cannot run', 'red', sys.stderr)}, the others go on: {what}"
            yield from why.splitlines()
        case supervisor.TooBusy(seconds=seconds):
            yield f"killed, since it has not answered for over {seconds}s"
            yield "if a script or command takes that long, raise failover.longestScriptSeconds"
        case GuardResult():
            yield from _repaired(notice)
        case _:
            yield _sentence(notice)


def _sentence(notice: Notice) -> str:
    match notice:
        case supervisor.Ended(status=status, wait=wait, last_words=last_words):
            how = f"by signal {-status}" if status < 0 else f"with status {status}"
            soon = f"in {wait:.0f}s" if wait else "now"
            # A killed server logs nothing: its last lines are about something else.
            lines = [] if status == -SIGKILL else last_words.splitlines()
            log = "".join(f"\n         {line}" for line in lines)
            return f"{paint('the server ended', 'red', sys.stderr)} {how}; restarting {soon}{log}"
        case supervisor.ServesAgain(seconds=seconds):
            return f"the server serves {paint('again', 'green', sys.stderr)}, after {seconds:.2f}s"
        case supervisor.Silent(seconds=seconds):
            return f"the server has not answered for {seconds:.0f}s, restarting it"
        case supervisor.Overdue(seconds=seconds):
            return f"the server was not ready within {seconds:.0f}s, restarting it"
        case supervisor.Answers(reply="+PONG"):
            return "the server answers PONG again"
        case supervisor.Answers(reply=reply):
            return f"the server answers PING with {reply.removeprefix('-')}"
        case _:
            raise TypeError(f"no sentence for {notice}")


def _repaired(result: GuardResult) -> Iterator[str]:
    if cut := result.cut:
        yield f"cut {cut.size} bytes off {cut.file} at byte {cut.offset}: {cut.tail.value}"
        yield f"they are kept in {result.kept}"
    for name in result.removed:
        yield f"removed {name}, a leftover that no server uses"


EVENTS: Mapping[type[Notice], str] = {
    supervisor.Promoted: "promoted",
    supervisor.Elected: "elected",
    supervisor.Kept: "kept",
    supervisor.Failed: "failed",
    supervisor.TooBusy: "busy",
    supervisor.Loading: "loading",
    supervisor.Answers: "reply",
    supervisor.Silent: "silent",
    supervisor.Overdue: "overdue",
    supervisor.Ended: "ended",
    supervisor.ServesAgain: "serving",
}
"""The `event` of each notice in JSON; the notice's fields are the other keys."""


def _values(notice: Notice) -> Mapping[str, object]:
    if isinstance(notice, supervisor.Ready):
        return ready_values(notice.serving)
    if isinstance(notice, supervisor.OfMember):
        return {"member": notice.member, **_values(notice.notice)}
    if isinstance(notice, GuardResult):
        cut = notice.cut and structs.asdict(notice.cut) | {"tail": notice.cut.tail.name.lower()}
        return {"event": "mended", "cut": cut, "kept": notice.kept, "removed": notice.removed}
    return {"event": EVENTS[type(notice)]} | structs.asdict(notice)


def ready_values(serving: UpServer) -> dict[str, object]:
    """Return the JSON event `ready`."""
    return {
        "event": "ready",
        "url": serving.url,
        "target": serving.url,
        "host": serving.host,
        "port": serving.port,
        "metrics": serving.metrics_url,
        "data": serving.data,
        "ephemeral": serving.ephemeral,
        "server": serving.server,
        "server_path": serving.server_path,
        "chosen": serving.chosen,
        "tested": serving.tested,
        "drills": serving.drills,
        "note": serving.note,
        "sentinels": serving.sentinels
        and {
            "master_name": serving.sentinels.master_name,
            "addresses": [f"{node.host}:{node.port}" for node in serving.sentinels.addresses],
        },
    }


def banner(serving: UpServer, following: str) -> str:
    """Return the banner for a ready server; `following` is the suggested next command."""
    untested = "" if serving.tested else ", a release that Sturdis is not tested with"
    lasting = ", removed at the end" if serving.ephemeral else ""
    locked = ", with a password" if serving.password_required else ""
    facts = [
        ("server", f"{serving.server} ({serving.chosen}{untested})"),
        ("", serving.server_path),
        ("data", f"{serving.data}{lasting}"),
        ("redis", f"{serving.url}  {paint('PONG', 'green')}{locked}"),
        ("metrics", f"{serving.metrics_url}  {paint('redis_up 1', 'green')}"),
    ]
    if serving.sentinels:
        name = serving.sentinels.master_name
        facts.append(("sentinel", f"{serving.sentinels}  master {name}"))
    if serving.drills:
        facts.append(("drills", f"allowed: {sturdis()} drill run kill-9 --target up"))
    if serving.note:
        facts.append(("note", serving.note))
    facts += [
        ("workers", f"{sturdis()} connect    prints their connection, for Node or Python"),
        ("next", following),
    ]
    return "\n".join(f"{label:<9}{text}" for label, text in facts)
