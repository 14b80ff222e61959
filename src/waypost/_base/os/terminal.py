r"""Safe printing of untrusted text to terminals and logs.

Names, tags, errors and check output can come from any client of the registry. Characters that could
move the cursor, change colors, start a new line or reverse the text direction (see
https://trojansource.codes) are replaced with Python escapes such as ``\\x1b``. All messages must go
through ``warn`` or ``_cli/output.py``, and all node logs through ``_base/os/stderr_log.py``.
"""

import contextlib
import re
import select
import sys
from typing import Final

from waypost.errors import redacted

# The characters that are unsafe to print: control characters, line separators, bidirectional
# controls and surrogates.
_CONTROL_CHARACTERS: Final = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)


def visible(text: str) -> str:
    """Replace control characters with Python escape sequences."""
    return _CONTROL_CHARACTERS.sub(lambda match: ascii(match[0])[1:-1], text)


def visible_json(text: str) -> str:
    """Replace control characters in JSON text with JSON escapes. The decoded value is unchanged."""
    return _CONTROL_CHARACTERS.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def sentence(text: str) -> str:
    """Add a final period if the text has none. Messages from click or the OS often lack one."""
    return text if text.endswith((".", "?", "?)")) else f"{text}."


def warn(message: str) -> None:
    """Print a message to stderr as one line, without secrets. Write errors are ignored."""
    with contextlib.suppress(OSError):
        sys.stderr.write(f"waypost: {visible(redacted(message))}\n")
        sys.stderr.flush()


def is_writable(descriptor: int) -> bool:
    """Return False if a short write would block. Windows can report that only for sockets."""
    if sys.platform == "win32":
        return True
    _, writable, _ = select.select([], [descriptor], [], 0)
    return bool(writable)
