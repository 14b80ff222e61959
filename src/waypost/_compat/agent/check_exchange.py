"""Exchange an agent's checks with the registry: fetch which to run, and send their results.

The agent learns its checks from the *listing*, which is the catalog's list of the instances and
checks on this machine. The requests for listings and results can fail while the agent's heartbeats
still succeed, and the catalog would then keep outdated statuses. This module therefore measures how
long these requests have been failing, so that the session can react.
"""

import asyncio
import time
from collections.abc import Callable

from waypost._compat.agent.checks import LocalChecks
from waypost._compat.agent.link import Link
from waypost._protocol.native import agent_wire, wire
from waypost._server.transport.dialer import Dialer
from waypost.errors import WaypostError


class CheckExchange:
    def __init__(self, dialer: Dialer, on_failure: Callable[[WaypostError], None]) -> None:
        """``on_failure`` gets the first error of each series of failed requests."""
        self.are_results_due = asyncio.Event()
        self.local = LocalChecks(dialer, self.are_results_due.set)
        self._on_failure = on_failure
        self._has_listing = False
        self._failing_since_s: dict[int, float] = {}
        """The time since which requests have been failing, by their kind of frame."""

    @property
    def failing_for_s(self) -> float:
        """How long the requests for listings or for results have been failing, or 0."""
        now_s = time.monotonic()
        return now_s - min(self._failing_since_s.values(), default=now_s)

    def reset_failing_time(self) -> None:
        self._failing_since_s.clear()

    def failed_checks(self) -> list[bytes] | None:
        """Return the hashes of checks that the registry should fail, or None for all checks.

        An agent that has never received a listing probes nothing, so none of its checks should
        pass.
        """
        return self.local.unsent_critical_hashes() if self._has_listing else None

    async def fetch_listing(self, link: Link, machine: str) -> bytes | None:
        """Return the encoded listing of a machine, or None after a failure."""
        return await self._request(link, wire.AGENT_ENTRIES, machine)

    def use_listing(self, listing: agent_wire.AgentEntries) -> None:
        self.local.update(listing.probed)
        self._has_listing = True
        self.are_results_due.set()  # A restored registry can have outdated results.

    async def send_results(self, link: Link, batch: agent_wire.AgentResults) -> bool:
        """Send a batch of results, and return True if the registry has stored it."""
        if await self._request(link, wire.AGENT_RESULTS, batch) is None:
            return False
        self.local.confirm(batch.results)
        return True

    def stop_sending_results(self) -> None:
        """Record that no batch waits for another attempt, so results no longer count as failing."""
        self._failing_since_s.pop(wire.AGENT_RESULTS, None)

    async def _request(self, link: Link, kind: int, request: object) -> bytes | None:
        """Send a request, and return the body of the response or None after a failure."""
        was_failing = kind in self._failing_since_s
        # The request counts as failing until it succeeds, so a request that hangs counts too.
        self._failing_since_s.setdefault(kind, time.monotonic())

        try:
            body = await link.request(kind, wire.encode(request))
        except WaypostError as error:
            if not was_failing:
                self._on_failure(error)
            return None

        self._failing_since_s.pop(kind, None)
        return body
