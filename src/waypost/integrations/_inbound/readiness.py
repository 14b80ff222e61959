"""The response to ``GET /.waypost-ready``, which gates rolling deployments.

A server is not ready while the registry refuses to register it, because a rollout would then
replace working instances with instances that no consumer can find. An unreachable registry does not
affect readiness, because an outage of the registry must not stop deployments or restart servers.
"""

import mmap
from http import HTTPStatus
from typing import Final, Literal, get_args

from waypost.integrations._inbound.own_address import PROBE_HEADER

RegistrationVerdict = Literal["unknown", "not_refused", "refused"]
"""The registry's verdict on a server. It is "unknown" until the first attempt has ended."""
_VERDICTS: Final[tuple[RegistrationVerdict, ...]] = get_args(RegistrationVerdict)


class Readiness:
    """The verdict on one registration, in memory that is shared with forked workers."""

    def __init__(self) -> None:
        self._index = mmap.mmap(-1, 1)

    @property
    def verdict(self) -> RegistrationVerdict:
        return _VERDICTS[self._index[0]]

    @verdict.setter
    def verdict(self, verdict: RegistrationVerdict) -> None:
        self._index[0] = _VERDICTS.index(verdict)


required: Final[set[Readiness]] = set()
"""The registrations of this process. An application may be registered under several names."""


def readiness_response() -> tuple[HTTPStatus, list[tuple[str, str]], bytes]:
    """Return the status, headers and body that describe the readiness of this process.

    The body omits the registry's error, because anyone who can reach the server can read it.
    """
    verdicts = {each.verdict for each in tuple(required)}
    problem = b""
    if "refused" in verdicts:
        problem = b"The registry refused to register this server. See the server's log.\n"
    elif "unknown" in verdicts:
        problem = b"This server is being registered.\n"
    headers = [
        (PROBE_HEADER, "1"),
        ("content-type", "text/plain"),
        ("content-length", str(len(problem))),
    ]
    return HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK, headers, problem
