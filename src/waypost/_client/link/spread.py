"""Spreads new clients evenly over the nodes of a registry.

Each node advertises the addresses of the other nodes. A client that discovers new nodes on its
first connection may move once to one of them. Otherwise, all clients would stay on the addresses
that they were configured with.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from waypost._client.link.connection import NodeConnection
from waypost._client.link.failover import NodeFailover
from waypost._protocol.access.addresses import Address

SPREAD_S: Final = 2.0
"""The average delay before a new client reconnects to a randomly chosen node.

The delay lets short-lived clients exit without opening a second connection.
"""


class _Channel(Protocol):
    """The parts of a ``Channel`` that are needed to move it to another node."""

    @property
    def connection(self) -> NodeConnection | None: ...
    @property
    def is_leaving(self) -> bool: ...
    def leave(self) -> None: ...


class FirstMove:
    """The one move of a new client to a randomly chosen node."""

    def __init__(
        self, channel: _Channel, failover: NodeFailover, random: Callable[[], float]
    ) -> None:
        self._channel = channel
        self._failover = failover
        self._random = random
        self._timer: asyncio.TimerHandle | None = None

    def schedule(self, discovered: list[Address]) -> None:
        """Decide after about ``SPREAD_S`` whether to move to one of the discovered nodes."""
        wait_s = SPREAD_S * (0.5 + self._random())
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._move, discovered)

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _move(self, discovered: list[Address]) -> None:
        """Move to each discovered node with probability 1/n, to spread clients over n nodes.

        For example, a client with one configured address discovers two more nodes. It then moves to
        either of them, or stays, with a probability of 1/3 each.
        """
        index = int(self._random() * len(self._failover.addresses))
        connection = self._channel.connection
        if connection is None or connection.address in discovered or self._channel.is_leaving:
            return  # The client is already changing nodes, or has done so.

        if index < len(discovered):
            connection.redirect_address = str(discovered[index])
            self._channel.leave()
