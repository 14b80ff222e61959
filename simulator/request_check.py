"""Check that each proposal and read gets exactly one correct result.

A payload may appear in the log as often as it was proposed, minus the proposals whose result was
"refused" or "lost".
"""

import msgspec

from simulator.violation import Violation
from waypost._consensus.core.contract import Done, Entry, Index, Nid, RequestId


class ProcessHistory(msgspec.Struct):
    """The oracle's record of one process."""

    nid: Nid
    commit: Index
    handed: Index
    """The index of the last entry that the member has delivered."""
    applied: Index
    """The index of the last applied batch, or of the snapshot that the process loaded."""
    seq: int = 0
    pending: dict[RequestId, bytes] = {}
    """The payloads of pending proposals by request id. Pending reads have an empty payload."""


class RequestCheck:
    """Tracks the proposals and reads of all processes, and their results."""

    def __init__(self, shadow: list[Entry]) -> None:
        self._shadow = shadow
        self._commits_left: dict[bytes, int] = {}  # The remaining allowed commits per payload.

    def on_request(
        self, history: ProcessHistory, request_id: RequestId, payload: bytes = b""
    ) -> None:
        """Record that a process has submitted a proposal or a read."""
        history.pending[request_id] = payload
        if payload:
            self._commits_left[payload] = self._commits_left.get(payload, 0) + 1

    def on_response(self, history: ProcessHistory, done: Done) -> None:
        """Check that a proposal's result is correct and is reported only once."""
        payload = _completed(history, done.request_id)
        if payload and done.what in ("refused", "lost"):
            self.spend(payload, 0)
        elif done.what == "committed":
            is_known = payload and done.index <= len(self._shadow)
            if is_known and bytes(self._shadow[done.index - 1].payload) != payload:
                raise Violation(
                    "G4",
                    f"Node {history.nid} reported {done}, but a different entry is at that index.",
                )

    def spend(self, payload: bytes, index: Index) -> None:
        """Use up one proposal of a payload, which committed at ``index`` or failed if it is 0."""
        commits_left = self._commits_left.get(payload)
        if commits_left is None:
            return
        if commits_left == 0:
            raise Violation(
                "G4",
                f"Entry {index} contains a proposal that was reported as refused or lost."
                if index
                else "A proposal that is in the log was reported as refused or lost.",
            )
        self._commits_left[payload] = commits_left - 1

    def on_read_confirmed(
        self, history: ProcessHistory, request_id: RequestId, index: Index, committed: Index
    ) -> None:
        """Check a read index against ``committed``, the commit index when the read started."""
        _completed(history, request_id)
        if index < committed:
            raise Violation(
                "I8",
                f"Node {history.nid} confirmed a linearizable read at {index}, but {committed} "
                "was already committed when the read arrived.",
            )

    def on_read_failed(self, history: ProcessHistory, request_id: RequestId) -> None:
        """Record that a read has failed."""
        _completed(history, request_id)


def _completed(history: ProcessHistory, request_id: RequestId) -> bytes:
    payload = history.pending.pop(request_id, None)
    if payload is None:
        raise Violation(
            "G4", f"Node {history.nid} completed request {request_id}, which was not pending."
        )
    return payload
