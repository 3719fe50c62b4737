"""The building blocks of every command's output.

Each function returns text for `Output` to print. Output starts with a `format_headline` that states
the result, and its parts are joined with `join_sections`. Lines are wrapped only on a terminal.
"""

import shutil
import sys
from collections.abc import Collection, Iterable, Sequence

from sturdis.cli.shared import terminal
from sturdis.cli.shared.terminal import colorize
from sturdis.text.pasteable import COMMAND_INDENT, ensure_period, format_advice_lines, wrap_line
from sturdis.text.units import escape_controls

INDENT = "  "

DASH = "- "

COLUMN_GAP = 2
"""Number of spaces between columns."""

DRY_RUN_MESSAGE = "Dry run: nothing was changed."

_LABEL_COLORS = {
    **dict.fromkeys(("error", "critical", "fail", "jobs", "problem"), "red"),
    "pass": "green",
}


def join_sections(*parts: str) -> str:
    """Join the non-empty parts with blank lines."""
    return "\n\n".join(part for part in parts if part)


def join_lines(*parts: str) -> str:
    """Join the non-empty parts with newlines."""
    return "\n".join(part for part in parts if part)


def format_headline(text: str, color: str = "bold") -> str:
    """Format a headline or section title in bold or in the given color."""
    return "\n".join(colorize(line, color) for line in _wrap(text))


def wrap_paragraph(text: str, indent: str = "") -> str:
    """Wrap and indent a paragraph, preserving existing line breaks."""
    return "\n".join(_wrap(text, indent, indent)) if text else ""


def format_bullets(items: Iterable[str], indent: str = INDENT) -> str:
    """Format items as a bulleted list."""
    return "\n".join(line for item in items for line in _wrap(item, f"{indent}- ", f"{indent}  "))


def format_fields(pairs: Iterable[tuple[str, str]], indent: str = "") -> str:
    """Format label and value pairs in two columns, skipping empty values."""
    present = [(label, value) for label, value in pairs if value]
    width = (
        max((len(terminal.strip_styles(label)) for label, _value in present), default=0)
        + COLUMN_GAP
    )
    rows = []
    for label, value in present:
        padding = " " * (width - len(terminal.strip_styles(label)))
        rows += _wrap(value, indent + label + padding, indent + " " * width)
    return "\n".join(rows)


def format_command(text: str, indent: str = "") -> str:
    """Format a command on its own line, unwrapped so that it can be copied."""
    start = indent + COMMAND_INDENT
    return "\n".join(start + colorize(line, "command") for line in text.split("\n"))


def format_suggestion(purpose: str, *commands: str, indent: str = "") -> str:
    """Format a lead-in such as "Retry them:", followed by the suggested commands."""
    return join_lines(
        wrap_paragraph(purpose, indent), *(format_command(text, indent) for text in commands)
    )


def format_advice(text: str, label: str = "", indent: str = "", stream: object = None) -> str:
    """Format the suggested fix for an error or finding, with each command on its own line."""
    rows = []
    for line, is_command in format_advice_lines(text, label):
        if is_command:
            rows.append(format_command(line, indent))
        else:
            rows += _wrap(line, indent, indent, stream)
    return "\n".join(rows)


def format_problem(
    label: str, code: str, what: str, *, why: str = "", fix: str = "", stream: object = None
) -> str:
    """Format a problem with its reason and fix.

    Args:
        label: The severity, such as "error" or "warning".
        code: The problem's ID, or an empty string.
        what: A summary of the problem.
        why: The cause or evidence.
        fix: The suggested fix, in `pasteable.format_advice_lines` format.
        stream: The output stream. Defaults to stdout.
    """
    tag = f"{label}[{code}]:" if code else f"{label}:"
    head = colorize(tag, _LABEL_COLORS.get(label, "yellow"))
    rows = _wrap(what, f"{head} ", INDENT, stream)
    if why:
        # Multi-line text is a list or a log excerpt, so do not add a period.
        reason = why if "\n" in why else ensure_period(why)
        rows += _wrap(reason, f"{INDENT}Reason: ", 2 * INDENT, stream)
    if fix:
        rows.append(format_advice(fix, "Fix:", INDENT, stream))
    return "\n".join(rows)


def format_labeled_title(label: str, code: str, title: str, indent: str = "") -> str:
    """Format a line such as `critical[workers.none] no worker is connected`."""
    head = colorize(f"{label}[{code}]", _LABEL_COLORS.get(label, "yellow"))
    return "\n".join(_wrap(title, f"{indent}{head} ", indent + INDENT))


def format_list_item(text: str) -> str:
    """Format a list item, which may contain multiple lines, commands and a nested list."""
    inner = 2 * INDENT
    rows: list[str] = []
    for line, is_command in format_advice_lines(text):
        if is_command:
            rows.append(format_command(line, inner))
        elif rows and line.startswith(DASH):
            rows.append(format_bullets([line.removeprefix(DASH).removesuffix(".")], inner + INDENT))
        else:
            rows += _wrap(line, inner if rows else INDENT + DASH, inner)
    return "\n".join(rows)


def format_table(
    headers: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    right: Collection[str] = (),
    indent: str = "",
) -> str:
    """Format a table, or return an empty string if there are no rows.

    Cells are never truncated. On a narrow terminal, left-aligned columns wrap.

    Args:
        headers: The column titles, which are printed in uppercase.
        rows: The cell values, as plain or colorized text.
        right: The titles of the numeric (right-aligned) columns.
        indent: The prefix for each line.
    """
    from sturdis.cli.shared import tables

    cells = [[_escape_cell(cell) for cell in row] for row in rows]
    if not cells:
        return ""
    titles = [colorize(header.upper(), "bold") for header in headers]
    is_right = [header in right for header in headers]
    width = None
    if terminal.is_terminal(sys.stdout):
        width = shutil.get_terminal_size().columns - len(indent)
    return "\n".join(
        indent + line for line in tables.render([titles, *cells], is_right, width, COLUMN_GAP)
    )


def _escape_cell(cell: str) -> str:
    """Escape a cell before it is measured, so that no text can shift a column or forge a row."""
    return "".join(
        colorize(escape_controls(part).replace("\n", "\\n").replace("\t", "\\t"), style)
        for part, style in terminal.iter_spans(cell)
    )


def _wrap(
    text: str, initial_indent: str = "", subsequent_indent: str = "", stream: object = None
) -> list[str]:
    """Wrap `text` into lines, with separate prefixes for the first and subsequent lines."""
    stream = stream or sys.stdout
    rows: list[str] = []
    for line in text.split("\n"):
        start = subsequent_indent if rows else initial_indent
        if terminal.is_terminal(stream):
            rows += wrap_line(
                line,
                width=terminal.get_text_width(stream),
                indent=subsequent_indent,
                start=start,
                measure=_visible_width,
            )
        else:
            rows.append(start + line if line else start.rstrip())
    return rows


def _visible_width(text: str) -> int:
    return len(terminal.strip_styles(text))
