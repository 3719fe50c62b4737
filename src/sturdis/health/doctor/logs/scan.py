"""Counts the errors in logs, in one pass and in bounded memory.

Python's `re` would try hundreds of patterns at every byte. To avoid that, each block's words are
collected first, and a message is only searched for if the block contains all of its words.
"""

import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, lru_cache

from sturdis.health.doctor import clients
from sturdis.health.doctor.logs import (
    consoles,
    error_attribution,
    kinds,
    restarts,
    text,
    unrecognized_errors,
)
from sturdis.health.doctor.logs.kinds import MessageTemplate
from sturdis.health.doctor.logs.lines import (
    ErrorOccurrences,
    LogFile,
    LogLine,
    ProcessKey,
    record_occurrence,
)
from sturdis.health.doctor.logs.text import LOOKAHEAD_BYTES, LogBlock

MAX_EXAMPLES = 3
"""Maximum number of distinct messages to keep per error kind."""

# Limits on distinct unknown Redis errors and distinct other errors. Any beyond the limit are
# counted together.
MAX_UNKNOWN_ERRORS = 5
MAX_SIGNATURES = 500

MAX_GROUPED_ERRORS = 5_000
"""Maximum application errors to group per log. Grouping is slow, so the rest are only counted."""

MIN_SERVER_ERROR_COUNT = 3
"""An unknown server error is only reported if it is logged at least this many times."""

MIN_WARNING_COUNT = 5
"""An application's warning is only reported if it is logged at least this many times."""

TAIL_BLOCKS = 3
"""Number of blocks at the end of each log to search for signs of recovery."""

MAX_EXCESS_BINARY_BLOCKS = 16
"""A file with this many more binary blocks than text blocks is not a log, and reading stops."""

CONTEXT_BYTES = 80
"""Bytes of context on each side of a match to check against `LogErrorKind.unless`."""

_UNKNOWN_BY_STEM = {
    text.extract_stems(word).strip(): label
    for word, label in error_attribution.ERROR_LABEL_PATTERNS.items()
}

_HINTS_BY_STEMS = {
    frozenset(text.extract_stems(words).split()): hint
    for words, hint in unrecognized_errors.ERROR_HINT_PATTERNS.items()
}

_JOB_COMPLETED_PATTERN = re.compile(
    rb"\bjob\b.{0,60}\b(?:completed|finished|succeeded|processed|done)\b"
    rb"|\b(?:completed|finished|processed) (?:job|execution)\b"
)
_CONNECTED_PATTERN = re.compile(
    rb"\b(?:re)?connected to (?:redis|valkey)|recovered redis connection|\b(?:redis|valkey)\W+"
    rb"(?:client |connection )?(?:is )?"
    rb"(?:(?:re)?connected|ready\b(?! to accept)|established|restored)"
)
_NEGATION_PATTERN = re.compile(
    rb"\b(?:not?|never|false|cron|until|before|waiting)\b|err|fail|n't|ed\W+0\b"
)


@dataclass
class TailActivity:
    """Activity at the end of a process's log. A field is None if no line matched."""

    timed: LogLine | None = None
    """The latest line with a timestamp."""
    connected: LogLine | None = None
    """The latest line that reports a connection to Redis."""
    completed: LogLine | None = None
    """The latest line that reports a completed job."""
    completions: list[LogLine] = field(default_factory=list)

    def has_completion_between(self, first: LogLine, last: LogLine) -> bool:
        """Return whether a job completed between two lines."""
        return any(last.is_after(line) and line.is_after(first) for line in self.completions)


