"""The results of the checks of ``waypost doctor``."""

from typing import Literal

import msgspec

# "note" is informational, "poor" works but is likely to cause problems, and "bad" must be fixed.
State = Literal["good", "note", "poor", "bad"]


class Finding(msgspec.Struct, frozen=True):
    check: str
    state: State
    what: str
    remedy: str = ""  # Empty if there is no fix to suggest.
