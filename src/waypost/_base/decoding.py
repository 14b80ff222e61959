"""The exceptions with which msgspec refuses malformed input."""

from typing import Final

import msgspec

# The errors of decoding. msgspec raises Python's own for invalid UTF-8 and for deep nesting.
UNDECODABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
