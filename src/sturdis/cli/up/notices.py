"""Print the startup banner and server events for `sturdis up`, as text or JSON."""

import re
import sys
from collections.abc import Callable, Iterator, Mapping

from msgspec import structs

from sturdis.cli.shared import live, progress, screen
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import colorize
from sturdis.data.archive.notices import Notice as ArchiveNotice
from sturdis.deploy.up import supervisor
from sturdis.deploy.up.supervisor import Notice
from sturdis.errors import SturdisError
from sturdis.model.aof.guard import GuardResult
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.target import LocalServerInfo
from sturdis.text import units

ServerNoticeHandler = Callable[[Notice], None]
CombinedNoticeHandler = Callable[[Notice | ArchiveNotice], None]
"""A callback for notices from both the server and the backup process."""

SIGKILL = 9

BAR_STEPS = 100
"""Number of steps in the loading progress bar (one per percent)."""

LOG_STEP_PERCENT = 25
"""Percentage interval between loading progress lines when there is no terminal."""


def make_notice_printer(output: Output, *, beside_command: bool) -> CombinedNoticeHandler:
    """Return a callback that prints notices from the server and the backup process."""
    from sturdis.cli.archive import notices as archive_notices

    print_server_notice = (make_json_printer if output.json else make_text_printer)(
        output, beside_command=beside_command
    )
    print_backup_notice = archive_notices.make_notice_printer(output, err=beside_command)

    def notify(notice: Notice | ArchiveNotice) -> None:
        if isinstance(notice, ArchiveNotice):
            print_backup_notice(notice)
        else:
            print_server_notice(notice)

    return notify


def warn_about_watch_failure(output: Output, error: SturdisError) -> None:
    """Warn that the server runs without the `watch` that was requested."""
    advice = error.do.replace("--listen", "--watch-port")  # `up` has another name for the option
    output.warning(f"monitoring was not started: {error.what}", why=error.why, do=advice)


def make_json_printer(output: Output, *, beside_command: bool) -> ServerNoticeHandler:
    """Return a callback that prints notices as JSON, to stderr if a child command is run."""

    def notify(notice: Notice) -> None:
        output.print_json(_notice_to_dict(notice), err=beside_command)

    return notify


def make_text_printer(output: Output, *, beside_command: bool) -> ServerNoticeHandler:
    """Return a callback that prints the startup banner and logs other notices to stderr."""
    loading = _LoadingProgress(output)

    def notify(notice: Notice) -> None:
        match notice:
            case supervisor.LoadingNotice(loaded=loaded, total=total):
                loading.show(loaded, total)
                return
            case supervisor.ServerReady(serving=serving) if not beside_command:
                verify = screen.format_suggestion(
                    "Check that the server is safe for BullMQ, in another terminal:",
                    DEFAULT_COMMANDS.sturdis("verify"),
                )
                footer = screen.join_sections(verify, "Press Ctrl-C to stop the server.")
                text = format_banner(serving, footer)
                to_stderr = False
            case supervisor.ServerReady(serving=serving):
                headline = f"sturdis: Redis is running at {serving.url} ({serving.server})"
                # With sentinels, the note is about the password.
                notes = _format_notes(serving, "sturdis:") if serving.sentinels is None else ""
                text = screen.join_lines(headline, notes)
                to_stderr = True
            case _:
                text = "\n".join(f"sturdis: {line}" for line in _format_notice_lines(notice))
                to_stderr = True
        loading.finish()
        output.text(text, err=to_stderr)

    return notify


