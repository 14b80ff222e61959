"""Turns failures of the log and refusals of the catalog into errors for clients."""

import msgspec

from waypost._protocol.commands import Outcome, Refused
from waypost.errors import (
    ERRORS_BY_CODE,
    CorruptData,
    ReadOnly,
    Rejected,
    TimedOut,
    Unavailable,
    WaypostError,
)


def refusal(failure: BaseException | None, *, is_writable: bool, is_in_doubt: bool) -> WaypostError:
    """The error for a write or a read that the log refused."""
    if failure is not None:
        return TimedOut(
            f"this node stopped ({failure}); the change may or may not survive: "
            "ask again after the restart"
        )
    if is_in_doubt:
        return TimedOut("the change may still be applied: check the state before retrying")
    if not is_writable:
        return ReadOnly(
            "the node's disk is full, so it only answers reads: free space on the file system "
            "of its data directory"
        )
    return Unavailable("the log takes no writes right now: retry in a moment")


def unapplied(applied: int, error: Exception) -> WaypostError:
    """The error of a node that cannot apply the entry after ``applied``."""
    if isinstance(error, msgspec.MsgspecError):
        return CorruptData(
            f"entry {applied + 1} of the log cannot be read ({error}): a newer version wrote it; "
            "upgrade this node, and it goes on from there"
        )
    return CorruptData(
        f"entry {applied + 1} of the log could not be applied ({error!r}): this is a bug; keep the "
        "data directory, and report it with this line"
    )


def unwrap(outcome: Outcome) -> int:
    """Return what a command yielded, or raise the error of its refusal."""
    if isinstance(outcome, Refused):
        raise ERRORS_BY_CODE.get(outcome.code, Rejected)(outcome.message)
    assert isinstance(outcome, int), "only a transaction yields bytes"
    return outcome
