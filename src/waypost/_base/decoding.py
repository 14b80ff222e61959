"""The exceptions with which msgspec refuses malformed input."""

from typing import Final

import msgspec

# Besides its own errors, msgspec raises Python's for invalid UTF-8 and for deep nesting.
UNDECODABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
