"""Convert log failures and rejected commands into client errors."""

from typing import Final

import msgspec

from waypost._base.protocol.native.commands import Command, Outcome, Refused, Removal
from waypost._server.catalog.failed_entry import FailedEntry
from waypost.errors import (
    ERRORS_BY_CODE,
    CorruptData,
    ReadOnly,
    Rejected,
    TimedOut,
    Unavailable,
    UnknownCheck,
    UnknownInstance,
    UnknownNode,
    UnknownService,
    WaypostError,
)

_GONE: Final = UnknownService, UnknownInstance, UnknownCheck, UnknownNode


def refusal(failure: BaseException | None, *, is_writable: bool, is_in_doubt: bool) -> WaypostError:
    """Build the error for a write or read that the log rejected."""
    if failure is not None:
        # The message of a failed entry names another client's write.
        why = "a log entry has failed" if isinstance(failure, FailedEntry) else failure
        return TimedOut(
            f"This node has stopped ({why}), and the change may or may not have been saved. "
            "Check the state after the node restarts."
        )
    if is_in_doubt:
        return TimedOut("The change may still be applied. Check the state before retrying.")
    if not is_writable:
        return ReadOnly(
            "The node's disk is full or read-only, so it cannot store this change. Free up space "
            "on the file system of its data directory."
        )
    return Unavailable("The log is not accepting writes right now. Try again in a moment.")


def unapplied(applied: int, error: Exception) -> Exception:
    """Build the error for a failure to apply the log entry that follows index ``applied``."""
    if isinstance(error, msgspec.MsgspecError):
        return CorruptData(
            f"Log entry {applied + 1} cannot be decoded ({error}) because a newer version wrote "
            "it. Upgrade this node, and it will resume from that entry."
        )
    return error


def error_of(refused: Refused) -> WaypostError:
    error_type = ERRORS_BY_CODE.get(refused.code, Rejected)
    return error_type(refused.message)


def require_applied(commands: list[Command], outcomes: list[Outcome]) -> None:
    """Raise the error of a write's first refusal, except that of a removal that found nothing."""
    for command, outcome in zip(commands, outcomes, strict=True):
        if type(outcome) is Refused:
            error = error_of(outcome)
            if not (isinstance(command, Removal) and isinstance(error, _GONE)):
                raise error


def unwrap(outcome: Outcome) -> int:
    """Return a command's result, or raise the corresponding error if it was rejected."""
    if isinstance(outcome, Refused):
        raise error_of(outcome)
    assert isinstance(outcome, int), "only a transaction may return bytes"
    return outcome
