"""The properties of doctor's default output, which hold for every incident."""

import random
import re
import textwrap
from collections.abc import Iterable
from functools import cache, lru_cache

from msgspec.structs import replace

from sturdis.cli.doctor import folding
from sturdis.cli.doctor.report import format_report
from sturdis.cli.shared.terminal import strip_styles
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.records.losses import short_id
from sturdis.data.archive.status.interface import BackupStatus, OpenLoss
from sturdis.health.doctor import archive, problems
from sturdis.health.doctor.catalog import is_verified_setting
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.logs import findings, kinds, merging
from sturdis.health.doctor.logs.scan import LogScan, scan_logs
from sturdis.model.bullmq.queues import Queue
from sturdis.model.precautions import RESTORE_FIRST_MESSAGE
from sturdis.model.steps import iter_step_lines, select_first_step

LOG_VALUES = {
    "{}": "x", "{n}": "12", "{address}": "10.0.0.1:6379", "{host}": "cache", "{command}": "eval",
    "{policy}": "allkeys-lru", "{slot}": "12", "{id}": "7", "{name}": "cache:6379",
}  # fmt: skip

GOOD_NEWS = ("Jobs are being processed", "No jobs are stuck")

RESTORE = f"sturdis restore backup --into redis://h:1 --loss {short_id('1:2')}"

TERMINAL_ROWS = 30
TERMINAL_COLUMNS = 80


def render_output(result: Diagnoses, *, verbose: bool = False) -> str:
    return strip_styles(format_report(result, verbose=verbose))


def require_properties(result: Diagnoses) -> None:
    require_nothing_hidden(result)
    require_true_first_line(result)
    require_answer_in_last_rows(result)
    if result.coverage is not None:
        require_no_loss_from_evidence(result)


def require_nothing_hidden(result: Diagnoses) -> None:
    """Require every fact by default, and every detail with `--verbose`."""
    screen = render_output(result)
    verbose = render_output(result, verbose=True)
    for finding in result.found:
        assert f"[{finding.id}]" in screen, (finding.id, screen)
        _require_explanation(verbose, finding.explanation)
    _require_findings(screen, _described(result))
    for finding in _described(result):
        if not result.has_active_problem and not is_verified_setting(finding.id):
            _require_explanation(screen, finding.summarize().explanation)
    for note in result.all_notes:
        _require_explanation(verbose, note.explanation)
        if len(result.queues) <= folding.MAX_DETAILED_QUEUES:
            _require_text(screen, note.explanation.observations, *note.explanation.listing)
    _require_text(screen, *(gap.reason for gap in result.unseen))


def _require_findings(screen: str, findings: list[Diagnosis]) -> None:
    """Require the title and summary of each finding, and the whole of each current problem."""
    for finding in findings:
        _require_text(screen, f"[{finding.id}]", finding.title, finding.explanation.summary)
        if finding.is_active_problem:
            _require_explanation(screen, finding.summarize().explanation)


def _require_explanation(screen: str, explanation) -> None:
    _require_text(screen, explanation.observations, *explanation.listing, explanation.why)
    _require_steps(screen, explanation.steps)


def require_answer_in_last_rows(result: Diagnoses) -> None:
    """Require the worst problem and its first step in what a small terminal still shows."""
    current = [problem for problem in problems.group_by_cause(result.found) if problem.is_wrong_now]
    if not current:
        return
    visible = []
    rows = 1  # the prompt
    for line in reversed(render_output(result).split("\n")):
        rows += len(textwrap.wrap(line, TERMINAL_COLUMNS, subsequent_indent="  ")) or 1
        if rows > TERMINAL_ROWS:
            break
        visible.insert(0, line)
    worst = current[0].first
    assert worst.steps, worst
    _require_text("\n".join(visible), worst.title, worst.explanation.summary)
    _require_steps("\n".join(visible), select_first_step(worst.steps))


def _described(result: Diagnoses) -> list[Diagnosis]:
    """Return the findings apart from repeats in further queues."""
    folds = problems.group_by_headline(result.found)
    return [finding for fold in folds for finding in fold[: folding.MAX_DETAILED_QUEUES]]