@dataclass
class LogScan:
    """The errors found in a set of logs.

    Errors beyond the limit on distinct errors are counted under the empty key.
    """

    logs: list[LogFile] = field(default_factory=list)
    certain: dict[str, ErrorOccurrences] = field(default_factory=dict)
    """Known errors that definitely involve Redis or BullMQ, keyed by kind ID.

    The known kinds are defined by the TOML files in `health/doctor/logs/table/`."""
    unowned: dict[str, ErrorOccurrences] = field(default_factory=dict)
    """Network errors that do not mention a service, keyed by error kind."""
    unknown: dict[str, ErrorOccurrences] = field(default_factory=dict)
    """Unrecognized Redis errors, keyed by their first few words."""
    of_bullmq: dict[str, ErrorOccurrences] = field(default_factory=dict)
    """Unrecognized errors thrown by BullMQ or Bull, keyed by signature."""
    of_application: dict[str, ErrorOccurrences] = field(default_factory=dict)
    """All remaining errors, by signature."""
    of_server: dict[str, ErrorOccurrences] = field(default_factory=dict)
    """Unrecognized errors that the server logged repeatedly, keyed by signature."""
    has_others: bool = False
    """Whether some network errors belong to another service."""
    endings: dict[ProcessKey, TailActivity] = field(default_factory=dict)
    clients: dict[ProcessKey, set[str]] = field(default_factory=dict)
    """The Redis client libraries mentioned at the start or end of each process's log."""
    warnings: dict[str, ErrorOccurrences] = field(default_factory=dict)
    """The application's repeated warnings, keyed by signature."""
    warning_lines: int = 0
    """Number of lines tested for a warning. Testing stops at `MAX_GROUPED_ERRORS`."""

    @property
    def lines(self) -> int:
        """The number of lines in all logs."""
        return sum(log.lines for log in self.logs)

    @property
    def has_several_logs(self) -> bool:
        """Whether more than one log was scanned, so line numbers need a file name."""
        return len(self.logs) > 1


def scan_logs(
    logs: Iterable[tuple[str, Iterable[bytes]]], target: tuple[str, int] | None = None
) -> LogScan:
    """Scan (name, content) pairs for errors.

    Network errors for `target`, a host and port, are attributed to Redis.
    """
    scanner = _Scanner(target)
    for name, content in logs:
        scanner.read(*consoles.normalize(name, content))
    return scanner.finalize()


@lru_cache(maxsize=256)
def _resolve_kind_id(base: str, value: str) -> str:
    return kinds.refine_kind(kinds.load_kinds()[base], value).id


@cache
def _build_message_index() -> tuple[Mapping[bytes, list[MessageTemplate]], frozenset[bytes]]:
    """Return the messages indexed by their longest stem, and the set of all stems."""
    by_stem: dict[bytes, list[MessageTemplate]] = {}
    for message in kinds.load_messages():
        by_stem.setdefault(max(sorted(message.stems), key=len), []).append(message)
    return by_stem, frozenset(_UNKNOWN_BY_STEM).union(
        *_HINTS_BY_STEMS, *(message.stems for message in kinds.load_messages())
    )


