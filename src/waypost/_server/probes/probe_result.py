"""The result of one probe."""

import msgspec

from waypost._protocol.health_checks import Check, CheckStatus


class ProbeResult(msgspec.Struct, frozen=True, gc=False):
    """The health of a target, with the text that people see."""

    status: CheckStatus
    output: str
    is_slow: bool = False
    """Whether it took the whole timeout; the next probe then waits in the lane for slow targets."""
    is_refused: bool = False
    """Whether the machine is up and refused the connection."""
    is_forbidden: bool = False
    """Whether this node may not connect to the target, so nothing is known of it."""
    is_busy: bool = False
    """Whether this node has too many connections to the target's machine to open another one."""
    elsewhere: Check | None = None
    """The check to make instead, after a redirect."""