def _require_text(screen: str, *texts: str) -> None:
    normalized = _normalize_text(screen)
    for line in (line for text in texts for line in text.split("\n")):
        assert _normalize_text(line) in normalized, (line, screen)


@lru_cache(maxsize=64)  # each screen is searched for hundreds of texts
def _normalize_text(text: str) -> str:
    return " ".join(re.findall(r"\w+", text.lower()))


def _require_steps(screen: str, steps) -> None:
    lines = {line.strip() for line in screen.split("\n")}
    for step, is_command in iter_step_lines(steps):
        if is_command:
            assert step.strip() in lines, (step, screen)
        elif _normalize_text(step) != _normalize_text(
            RESTORE_FIRST_MESSAGE
        ):  # a restore command takes its place
            _require_text(screen, step)


def require_true_first_line(result: Diagnoses) -> None:
    first, *_middle, last = render_output(result).split("\n")
    has_problem = re.search(r": [\d,]+ problems?\b", last) is not None
    assert has_problem == result.has_active_problem, last
    if first.startswith(GOOD_NEWS):
        assert result.job_health == "ok", first
    is_all_well = not (result.found or result.concerns or result.unseen or result.doubtful)
    partly_checked = {state.queue.name for state in result.states if state.checked != "full"}
    is_all_well &= not partly_checked
    if first in GOOD_NEWS:
        assert is_all_well, first
        assert re.search(r": no (current )?problems found(, \d+ ignored)?\.$", last), last
    if is_all_well and result.job_health == "ok" and not result.accepted:
        assert first in GOOD_NEWS
    affected = {finding.queue for finding in result.found if finding.is_active_problem}
    affected |= {concern.queue_label.removeprefix("bull:") for concern in result.concerns}
    affected |= partly_checked
    for name in (
        affected - {""}
        if len({queue.name for queue in result.queues}) == len(result.queues)
        else ()
    ):
        assert not re.search(rf"(?m)^(\S+:)?{re.escape(name)} +ok ", render_output(result)), name


def require_no_loss_from_evidence(result: Diagnoses) -> None:
    """Add logs and a backup, and require every finding and every step of a current problem."""
    logs = _findings_of_logs()
    rng = random.Random(len(result.found))  # noqa: S311
    with_more = [with_flush_in_backup(result)] + [
        replace(result, found=merging.merge_findings(of_log, result.found), has_logs=True)
        for of_log in ([finding for log in logs for finding in log], *rng.sample(logs, 2))
    ]
    for screen in map(render_output, with_more):
        for finding in _described(result):
            assert f"[{finding.id}]" in screen, (finding.id, screen)
            _require_text(screen, finding.explanation.summary)
            if finding.is_active_problem:
                _require_steps(screen, finding.summarize().steps)


def build_log_entry(message: kinds.MessageTemplate) -> bytes:
    line = re.sub(r"\{[a-z]*\}", lambda field: LOG_VALUES[field[0]], message.text)
    return f"failed: {line}\n    at Job.asJSON (/bullmq/ioredis/x.js:1:1)\n".encode()


@cache
def _findings_of_logs() -> list[tuple[Diagnosis, ...]]:
    """Return the findings of a log of each known kind of error."""
    messages = {message.kind.id: message for message in kinds.load_messages()}.values()
    return [
        tuple(findings.diagnose_logs("log", scan_log([build_log_entry(message)])).found)
        for message in messages
    ]


def with_flush_in_backup(result: Diagnoses, kind: str = "flush") -> Diagnoses:
    loss = OpenLoss(
        time_ms=int(1000 * (result.examined_at or 1e9)) - 14_000,
        point="1:2",
        kind=kind,
        queues=tuple(result.queues[:1]) or (Queue("bull", "mails"),),
        jobs=18,
        is_certain=True,
        is_of_all_queues=True,
        description="a flush deleted 18 jobs",
        advice=RESTORE,
    )
    advice = BackupCommandBuilder("backup", "redis://h:1")
    status = BackupStatus(
        summary=(), proof=None, faults=(), losses=[loss], notes=(), advice=advice, values={}
    )
    return archive.add_status_findings(result, status)


def scan_log(chunks: Iterable[bytes], target: tuple[str, int] | None = None) -> LogScan:
    """Scan a single log for errors. See `scan_logs`."""
    return scan_logs([("the log", chunks)], target)