class _Scanner:
    def __init__(self, target: tuple[str, int] | None) -> None:
        self._target = target
        self._result = LogScan()
        self._codes = LogScan()
        self._last_line_by_kind: dict[str, int] = {}
        """The last line counted for each kind, so that a line with several matches counts once."""
        self._confirmed_kinds: set[str] = set()
        """Error kinds with at least one message that is known to come from Redis."""
        self._match_cache: dict[tuple[MessageTemplate, bytes], ErrorOccurrences] = {}
        """Caches context-independent matches, since an outage repeats the same few messages."""
        self._non_redis_end_line = 0
        """The line on which the most recent non-Redis error ends, including its properties."""
        self._grouped_count = 0
        self._restarts = restarts.RestartCounter()
        self._by_stem, self._vocabulary = _build_message_index()

    def read(self, log: LogFile, chunks: Iterable[bytes]) -> None:
        result = self._result
        result.logs.append(log)
        self._last_line_by_kind.clear()
        self._grouped_count = self._non_redis_end_line = 0
        tail: deque[tuple[int, bytes]] = deque(maxlen=TAIL_BLOCKS)
        excess_binary_blocks = 0
        for block in text.iter_blocks(chunks):
            is_binary = block.is_binary
            excess_binary_blocks += 1 if is_binary else -1
            if excess_binary_blocks > MAX_EXCESS_BINARY_BLOCKS:
                break
            self._read_block(log, block, is_binary=is_binary)
            if not tail:
                self._record_clients(log, block.text)
            tail.append((block.line, block.text[: block.end]))
        for first_number, content in tail:
            self._record_clients(log, content)
            self._record_tail_activity(log, first_number, content)
        for errors_by_key in (
            result.certain,
            result.unowned,
            result.unknown,
            result.of_bullmq,
            result.of_application,
            result.of_server,
            result.warnings,
            self._codes.certain,
            self._codes.unowned,
        ):
            for occurrences in errors_by_key.values():
                occurrences.update_bounds()

    def _read_block(self, log: LogFile, block: LogBlock, *, is_binary: bool) -> None:
        stems = text.extract_stems(block.text)
        words = self._vocabulary.intersection(stems.split())
        matched_line_ends: set[int] = set()  # end offsets of the lines already matched
        for line, match, message in _locate_matches(log, block, self._find_matches(block, words)):
            if (
                message
                and self._count_message(block, line, match, message)
                and not message.kind.only_with
            ):
                matched_line_ends.add(block.text.find(b"\n", match.start()))
        marks = ((match, None) for match in restarts.find_lifecycle_events(block.text))
        for line, match, _none in _locate_matches(log, block, marks):
            self._restarts.add(match.lastgroup or "", line)
        labels = [label for stem, label in _UNKNOWN_BY_STEM.items() if stem in words]
        for line, match, _none in _locate_matches(
            log, block, _search_unmatched_lines(block, labels, matched_line_ends)
        ):
            matched_line_ends.add(block.text.find(b"\n", match.start()))
            self._count_unknown(line, line.after[len(match[0]) :])
        hints = [hint for stem, hint in unrecognized_errors.CLASS_HINTS.items() if stem in stems]
        hints += [
            hint for required_stems, hint in _HINTS_BY_STEMS.items() if required_stems <= words
        ]
        if is_binary:
            log.has_binary = True
        elif candidates := _search_unmatched_lines(block, hints, matched_line_ends):
            self._scan_unrecognized(log, block, candidates, matched_line_ends)
        if not is_binary and self._result.warning_lines < MAX_GROUPED_ERRORS:
            self._scan_warnings(log, block, matched_line_ends)
        log.lines = block.line + block.breaks - block.text.endswith(b"\n", 0, block.end)

    def _scan_warnings(self, log: LogFile, block: LogBlock, matched_line_ends: set[int]) -> None:
        warnings = self._result.warnings
        hints = _search_unmatched_lines(block, unrecognized_errors.WARNING_HINTS, matched_line_ends)
        self._result.warning_lines += len(hints)
        raw_lines = block.raw.split(b"\n") if hints else []
        for line, _match, _none in _locate_matches(log, block, hints):
            raw_line = raw_lines[line.number - block.line]
            warning = unrecognized_errors.extract_warning(raw_line)
            if warning and not unrecognized_errors.extract_error(raw_line):
                signature = unrecognized_errors.build_masked_signature(warning)
                if signature in warnings or len(warnings) < MAX_SIGNATURES:
                    record_occurrence(warnings, signature, line)

    def _scan_unrecognized(
        self, log: LogFile, block: LogBlock, candidates: list["_Match"], matched_line_ends: set[int]
    ) -> None:
        raw_lines = (block.behind + block.raw).split(b"\n")
        first_number = block.line - block.behind.count(b"\n")
        for line, match, _none in _locate_matches(log, block, candidates):
            index = line.number - first_number
            error = unrecognized_errors.extract_error(raw_lines[index])
            if error is None:
                self._count_server_warning(line, raw_lines[index])
                continue
            if unrecognized_errors.is_heading(error) and _precedes_known_error(
                block, line, match.start(), matched_line_ends
            ):
                continue
            if (
                self._grouped_count >= MAX_GROUPED_ERRORS
                and b"bull" not in line.after + line.following
            ):
                record_occurrence(self._result.of_application, "", line)
                continue
            following = raw_lines[index + 1 : index + unrecognized_errors.MAX_TRACE_LINES]
            error = "\n".join(
                (error, *unrecognized_errors.extract_details(raw_lines[index], following))
            )
            self._count_unrecognized(line, error, raw_lines[max(0, index - 4) : index])

    def _count_server_warning(self, line: LogLine, raw_line: bytes) -> None:
        errors_by_key = self._result.of_server
        if self._grouped_count < MAX_GROUPED_ERRORS and (
            warning := unrecognized_errors.extract_server_warning(raw_line)
        ):
            self._grouped_count += 1
            signature = unrecognized_errors.build_masked_signature(warning)
            if signature in errors_by_key or len(errors_by_key) < MAX_SIGNATURES:
                record_occurrence(errors_by_key, signature, line)

    def _count_unrecognized(self, line: LogLine, error: str, preceding: list[bytes]) -> None:
        thrower = unrecognized_errors.find_error_origin(error, preceding)
        headline = error.partition("\n")[0].lower().encode(errors="replace")
        if thrower == "bullmq":
            record_occurrence(self._result.certain, "thrown", line)
            errors_by_key = self._result.of_bullmq
            key = unrecognized_errors.build_masked_signature(error)
        elif thrower == "client" or error_attribution.classify_by_text(headline, "") == "redis":
            self._count_unknown(line, re.sub(rb"^(?:\[[^]]*\] *|[\w.]*error: )*", b"", headline))
            return
        else:
            self._grouped_count += 1
            errors_by_key = self._result.of_application
            key = (
                unrecognized_errors.build_masked_signature(error)
                if self._grouped_count <= MAX_GROUPED_ERRORS
                else ""
            )
        record_occurrence(
            errors_by_key,
            key if key in errors_by_key or len(errors_by_key) < MAX_SIGNATURES else "",
            line,
        )

    def _record_clients(self, log: LogFile, content: bytes) -> None:
        for prefix, lines in _group_by_prefix(content).items():
            names = clients.detect_clients_in_text(b"\n".join(lines.values()))
            self._result.clients.setdefault((log.base_name, prefix), set()).update(names)

    def _record_tail_activity(self, log: LogFile, first_number: int, content: bytes) -> None:
        for prefix, contents in _group_by_prefix(content).items():
            activity = self._result.endings.setdefault((log.base_name, prefix), TailActivity())
            lines = [
                LogLine(log, first_number + index, entry[:LOOKAHEAD_BYTES], b"")
                for index, entry in reversed(contents.items())
                if not error_attribution.is_continuation(entry)
            ]
            completions = _filter_success_lines(_JOB_COMPLETED_PATTERN, lines)
            activity.completions += completions
            activity.completed = _pick_latest(activity.completed, completions)
            activity.connected = _pick_latest(
                activity.connected, _filter_success_lines(_CONNECTED_PATTERN, lines)
            )
            activity.timed = _pick_latest(activity.timed, (line for line in lines if line.time))

    def _find_matches(self, block: LogBlock, words: frozenset[bytes]) -> Iterator["_Match"]:
        for word in sorted(words):
            for message in self._by_stem.get(word, ()):
                is_redundant = (
                    message.origin == "codes" and message.kind.id in self._confirmed_kinds
                )
                if message.stems <= words and not is_redundant:
                    yield from ((match, message) for match in message.pattern.finditer(block.text))

    def _count_message(
        self, block: LogBlock, line: LogLine, match: re.Match[bytes], message: MessageTemplate
    ) -> bool:
        """Count a message if it could involve Redis. Return True if it was counted."""
        kind = message.kind
        is_code = message.origin == "codes"
        if self._last_line_by_kind.get(kind.id) == line.number:
            return True
        if occurrences := self._match_cache.get((message, match[0])):
            self._last_line_by_kind[kind.id] = line.number
            occurrences.add(line)
            return True
        if kind.unless:
            nearby = line.before[-CONTEXT_BYTES:] + line.after[: len(match[0]) + CONTEXT_BYTES]
            if re.search(kind.unless.encode(), nearby):
                return False
        value = (match[1] or b"").decode(errors="replace") if match.re.groups else ""
        owner, value = self._attribute_error(block, line, match, message=message, value=value)
        if owner in (None, "other"):
            self._result.has_others |= owner == "other"
            return False
        if not is_code:
            self._last_line_by_kind[kind.id] = line.number
            if owner == "redis":
                self._confirmed_kinds.add(kind.id)
        destination = self._codes if is_code else self._result
        errors_by_key = destination.certain if owner == "redis" else destination.unowned
        occurrences = record_occurrence(errors_by_key, _resolve_kind_id(kind.id, value), line)
        if len(occurrences.examples) < MAX_EXAMPLES:
            is_address = value and (message.has_address or is_code)
            occurrences.examples[
                message, error_attribution.redact_address(value) if is_address else value
            ] = None
        if len(self._match_cache) < MAX_SIGNATURES and self._is_unambiguous(message, match, value):
            self._match_cache[message, match[0]] = occurrences
        return True

    def _is_unambiguous(
        self, message: MessageTemplate, match: re.Match[bytes], address: str
    ) -> bool:
        """Return whether the matched text alone identifies a Redis error."""
        if message.kind.unless:
            return False
        has_address = message.has_address and bool(match[1])
        is_redis_address = (
            has_address and error_attribution.classify_by_address(address, self._target) == "redis"
        )
        return is_redis_address or message.origin == "messages"

    def _attribute_error(
        self,
        block: LogBlock,
        line: LogLine,
        match: re.Match[bytes],
        message: MessageTemplate,
        value: str,
    ) -> tuple[error_attribution.ErrorSource | None, str]:
        """Return a message's source (None if it is not an error) and its address or value."""
        if message.origin == "messages":
            return "redis", value
        address = value.rstrip(".:)]}\\") if message.has_address else ""
        if (
            address
            and (owner := error_attribution.classify_by_address(address, self._target)) != "unknown"
        ):
            return owner, address
        if not error_attribution.is_error(line.before, line.after):
            return None, value
        error = error_attribution.extract_record(line.before + line.after, line.following)
        if message.origin == "generic":
            stack = message.kind.stack.encode()
            is_redis_error = (
                re.search(stack, error)
                if stack
                else error_attribution.classify_by_text(error, "") == "redis"
            )
            return "redis" if is_redis_error else None, value
        if not address and (message.has_address or message.origin == "codes"):
            address = error_attribution.extract_address(error)
        owner = error_attribution.classify_by_address(address, self._target)
        if owner == "unknown":
            owner = error_attribution.classify_by_text(error, address)
        if (
            owner == "unknown"
            and message.origin == "codes"
            and line.number <= self._non_redis_end_line
        ):
            return "other", address
        if owner == "unknown":
            start = match.start() - len(line.before)
            preceding = block.text[max(0, start - LOOKAHEAD_BYTES) : start] or text.normalize_text(
                block.behind
            )
            owner = error_attribution.classify_by_context(error, preceding, line.following)
        if owner == "other":
            self._non_redis_end_line = line.number + error.count(b"\n")
        return owner, address

    def _count_unknown(self, line: LogLine, error: bytes) -> None:
        unknown = self._result.unknown
        summary = error_attribution.summarize_error(error)
        record_occurrence(
            unknown,
            summary if summary in unknown or len(unknown) < MAX_UNKNOWN_ERRORS else "",
            line,
        )

    def finalize(self) -> LogScan:
        """Return the scan result, keeping only the strongest evidence for each error kind.

        Confirmed Redis errors take precedence over errors that do not mention a service. Within
        each group, full messages take precedence over bare error codes.
        """
        result = self._result
        codes = self._codes
        result.certain |= self._restarts.find_crash_loops()
        # The server logs some harmless errors once per startup.
        starts = result.certain["ready"].count if "ready" in result.certain else 0
        result.of_server = {
            signature: occurrences
            for signature, occurrences in result.of_server.items()
            if occurrences.count >= max(MIN_SERVER_ERROR_COUNT, starts + 1)
        }
        result.warnings = {
            signature: occurrences
            for signature, occurrences in result.warnings.items()
            if occurrences.count >= MIN_WARNING_COUNT
        }
        result.certain |= _drop_superseded(codes.certain, result.certain)
        result.unowned |= _drop_superseded(codes.unowned, result.unowned)
        result.unowned = _drop_superseded(result.unowned, result.certain)
        return result


