"""The exceptions that Waypost raises, grouped by how to handle them.

::

    WaypostError
    ├── Invalid                The request is malformed or exceeds a limit.
    ├── Rejected               The request is valid but was refused. Do not retry.
    │   ├── UnknownService     The service has no registered instances.
    │   ├── UnknownInstance    The service has no instance with this id.
    │   ├── UnknownRollout     The service has no rollout.
    │   ├── UnknownCheck       The instance or node has no check with this id.
    │   ├── UnknownNode        No node with this name is registered.
    │   ├── UnknownSession     The session has expired.
    │   ├── UnknownLockSession The lock session has expired.
    │   ├── KeyChanged         The key does not have the expected revision.
    │   ├── Superseded         Another process has registered the same id.
    │   └── TooOld             The outcome of a retried write is no longer known.
    ├── NoInstance             No instance can be picked.
    ├── LockBusy               Another program holds the lock.
    ├── LockLost               The lock is no longer held.
    ├── Denied                 The token lacks the required grant.
    ├── Unavailable            The registry cannot respond now. A retry may succeed.
    │   ├── CutOff             The node has lost quorum. Try another node.
    │   ├── Unauthenticated    The token is missing or invalid.
    │   │   └── TokenExpired   The token or JWT was valid, but has expired.
    │   ├── Overloaded         The registry is shedding load.
    │   ├── ReadOnly           The disk is full or failing, so writes are rejected.
    │   ├── TooStale           The available data is older than requested.
    │   └── TimedOut           No response arrived. A write may still be applied.
    ├── ProtocolViolation      The peer violated the protocol.
    ├── CorruptData            Data files are damaged.
    └── StorageFailed          A disk write failed, and the process must restart.

Each class has a stable, machine-readable ``code`` and a ``retryable`` flag. Its docstring states
the problem in the first paragraph and the fix in the second, for ``docs/reference/errors.md``.
Internal bugs are caught by ``assert`` statements, which stay enabled in production.
"""

import re
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, Final
lazy from difflib import get_close_matches

__all__ = [
    "CorruptData",
    "CutOff",
    "Denied",
    "Invalid",
    "KeyChanged",
    "LockBusy",
    "LockLost",
    "NoInstance",
    "Overloaded",
    "ProtocolViolation",
    "ReadOnly",
    "Rejected",
    "StorageFailed",
    "Superseded",
    "TimedOut",
    "TokenExpired",
    "TooOld",
    "TooStale",
    "Unauthenticated",
    "Unavailable",
    "UnknownCheck",
    "UnknownInstance",
    "UnknownLockSession",
    "UnknownNode",
    "UnknownRollout",
    "UnknownService",
    "UnknownSession",
    "WaypostError",
]

MESSAGE_CHARS_MAX: Final = 2_048  # Only a message that quotes long input is shortened.
_FIELD_CHARS_MAX: Final = 253  # An error's field name can be a metadata key from a client.


# The secrets that can be recognized in any text, even if their end has been cut off.
_SECRET: Final = (
    # A token, an invite or a cluster secret: the text after "wpt_", "wpn_" or "wps_".
    r"(?<=wp[nst]_)\w{16,}"
    # A JWT: the text after an "eyJ" that starts a word, as in "eyJHEADER.CLAIMS.SIGNATURE".
    r"|(?<![\w-]eyJ)(?<=eyJ)[\w-]{16,}(?:\.[\w-]*){0,2}"
    # A user's own token, such as a UUID: the TOKEN in "TOKEN@host:8300" or in "TOKEN@host#...".
    r"|(?<![\w-])[0-9A-Fa-f-]{30,}+(?=@[\w.\[\]:,-]{1,300}?(?::\d|#))"
    # The credentials in a URL: the "user:password" in "https://user:password@host".
    r"|(?<=://)[^\s/@]{1,300}+(?=@)"
)

# The longest secret is a JWT. This bounds the search in a long text.
_SECRET_CHARS_MAX: Final = 4_000


class WaypostError(Exception):
    """The base class of all Waypost errors.

    Attributes:
        code: A stable, machine-readable identifier of the error class.
        retryable: Whether the same request may succeed if it is sent again.
        message: A human-readable description of the problem.
    """

    code: ClassVar[str] = "error"
    retryable: ClassVar[bool] = False

    def __init__(self, message: str) -> None:
        self.message = shortened(message)
        super().__init__(self.message)


class Invalid(WaypostError):
    """The request is malformed or exceeds a limit.

    Correct the field that the message names.

    Attributes:
        field: The name of the invalid field or argument, or "" if no single field is at fault.
    """

    code = "invalid"

    def __init__(self, message: str, *, field: str = "") -> None:
        super().__init__(message)
        self.field = shortened(field, _FIELD_CHARS_MAX)


