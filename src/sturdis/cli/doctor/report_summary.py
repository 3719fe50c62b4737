"""Format the headline, queue table and footer of the doctor report from shared counts."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from sturdis.cli.doctor.profiles import format_profiles
from sturdis.cli.shared import screen
from sturdis.cli.shared.terminal import colorize
from sturdis.health.doctor import problems
from sturdis.health.doctor.catalog import (
    FindingTrait,
    get_entry,
    get_ids_with_trait,
    is_verified_setting,
)
from sturdis.health.doctor.diagnosis import (
    OTHER_ERRORS_ID,
    UNKNOWN_ERRORS_ID,
    BackedUpLoss,
    Diagnoses,
    Diagnosis,
    QueueTableRow,
)
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.problems import DiagnosedProblem
from sturdis.model.bullmq.queues import Queue
from sturdis.model.report import Severity
from sturdis.text.units import capitalize, format_duration, format_list, pluralize

MAX_FULL_TABLE_ROWS = 20
"""Above this many queues, healthy queues are counted instead of listed."""

MAX_AFFECTED_ROWS = 50

RECENT_COMPLETION_SECONDS = 300
"""Time window in which a completed job indicates that jobs are being processed."""

RUNNING_WINDOW_SECONDS = 5
"""During a server problem, a queue counts as running if a job completed this recently."""

UNSAFE_SETTINGS = get_ids_with_trait(FindingTrait.UNSAFE_SETTING)

_CONFIG_FINDING_IDS = (
    get_ids_with_trait(FindingTrait.SETTING)
    | get_ids_with_trait(FindingTrait.RISK)
    | get_ids_with_trait(FindingTrait.HOUSEKEEPING)
)
"""IDs of findings that do not reflect the current state of a queue's jobs."""


_LOSS_CAUSES = {
    "flush": "a flush",
    "restart": "a restart",
    "rollback": "a rollback",
    "drain": "a drain",
    "obliterate": "an obliterate",
    "eviction": "an eviction",
}


