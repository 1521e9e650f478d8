"""Tables, colour, line width and redrawing, for the reports that people read on a terminal.

Rules of this file:
- Text is always styled. `click.echo` removes the styles unless it writes to a terminal, or as `colour_choice` says.
- Colour only stresses what the words already say.
- A table has headings in capitals, aligned columns and no borders, so that grep and awk work on it.
"""

import os
import re
import sys
import textwrap
from collections.abc import Sequence
from contextlib import suppress
from itertools import zip_longest

import click

WIDTH = 100
"""The columns that a report may use in a pipe or a file."""
WIDTH_MIN = 60
"""The minimum width of a report in columns, even on a narrower terminal."""
_COMMAND = re.compile(r"`[^`]*`")
NO_BREAK_SPACE = "\N{NO-BREAK SPACE}"
"""A space at which no line is broken. It is printed as a plain space."""


def colour_choice() -> bool | None:
    """Returns True if the environment forces colour on, False if it forces colour off, and otherwise None. With None,
    only a terminal gets colour.
    """
    if os.environ.get("NO_COLOR"):
        return False
    if os.environ.get("FORCE_COLOR", "") not in ("", "0"):
        return True
    return False if os.environ.get("TERM") == "dumb" else None


def green(text: str) -> str:
    return click.style(text, fg="green")


def yellow(text: str) -> str:
    return click.style(text, fg="yellow")


def blue(text: str) -> str:
    return click.style(text, fg="bright_blue")


def red(text: str) -> str:
    return click.style(text, fg="red", bold=True)


def terminal_size() -> os.terminal_size | None:
    """Returns the size of the terminal on standard output, or None if there is none or it does not tell its size."""
    with suppress(AttributeError, OSError, ValueError):
        if all(size := os.get_terminal_size(sys.stdout.fileno())):
            return size
    return None


def output_width() -> int:
    """Returns the columns that a report may use: those of the terminal, or 100 in a pipe or a file."""
    size = terminal_size()
    return max(size.columns, WIDTH_MIN) if size else WIDTH


def visible_length(text: str) -> int:
    """Returns the length of `text` without its ANSI style codes."""
    return len(click.unstyle(text))


def wrap(text: str, *, prefix: str = "") -> str:
    """Returns unstyled `text` in lines that fit the output. The first line begins with `prefix`, which may be styled,
    and the others are indented as far. A command in backticks stays on one line if it fits.
    """
    indent = visible_length(prefix)
    return prefix + f"\n{' ' * indent}".join(_break_lines(text, max(output_width() - indent, WIDTH_MIN // 3)))


def _break_lines(text: str, width: int) -> list[str]:
    """Breaks unstyled text into lines of at most `width` characters, if possible at spaces outside backticks."""
    joined = _COMMAND.sub(lambda span: span[0].replace(" ", NO_BREAK_SPACE) if len(span[0]) < width else span[0], text)
    return [line.replace(NO_BREAK_SPACE, " ") for line in textwrap.wrap(joined, width, break_on_hyphens=False)]


def table(
    headings: Sequence[str],
    rows: Sequence[Sequence[object]],
    *,
    right: Sequence[str] = (),
    optional: Sequence[str] = (),
    fit: bool = False,
) -> str:
    """Returns the rows as aligned columns below their headings. Cells may be styled. The columns in `right` are
    right-aligned. Those in `optional` are left out if they are empty.

    `fit` shrinks the table to the output's width. It drops all empty columns, then as many `optional` ones as needed,
    in their order. If that is not enough, it wraps the widest cells.
    """
    records = [dict(zip(headings, map(str, row), strict=True)) for row in rows]
    widths = {
        heading: max([len(heading), *(visible_length(record[heading]) for record in records)])
        for heading in headings
        if any(record[heading] for record in records) or not (fit or heading in optional)
    }
    spare, width = list(optional), output_width()
    while fit and sum(widths.values()) + 2 * (len(widths) - 1) > width:
        if spare:
            widths.pop(spare.pop(0), None)
        else:
            widths[max(widths, key=widths.__getitem__)] -= 1
    titles = {heading: click.style(heading, bold=True) for heading in widths}
    return "\n".join(_row_text(record, widths, right) for record in (titles, *records))


def _row_text(cells: dict[str, str], widths: dict[str, int], right: Sequence[str]) -> str:
    """Returns one row of a table. `cells` and `widths` are keyed by heading, and `right` names the right-aligned
    columns. A cell that is too wide takes several lines, and loses its style.
    """
    columns = [
        [cells[name]] if visible_length(cells[name]) <= width else _break_lines(click.unstyle(cells[name]), width)
        for name, width in widths.items()
    ]
    lines = []
    for parts in zip_longest(*columns, fillvalue=""):
        padded = []
        for (name, width), part in zip(widths.items(), parts, strict=True):
            padding = " " * (width - visible_length(part))
            padded.append(padding + part if name in right else part + padding)
        lines.append("  ".join(padded).rstrip())
    return "\n".join(lines).replace(NO_BREAK_SPACE, " ")


def redraw(text: str) -> None:
    """Replaces the terminal's content with as many lines of `text` as it has room for. A pipe or a file gets the whole
    text and an empty line.
    """
    size = terminal_size()
    if size is None or os.environ.get("TERM") == "dumb":
        click.echo(text + "\n")
        return
    lines = (click.unstyle(text) if colour_choice() is False else text).splitlines()
    if len(lines) >= size.lines:
        kept = max(1, size.lines - 2)
        lines[kept:] = [f"({len(lines) - kept} more lines do not fit)"]
    # ECMA-48: go to the top left, erase each line just before it is written, and erase the rest. Nothing flickers.
    click.echo("\x1b[H" + "".join(f"\x1b[K{line}\n" for line in lines) + "\x1b[J", nl=False, color=True)