class Rejected(WaypostError):
    """The request is valid, but the registry refused it.

    Follow the advice in the message. Retrying will not help.
    """

    code = "rejected"


class UnknownService(Rejected):
    """The service has no registered instances.

    Check the name with ``waypost list services``, or register an instance.
    """

    code = "unknown-service"


class UnknownInstance(Rejected):
    """The service has no instance with the given id.

    Check the id. If the instance has expired, register it again.
    """

    code = "unknown-instance"


class UnknownCheck(Rejected):
    """The instance or node has no health check with the given id.

    List the checks with ``waypost list checks``.
    """

    code = "unknown-check"


class UnknownNode(Rejected):
    """No node with the given name is registered or has health checks.

    Check the name, or register the node first.
    """

    code = "unknown-node"


class UnknownRollout(Rejected):
    """The service has no rollout.

    Start one with ``waypost rollout``.
    """

    code = "unknown-rollout"


class UnknownSession(Rejected):
    """The session or lease has expired, or never existed.

    Register again. The Python client does this by itself.
    """

    code = "unknown-session"


class UnknownLockSession(Rejected):
    """The lock session has expired or never existed.

    Create a new lock session and reacquire the lock.
    """

    code = "unknown-holder"


class KeyChanged(Rejected):
    """The key does not have the revision that the write requires, so nothing was changed.

    Read the key again, and repeat the write with its new revision.
    """

    code = "key-changed"


class Superseded(Rejected):
    """Another process has registered the same instance id with a newer incarnation.

    Stop updating the instance, and give each process its own id.
    """

    code = "superseded"


class TooOld(Rejected):
    """The write was retried too late, so the registry cannot determine whether it was applied.

    Read the current state instead of retrying again.
    """

    code = "too-old"


class NoInstance(WaypostError):
    """No instance can be picked, because none is registered, none is healthy or all are drained.

    Run ``waypost resolve NAME --health any`` to see the state of each instance.
    """

    code = "no-instance"


class LockBusy(WaypostError):
    """The lock did not become free within the time that the caller would wait.

    Skip the work, try again later, or wait longer.
    """

    code = "lock-busy"


class LockLost(WaypostError):
    """The lock is no longer held, so another program may soon have it.

    Stop the work that the lock protects. To continue, acquire the lock again.
    """

    code = "lock-lost"


class Denied(WaypostError):
    """The client's identity lacks the grant that this operation requires.

    Ask an admin for a grant that permits it.
    """

    code = "denied"


class Unavailable(WaypostError):
    """The registry is unreachable or cannot handle the request now.

    Retry later, or use another node. ``waypost status`` shows a node's problems.
    """

    code = "unavailable"
    retryable = True


class CutOff(Unavailable):
    """The node has lost quorum. Clients receive this error as ``Unavailable``."""


class Unauthenticated(Unavailable):
    """The registry requires a token, or does not recognize the token that was sent.

    Set ``$WAYPOST`` to the connection string from ``waypost allow``, or send its token over HTTPS.
    The Python client retries, because its token file may be updated. Meanwhile, a running client
    keeps its cached data, and a new one raises this error.

    Attributes:
        cluster: The id of the registry, if an up-to-date node has confirmed that it does not admit
            the client. Otherwise, the id is "", and the error is no proof of a revocation.
    """

    code = "unauthenticated"

    def __init__(self, message: str, *, cluster: str = "") -> None:
        super().__init__(message)
        self.cluster = cluster


class TokenExpired(Unauthenticated):
    """The token or JWT has expired. It was not revoked.

    Log in again with a current JWT, or ask an admin to run ``waypost rotate``. The Python client
    logs in again as soon as its file has a valid token or JWT. Meanwhile, it uses its cached data,
    unless it has started with a token that a rotation has replaced. Every HTTP API and xDS send the
    code in the header ``X-Waypost-Error``.

    Attributes:
        cluster: Always "", because an expiry is no revocation.
    """

    code = "token-expired"


