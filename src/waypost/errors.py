"""Every error that Waypost raises, named by what the caller can do about it.

    WaypostError
    ├── Invalid            the request is wrong: names the field, the limit and the remedy
    ├── Rejected           the request is valid, but the catalog refuses it; a retry will not help
    │   ├── UnknownService     no instance of that service is registered
    │   ├── UnknownInstance    the service has no instance with that id
    │   ├── UnknownCheck       the instance or node has no check with that id
    │   ├── UnknownNode        no node of that name is registered
    │   ├── UnknownSession     the session has ended; open a new one and register again
    │   ├── UnknownLockSession the lock session has ended; open a new one and acquire again
    │   ├── Superseded         a newer incarnation has this id; the older one must stop
    │   └── TooOld             a repeated write whose outcome is no longer known
    ├── NoInstance         no instance can be picked; the message says why
    ├── Denied             the token is known, and its identity may not do this
    ├── Unavailable        the registry cannot answer now; a retry may help
    │   ├── CutOff             this node cannot reach a majority; another node may: ask there
    │   ├── Unauthenticated    the registry wants a token, or another one than it got
    │   ├── Overloaded         the registry sheds load; retry after the given time
    │   ├── ReadOnly           the disk is full or failing: reads work, writes are refused
    │   ├── TooStale           the answer would be older than the caller allows
    │   └── TimedOut           the outcome is unknown: the change may still be applied
    ├── ProtocolViolation  the other side does not speak the protocol; the connection is closed
    ├── CorruptData        files on disk are damaged and a single node cannot repair them
    └── StorageFailed      the disk refused a write: the process must end, and its restart recovers

Each class has a stable, machine-readable ``code`` and says whether the same request may be sent
again (``retryable``).  Our own mistakes are caught by ``assert``, which stays on in production.
"""

from collections.abc import Iterable
from typing import ClassVar

__all__ = [
    "CorruptData",
    "CutOff",
    "Denied",
    "Invalid",
    "NoInstance",
    "Overloaded",
    "ProtocolViolation",
    "ReadOnly",
    "Rejected",
    "StorageFailed",
    "Superseded",
    "TimedOut",
    "TooOld",
    "TooStale",
    "Unauthenticated",
    "Unavailable",
    "UnknownCheck",
    "UnknownInstance",
    "UnknownLockSession",
    "UnknownNode",
    "UnknownService",
    "UnknownSession",
    "WaypostError",
]


class WaypostError(Exception):
    """The base of all errors; catch it to catch everything that Waypost raises."""

    code: ClassVar[str] = "error"
    retryable: ClassVar[bool] = False

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message


class Invalid(WaypostError):
    """The request is wrong; the message names the field, the limit and the remedy."""

    code = "invalid"

    def __init__(self, message: str, *, field: str = "") -> None:
        super().__init__(message)
        self.field = field


class Rejected(WaypostError):
    """The request is valid, but the catalog refuses it."""

    code = "rejected"


class UnknownService(Rejected):
    """No instance of that service is registered."""

    code = "unknown-service"


class UnknownInstance(Rejected):
    """The service has no instance with that id."""

    code = "unknown-instance"


class UnknownCheck(Rejected):
    """The instance or node has no check with that id."""

    code = "unknown-check"


class UnknownNode(Rejected):
    """No node of that name is registered, and none of that name has checks."""

    code = "unknown-node"


class UnknownSession(Rejected):
    """The session has ended or never existed: open a new one and register again."""

    code = "unknown-session"


class UnknownLockSession(Rejected):
    """The lock session has ended or never existed: open a new one and acquire again."""

    code = "unknown-holder"


class Superseded(Rejected):
    """A newer incarnation has this id."""

    code = "superseded"


class TooOld(Rejected):
    """The outcome of a repeated write is no longer known: read the state, do not repeat it."""

    code = "too-old"


class NoInstance(WaypostError):
    """No instance can be picked: none is registered, none is healthy, or all are drained."""

    code = "no-instance"


class Denied(WaypostError):
    """The identity may not do this: a grant is missing."""

    code = "denied"


class Unavailable(WaypostError):
    """The registry cannot answer now."""

    code = "unavailable"
    retryable = True


class CutOff(Unavailable):
    """This node cannot reach a majority.  Clients receive it as ``Unavailable``."""


class Unauthenticated(Unavailable):
    """The registry wants a token, or does not know the one that it got.

    A client keeps what it knew, and goes on asking: somebody may put a new token into its file.
    """

    code = "unauthenticated"


class Overloaded(Unavailable):
    """The registry sheds load; ``retry_after`` is in seconds."""

    code = "overloaded"

    def __init__(self, message: str, *, retry_after: float = 1.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class ReadOnly(Unavailable):
    """The disk is full or failing: reads work, writes are refused."""

    code = "read-only"


class TooStale(Unavailable):
    """The available answer is older than the caller allows."""

    code = "too-stale"


class TimedOut(Unavailable):
    """The outcome is unknown: the change may still be applied."""

    code = "timed-out"


class ProtocolViolation(WaypostError):
    """The other side violated the protocol; the connection is closed."""

    code = "protocol-violation"


class CorruptData(WaypostError):
    """Files cannot be read: they are damaged or newer than this version.  The message says more."""

    code = "corrupt-data"


class StorageFailed(WaypostError):
    """The disk refused a write or a sync.  Only a restart can tell what it holds now."""

    code = "storage-failed"


ERRORS_BY_CODE: dict[str, type[WaypostError]] = {
    error.code: error
    for error in (
        Invalid,
        Rejected,
        UnknownService,
        UnknownInstance,
        UnknownCheck,
        UnknownNode,
        UnknownSession,
        UnknownLockSession,
        Superseded,
        TooOld,
        NoInstance,
        Denied,
        Unavailable,
        Unauthenticated,
        Overloaded,
        ReadOnly,
        TooStale,
        TimedOut,
        ProtocolViolation,
    )
}
"""The errors that are sent to clients, by the code that stands for them."""


def did_you_mean(given: str, known: Iterable[str]) -> str:
    """Return the end of a message that suggests the known word nearest to the given one, if any."""
    from difflib import get_close_matches

    by_lower = {word.lower(): word for word in known}
    near = get_close_matches(given[:80].lower(), by_lower, n=1)
    return f": did you mean {by_lower[near[0]]!r}?" if near else ""


def none_of(given: str, allowed: Iterable[str]) -> str:
    """Return a message that lists the allowed values and suggests the nearest one."""
    named = tuple(allowed)
    return f"{given[:80]!r} is none of {', '.join(filter(None, named))}{did_you_mean(given, named)}"
