"""Chooses the next registry address to connect to, and the delay before the attempt.

The first round tries every address without delay, and later attempts use exponential backoff. The
connect timeout also grows with each round. Nodes respond slowly when all clients reconnect
together, and a client that times out and retries only lengthens the queue. After a TLS
handshake has timed out, the next attempt therefore gets the longest timeout.

After a stable connection is lost, the next attempt is immediate. A connection that closes within
``LIVED_MS`` counts as a failure, to avoid hammering a node that accepts and then drops connections.

Addresses are shuffled so that clients spread over all nodes. Nodes that the registry advertises
are added, so one configured address is enough. A node that it no longer advertises is tried last,
because its machine may be gone. Configured addresses are never removed.

A client can also search for a better node while it is still connected. ``search_wait_ms`` computes
the delay between those searches, independently of ``NodeFailover``.

Invariants: ``_at`` is the index of the next address, and ``_failures`` counts the failures since
the last stable connection. This module reads no clock and uses an injected random source.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

import msgspec

from waypost._base.net.backoff import Backoff
from waypost._base.protocol.access.addresses import ADDRESSES_MAX, Address
from waypost._base.protocol.access.connection_string import add_advice
from waypost._base.protocol.access.credentials import quotable
from waypost.errors import Unavailable, with_cause

# The backoff between reconnection attempts. The delay is capped so that clients reconnect within
# seconds even after a long outage.
BACKOFF: Final = Backoff(base_ms=50, cap_ms=2_000)

# The longest delay after a node has refused the login. Such an attempt costs the node a TLS
# handshake, unlike an attempt that does not reach it.
REFUSED_CAP_MS: Final = 5_000

# The backoff between the attempts of a connected client to find a node that has a quorum. Each
# attempt costs a TLS handshake, so the delay grows. When the other nodes regain their quorum, the
# lease of the client's session starts again, and the client must find them before it ends. The cap
# is therefore half of the default lease.
SEARCH_BACKOFF: Final = Backoff(base_ms=500, cap_ms=5_000)

# The random share of a delay between handshakes. Full jitter would double their rate.
_HANDSHAKE_JITTER: Final = 0.2

# A connection that stays open this long is stable. One that closes sooner counts as a failed
# attempt, so the client backs off.
LIVED_MS: Final = 1_000

# The most doublings of the connect timeout. Without a limit, an unreachable node would delay the
# attempts on the other nodes for too long.
TIMEOUT_DOUBLINGS: Final = 3


class Attempt(msgspec.Struct, frozen=True, gc=False):
    address: Address
    wait_ms: int
    timeout_factor: int  # The factor by which to multiply the connect timeout.


class NodeFailover:
    """The order in which one client tries the addresses of a registry."""

    def __init__(self, addresses: Sequence[Address], random: Callable[[], float]) -> None:
        """Shuffle the addresses. ``random`` must return numbers in [0, 1)."""
        self._random = random
        self._given = frozenset(addresses)
        self._order = _shuffled(addresses, random)
        self._at = 0
        self._failures = 0

        # Whether a TLS handshake has timed out since the last stable connection.
        self._was_busy = False

        # Whether the last failed attempt reached a node, which refused the login.
        self._was_refused = False

        self.whys: dict[Address, str] = {}  # The latest reason for each address that has failed.

        # The upper limit for every delay, which `limit_delay` lowers for a short lease.
        self._delay_max_ms = REFUSED_CAP_MS

    @property
    def has_choice(self) -> bool:
        return len(self._order) > 1

    @property
    def has_failures(self) -> bool:
        return self._failures > 0

    @property
    def has_tried_all(self) -> bool:
        """Whether every address has failed since the last stable connection."""
        return self._failures >= len(self._order)

    @property
    def addresses(self) -> list[Address]:
        """All addresses in the order in which they will be tried, starting with the current one."""
        return self._order[self._at :] + self._order[: self._at]

    def limit_delay(self, delay_ms: int) -> None:
        """Cap the backoff at ``delay_ms``, so that the client reconnects before its lease ends."""
        self._delay_max_ms = min(self._delay_max_ms, delay_ms)

    def learn(self, nodes: Sequence[Address]) -> list[Address]:
        """Update the list of advertised nodes, and return the newly added addresses."""
        current, *others = self.addresses
        fresh = [node for node in dict.fromkeys(nodes) if node not in self._order]
        wanted = self._given.union(nodes)
        still_wanted = [address for address in others if address in wanted]
        preferred = _shuffled(still_wanted + fresh, self._random)
        unadvertised = [address for address in others if address not in wanted]

        # Keep as many unadvertised addresses as fit beside the current and the preferred ones.
        room = max(0, ADDRESSES_MAX - 1 - len(preferred))
        self._order = [current, *preferred, *unadvertised[:room]]
        self._at = 0
        return fresh

    def recall(self, known: Sequence[Address], former: Sequence[Address]) -> None:
        """Add the addresses from an earlier process, and put those of former members last."""
        others = [address for address in known if address not in self._order]
        order = self._order + _shuffled(others, self._random)
        self._order = sorted(order, key=lambda address: address in former)

    def has_untried(self, pending: Collection[Address]) -> bool:
        """Return True if the first round has an address that has not failed and is not pending."""
        return self._failures + len(pending) < len(self._order)

    def next(self, pending: Collection[Address] = ()) -> Attempt:
        """Return the next attempt. ``pending`` has the addresses that are still being tried."""
        while self._order[self._at] in pending:
            self._advance_from(self._order[self._at])
        return Attempt(self._order[self._at], self._wait_ms(), self._timeout_factor())

    def _wait_ms(self) -> int:
        cap_ms = BACKOFF.cap_ms
        jitter = self._random()
        if self._was_refused:
            cap_ms = REFUSED_CAP_MS
            jitter = _narrow(jitter)
        backoff = msgspec.structs.replace(BACKOFF, cap_ms=min(cap_ms, self._delay_max_ms))

        # This number is not positive until every address has failed, so the first round has no
        # delays.
        backoff_step = self._failures - len(self._order) + 1
        return backoff.wait_ms(backoff_step, jitter)

    def _timeout_factor(self) -> int:
        failed_rounds = self._failures // len(self._order)
        doublings = TIMEOUT_DOUBLINGS if self._was_busy else min(failed_rounds, TIMEOUT_DOUBLINGS)
        return int(2**doublings)

    def failed(
        self, address: Address, why: str, *, is_busy: bool = False, is_refused: bool = False
    ) -> None:
        """Record a failed connection attempt.

        ``is_busy`` means that its handshake timed out, and ``is_refused`` that its login failed.
        """
        self._was_refused = is_refused
        self._was_busy |= is_busy
        self._failures += 1
        self.whys[address] = why
        self._advance_from(address)

    def lost(self, address: Address, why: str, lived_ms: int) -> None:
        """Record that a connection was lost after ``lived_ms`` milliseconds."""
        if lived_ms >= LIVED_MS:
            self._failures = 0
            self._was_busy = False
            self.whys.clear()
            self.whys[address] = why
            self._advance_from(address)
        else:
            self.failed(address, why)

    def start_over(self) -> None:
        """Try every address without delay again, as if none of them had failed."""
        self._failures = 0

    def moved(self, address: Address) -> None:
        if address not in self._order:
            self._order.append(address)
        self._at = self._order.index(address)

    def _advance_from(self, address: Address) -> None:
        """Advance to the next address, if ``address`` is the current one."""
        if self._order[self._at] == address:
            self._at = (self._at + 1) % len(self._order)


def search_wait_ms(failures: int, lease_ms: int, random: float) -> int:
    """Return the delay before the next search for a node. ``lease_ms`` is 0 without a session."""
    wait_ms: float = SEARCH_BACKOFF.wait_ms(failures, jitter=1)
    if lease_ms:
        wait_ms = min(wait_ms, lease_ms / 2)
    return int(wait_ms * _narrow(random))


def _narrow(random: float) -> float:
    """Turn a random number in [0, 1) into a factor between ``1 - _HANDSHAKE_JITTER`` and 1."""
    return 1 - _HANDSHAKE_JITTER * (1 - random)


def describe_failures(problem: str, whys: Mapping[Address, str]) -> str:
    """Build an error message that groups the failed addresses by failure reason."""
    addresses: dict[str, list[str]] = {}
    for address, why in whys.items():
        reason = why.replace(address.host, quotable(address.host))
        addresses.setdefault(reason, []).append(quotable(str(address)))
    return " ".join(
        with_cause(f"{problem} at {', '.join(group)}", why) for why, group in addresses.items()
    )


def unreachable(whys: Mapping[Address, str], origin: str = "") -> Unavailable:
    """Build the error for a registry that did not accept a connection at any address.

    ``origin`` is that of the connection string. The string may be right, and the registry down.
    """
    message = describe_failures("Could not connect to the registry", whys)

    # A failure reason that ends with a period was sent by a running server and already suggests a
    # fix. Add the general advice only if there is no such reason.
    if not any(why.endswith(".") for why in whys.values()):
        message = message or "The registry has not responded yet."
        message += " Check that 'waypost serve' is running there."
        origin = origin or "To use another address, set $WAYPOST."

    error = Unavailable(message)
    add_advice(error, origin)
    return error


def _shuffled(addresses: Sequence[Address], random: Callable[[], float]) -> list[Address]:
    """Return the addresses in random order, using the Fisher-Yates shuffle."""
    order = list(addresses)
    for end in range(len(order) - 1, 0, -1):
        other = int(random() * (end + 1))
        order[end], order[other] = order[other], order[end]
    return order
