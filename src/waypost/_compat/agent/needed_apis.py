"""Notice that a node lacks an API that the agent forwards to it, and look for another node."""

import logging
import time
from collections.abc import Callable
from typing import Final

from waypost._protocol.access.addresses import Address

log = logging.getLogger("waypost.agent")

API_SEARCH_S: Final = 5.0
"""The time between two moves away from nodes that lack an API. Each costs a TLS handshake."""


class NeededApis:
    """The APIs that an agent needs, such as "consul" and "xds", and those that its node lacks."""

    def __init__(self, needed: tuple[str, ...], fail_over: Callable[[], None]) -> None:
        """``fail_over`` makes the agent connect to another node."""
        self.missing: tuple[str, ...] = ()
        self.problem = ""
        """The message that names the missing APIs and the fix, or "" if none was missing."""
        self._needed = needed
        self._fail_over = fail_over
        self._logged_problems = set[str]()
        self._next_failover_at_s = 0.0

    def compare(self, node: Address, served: tuple[str, ...]) -> None:
        """Record which needed APIs a node does not serve. If there are any, try another node."""
        self.missing = tuple(api for api in self._needed if api not in served)
        if not self.missing:
            self.problem = ""
            self._logged_problems.clear()
            return

        self.problem = (
            f"The node at {node} does not serve {' and '.join(self.missing)}, which "
            f"the agent needs. Start the nodes with '--with {','.join((*served, *self.missing))}'."
        )
        if self.problem not in self._logged_problems:
            self._logged_problems.add(self.problem)
            log.error("%s", self.problem)

        if time.monotonic() >= self._next_failover_at_s:
            self._next_failover_at_s = time.monotonic() + API_SEARCH_S
            self._fail_over()