class ReportSummary:
    """A doctor result, split into current problems and warnings."""

    def __init__(self, result: Diagnoses) -> None:
        self.result = result
        all_problems = problems.group_by_cause(result.found)
        self.problems = [problem for problem in all_problems if problem.is_wrong_now]
        self.warnings = [problem for problem in all_problems if not problem.is_wrong_now]
        self.setting_warnings = [warning for warning in self.warnings if _is_only_setting(warning)]
        self.other_warnings = [
            warning for warning in self.warnings if not _is_only_setting(warning)
        ]
        self.explained_warnings = [] if self.problems else self.other_warnings
        """Without a current problem, these warnings are the likeliest reason for the run."""
        self.statuses = _collect_queue_statuses(result)
        """The status of each queue that has a problem or needs attention, worst first."""
        self._problem_queues = {
            finding.queue_label for finding in result.found if finding.is_active_problem
        } - {""}
        queues = {*result.queues, *(state.queue for state in result.states)}
        self._queue_count = len({*map(str, queues), *self.statuses})
        self._partly_checked = sum(
            state.checked != "full" and str(state.queue) not in self.statuses
            for state in result.states
        )
        """The number of queues without a finding that might have one in their unchecked part."""
        self._short_names = _build_short_names(queues)

    def name(self, queue_label: str) -> str:
        """Return a queue's display name, omitting the default prefix if unambiguous."""
        return self._short_names.get(queue_label, queue_label)

    @property
    def open_issues(self) -> list[DiagnosedProblem]:
        """The problems or warnings that are explained in full and are not over, worst first."""
        return self.problems or [
            warning for warning in self.explained_warnings if not warning.first.is_over
        ]

    def needs_details(self, note: Note) -> bool:
        """Return whether a note's causes and steps are shown without `--verbose`."""
        return note.is_urgent or not (self.problems or note.is_routine)

    def format_headline(self) -> str:
        """Format the first line of the report."""
        if self.problems:
            is_critical = any(
                finding.severity is Severity.CRITICAL for finding in self.result.found
            )
            sentences = (self._summarize_problems(), self._describe_partly_checked())
            return screen.format_headline(
                ". ".join(filter(None, sentences)), "red" if is_critical else "yellow"
            )
        opening = self._describe_job_status()
        caveats = list(self._iter_caveats())
        if not caveats:
            return screen.format_headline(
                opening, "green" if self.result.job_health == "ok" else "yellow"
            )
        if opening and self.result.job_health == "ok":
            return screen.format_headline(f"{opening}, but {', and '.join(caveats)}", "yellow")
        statement = capitalize(", and ".join(caveats))
        return screen.format_headline(". ".join(filter(None, (opening, statement))), "yellow")

    def _describe_partly_checked(self) -> str:
        count = self._partly_checked
        verb = "was" if count == 1 else "were"
        return f"{self._format_queue_ratio(count)} {verb} only partly checked" if count else ""

    def _summarize_problems(self) -> str:
        first = self.problems[0].first
        others = len(self.problems) - 1
        if all(problem.first.queue for problem in self.problems):
            count = len(self._problem_queues)
            line = f"{self._format_queue_ratio(count)} {'has' if count == 1 else 'have'} a problem"
            if attention_count := len(self.statuses) - count:
                line += f", and {pluralize(attention_count, 'more needs', 'more need')} attention"
            return line
        line = (
            self._summarize_losses(first.losses)
            if first.losses
            else self._summarize_server_problem(self.problems[0])
        )
        return line + (f" (and {pluralize(others, 'other problem')})" if others else "")

    def _summarize_server_problem(self, problem: DiagnosedProblem) -> str:
        current = [finding for finding in self.result.found if finding.is_active_problem]
        is_completing = _is_running(self.result.last_completion)
        if is_completing and all(finding.id.startswith("logs.") for finding in current):
            return f"Jobs are completing, but the log shows a problem: {problem.first.what}"
        # "Writes are refused" is more informative than its cause, full memory.
        refusals = (finding for finding in problem.findings if finding.id == "errors.rising")
        return self._format_title(next(refusals, problem.first))

    def _format_title(self, finding: Diagnosis) -> str:
        return (
            f"{self.name(finding.queue_label)}: {finding.what}"
            if finding.queue
            else capitalize(finding.what)
        )

    def _summarize_losses(self, losses: Sequence[BackedUpLoss]) -> str:
        counts = [loss.jobs for loss in losses if loss.jobs]
        jobs = "Jobs were"
        if len(counts) == len(losses):
            jobs = pluralize(sum(counts), "job was", "jobs were")
        latest = max(losses, key=lambda loss: loss.at)
        when = f"at {self.format_time(latest.at)} UTC"
        if self.result.examined_at:
            when += f", {format_duration(max(0, self.result.examined_at - latest.at))} ago"
        if len(losses) > 1:
            return f"{jobs} lost on {len(losses)} occasions, most recently {when}"
        cause = f" in {_LOSS_CAUSES[latest.kind]}" if latest.kind in _LOSS_CAUSES else ""
        return f"{jobs} lost{cause} {when}"

    def format_time(self, seconds: float) -> str:
        """Format a time in UTC, omitting the date if it matches the date of the check."""
        time = datetime.fromtimestamp(min(max(0, seconds), 2**37), UTC)
        today = datetime.fromtimestamp(self.result.examined_at or 0, UTC).date()
        return f"{time:%H:%M:%S}" if time.date() == today else f"{time:%Y-%m-%d %H:%M:%S}"

    def _format_queue_ratio(self, count: int) -> str:
        return f"{count:,} of {pluralize(self._queue_count, 'queue')}"

    def _describe_job_status(self) -> str:
        """Describe whether jobs are being processed when no current problem was found."""
        result = self.result
        if result.coverage is None:  # only a log or a data directory
            is_clean = not (result.found or result.unseen)
            return f"No problems found in {result.target}" if is_clean else ""
        if result.job_health == "ok":
            if _has_recent_completion(result):
                return "Jobs are being processed"
            is_quiet = self.statuses or result.concerns or self._has_ignored_problem
            if is_quiet:
                return ""
            return "No stuck jobs were found" if self._partly_checked else "No jobs are stuck"
        if result.doubtful:
            names = format_list([self.name(queue_name) for queue_name in result.doubtful], 2)
            return f"Jobs may be stuck in {names}"
        if result.coverage.is_complete and not result.queues:
            return "No BullMQ queues found on this server"
        return "Could not check whether all jobs are being processed"

    @property
    def _has_ignored_problem(self) -> bool:
        return any(finding.is_active_problem for finding in self.result.accepted)

    def _iter_caveats(self) -> Iterator[str]:
        """Yield the caveats to append to an otherwise healthy headline."""
        result = self.result
        yield from dict.fromkeys(
            concern.status for concern in result.concerns if not concern.queue_label
        )
        if count := len(self.statuses.keys() - set(result.doubtful)):
            yield f"{self._format_queue_ratio(count)} {'needs' if count == 1 else 'need'} attention"
        if self._partly_checked:
            yield self._describe_partly_checked()
        if self.warnings:
            yield _summarize_warnings(self.warnings)
        gaps = {name for gap in result.unseen for name in gap.ids}
        if gaps & {OTHER_ERRORS_ID, UNKNOWN_ERRORS_ID}:
            yield "the log has errors that Sturdis cannot explain"
        elif result.unseen and (result.job_health == "ok" or result.coverage is None):
            yield "not everything could be checked"
        if self._has_ignored_problem:
            yield "you are ignoring a current problem"

    def format_footer(self) -> str:
        """Format the footer with the checked target and the problem and warning counts."""
        result = self.result
        parts = [pluralize(len(self.problems), "problem") if self.problems else "no problems found"]
        if attention := len(self.statuses.keys() - self._problem_queues):
            parts.append(f"{pluralize(attention, 'queue needs', 'queues need')} attention")
        if server_concerns := {
            concern.status for concern in result.concerns if not concern.queue_label
        }:
            parts.append(pluralize(len(server_concerns), "possible problem"))
        if self.warnings:
            parts.append(pluralize(len(self.warnings), "warning"))
        if self._partly_checked:
            parts.append(f"{pluralize(self._partly_checked, 'queue')} partly checked")
        if result.unseen:
            parts.append(f"{len(result.unseen):,} unknown")
        if ignored := len(result.accepted) + len(result.accepted_unseen):
            parts.append(f"{ignored:,} ignored")
        if not self.problems and parts[1:]:
            # "No problems" would contradict the exit code, or hide what needs attention.
            if result.is_incomplete:
                parts[0] = "the check is incomplete"
            elif attention or server_concerns or result.exit_status:
                del parts[0]
        target = result.target
        coverage = result.coverage
        if coverage is not None and coverage.nodes > 1:
            target += f" ({coverage.nodes_searched} of {coverage.nodes} Redis Cluster masters)"
        return screen.wrap_paragraph(f"Checked {target}: {', '.join(parts)}.")

    def format_table(self) -> str:
        """Format the queue table, listing queues with problems first."""
        order = {queue_name: rank for rank, queue_name in enumerate(self.statuses)}
        states = sorted(
            self.result.states,
            key=lambda state: (order.get(str(state.queue), len(order)), str(state.queue)),
        )
        affected = sum(str(state.queue) in order for state in states)
        row_count = (
            len(states) if len(states) <= MAX_FULL_TABLE_ROWS else min(affected, MAX_AFFECTED_ROWS)
        )
        headers = ("queue", "status", "waiting", "active", "delayed", "failed", "workers")
        table = screen.format_table(
            headers, map(self._format_row, states[:row_count]), right=headers[2:]
        )
        remarks = []
        if affected > row_count:
            remarks.append(
                f"{pluralize(affected - row_count, 'more queue is', 'more queues are')} affected"
            )
        unlisted = states[max(row_count, affected) :]
        if partial_count := sum(state.checked != "full" for state in unlisted):
            queues = pluralize(partial_count, "other queue" if row_count else "queue")
            remarks.append(f"{queues} could only be partly checked")
        if healthy_count := len(unlisted) - partial_count:
            queues = pluralize(
                healthy_count, "other queue" if row_count or partial_count else "queue"
            )
            remarks.append(f"No problem was found in {queues}")
        profiles = {self.name(str(state.queue)): state.profile for state in states[:row_count]}
        if not remarks:
            return screen.join_sections(table, format_profiles(profiles))
        purpose = f"{'. '.join(remarks)}. To list all queues, run:"
        suggestion = screen.format_suggestion(purpose, self.result.commands.sturdis("queues"))
        return screen.join_sections(screen.join_lines(table, suggestion), format_profiles(profiles))

    def _format_row(self, state: QueueTableRow) -> list[str]:
        queue_name = str(state.queue)
        if any(
            queue_name in loss.places for finding in self.result.found for loss in finding.losses
        ):
            status = colorize("lost jobs", "red")
        elif queue_name in self.statuses:
            status = colorize(
                self.statuses[queue_name], "red" if queue_name in self._problem_queues else "yellow"
            )
        else:
            status = self._default_status(state)
        counts = (state.waiting, state.active, state.delayed, state.failed)
        workers = "?" if state.workers is None else f"{state.workers:,}"
        return [self.name(queue_name), status, *(f"{count:,}" for count in counts), workers]

    def _default_status(self, state: QueueTableRow) -> str:
        """Return the status of a queue with no findings, allowing for server-wide problems."""
        queue_name = str(state.queue)
        if any(
            finding.queue_label == queue_name and finding.is_active_problem
            for finding in self.result.accepted
        ):
            return "ignored"
        if state.is_paused:
            return "paused"
        has_server_problem = any(not problem.first.queue for problem in self.problems)
        has_server_concern = any(not concern.queue_label for concern in self.result.concerns)
        if has_server_problem or has_server_concern:
            return "running" if _is_running(state.last_completion) else "unknown"
        return {"full": "ok", "sampled": "partly checked", "incomplete": "unknown"}[state.checked]


