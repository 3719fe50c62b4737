"""Lays out the cells of `screen.format_table` with rich."""

import io
from collections.abc import Iterator, Sequence

from rich.cells import cell_len

from sturdis.cli.shared import terminal

MIN_COLUMN_WIDTH = 12
"""Minimum width of a wrapped column. If the table still does not fit, lines overflow."""


def render(
    rows: Sequence[Sequence[str]], is_right: Sequence[bool], width: int | None, gap: int
) -> Iterator[str]:
    """Yield the lines of a table, fitting it within `width` if possible."""
    sizes = [[cell_len(terminal.strip_styles(cell)) for cell in row] for row in rows]
    natural_widths = [max(column) for column in zip(*sizes, strict=True)]
    widths = _fit_column_widths(natural_widths, is_right, width, gap)
    for row, row_sizes in zip(rows, sizes, strict=True):
        # rich takes a millisecond per row, so only use it for rows that need wrapping.
        if any(size > column_width for size, column_width in zip(row_sizes, widths, strict=True)):
            yield from _wrap_row(row, widths, is_right, gap)
            continue
        cells = []
        for cell, size, column_width, align_right in zip(
            row, row_sizes, widths, is_right, strict=True
        ):
            padding = " " * (column_width - size)
            cells.append(padding + cell if align_right else cell + padding)
        yield (" " * gap).join(cells).rstrip()


def _fit_column_widths(
    natural_widths: Sequence[int], is_right: Sequence[bool], width: int | None, gap: int
) -> list[int]:
    """Compute column widths, shrinking the widest text columns to fit."""
    widths = list(natural_widths)
    if width is None:
        return widths
    text_columns = [index for index, align_right in enumerate(is_right) if not align_right]
    for index in text_columns:
        widths[index] = min(widths[index], max(width, MIN_COLUMN_WIDTH))
    while text_columns and sum(widths) + gap * (len(widths) - 1) > width:
        widest = max(text_columns, key=widths.__getitem__)
        if widths[widest] <= MIN_COLUMN_WIDTH:
            break
        widths[widest] -= 1
    return widths


def _wrap_row(
    row: Sequence[str], widths: Sequence[int], is_right: Sequence[bool], gap: int
) -> Iterator[str]:
    from rich.console import Console
    from rich.style import Style
    from rich.table import Table
    from rich.text import Text

    grid = Table.grid(padding=(0, gap, 0, 0))
    for column_width, align_right in zip(widths, is_right, strict=True):
        grid.add_column(
            width=column_width, justify="right" if align_right else "left", overflow="fold"
        )
    # `Text` is never parsed as markup. Our styles are passed through rich as metadata.
    grid.add_row(
        *(
            Text.assemble(
                *((part, Style(meta={"style": style})) for part, style in terminal.iter_spans(cell))
            )
            for cell in row
        )
    )
    console = Console(file=io.StringIO(), width=sum(widths) + gap * len(widths), height=1)
    for line in console.render_lines(grid, pad=False):
        yield "".join(
            terminal.colorize(
                segment.text, segment.style.meta.get("style", "") if segment.style else ""
            )
            for segment in line
        ).rstrip()
