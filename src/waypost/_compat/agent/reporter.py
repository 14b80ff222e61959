"""Open and renew an agent's session with the registry, by sending a heartbeat every second.

The first report opens the session, and the later ones renew it. Reports also protect the catalog
from outdated statuses of the health checks that the agent runs:

- If a check has failed and its result is not sent yet, the report says so. The node then refuses to
  reopen an expired session, because the instance would look healthy (see ``REOPENING_DELAY_S``).
- If the agent cannot fetch its checks or send their results for a long time, the report itself
  names the failed checks (see ``LOST_CHECKS_S``).

``consul leave`` ends the reports, and removes the machine from the registry.
"""

import asyncio
import contextlib
import logging
import math
import secrets
import time
from collections.abc import Callable
from typing import Final

from msgspec import structs

from waypost._base.protocol.native import agent_wire, wire
from waypost._client.link.connection import NodeConnection
from waypost._client.link.login import UnreadableJwt
from waypost._compat.agent.checks import CheckExchange
from waypost._compat.agent.connections import NeededApis, NodeConnections
from waypost._compat.agent.journal import Journal
from waypost._compat.agent.namespace import AgentNamespace
from waypost._compat.agent.sync_state import SyncState
from waypost.errors import (
    Denied,
    Invalid,
    Rejected,
    TokenExpired,
    Unauthenticated,
    WaypostError,
)

# How long a leaving agent waits for the writes that it has already forwarded. Most writes are
# committed much sooner. The limit is for a transaction that blocks.
LAST_WRITES_S: Final = 5.0

LEAVING: Final = "The agent is leaving."

log = logging.getLogger("waypost.agent")

REPORT_S: Final = 1.0  # The time between reports, which is a sixth of the session's TTL.

# The timeout for a report, after which the session's TTL leaves time for another one.
REPORT_TIMEOUT_S: Final = 2.0

# The minimum time between reports or batches of check results, so that changes can share one.
BATCH_S: Final = 0.02

# For how long after an interruption the reports may say that failed checks are unsent. The node
# does not reopen an expired session while they say so. Sending the results of the checks normally
# takes less than this time.
REOPENING_DELAY_S: Final = 2.0

# How long the requests about checks may fail before the reports name the failed checks.
LOST_CHECKS_S: Final = 30.0

# How long the requests about checks may fail before the agent tries another node.
_OTHER_NODE_S: Final = LOST_CHECKS_S / 3


class Departure:
    """The progress of leaving.

    After ``begin``, the agent refuses new writes and waits for those in progress. A registration
    that arrived after the machine's removal would stay in the catalog, because no session could
    expire. The agent then asks the registry to remove the machine, and sets ``has_left``.
    """

    def __init__(self) -> None:
        self.is_leaving = False
        self.has_left = asyncio.Event()
        self.writes_in_progress = 0
        self._wait_until_s = math.inf

    def begin(self) -> None:
        """Start to leave. A repeated call does not extend the wait for writes."""
        self.is_leaving = True
        self._wait_until_s = min(self._wait_until_s, time.monotonic() + LAST_WRITES_S)

    def may_remove_machine(self, now_s: float) -> bool:
        """Return True if the agent is leaving, and no longer waits for writes."""
        return self.is_leaving and (not self.writes_in_progress or now_s >= self._wait_until_s)