def _has_recent_completion(result: Diagnoses) -> bool:
    """Return whether any queue is still completing jobs at about its usual rate."""
    ages = [None if state.has_gone_quiet else state.last_completion for state in result.states]
    return any(
        age is not None and age < RECENT_COMPLETION_SECONDS
        for age in ages or [result.last_completion]
    )


def _is_running(completion_age: float | None) -> bool:
    return completion_age is not None and completion_age < RUNNING_WINDOW_SECONDS


def _is_only_setting(warning: DiagnosedProblem) -> bool:
    return all(is_verified_setting(finding.id) for finding in warning.findings)


def _summarize_warnings(warnings: Sequence[DiagnosedProblem]) -> str:
    unsafe = [problem for problem in warnings if problem.first.id in UNSAFE_SETTINGS]
    others = [problem for problem in warnings if problem not in unsafe]
    # Mention an ongoing issue, such as growing memory usage, explicitly.
    current = [problem for problem in others if not problem.first.is_over]
    clauses = [problem.first.what for problem in current[:1]]
    if unsafe:
        clauses.append("the server's settings are unsafe")
    if not clauses:
        return f"there {'was 1 earlier problem' if len(others) == 1 else 'were earlier problems'}"
    rest = len(others) - len(current[:1])
    return ", and ".join(clauses) + (f" (and {pluralize(rest, 'more warning')})" if rest else "")


def _collect_queue_statuses(result: Diagnoses) -> dict[str, str]:
    statuses: dict[str, str] = {}
    for finding in result.found:
        is_relevant = finding.is_active_problem or not (
            finding.is_over or finding.id in _CONFIG_FINDING_IDS
        )
        if finding.queue and is_relevant:
            fallback = "problem" if finding.is_active_problem else "warning"
            statuses.setdefault(finding.queue_label, get_entry(finding.id).status or fallback)
    for queue_name in result.doubtful:
        statuses.setdefault(queue_name, "may be stuck")
    ignored = {finding.queue_label for finding in result.accepted if finding.is_active_problem}
    for concern in result.concerns:
        if concern.queue_label and concern.queue_label not in ignored:
            statuses.setdefault(concern.queue_label, concern.status)
    return statuses


def _build_short_names(queues: set[Queue]) -> dict[str, str]:
    if any(queue.prefix != "bull" for queue in queues):
        return {}
    return {str(queue): str(queue).removeprefix("bull:") for queue in queues}