_Match = tuple[re.Match[bytes], MessageTemplate | None]


def _search_unmatched_lines(
    block: LogBlock, patterns: Iterable[re.Pattern[bytes]], matched_line_ends: set[int]
) -> list[_Match]:
    """Return one match per line, skipping lines that were already matched."""
    by_line: dict[int, _Match] = {}
    for pattern in patterns:
        for match in pattern.finditer(block.text):
            end = block.text.find(b"\n", match.start())
            if end not in matched_line_ends and match.start() < block.end:
                by_line.setdefault(end, (match, None))
    return list(by_line.values())


def _precedes_known_error(
    block: LogBlock, line: LogLine, offset: int, matched_line_ends: set[int]
) -> bool:
    """Return whether a known error appears in or right after a line's stack trace."""
    end = block.text.find(b"\n", offset)
    for _line in range(
        error_attribution.extract_record(line.before, line.following).count(b"\n") + 1
    ):
        if end < 0:
            return False
        end = block.text.find(b"\n", end + 1)
        if end in matched_line_ends or end >= block.end:  # the next block reports the error itself
            return True
    return False


def _locate_matches(
    log: LogFile, block: LogBlock, matches: Iterable[_Match]
) -> Iterator[tuple[LogLine, re.Match[bytes], MessageTemplate | None]]:
    """Yield each match that starts in the block with its line, by offset and longest first."""
    content = block.text
    number = block.line
    previous = 0
    for match, message in sorted(matches, key=lambda pair: (pair[0].start(), -pair[0].end())):
        offset = match.start()
        if offset >= block.end:
            return
        number += content.count(b"\n", previous, offset)
        previous = offset
        earliest = offset - LOOKAHEAD_BYTES if offset > LOOKAHEAD_BYTES else 0
        start = content.rfind(b"\n", earliest, offset) + 1 or earliest
        end = content.find(b"\n", offset, offset + LOOKAHEAD_BYTES)
        if end < 0:
            end = offset + LOOKAHEAD_BYTES
        after = content[offset:end]
        following = content[end + 1 : offset + LOOKAHEAD_BYTES]
        yield (
            LogLine(
                log=log,
                number=number,
                before=content[start:offset],
                after=after,
                following=following,
            ),
            match,
            message,
        )


