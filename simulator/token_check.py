"""Checks that each token gets one answer, and that the answer is true (G4).

A payload may be in the log as often as it was proposed, minus the proposals that were answered with
"refused" or "lost".
"""

import msgspec

from simulator.violation import Violation
from waypost._consensus.core.contract import Done, Entry, Index, Nid, Token


class ProcessHistory(msgspec.Struct):
    """What the oracle knows about one process."""

    nid: Nid
    commit: Index
    handed: Index
    """The last entry that its member has handed out."""
    applied: Index
    """The last batch that was applied, or the snapshot that the process started from."""
    seq: int = 0
    unanswered: dict[Token, bytes] = {}
    """Proposals and reads without an answer; the payload of a read is empty."""


class TokenCheck:
    """The proposals and reads of all processes, and the answers to them."""

    def __init__(self, shadow: list[Entry]) -> None:
        self._shadow = shadow
        self._chances: dict[bytes, int] = {}  # how often each payload may still be committed

    def asks(self, life: ProcessHistory, token: Token, payload: bytes = b"") -> None:
        """A process proposes a payload, or asks for a read."""
        life.unanswered[token] = payload
        if payload:
            self._chances[payload] = self._chances.get(payload, 0) + 1

    def answers(self, life: ProcessHistory, done: Done) -> None:
        """A proposal is answered: once, and truthfully (G4)."""
        payload = _answered(life, done.token)
        if payload and done.what in ("refused", "lost"):
            self.spend(payload, 0)
        elif done.what == "committed":
            is_known = payload and done.index <= len(self._shadow)
            if is_known and bytes(self._shadow[done.index - 1].payload) != payload:
                raise Violation("G4", f"node {life.nid} answers {done}, but another entry is there")

    def spend(self, payload: bytes, index: Index) -> None:
        """A payload is at ``index`` in the log, or will never be, if that is 0."""
        chances = self._chances.get(payload)
        if chances is None:
            return
        if chances == 0:
            raise Violation(
                "G4",
                f"a proposal was refused or lost, but it is in the log (entry {index})"
                if index
                else "a proposal is in the log, but was answered with refused or lost",
            )
        self._chances[payload] = chances - 1

    def confirms(self, life: ProcessHistory, token: Token, index: Index, committed: Index) -> None:
        """A read is confirmed.  ``committed`` was committed when it was asked for (I8)."""
        _answered(life, token)
        if index < committed:
            raise Violation(
                "I8",
                f"node {life.nid} confirms a linearizable read at {index}, but {committed} was "
                "already committed when the read arrived",
            )

    def fails_read(self, life: ProcessHistory, token: Token) -> None:
        """A read has failed."""
        _answered(life, token)


def _answered(life: ProcessHistory, token: Token) -> bytes:
    payload = life.unanswered.pop(token, None)
    if payload is None:
        raise Violation("G4", f"node {life.nid} answers token {token} twice, or without a request")
    return payload
