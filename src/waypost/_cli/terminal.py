"""Text for people, of which a terminal or a log viewer obeys nothing.

Names, tags, errors and the output of checks may come from anybody who reaches the registry.
Characters in them that would move the cursor, colour or hide text, begin a line or turn the
direction of writing (as in https://trojansource.codes) are written as Python writes them, such as
``\\x1b``.  Every message passes through ``say`` or ``warn``, every table through ``output``, and
the log of a registry through ``serve_log``.
"""

import contextlib
import re
from typing import Final

import click

_CONTROL_CHARACTERS: Final = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)
"""Control characters, ends of lines, marks and overrides of direction, and halves of characters,
which cannot be encoded."""


def visible(text: str) -> str:
    """Write what a terminal would obey as an escape."""
    return _CONTROL_CHARACTERS.sub(lambda found: ascii(found[0])[1:-1], text)


def visible_json(text: str) -> str:
    """Do the same in JSON, which means the same to its reader."""
    return _CONTROL_CHARACTERS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def echo(*lines: str) -> None:
    """Print lines on standard output."""
    for line in lines:
        click.echo(visible(line))


def warn(message: str) -> None:
    """Print a line on stderr; that stderr is closed is no reason to end."""
    with contextlib.suppress(OSError):
        click.echo(f"waypost: {visible(message)}", err=True)