class _LoadingProgress:
    """Shows loading progress as a bar on a terminal, or as periodic log lines otherwise."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._last_printed_percent = 0

    def show(self, loaded: int, total: int) -> None:
        percent = min(BAR_STEPS * loaded // max(total, 1), BAR_STEPS)
        if live.is_available():
            progress.show("Loading data", min(loaded, total), total, "bytes")
        elif percent >= self._last_printed_percent + LOG_STEP_PERCENT:
            self._last_printed_percent = percent
            self._output.info(f"sturdis: loading data: {percent}% of {units.human_bytes(total)}")

    def finish(self) -> None:
        self._last_printed_percent = 0
        live.clear()


def _format_notice_lines(notice: Notice) -> Iterator[str]:
    match notice:
        case supervisor.MemberNotice(member=member, notice=member_notice):
            yield from (f"{member}: {line}" for line in _format_notice_lines(member_notice))
        case supervisor.MasterPromoted(url=url, seconds=seconds):
            after = f", {seconds:.1f}s after the previous master exited" if seconds else ""
            yield f"{url} is now {colorize('the master', 'green', sys.stderr)}{after}"
        case supervisor.MasterElected(master=master, why=why, holdings=holdings):
            yield f"starting {master} as master: {why}"
            yield from (f"  {line}" for line in holdings)
        case supervisor.DataBackedUp(path=path, holds=holds, removed=removed):
            yield f"this server may have data that the master does not have ({holds})"
            yield f"saved a copy of its data in {path}"
            yield from (f"deleted the older copy {name} to free up space" for name in removed)
        case supervisor.MemberFailed(what=what, why=why):
            yield f"{colorize('cannot start', 'red', sys.stderr)}, continuing without it: {what}"
            yield from why.splitlines()
            if notice.code in {"port.taken", "port.lost"}:
                yield "if another Redis server took the port, clients may be adding jobs to it"
                yield "restart your clients, and check that server for jobs before you stop it"
        case supervisor.ScriptTimedOut(seconds=seconds):
            yield f"killed the server because it did not respond for over {seconds}s"
            yield "if a script or command takes that long, increase failover.longestScriptSeconds"
        case GuardResult():
            yield from _describe_aof_repair(notice)
        case _:
            yield _format_notice(notice)


def _format_notice(notice: Notice) -> str:
    match notice:
        case supervisor.ExitedUnexpectedly(status=status, wait=wait, last_words=log_tail):
            exited = colorize(
                f"the server {supervisor.describe_exit_status(status)}", "red", sys.stderr
            )
            delay_text = f"in {wait:.0f}s" if wait else "now"
            # A killed server logs nothing, so its last log lines are unrelated.
            lines = [] if status == -SIGKILL else log_tail.splitlines()
            log = "".join(f"\n{screen.INDENT}{line}" for line in lines)
            return f"{exited}, restarting {delay_text}{log}"
        case supervisor.Recovered(seconds=seconds):
            return (
                f"the server is {colorize('ready again', 'green', sys.stderr)} after {seconds:.2f}s"
            )
        case supervisor.Unresponsive(seconds=seconds):
            return f"the server has not responded for {seconds:.0f}s, restarting it"
        case supervisor.RestartTimedOut(seconds=seconds):
            return f"the server was not ready within {seconds:.0f}s, restarting it"
        case supervisor.PingReplyChanged(reply="+PONG"):
            return "the server is replying to PING with PONG again"
        case supervisor.PingReplyChanged(reply=reply):
            return f"the server replied to PING with {reply.removeprefix('-')}"
        case _:
            raise TypeError(f"no sentence for {notice}")


def _describe_aof_repair(result: GuardResult) -> Iterator[str]:
    if cut := result.cut:
        size = units.pluralize(cut.size, "byte")
        yield f"truncated {cut.file} at byte {cut.offset}, removing {size}: {cut.tail.value}"
        yield f"the removed data is saved in {result.kept}"
    for name in result.removed:
        yield f"deleted the unused leftover file {name}"


EVENT_NAMES: Mapping[type[Notice], str] = {
    supervisor.MasterPromoted: "promoted",
    supervisor.MasterElected: "elected",
    supervisor.DataBackedUp: "kept",
    supervisor.MemberFailed: "failed",
    supervisor.ScriptTimedOut: "busy",
    supervisor.LoadingNotice: "loading",
    supervisor.PingReplyChanged: "reply",
    supervisor.Unresponsive: "silent",
    supervisor.RestartTimedOut: "overdue",
    supervisor.ExitedUnexpectedly: "ended",
    supervisor.Recovered: "serving",
}
"""Maps each notice type to its JSON `event` name. The notice's fields supply the other keys."""


def _notice_to_dict(notice: Notice) -> Mapping[str, object]:
    if isinstance(notice, supervisor.ServerReady):
        return build_ready_event(notice.serving)
    if isinstance(notice, supervisor.MemberNotice):
        return {"member": notice.member, **_notice_to_dict(notice.notice)}
    if isinstance(notice, GuardResult):
        cut = notice.cut and structs.asdict(notice.cut) | {"tail": notice.cut.tail.name.lower()}
        return {"event": "mended", "cut": cut, "kept": notice.kept, "removed": notice.removed}
    return {"event": EVENT_NAMES[type(notice)]} | structs.asdict(notice)


def build_ready_event(serving: LocalServerInfo) -> dict[str, object]:
    """Build the `ready` JSON event."""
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


def format_banner(serving: LocalServerInfo, following: str, *, dashboard: str = "") -> str:
    """Format the banner shown when the server is ready.

    Args:
        serving: The running server.
        following: Closing instructions, including how to stop the server.
        dashboard: The URL of the `watch` dashboard, if known.
    """
    untested = "" if serving.tested else "; Sturdis is not tested with this version"
    temporary = " (deleted on exit)" if serving.ephemeral else ""
    auth_note = " (password required)" if serving.password_required else ""
    sentinels = serving.sentinels
    facts = [
        ("Ping", f"{colorize('PONG', 'green')}{auth_note}"),
        ("Server", f"{serving.server} ({serving.chosen}{untested})"),
        ("Binary", serving.server_path),
        ("Data", f"{serving.data}{temporary}"),
        ("Metrics", f"{serving.metrics_url} (redis_up 1)"),
        ("Sentinels", f"{sentinels} (master name: {sentinels.master_name})" if sentinels else ""),
        ("Dashboard", dashboard),
    ]
    drills = screen.format_suggestion(
        "Fault injection is allowed on this server. Run a drill:",
        DEFAULT_COMMANDS.sturdis("drill run", "kill-9", "--target", "up"),
    )
    connect = screen.format_suggestion(
        "Print the connection code for your Node or Python workers:",
        DEFAULT_COMMANDS.sturdis("connect"),
    )
    return screen.join_sections(
        screen.format_headline(f"Redis is running at {serving.url}", "green"),
        screen.format_fields(facts),
        _format_notes(serving, "Note:"),
        screen.join_lines(drills if serving.drills else "", connect, following),
    )


def _format_notes(serving: LocalServerInfo, label: str) -> str:
    """Return the server's notes. Each is one line, and may be followed by indented commands."""
    notes = re.split(r"\n(?! )", serving.note)
    return screen.join_lines(*(screen.format_advice(note, label) for note in notes if note))
