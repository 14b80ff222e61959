"""Parse TOML 1.1 within limits on its size and nesting."""

import re
import tomllib
from itertools import accumulate
from typing import Any, Final

from waypost.model._limits import REQUEST_BYTES_MAX

# The maximum number of parts in a dotted key, and of arrays and inline tables inside each other.
# The parser's time and memory grow with the square of a key's length, and its own limits are so
# high that a file of permitted keys takes gigabytes.
NESTING_MAX: Final = 16

# The closing quotes are optional, because a failed match would be retried at every later quote.
_STRING_OR_COMMENT: Final = re.compile(
    r'"""(?:[^"\\]++|\\.|"(?!""))*"{0,5}'
    r"|'''(?:[^']++|'(?!''))*'{0,5}"
    r'|"(?:[^"\\\n]++|\\.)*"?'
    r"|'[^'\n]*+'?"
    r"|#[^\n]*+",
    re.DOTALL,
)
_LONG_KEY: Final = re.compile(rf"\.(?:[^.,=\n]*+\.){{{NESTING_MAX - 1}}}")


def parse_toml(text: str) -> dict[str, Any]:
    """Return the document in a text, or raise ``ValueError`` with sentences about its file."""
    if len(text.encode()) > REQUEST_BYTES_MAX:
        raise ValueError(f"The file is larger than {REQUEST_BYTES_MAX >> 20} MiB. Shorten it.")

    structure = _STRING_OR_COMMENT.sub("", text)
    if _LONG_KEY.search(structure):
        raise ValueError(f"A dotted key has more than {NESTING_MAX} parts. Shorten it.")
    steps = (1 if bracket in "[{" else -1 for bracket in re.findall(r"[][{}]", structure))
    if any(depth > NESTING_MAX for depth in accumulate(steps)):
        raise ValueError(
            f"Arrays or tables are nested more than {NESTING_MAX} deep. Check the brackets."
        )

    try:
        return tomllib.loads(text)
    except ValueError as error:
        raise ValueError(f"The file is not valid TOML. {error}.") from None
