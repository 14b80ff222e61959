"""The result of one probe."""

import msgspec

from waypost._base.protocol.health_checks import Check, CheckStatus


class ProbeResult(msgspec.Struct, frozen=True, gc=False):
    """The status of a probed target and the output shown to users.

    The flags overlap. The common failures set these:

    - A refused connection: ``is_unreachable``, ``is_silent`` and ``is_refused``.
    - A timeout while connecting: ``is_unreachable``, ``is_silent`` and ``is_slow``.
    - A timeout after connecting: ``is_unreachable`` and ``is_slow``.
    - A connection that is reset: ``is_unreachable``.
    - An error response, such as HTTP 500: ``is_answered``.
    """

    status: CheckStatus
    output: str

    # True if the probe timed out. Critical checks that time out are subject to a separate
    # concurrency limit, so that they cannot delay other checks.
    is_slow: bool = False

    # Whether the target refused the connection, which shows that its machine is up.
    is_refused: bool = False

    # Whether this node is not allowed to connect to the target. The target's health is unknown in
    # that case.
    is_forbidden: bool = False

    # Whether the probe was skipped because too many connections to the target host are open.
    is_busy: bool = False

    # Whether the probe timed out or lost its connection, which may be the node's own fault.
    is_unreachable: bool = False

    # Whether no connection was established, so the route may have failed instead of the target.
    # That includes a refusal, which a firewall can send, and an alias whose target is suspect.
    is_silent: bool = False

    # Whether the status is the target's own: an HTTP status, a gRPC status or an exit code.
    is_answered: bool = False

    # The check of a redirect's target, which must be run to get the final result.
    elsewhere: Check | None = None

    http_status: int = 0
    # The part of the output that explains how to fix the check. It never quotes the response.
    advice: str = ""