class Reporter:
    """The task that sends the reports, and what the node's latest response has said."""

    def __init__(
        self,
        *,
        machine: str,
        key: bytes,
        connections: NodeConnections,
        checks: CheckExchange,
        departure: Departure,
        journal: Journal,
        namespace: AgentNamespace,
        apis: NeededApis,
        sync: SyncState,
        on_failure: Callable[[], None],
    ) -> None:
        self._connections = connections
        self._channel = connections.channel
        self._checks = checks
        self._departure = departure
        self._journal = journal
        self._namespace = namespace
        self._apis = apis
        self._sync = sync
        self._on_failure = on_failure

        # What the reports say, and when the next one is sent.
        self._machine = machine
        self._key = key  # The secret from which the registry derives the agent's id.
        # A random value by which the registry tells the agent's processes apart.
        self._process_id = secrets.token_hex(8)
        # The id of the latest registry that has accepted a report from this process.
        self._accepted_by = ""
        self._delay_reopening_until_s = 0.0
        self._is_report_due = asyncio.Event()

        # The outcome of the reports.

        # Whether the latest report has succeeded, and the agent is neither cut off nor leaving.
        self.is_session_open = False
        # The reason why the registry rejects this agent, unless it is an expired login.
        self.refusal: WaypostError | None = None
        self.response: agent_wire.AgentState | None = None

        # The journal's position when the report that `response` answers was sent. The response
        # reflects all registrations that the registry had confirmed by then.
        self.response_position = 0

        self.has_new_response = asyncio.Event()
        # The counters from the latest response, which advance when services change.
        self.change_counters = b""

    @property
    def is_node_up_to_date(self) -> bool:
        """Whether the node is known to have all writes from before the agent connected to it.

        That is known once the node has responded to the first report, even with a refusal.
        """
        return bool(self.response or self.refusal)

    def report_soon(self) -> None:
        self._is_report_due.set()

    def start_over(self) -> None:
        """Forget the outcome of the earlier reports, because the channel has a new connection."""
        self.response = None
        self.is_session_open = False
        self.refusal = None
        self._delay_reopening_until_s = time.monotonic() + REOPENING_DELAY_S

    async def run(self) -> None:
        # The initial problem is never logged, because the first connection always takes a moment.
        previous_problem = self._sync.reason
        while not self._departure.has_left.is_set():
            self._is_report_due.clear()
            next_report_s = time.monotonic() + REPORT_S
            problem = await self._try_report()
            if problem:
                self._handle_failure(problem)
            if problem != previous_problem:
                self._log_change(problem)
            previous_problem = problem

            await asyncio.sleep(BATCH_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(next_report_s - time.monotonic()):
                    await self._is_report_due.wait()

    def _handle_failure(self, problem: str) -> None:
        self.is_session_open = False
        self._checks.reset_failing_time()
        self._sync.lose(problem)
        self._on_failure()

    def _log_change(self, problem: str) -> None:
        if problem:
            log.warning("%s", problem)
        else:
            log.info("The session of %s is open.", self._machine)

    async def _try_report(self) -> str:
        """Send a report. Return the reason why it failed, or "" if it succeeded."""
        connection = self._channel.connection
        if connection is None:
            self.refusal = _unless_expired(self._channel.refusal)
            if self._channel.refusal is not None:
                return self._channel.refusal.message
            return self._channel.why_unreachable or self._sync.reason

        why = ""
        try:
            async with asyncio.timeout(REPORT_TIMEOUT_S):
                await self._report(connection)
        except TimeoutError:
            why = f"The node at {connection.address} did not confirm the agent's session in time."
            # The session may expire while the node hangs, as it may during a lost connection.
            self._delay_reopening_until_s = time.monotonic() + REOPENING_DELAY_S
        except (Denied, Invalid, Rejected, Unauthenticated) as error:
            self.refusal = _unless_expired(error)
            why = error.message
        except WaypostError as error:
            why = error.message

        if connection is self._channel.connection:
            self._adjust_tunnels(connection, is_node_hanging=bool(why) and connection.is_silent)
        return why

    def _adjust_tunnels(self, connection: NodeConnection, *, is_node_hanging: bool) -> None:
        """Close the tunnels to a node that hangs, and open them again when it has recovered.

        The channel may stay with such a node for a while, and requests should not wait for it.
        """
        if is_node_hanging:
            self._connections.close_tunnels()
        elif self._connections.tunnels is None:
            self._connections.open_tunnels(connection)

    def base_report(self) -> agent_wire.AgentReport:
        """Build a report that only identifies the agent."""
        return agent_wire.AgentReport(
            self._machine,
            self._connections.own_address,
            key=self._key,
            run=self._process_id,
            accepted_by=self._accepted_by,
        )

    def _next_report(self) -> agent_wire.AgentReport:
        now_s = time.monotonic()
        may_delay_reopening = now_s < self._delay_reopening_until_s
        report = structs.replace(
            self.base_report(),
            is_first=self.response is None,
            has_unsent_failures=may_delay_reopening and self._checks.local.has_unsent_failures,
            is_leaving=self._departure.may_remove_machine(now_s),
        )

        if self._checks.failing_for_s > LOST_CHECKS_S:
            failed = self._checks.failed_checks()
            report = structs.replace(report, has_lost_checks=True, failed_checks=failed)
        return report

    async def _report(self, connection: NodeConnection) -> None:
        if self._checks.failing_for_s > _OTHER_NODE_S:
            self._channel.leave()  # Fail over, as another node may handle the checks.

        position = self._journal.next_position()
        report = self._next_report()
        body = await connection.request(wire.AGENT_REPORT, wire.encode(report))
        if report.is_leaving:
            log.info("The machine %s has left.", self._machine)
            self._departure.has_left.set()
            return
        if connection is not self._channel.connection:
            # The agent has moved to another node meanwhile. Ignore the old node's response, which
            # may lack the writes that were sent to the new one.
            return

        self._accept(agent_wire.decode_agent_state(body), position, connection)

    def _accept(
        self, response: agent_wire.AgentState, position: int, connection: NodeConnection
    ) -> None:
        self.response = response
        self.response_position = position
        self.refusal = None
        self.change_counters = response.changes
        self.is_session_open = not self._departure.is_leaving
        self._accepted_by = connection.welcome.cluster

        self._namespace.learn(response.namespace)
        credentials = connection.registry
        has_identity = credentials and (credentials.token or credentials.jwt_file)
        if has_identity:
            self._namespace.warn_if_foreign(response.namespace)

        self._apis.compare(connection.address, response.apis)
        self.has_new_response.set()

    async def report_stop(self) -> None:
        """Notify the registry that the agent stops on purpose, if a node responds promptly."""
        connection = self._connections.main
        if self.is_session_open and connection is not None:
            report = structs.replace(self.base_report(), is_stopping=True)
            with contextlib.suppress(TimeoutError, WaypostError):
                async with asyncio.timeout(REPORT_S):  # A restart must fit into the session's TTL.
                    await connection.request(wire.AGENT_REPORT, wire.encode(report))


def _unless_expired(error: WaypostError | None) -> WaypostError | None:
    """Return None for a login that only needs a new token or JWT, and otherwise the error."""
    return None if isinstance(error, TokenExpired | UnreadableJwt) else error
