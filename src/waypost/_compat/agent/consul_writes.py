"""Forward the writes of the Consul API to a node, and defer some of them during an outage.

A write that no node can serve is retried for a few seconds (see ``may_hold``), so clients do not
notice a failover or an election. What happens after that depends on the write:

- A change to this machine's services and checks succeeds, as in Consul. The agent stores it in its
  journal as pending, and sends it when the registry is back. The same goes for a logout.
- Any other write fails.
"""

import logging
import time

from waypost._compat.agent import forwarding
from waypost._compat.agent.forwarding import is_ready_for, may_hold, unreachable
from waypost._compat.agent.journal import Entry, Journal, entry_of, validate_checks
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import NotSent, Request, is_outage
from waypost._compat.consul.errors import ConsulError
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import Priority
from waypost.errors import Invalid, Rejected, Unavailable

log = logging.getLogger("waypost.agent")


class ConsulWrites:
    def __init__(self, session: AgentSession, journal: Journal) -> None:
        self._session = session
        self._journal = journal

    async def write(self, path: str, request: Request) -> BufferedResponse:
        """Send a write to a node, or add it to the journal if no node responds in time."""
        await pause(Priority.INPUT)  # Many bodies can end together, and each takes time to decode.
        began_s = time.monotonic()
        entry = entry_of(path, request)
        if entry is None:
            return await self._send_or_fail(path, request, began_s)

        entry.account = self._session.accounts.of(request)
        # A full journal must not prevent a removal that can be sent now.
        is_sendable_removal = entry.is_removal and self._session.is_in_sync_for(request)
        if not is_sendable_removal:
            self._journal.require_room(entry)
        return await self._send_or_defer(entry, request, began_s)

    async def _send_or_fail(self, path: str, request: Request, began_s: float) -> BufferedResponse:
        """Send a write that the journal does not keep. Retry it only if that is safe."""
        session = self._session
        is_idempotent = path.startswith("/v1/session/renew/")
        failure = ""
        while True:
            if is_ready_for(session, request):
                try:
                    response = await session.send(request)
                except Unavailable as error:
                    may_repeat = is_idempotent or isinstance(error, NotSent)
                    if not may_repeat:
                        raise
                    failure = error.message
                else:
                    must_repeat = is_idempotent and is_outage(response)
                    if not must_repeat:
                        return response
                    failure = response.body.decode(errors="replace")

            if not may_hold(session, "consul", began_s):
                raise self._unreachable(failure)
            await self._wait_before_retry()

    async def _send_or_defer(
        self, entry: Entry, request: Request, began_s: float
    ) -> BufferedResponse:
        """Send a write that the journal keeps. All such writes are safe to repeat."""
        session = self._session
        failure = ""
        while True:
            # The write must not overtake a pending write with the same token.
            if session.is_in_sync_for(request):
                outcome = await self._attempt(entry, request, failure)
                if isinstance(outcome, BufferedResponse):
                    return outcome
                failure = outcome

            if not may_hold(session, "consul", began_s):
                return await self._defer(entry, failure)
            await self._wait_before_retry()

    async def _attempt(
        self, entry: Entry, request: Request, earlier_failure: str
    ) -> BufferedResponse | str:
        """Send a journal entry once. Return the client's response, or why it must be sent again."""
        try:
            response = await self._session.send(request)
        except Unavailable as error:
            return error.message

        if response.status_code == 200:
            await self._record(entry, is_applied=True)
        elif self._has_overtaken(entry, response):
            # This removal has found nothing, because its subject's registration is still pending.
            # Store it, so that it is repeated after that registration.
            return await self._defer(entry, earlier_failure)

        if is_outage(response):
            return response.body.decode(errors="replace")
        return response

    async def _wait_before_retry(self) -> None:
        await self._session.wait_for_change(forwarding.RETRY_S)
        await pause(Priority.INPUT)  # A failover wakes all writes together.

    def _unreachable(self, failure: str) -> ConsulError:
        """Return the error for a write whose latest attempt failed with the message ``failure``."""
        session = self._session
        has_general_problem = "consul" in session.apis.missing or not session.is_in_sync
        return unreachable(session.problem if has_general_problem else failure)

    async def _defer(self, entry: Entry, failure: str) -> BufferedResponse:
        """Store a write as pending and report success, unless the registry would not accept it."""
        if not self._may_defer(entry):
            raise self._unreachable(failure)

        validate_checks(entry)
        self._journal.require_room(entry)
        await self._record(entry, is_applied=False)
        return BufferedResponse.of()

    def _may_defer(self, entry: Entry) -> bool:
        """Return True if the registry can be expected to accept an entry later."""
        session = self._session
        if "consul" in session.apis.missing or session.departure.is_leaving:
            return False

        # If the registry has refused the agent itself for good, the entry will never be sent. Any
        # other refusal may come from a node that lags, or from a restored backup, and may end.
        if session.is_revoked or isinstance(session.reporter.refusal, Invalid | Rejected):
            return False
        return not session.replay.would_drop(entry)

    def _has_overtaken(self, entry: Entry, response: BufferedResponse) -> bool:
        """Return True if a removal failed because another token's registration is still pending."""
        is_unknown = entry.is_removal and response.status_code == 404
        return is_unknown and self._journal.awaits_subject_of(entry)

    async def _record(self, entry: Entry, *, is_applied: bool) -> None:
        """Add a write to the journal, as confirmed if ``is_applied`` and otherwise as pending."""
        self._journal.add(entry)
        if is_applied:
            self._journal.confirm(entry)
        if entry.kind != "status":
            self._session.reporter.report_soon()

        try:
            await self._journal.save()
        except OSError as error:
            message = f"The agent cannot save its registrations ({error}). Repair its --data-dir."
            log.error("%s", message)
            if not is_applied:
                raise ConsulError(500, message) from None
