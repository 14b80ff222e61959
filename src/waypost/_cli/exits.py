"""The exit codes of the commands, so that scripts do not need to parse messages.

    0    Success.
    1    The service, instance, rollout or machine does not exist.
    2    The service exists but has no usable instance.
    3    The registry is unreachable or unavailable, and no result is cached.
    4    The registry rejected the request, and a retry would fail too.
    5    The command ran but found a problem, such as an unconfirmed drain, a rollback, a
         failed demo or doctor check, or a node that reports an error.
    6    The version has no verdict, because its rollout needs an operator or the wait timed out.
    64   The command line is invalid.
    65   The data on disk is corrupt or has an unsupported format.
    70   A disk failure or an internal error stopped the node. It recovers on restart.
    71   The node cannot listen on its address.
    74   A file or directory cannot be read or written.
    75   The lock did not become free in time, so the command has not run.
    76   The lock was lost, so the command was stopped.
    130  The command was interrupted with Ctrl-C.
    141  The output pipe was closed.

Codes 64 to 76 follow BSD's sysexits(3), so a usage error cannot be mistaken for a lookup result (1
or 2). Otherwise, ``waypost run`` and ``waypost lock`` exit with the exit code of their command.
"""

from typing import Final

from waypost.errors import (
    CorruptData,
    Invalid,
    LockBusy,
    LockLost,
    NoInstance,
    StorageFailed,
    Unauthenticated,
    Unavailable,
    UnknownInstance,
    UnknownNode,
    UnknownRollout,
    UnknownService,
    WaypostError,
)

OK: Final = 0
UNKNOWN: Final = 1
NONE_HEALTHY: Final = 2
NO_RESPONSE: Final = 3
REFUSED: Final = 4
NOT_AS_WANTED: Final = 5
PAUSED: Final = 6
USAGE: Final = 64
DAMAGED: Final = 65
DISK_FAILED: Final = 70
BROKEN: Final = 70
CANNOT_LISTEN: Final = 71
FILE_FAILED: Final = 74
LOCK_BUSY: Final = 75
LOCK_LOST: Final = 76
INTERRUPTED: Final = 130
PIPE_CLOSED: Final = 141


def exit_code_of(error: WaypostError) -> int:
    match error:
        case UnknownService() | UnknownInstance() | UnknownRollout() | UnknownNode():
            return UNKNOWN
        case NoInstance():
            return NONE_HEALTHY
        case LockBusy():
            return LOCK_BUSY
        case LockLost():
            return LOCK_LOST
        case Unauthenticated():
            return REFUSED
        case Unavailable():
            return NO_RESPONSE
        case Invalid():
            return USAGE
        case CorruptData():
            return DAMAGED
        case StorageFailed():
            return DISK_FAILED
        case _:
            return REFUSED
