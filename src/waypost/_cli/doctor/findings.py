"""The results of the checks of ``waypost doctor``."""

from typing import Literal

import msgspec

# The severity of a finding. `note` is informational, `poor` works but is likely to cause problems,
# and `bad` must be fixed.
State = Literal["good", "note", "poor", "bad"]


class Finding(msgspec.Struct, frozen=True):
    check: str
    state: State
    what: str
    remedy: str = ""  # The suggested fix, or empty if there is none.
