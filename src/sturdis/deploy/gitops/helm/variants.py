"""Merge text variants into one Go template, wrapping differing lines in `if` blocks."""

import difflib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence

Variant = frozenset[str]
"""The set of boolean template fields (switches) that are enabled."""

VariantLine = tuple[str, frozenset[Variant]]
"""A line of text and the set of variants that contain it."""


def list_variants(switches: Sequence[str]) -> list[Variant]:
    """Return all combinations of switches."""
    choices = itertools.product((False, True), repeat=len(switches))
    return [frozenset(itertools.compress(switches, choice)) for choice in choices]


def merge(texts: Mapping[Variant, str], fill: Callable[[str], str]) -> Iterator[str]:
    """Yield the lines of a template that can render any of the variants.

    Args:
        texts: The text for every combination of the switches, which are template fields.
        fill: Turns a line of text into template text, which must not end in white space.
    """
    all_variants = frozenset(texts)
    for matching, lines in itertools.groupby(_align_lines(texts), key=lambda line: line[1]):
        filled = [fill(text) for text, _matching in lines]
        if matching == all_variants:
            yield from filled
        else:
            yield from (
                f"{{{{- if {_build_condition(matching, all_variants)} }}}}",
                *filled,
                "{{- end }}",
            )


def _align_lines(texts: Mapping[Variant, str]) -> list[VariantLine]:
    """Return a common supersequence of the texts' lines."""
    merged: list[VariantLine] = []
    for text in dict.fromkeys(texts.values()):
        matching = frozenset(variant for variant in texts if texts[variant] == text)
        lines = text.splitlines()
        before = merged
        merged = []
        matcher = difflib.SequenceMatcher(None, [line for line, _matching in before], lines)
        for tag, start, end, new_start, new_end in matcher.get_opcodes():
            if tag == "equal":
                merged += [(line, others | matching) for line, others in before[start:end]]
            else:
                merged += [
                    *before[start:end],
                    *((added, matching) for added in lines[new_start:new_end]),
                ]
    return merged


def _build_condition(matching: frozenset[Variant], all_variants: frozenset[Variant]) -> str:
    """Return a Go template condition that is true for exactly the variants in `matching`."""
    relevant = [
        switch
        for switch in sorted({switch for variant in all_variants for switch in variant})
        if any(variant ^ {switch} not in matching for variant in matching)
    ]
    terms = {
        _join_operands(
            "and", [f".{name}" if name in variant else f"(not .{name})" for name in relevant]
        )
        for variant in matching
    }
    return _join_operands("or", sorted(terms))


def _join_operands(function: str, operands: Sequence[str]) -> str:
    return operands[0] if len(operands) == 1 else f"({function} {' '.join(operands)})"
