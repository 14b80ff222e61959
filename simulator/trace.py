"""Record a run as a hash and as a readable event log.

The hash covers every delivery, start, stop and response with its time, so two runs with the same
hash are identical.
"""

from hashlib import blake2b

import msgspec

from waypost._consensus.core.contract import Ns

_encoder = msgspec.msgpack.Encoder()


class Line(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One line of the event log."""

    at: Ns
    text: str
    is_detail: bool
    """True for individual messages, which the short event log omits."""


class Trace:
    """The hash and event log of one run."""

    def __init__(self, *, details: bool) -> None:
        self.lines: list[Line] = []
        self.steps = 0
        self._details = details
        self._hash = blake2b(digest_size=8)

    def step(self, at: Ns, where: int, event: object) -> None:
        """Record an event at a machine or a client."""
        self.steps += 1
        self._hash.update(_encoder.encode((at, where, event)))
        if self._details:
            self.lines.append(Line(at, f"  {where} <- {event}", True))

    def add(self, at: Ns, text: str) -> None:
        """Add a line to the event log."""
        self._hash.update(text.encode())
        self.lines.append(Line(at, text, False))

    @property
    def digest(self) -> str:
        """The hash of all events so far."""
        return self._hash.hexdigest()


def text(lines: list[Line]) -> str:
    """Format event log lines as text with timestamps."""
    return "\n".join(f"{line.at / 1e6:10.3f} ms  {line.text}" for line in lines)
