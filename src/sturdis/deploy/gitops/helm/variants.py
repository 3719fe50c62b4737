"""Merge text variants into one Go template, wrapping differing lines in `if` blocks."""

import difflib
import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

Choice = bool | str
Variant = frozenset[tuple[str, Choice]]
"""A value for each template field that changes the structure of the text."""

VariantLine = tuple[str, frozenset[Variant]]
"""A line of text and the set of variants that contain it."""


def list_variants(choices: Mapping[str, Sequence[Choice]]) -> list[Variant]:
    """Return all combinations of the fields' values."""
    return [
        frozenset(zip(choices, values, strict=True))
        for values in itertools.product(*choices.values())
    ]


def merge(texts: Mapping[Variant, str], fill: Callable[[str], str]) -> Iterator[str]:
    """Yield the lines of a template that can render any of the variants.

    Args:
        texts: The text of every variant. At least one is not empty.
        fill: Turns a line of text into template text, which must not end in white space.
    """
    all_variants = frozenset(texts)
    present = {variant: text for variant, text in texts.items() if text}
    if absent := all_variants.difference(present):
        yield f"{{{{- if {_build_condition(present, absent)} }}}}"
        yield from (*merge(present, fill), "{{- end }}")
        return
    for matching, lines in itertools.groupby(_align_lines(texts), key=lambda line: line[1]):
        filled = [fill(text) for text, _matching in lines]
        if matching == all_variants:
            yield from filled
        else:
            condition = _build_condition(matching, all_variants - matching)
            yield from (f"{{{{- if {condition} }}}}", *filled, "{{- end }}")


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


def _build_condition(matching: Collection[Variant], others: Collection[Variant]) -> str:
    """Return a Go template condition that is true for `matching`, and false for `others`."""
    terms: list[Variant] = []
    for variant in sorted(matching, key=sorted):
        if any(term <= variant for term in terms):
            continue
        term = variant
        for pair in sorted(variant):
            shorter = term - {pair}
            if not any(shorter <= other for other in others):
                term = shorter
        terms.append(term)
    conjunctions = [
        _join_operands("and", [*itertools.starmap(_format_test, sorted(term))]) for term in terms
    ]
    return _join_operands("or", conjunctions)


def _format_test(field: str, value: Choice) -> str:
    if isinstance(value, str):
        return f'(eq .{field} "{value}")'
    return f".{field}" if value else f"(not .{field})"


def _join_operands(function: str, operands: Sequence[str]) -> str:
    return operands[0] if len(operands) == 1 else f"({function} {' '.join(operands)})"
