"""Lays out tables and lines for a terminal.

``rich`` knows the terminal's width and colors, and the width of each character. Its own tables take
about a millisecond for each row, so the layout is done here, once for each distinct cell.
"""

import sys
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import pairwise, zip_longest
from typing import Final, NamedTuple, TextIO

from rich.cells import cell_len
from rich.console import Console
from rich.style import StyleType
from rich.text import Span, Text

from waypost._base.os.terminal import visible

# These columns are never wrapped, because users copy their values into other commands.
_WHOLE: Final = frozenset({"ID", "ADDRESS", "SERVICE", "INSTANCE", "NAME", "DIRECTORY", "NODE ID"})

# The minimum width of a wrapped column. Narrower columns are hard to read.
_FOLDED_CHARS_MIN: Final = 10

# The length up to which a word is never broken. It fits "id=" and a UUID, but not a long URL.
_WORD_CHARS_MAX: Final = 48

_WIDE_CHARS: Final = 2  # The width of the widest character.
_GAP: Final = "   "


class _Styled(NamedTuple):
    """The content of a ``Text``, which unlike that can be the key of a dictionary."""

    plain: str
    style: StyleType
    spans: tuple[Span, ...] = ()


_Cell = str | _Styled


def table_lines(headings: Sequence[str], rows: Iterable[Sequence[str | Text]]) -> Iterator[str]:
    """Yield the lines of a table for stdout, or a block for each row if stdout is too narrow."""
    console = Console()
    header = [Text(visible(heading), "bold") for heading in headings]
    columns = [list(map(_cell, column)) for column in zip_longest(header, *rows, fillvalue="")]

    widths = _widths(columns, console.width)
    if widths is None:
        yield from _blocks(columns)
        return

    rule = "-" if console.options.ascii_only else "\N{BOX DRAWINGS LIGHT HORIZONTAL}"
    blanks = [" " * width for width in widths]
    for number, row in enumerate(zip(*map(_fitted, columns, widths), strict=True)):
        for parts in zip_longest(*row):
            yield _GAP.join([part or blank for part, blank in zip(parts, blanks, strict=True)])
        if number == 0:
            yield rule * len(_GAP.join(blanks))


def note_lines(note: str) -> list[str]:
    """Return the lines of a dim note, wrapped to the width of stdout."""
    cell = _Styled(visible(note), "dim")
    return [_painted(cell, *line) for line in _line_ranges(cell.plain, Console().width)]


def painted(text: str | Text) -> str:
    """Return a text with the escape sequences of its styles, as far as stdout supports them."""
    return _painted(_cell(text))


def _cell(text: str | Text) -> _Cell:
    if isinstance(text, str):
        return text if text.isprintable() else visible(text)  # The test is the faster of the two.
    return _Styled(text.plain, text.style, tuple(text.spans))


def _plain(cell: _Cell) -> str:
    return cell if isinstance(cell, str) else cell.plain


def _width(text: str) -> int:
    return len(text) if text.isascii() else cell_len(text)


def _widths(columns: Sequence[Sequence[_Cell]], available: int) -> list[int] | None:
    """Return the widths of the columns, or None if blocks are easier to read."""
    # Start each column at the width that breaks no word. It may then grow up to its full width, at
    # which no cell wraps.
    is_whole = [_plain(column[0]) in _WHOLE for column in columns]
    full_widths = list[int]()
    widths = list[int]()
    for column, stays_whole in zip(columns, is_whole, strict=True):
        texts = list(map(_plain, set(column)))
        full_width = max(map(_width, texts))
        longest_word = max(map(_width, set(" ".join(texts).split())), default=0)
        wrapped_width = max(_FOLDED_CHARS_MIN, min(longest_word, _WORD_CHARS_MAX))
        full_widths.append(full_width)
        widths.append(full_width if stays_whole else min(full_width, wrapped_width))

    numbers = range(len(columns))
    spare = available - sum(widths) - len(_GAP) * (len(widths) - 1)
    # A block has two columns itself, so only a table with more columns is replaced by blocks.
    if spare < 0 and len(columns) > 2:
        return None

    # Take each missing character from the widest column, and from a whole one only at last.
    for _ in range(-spare):
        wrapped = [n for n in numbers if not is_whole[n] and widths[n] > _FOLDED_CHARS_MIN]
        widest = max(wrapped or numbers, key=widths.__getitem__)
        if widths[widest] > _WIDE_CHARS:
            widths[widest] -= 1

    # Give each spare character to the narrowest column that still wraps.
    for _ in range(spare):
        if wrapped := [n for n in numbers if widths[n] < full_widths[n]]:
            widths[min(wrapped, key=widths.__getitem__)] += 1
    return widths


def _blocks(columns: Sequence[Sequence[_Cell]]) -> Iterator[str]:
    """Yield each row as a block, with one line for each cell that is not empty."""
    header = [column[0] for column in columns]
    width = max(_width(_plain(heading)) for heading in header)
    labels = [label for [label] in _fitted(header, width)]
    for row in zip(*(column[1:] for column in columns), strict=True):
        for label, cell in zip(labels, row, strict=True):
            if text := _painted(cell):
                yield f"{label}  {text}"
        yield ""


def _fitted(column: Sequence[_Cell], width: int) -> Iterator[list[str]]:
    """Return the lines of each cell, wrapped and padded to a width."""
    lines = dict[_Cell, list[str]]()
    for cell in set(column):
        text = _plain(cell)
        lines[cell] = [
            _painted(cell, start, end) + " " * (width - _width(text[start:end]))
            for start, end in _line_ranges(text, width)
        ]
    return map(lines.__getitem__, column)


def _line_ranges(text: str, width: int) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each line. Only a word that fits on no line is broken."""
    start = 0
    while (end := _fitting_end(text, start, width)) < len(text):
        words = text[start : end + 1].rpartition(" ")[0].rstrip(" ")
        if words:
            end = start + len(words)
        yield start, end

        start = len(text) - len(text[end:].lstrip(" "))
        if start == len(text):
            return
    yield start, len(text)


def _fitting_end(text: str, start: int, width: int) -> int:
    """Return the end of the longest part that fits a width. It has at least one character."""
    if text.isascii():
        return start + max(width, 1)

    # Parts are measured whole, since a sequence such as an emoji is not the sum of its characters.
    ends = range(start + 2, len(text) + 1)
    return start + 1 + bisect_right(ends, width, key=lambda end: cell_len(text[start:end]))


def _painted(cell: _Cell, start: int = 0, end: int = sys.maxsize) -> str:
    """Return a part of a cell, with the escape sequences of its styles."""
    if isinstance(cell, str):
        return cell[start:end]

    end = min(end, len(cell.plain))
    edges = {edge for span in cell.spans for edge in (span.start, span.end) if start < edge < end}
    parts = list[str]()
    for left, right in pairwise(sorted({start, *edges, end})):
        styles = [span.style for span in cell.spans if span.start <= left < span.end]
        before, after = _escapes(sys.stdout, cell.style, *styles)
        parts += before, cell.plain[left:right], after
    return "".join(parts)


@lru_cache(maxsize=64)  # The commands use about a dozen styles.
def _escapes(stream: TextIO, *styles: StyleType) -> tuple[str, str]:
    """Return the sequences that start and end a combination of styles on a stream."""
    console = Console(file=stream)
    if console.legacy_windows:  # It would show the sequences as text.
        return "", ""

    sample = Text("?", spans=[Span(0, 1, style) for style in styles])
    with console.capture() as capture:
        console.print(sample, end="")
    before, _, after = capture.get().partition("?")
    return before, after
