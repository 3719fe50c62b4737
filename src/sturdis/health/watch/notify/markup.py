"""Formats and escapes text for chat services that interpret Markdown and mentions."""

import re

from sturdis.text.pasteable import split_commands

_MENTION = re.compile(
    r"@(?=(?:everyone|here|channel|all|room)\b)|<(?=[!@#]|/?at>|users/|https?:)|\](?=\()",
    re.IGNORECASE,
)
"""The first character of a mention or a disguised link in Slack, Discord, Teams and their like."""

_CODE_OR_WORD = re.compile(r"`[^`\n]+`|\S+")
_STYLING = re.compile(r"[*~|\\<>`]|\b_|_\b|^#|\]\(")


def markdown(text: str) -> str:
    """Return text as Markdown, in which commands are code and names are not styled."""
    parts = []
    for prose, command in split_commands(text):
        parts.append(_CODE_OR_WORD.sub(_literal, re.sub(" {3,}", " ", prose)))
        if "`" in command:
            fence = "`" * max(3, 1 + max(map(len, re.findall("`+", command))))
            parts.append(f"\n{fence}\n{command}\n{fence}\n")
        elif command:
            parts.append(f"`{command}`")
    return "".join(parts)


def adaptive_card(text: str) -> str:
    """Return text as the Markdown of Teams, which has no code style and joins adjacent lines."""
    escaped = re.sub(r"[*~\\`]|\b_|_\b|^[#>-]", r"\\\g<0>", text, flags=re.MULTILINE)
    return re.sub(r"\n+| {4}|$", "\n\n", escaped)


def _literal(match: re.Match[str]) -> str:
    """Format a word as code if it looks like markup. Slack has no backslash escapes."""
    word = match[0]
    if not _STYLING.search(word) or re.fullmatch("`[^`]+`", word):
        return word
    return "`" + word.replace("`", "'") + "`"


def inert(text: str) -> str:
    """Defuse mentions such as @everyone, and disguised links, with a zero-width space."""
    return _MENTION.sub("\\g<0>\u200b", text)
