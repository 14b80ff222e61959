"""The response to ``GET /.waypost-ready``, which gates rolling deployments.

A server becomes ready when the registry reports that its instance is healthy and its version is
accepted. It then stops polling, because a later verdict or an outage of the registry must not take
running servers out of a load balancer. That includes a refused token, because a login can expire
during an outage, and a registry that has lost its data refuses every token.
"""

import mmap
from http import HTTPStatus
from typing import Final

from waypost._protocol.readiness import REASONS, ReadyState
from waypost.integrations._inbound.own_address import PROBE_HEADER

_STATES: Final = tuple(REASONS)


class Readiness:
    """The state of one registration, in memory that is shared with forked workers."""

    def __init__(self, state: ReadyState = "unregistered") -> None:
        self._index = mmap.mmap(-1, 1)
        self.state = state

    @property
    def state(self) -> ReadyState:
        return _STATES[self._index[0]]

    @state.setter
    def state(self, state: ReadyState) -> None:
        self._index[0] = _STATES.index(state)


required: Final[set[Readiness]] = set()
"""The registrations of this process. An application may be registered under several names."""


def readiness_response() -> tuple[HTTPStatus, list[tuple[str, str]], bytes]:
    """Return the status, headers and body that describe the readiness of this process."""
    # A probe can arrive before the hook has started, or after it has stopped.
    states: set[ReadyState] = {each.state for each in tuple(required)} or {"unregistered"}
    problem = "".join(f"{REASONS[each]}\n" for each in sorted(states) if each != "ready").encode()
    headers = [
        (PROBE_HEADER, "1"),
        ("cache-control", "no-store"),
        ("content-type", "text/plain"),
        ("content-length", str(len(problem))),
    ]
    return HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK, headers, problem