def _group_by_prefix(content: bytes) -> dict[bytes, dict[int, bytes]]:
    """Group lines by process prefix, keeping their line indexes."""
    groups: dict[bytes, dict[int, bytes]] = {}
    for index, line in enumerate(content.split(b"\n")):
        groups.setdefault(error_attribution.extract_prefix(line), {})[index] = line
    return groups


def _filter_success_lines(success: re.Pattern[bytes], lines: Iterable[LogLine]) -> list[LogLine]:
    return [
        line
        for line in lines
        if success.search(line.before) and not _NEGATION_PATTERN.search(line.before)
    ]


def _pick_latest(current: LogLine | None, newest_first: Iterable[LogLine]) -> LogLine | None:
    line = next(iter(newest_first), None)
    return current if line is None or (current and current.is_after(line)) else line


def _drop_superseded(
    errors_by_key: Mapping[str, ErrorOccurrences], preferred: Mapping[str, ErrorOccurrences]
) -> dict[str, ErrorOccurrences]:
    def get_base_kind(name: str) -> str:
        return kinds.load_kinds()[name].narrows or name

    preferred_kinds = set(map(get_base_kind, preferred))
    return {
        name: occurrences
        for name, occurrences in errors_by_key.items()
        if get_base_kind(name) not in preferred_kinds
    }
