"""Formats and escapes text for chat services that interpret Markdown and mentions."""

import re
import textwrap
from collections.abc import Callable

from sturdis.text.pasteable import COMMAND_INDENT

# Slack folds an attachment that has five line breaks or 700 characters.
MAX_ATTACHMENT_LINES = 5
MAX_ATTACHMENT_CHARACTERS = 699
MAX_ATTACHMENTS = 20

_MENTION_PATTERN = re.compile(
    r"@(?=(?:everyone|here|channel|all|room)\b)|<(?=[!@#]|/?at>|users/|https?:)|\](?=\()",
    re.IGNORECASE,
)
"""Matches the start of a mention or a masked link in Slack, Discord, Teams and similar apps."""

_CODE_OR_WORD_PATTERN = re.compile(r"`[^`\n]+`|\S+")
_MARKUP_PATTERN = re.compile(r"[*~|\\<>`]|\b_|_\b|^#|\]\(")


def render_markdown(text: str) -> str:
    """Render text as Markdown, with a code block for each command, and no markup in names."""
    return "\n".join(map(_render_line, text.split("\n")))


def _render_line(line: str) -> str:
    if not line.startswith(COMMAND_INDENT):
        return _CODE_OR_WORD_PATTERN.sub(_escape_word, line)
    # Slack and Discord end a block at three backticks, and have no longer fence. A backtick is
    # always inside a single-quoted argument, which an empty pair of quotes does not change.
    command = re.sub("``(?=`)", "``''", line.removeprefix(COMMAND_INDENT))
    return f"```\n{command}\n```"


def render_adaptive_card(text: str) -> str:
    """Render text as Teams Markdown, which has no code style and joins adjacent lines."""
    escaped = re.sub(r"[*~\\`]|\b_|_\b|^[#>-]", r"\\\g<0>", text, flags=re.MULTILINE)
    return re.sub(r"\n+| {4}|$", "\n\n", escaped)


def _escape_word(match: re.Match[str]) -> str:
    """Format a word as code if it looks like markup. Slack has no backslash escapes."""
    word = match[0]
    if not _MARKUP_PATTERN.search(word) or re.fullmatch("`[^`]+`", word):
        return word
    return "`" + word.replace("`", "'") + "`"


def escape_mentions(text: str) -> str:
    """Insert zero-width spaces to disable mentions (such as @everyone) and masked links."""
    return _MENTION_PATTERN.sub("\\g<0>\u200b", quote_mentions_in_commands(text))


def quote_mentions_in_commands(text: str) -> str:
    """Break the mentions in commands with an empty pair of quotes, which the shell removes."""
    return "\n".join(
        _MENTION_PATTERN.sub("\\g<0>''", line) if line.startswith(COMMAND_INDENT) else line
        for line in text.split("\n")
    )


def escape_discord_title(title: str) -> str:
    """Escape the Markdown that Discord renders in a title."""
    return re.sub(r"[*~|\\`]|\b_|_\b|_(?=_)|(?<=_)_", r"\\\g<0>", title)


def utf16_length(text: str) -> int:
    """Return the length in UTF-16 code units, where an emoji counts as two."""
    return len(text.encode("utf-16-le", errors="surrogatepass")) // 2


def split_posts(text: str, limit: int, render: Callable[[str], str]) -> list[str]:
    """Split text at line breaks into posts of at most `limit` rendered characters."""

    def fits(post: str) -> bool:
        return utf16_length(escape_mentions(render(post))) <= limit

    lines = []
    for line in text.split("\n"):
        if fits(line):
            lines.append(line)
        elif line.startswith(COMMAND_INDENT):
            # A truncated command could lose some filters and affect more jobs than intended.
            lines.append("This command is too long for a post. See the watcher's output.")
        else:
            lines += textwrap.wrap(line, max(1, limit // 4))  # leaves room for any escaping
    posts = lines[:1]
    for line in lines[1:]:
        if fits(f"{posts[-1]}\n{line}"):
            posts[-1] += f"\n{line}"
        elif line:
            posts.append(line)
    return posts


def split_attachments(text: str) -> list[str]:
    """Split Slack text into parts that are too short to be folded. The last takes any excess."""
    first, *lines = re.sub(r"(?m)^```\n(.*)\n```$", r"```\1```", text).split("\n")
    parts = [first]
    for line in lines:
        joined = f"{parts[-1]}\n{line}"
        fits = (
            len(joined) <= MAX_ATTACHMENT_CHARACTERS and joined.count("\n") < MAX_ATTACHMENT_LINES
        )
        if fits or len(parts) == MAX_ATTACHMENTS:
            parts[-1] = joined
        elif line:
            parts.append(line)
    return parts
