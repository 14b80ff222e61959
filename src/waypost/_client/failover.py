"""Which address to try next, and when.

The first round tries every address without delay.  When it has failed, the client waits before each
attempt, for longer each time (``backoff``).  It also waits longer for an answer with each round:
nodes to which every client comes at once answer late, and a client that gives up and comes again
only adds to the queue.  After a connection that lived the next attempt is made at once.  One that
was lost as soon as it stood counts as a failure, or a registry that accepts and drops connections
would be hammered.

Clients start at a random address, so that they spread over all of them.  What a registry tells of
its members is added to the addresses that were given, each at a random place: one address is enough
to start from, and what was given is never forgotten.

Invariant: ``_at`` is the index of the address that is next; ``_failures`` counts since the last
connection that lived.  Knows no clock and no random module.
"""

from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from waypost._client.backoff import Backoff
from waypost._protocol.addresses import ADDRESSES_MAX, Address

BACKOFF: Final = Backoff(base_ms=50, cap_ms=2_000)
LIVED_MS: Final = 1_000
"""A connection that held for so long has lived."""
PATIENCE_DOUBLINGS: Final = 3


class Attempt(msgspec.Struct, frozen=True, gc=False):
    """What to do next: wait, then connect there."""

    address: Address
    wait_ms: int
    patience: int
    """How many times as long as usual an answer is waited for."""


class Failover:
    """The order of the addresses of one registry, as one client goes through them."""

    __slots__ = ("_at", "_backoff", "_failures", "_given", "_order", "_random", "_whys")

    def __init__(self, addresses: Sequence[Address], random: Callable[[], float]) -> None:
        """``draw`` yields random numbers in [0, 1)."""
        self._random = random
        self._given = frozenset(addresses)
        self._order = _shuffled(addresses, random)
        self._at = 0
        self._failures = 0
        self._whys: dict[Address, str] = {}
        self._backoff = BACKOFF

    @property
    def has_choice(self) -> bool:
        """Whether there is more than one address."""
        return len(self._order) > 1

    @property
    def has_tried_all(self) -> bool:
        """Whether a whole round failed since a connection last lived."""
        return self._failures >= len(self._order)

    @property
    def others(self) -> list[Address]:
        """All addresses in the order in which they would be tried, the next one first."""
        return self._order[self._at :] + self._order[: self._at]

    def hurry(self, within_ms: int) -> None:
        """Let no wait be longer than that: a lease would be over by then."""
        cap_ms = min(self._backoff.cap_ms, within_ms)
        self._backoff = msgspec.structs.replace(self._backoff, cap_ms=cap_ms)

    def learn(self, members: Sequence[Address]) -> list[Address]:
        """Note who belongs to the registry now; returns those that are new."""
        at = self._order[self._at]
        fresh = [member for member in dict.fromkeys(members) if member not in self._order]
        for address in fresh:
            self._order.insert(int(self._random() * (len(self._order) + 1)), address)
        retained = self._given | {at, *members}
        for address in [each for each in self._order if each not in retained]:
            if len(self._order) > ADDRESSES_MAX:
                self._order.remove(address)  # a member once
        self._at = self._order.index(at)
        return fresh

    def next(self) -> Attempt:
        """Say where to connect, and how long to wait before."""
        count = len(self._order)
        wait_ms = self._backoff.wait_ms(self._failures - count + 1, self._random())
        patience = 1 << min(self._failures // count, PATIENCE_DOUBLINGS)
        return Attempt(self._order[self._at], wait_ms, patience)

    def failed(self, address: Address, why: str) -> None:
        """Note that it could not be connected to."""
        self._failures += 1
        self._whys[address] = why
        self._leave(address)

    def lost(self, address: Address, why: str, lived_ms: int) -> None:
        """Note that a connection to it ended, after so long."""
        if lived_ms >= LIVED_MS:
            self._failures = 0
            self._whys.clear()
            self._whys[address] = why
            self._leave(address)
        else:
            self.failed(address, why)

    def moved(self, address: Address) -> None:
        """Note that the client is connected to this one now, by choice."""
        self._at = self._order.index(address)

    def whys(self) -> str:
        """Say why each address failed, for people."""
        return "; ".join(f"{address}: {why}" for address, why in self._whys.items())

    def _leave(self, address: Address) -> None:
        if self._order[self._at] == address:
            self._at = (self._at + 1) % len(self._order)


def _shuffled(addresses: Sequence[Address], random: Callable[[], float]) -> list[Address]:
    """Fisher and Yates' shuffle."""
    order = list(addresses)
    for end in range(len(order) - 1, 0, -1):
        other = int(random() * (end + 1))
        order[end], order[other] = order[other], order[end]
    return order