class Overloaded(Unavailable):
    """The registry is shedding load.

    Retry after ``retry_after`` seconds.

    Attributes:
        retry_after: How long to wait before retrying, in seconds.
    """

    code = "overloaded"

    def __init__(self, message: str, *, retry_after: float = 1.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class ReadOnly(Unavailable):
    """The registry's disk is full or failing. Reads still work, but writes are rejected.

    Free up space on the disk, or replace it.
    """

    code = "read-only"


class TooStale(Unavailable):
    """The available data is older than the request allows.

    Use another node, or allow older data with ``max_stale``.
    """

    code = "too-stale"


class TimedOut(Unavailable):
    """No response arrived in time. If the request was a write, it may still be applied.

    Read the current state before you repeat a write.
    """

    code = "timed-out"


class ProtocolViolation(WaypostError):
    """The peer violated the protocol, and the connection was closed.

    Check that the address is a node's native port, which is 8300 by default.
    """

    code = "protocol-violation"


class CorruptData(WaypostError):
    """Data files are damaged, or were written by an incompatible version of Waypost.

    Use that version, replace the member, or restore a backup.
    """

    code = "corrupt-data"


class StorageFailed(WaypostError):
    """A disk write or fsync failed.

    Check the disk, and restart the node to recover the on-disk state.
    """

    code = "storage-failed"


# The errors that can be sent to clients.
ERRORS_BY_CODE: dict[str, type[WaypostError]] = {
    error.code: error
    for error in (
        Invalid,
        Rejected,
        UnknownService,
        UnknownInstance,
        UnknownCheck,
        UnknownRollout,
        UnknownNode,
        UnknownSession,
        UnknownLockSession,
        Superseded,
        TooOld,
        NoInstance,
        Denied,
        Unavailable,
        Unauthenticated,
        TokenExpired,
        Overloaded,
        ReadOnly,
        TooStale,
        TimedOut,
        ProtocolViolation,
    )
}


def unsupported_format(subject: str, found: int, supported: int) -> CorruptData:
    """Build the error for stored data in a format that this version cannot read."""
    if found < supported:
        return CorruptData(
            f"{subject} was written by an earlier, unreleased build of Waypost (format {found} "
            f"instead of {supported}), and cannot be converted. Serve it with that build, start a "
            "new registry elsewhere, and copy the declarations with 'waypost export' and 'waypost "
            "apply', and the instances with 'waypost sync'."
        )
    return CorruptData(
        f"{subject} has format {found}, but this version of Waypost reads format {supported}. "
        "Upgrade Waypost, or run the version that wrote it."
    )


def redacted(text: str) -> str:
    """Replace the tokens, JWTs and other secrets in a text with "..."."""
    is_suspect = "wp" in text or "eyJ" in text or "@" in text  # This is much faster than a search.
    return re.sub(_SECRET, "...", text) if is_suspect else text


def repr_without(*secret_fields: str) -> Callable[..., str]:
    """Build the ``__repr__`` of a struct, which omits the fields that can hold a secret."""

    def shown(struct: Any) -> str:
        names = (name for name in struct.__struct_fields__ if name not in secret_fields)
        fields = "".join(f"{name}={getattr(struct, name)!r}, " for name in names)
        return f"{type(struct).__name__}({fields}...)"

    return shown


def shortened(text: str, chars_max: int = MESSAGE_CHARS_MAX) -> str:
    """Replace the middle of a text with "..." if the text is longer than ``chars_max``.

    Both ends are preserved, because a message starts with the problem and ends with the fix.
    Secrets are removed first, because the end of one could not be recognized afterward.
    """
    # Searching a huge text for secrets would be slow, so first drop most of its middle. Each end
    # keeps a margin that is long enough for a whole secret.
    scanned = chars_max + _SECRET_CHARS_MAX
    if len(text) > 2 * scanned:
        text = f"{text[:scanned]}...{text[-scanned:]}"
    text = redacted(text)

    if len(text) <= chars_max:
        return text
    half = (chars_max - 3) // 2
    return f"{text[:half]}...{text[-half:]}"


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return a sentence that suggests the closest known word, or "" if none is close.

    The sentence starts with a space, so that it can be appended to another sentence.
    """
    by_lower = {candidate.lower(): candidate for candidate in known}
    matches = get_close_matches(word[:80].lower(), by_lower, n=1)
    return f" Did you mean {by_lower[matches[0]]!r}?" if matches else ""


def with_cause(problem: str, cause: object) -> str:
    """Combine a problem and its cause into one error message.

    ``problem`` must not end with a period. If the cause is a full sentence, it is appended as a
    separate sentence. If the cause is a phrase, such as "connection refused", it is appended after
    a colon.
    """
    text = str(cause)
    return f"{problem}. {text}" if text.endswith((".", "?")) else f"{problem}: {text}."


def none_of(value: str, allowed: Iterable[str]) -> str:
    """Build the error message for a value that is not one of the allowed values.

    The message lists the allowed values and suggests the closest match.
    """
    choices = tuple(allowed)
    listed = ", ".join(filter(None, choices))
    return f"{value[:80]!r} is not one of {listed}.{did_you_mean(value, choices)}"
