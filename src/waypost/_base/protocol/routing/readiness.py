"""The request with which a deploy learns whether it may continue, and the reasons to wait."""

from typing import Final, Literal

import msgspec

from waypost.model import ServiceName

# The start of the paths at which nodes and agents report the readiness of any instance.
READY_PREFIX: Final = "/api/v1/ready/"

ReadyState = Literal[
    "unregistered", "unhealthy", "circular", "canary", "rejected", "ready", "unreachable", "refused"
]

# The text for each state. The texts are fixed, because anyone can read a readiness port.
REASONS: Final[dict[ReadyState, str]] = {
    "unregistered": "The instance has not registered. If that lasts, check its log, its version "
    "and its connection to the registry.",
    "unhealthy": "The instance is not healthy.",
    "circular": "A health check of the instance requests a readiness URL, which waits for that "
    "check. Point the check at the application's own path, such as /health.",
    "canary": "The version is a canary, and waits for its verdict.",
    "rejected": "The version was rejected.",
    "ready": "The instance has registered, and its version was accepted.",
    "unreachable": "The registry has not returned a verdict. See 'waypost status'.",
    "refused": "The registry refused to register this server. See the server's log.",
}


class ReadyRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for the readiness of the instances that match all fields that are not empty."""

    service: ServiceName
    version: str = ""
    instance: str = ""  # An instance's id, its host, or its host and port.


class ReadyStatus(msgspec.Struct, frozen=True):
    """Whether a deploy may continue."""

    state: ReadyState
    """The result. Only clients use "unreachable" and "refused"."""
    why: str
    """An explanation of the state for people."""
    warning: str = ""
    """The reason why an accepted version was not measured, or ""."""


def is_readiness_url(url: str) -> bool:
    """Return True if a URL or a path reports readiness, so that it cannot also decide health."""
    return READY_PREFIX in url


decode_ready = msgspec.msgpack.Decoder(ReadyRequest).decode
decode_ready_status = msgspec.msgpack.Decoder(ReadyStatus).decode
