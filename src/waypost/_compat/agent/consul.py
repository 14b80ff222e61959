"""Serve the Consul API and the routes for gateways by forwarding each request to a node.

While no node can serve a request in time, the agent does the following:

- A read gets a cached response (see ``consul_reads``).
- A change to this machine's services and checks is added to the journal, as in Consul. So is a
  logout.
- Any other request fails.

Requests that the cache cannot serve wait for ``HOLD_S`` first, so clients do not notice a failover
or an election. Each account has a share of the requests in progress, whether they wait here or on
the node. Blocking queries have their own limit, so they leave room for a client's other requests.
"""

import asyncio
import logging
import time
from functools import partial
from typing import Any, Final

import msgspec

from waypost._compat.agent import forwarding
from waypost._compat.agent.clients import ClientPolicy, check_origin_of
from waypost._compat.agent.consul_reads import ConsulReads, is_blocking_query
from waypost._compat.agent.forwarding import (
    is_ready_for,
    may_hold,
    path_of,
    unreachable,
    without_parameters,
)
from waypost._compat.agent.journal import Entry, Journal, entry_of, validate_checks
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import (
    IDLE_MAX,
    NO_TOKEN,
    NotSent,
    Request,
    is_outage,
)
from waypost._compat.consul.acl import jwt_in
from waypost._compat.consul.errors import PLAIN, ConsulError, error_response
from waypost._compat.consul.query import ConsulQuery
from waypost._compat.consul.routes import canonical_path
from waypost._protocol.health_checks import ORIGIN_HEADER
from waypost._protocol.routing.readiness import READY_PREFIX
from waypost._server.api.http_server.request import ClientGone
from waypost._server.api.http_server.request import Request as HttpRequest
from waypost._server.api.http_server.requests import check_head, check_origin, read_body
from waypost._server.api.http_server.responses import BufferedResponse, encode_headers
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost._server.tenants import SharedLimit, account_at, describe, is_address
from waypost.errors import Invalid, Overloaded, Rejected, Unavailable, WaypostError

log = logging.getLogger("waypost.agent")

LEAVE_S: Final = 15.0
"""How long a request to leave waits, which is enough for a failover and an election."""
BLOCKING_MAX: Final = 8_192
"""The number of blocking queries in progress. Each holds a connection to the node."""
REQUESTS_MAX: Final = 2_048
"""The number of other requests in progress, which is only reached while an outage holds them."""
ACCOUNT_S: Final = 0.25
"""How long a request with a new token waits for its account, which leaves time to use the cache."""
CROWDED: Final = IDLE_MAX
"""The number of requests in progress at which an account counts as crowded.

That many requests can use up the idle tunnels, so the next one may have to wait for a handshake.
"""
_FILES_SHARE: Final = 4
"""The divisor of the open-file limit that caps the blocking queries. Each needs two files."""
_FORWARDED_HEADERS: Final[tuple[str, ...]] = (
    "accept",
    "x-consul-namespace",
    "x-consul-partition",
)


class ConsulProxy:
    """The handler of an agent's HTTP port."""

    def __init__(
        self,
        session: AgentSession,
        journal: Journal,
        reads: ConsulReads,
        connection_tracker: ConnectionTracker,
        clients: ClientPolicy,
    ) -> None:
        self.connection_tracker = connection_tracker
        self._session = session
        self._journal = journal
        self._clients = clients
        self._reads = reads
        files = connection_tracker.files.max // _FILES_SHARE
        self._blocking = SharedLimit(min(BLOCKING_MAX, files))
        self._requests = SharedLimit(min(REQUESTS_MAX, files // 2))
        self._read_tasks: set[asyncio.Task[BufferedResponse]] = set()

    def account_of(self, token: str, address: str) -> str:
        """Return the account in whose turn a request is parsed and started."""
        sender = account_at(self.connection_tracker.network_of(address))
        return self._session.accounts.of(Request("GET", b"", token or NO_TOKEN, sender=sender))

    def at_once(self, request: HttpRequest) -> None:
        """Return None, because every request needs a task."""

    def close(self) -> None:
        """Cancel the reads in progress, which include the blocking queries."""
        for task in self._read_tasks:
            task.cancel()

    abandon = close

    async def serve(self, request: HttpRequest) -> None:
        """Handle one request."""
        try:
            response = await self._respond(request)
        except WaypostError as error:
            response = error_response(error)
        request.respond(response)

    async def _respond(self, http: HttpRequest) -> BufferedResponse:
        check_head(http.head)
        # The node removes segments such as "..", so all rules must apply to the resulting path.
        raw_path = canonical_path(http.head.raw_path.decode("latin-1")).encode("latin-1")
        path = path_of(raw_path)

        if path in ("/healthz", "/readyz"):
            return self._health_response(path)
        if not path.startswith(("/v1/", READY_PREFIX)) and path not in forwarding.GATEWAY_PATHS:
            raise ConsulError(
                404,
                f"An agent serves only the Consul API under /v1/, {READY_PREFIX}NAME, "
                f"{' and '.join(forwarding.GATEWAY_PATHS)}. Send the request to a node.",
            )

        query = ConsulQuery(http.query_string, http.headers)
        request = self._request_without_body(http, raw_path, path)
        await self._count_connection(http, request)
        request = msgspec.structs.replace(request, body=await read_body(http))

        is_blocking = request.method == "GET" and is_blocking_query(query)
        limit = self._blocking if is_blocking else self._requests
        with http.held_back():
            request = await self._identified(path, request, limit)

        account = self._admit(request, limit)
        ACCOUNT.set(account)
        try:
            return await self._handle(http, request, query)
        finally:
            limit.add(account, -1)

    def _health_response(self, path: str) -> BufferedResponse:
        if path == "/readyz" and (problem := self._session.problem):
            return BufferedResponse.of(f"{problem}\n".encode(), 503, PLAIN)
        return BufferedResponse.of(b"ok\n", 200, PLAIN)

    def _request_without_body(self, http: HttpRequest, raw_path: bytes, path: str) -> Request:
        """Build the request to forward, with the token that the client may use."""
        headers = http.headers
        method = "GET" if http.method == "HEAD" else http.method
        forwarded = {name: headers[name] for name in _FORWARDED_HEADERS if name in headers}
        if method != "GET":
            check_origin(headers)
            forwarded[ORIGIN_HEADER] = check_origin_of(http)

        return Request(
            method=method,
            target=without_parameters(raw_path + b"?" + http.query_string, (b"token",)),
            token=self._clients.token_of(http, path),
            headers=encode_headers(forwarded),
            sender=account_at(self.connection_tracker.network_of(http.client.address)),
        )

    async def _count_connection(self, http: HttpRequest, request: Request) -> None:
        """Count the client's connection toward the identity of its token, if that is known soon."""
        accounts = self._session.accounts
        if self._session.tunnels is not None:
            with http.held_back():  # No share limits the requests whose account is still unknown.
                await accounts.confirm(request, ACCOUNT_S)

        account = accounts.of(request)
        if not is_address(account):
            http.client.info.count_toward_account(account)

    async def _identified(self, path: str, request: Request, limit: SharedLimit) -> Request:
        """Return the request, after waiting for its identity if its account is crowded.

        A request with a new token or a JWT counts toward its client's address, which other clients
        may keep busy. Once a node has named its identity, it counts toward that identity instead.
        """
        session = self._session
        account = session.accounts.of(request)
        is_crowded = limit.held(account) >= CROWDED or not limit.room(account)
        if session.tunnels is None or not is_crowded:
            return request

        await session.accounts.confirm(request, forwarding.HOLD_S)
        if path == "/v1/acl/login" and is_address(session.accounts.of(request)):
            ACCOUNT.set(account)
            await pause(Priority.INPUT)
            if jwt := jwt_in(request.body):
                sender = await session.account_of_login(jwt, account, forwarding.HOLD_S)
                return msgspec.structs.replace(request, sender=sender)
        return request

    def _admit(self, request: Request, limit: SharedLimit) -> str:
        """Count a request toward its account and return that, or raise ``Overloaded``."""
        account = self._session.accounts.of(request)
        if not limit.room(account):
            raise Overloaded(
                f"This agent has too many requests of {describe(account)} in progress. Retry "
                "later, or send fewer at a time."
            )
        limit.add(account)
        return account

    async def _handle(
        self, http: HttpRequest, request: Request, query: ConsulQuery
    ) -> BufferedResponse:
        path = path_of(request.target)
        if request.method != "GET":
            response = await self._write(path, request)
            if path == "/v1/acl/logout" and response.body.strip() == b"true":
                self._reads.logged_out(request)
            is_leave = request.method == "PUT" and path == "/v1/agent/leave"
            if is_leave and response.status_code == 200:
                await self._leave()
            return response

        # A blocking query holds a connection to the node, so end it when the client leaves.
        task = asyncio.ensure_future(self._reads.read(path, request, query))
        self._read_tasks.add(task)
        gone = http.disconnected()
        ends: list[asyncio.Future[Any]] = [task, gone]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        self._read_tasks.discard(task)
        gone.cancel()

        was_still_running = task.cancel()
        if was_still_running:
            raise ClientGone
        if task.cancelled():  # ``close`` has canceled it.
            raise unreachable("The agent is stopping. Try again.")
        return task.result()

    async def _write(self, path: str, request: Request) -> BufferedResponse:
        """Send a write to a node, or add it to the journal if no node responds in time."""
        await pause(Priority.INPUT)  # Many bodies can end together, and each takes time to decode.
        session = self._session
        began_s = time.monotonic()
        entry = entry_of(path, request)  # This is None for a write that the journal does not keep.
        if entry is not None:
            entry.account = session.accounts.of(request)
            # A full journal must not prevent a removal that can be sent now.
            is_sendable_removal = entry.is_removal and session.is_current_for(request)
            if not is_sendable_removal:
                self._journal.require_room(entry)

        # A change to the machine must not overtake an earlier one with the same token.
        may_send = partial(is_ready_for, session) if entry is None else session.is_current_for
        is_idempotent = entry is not None or path.startswith("/v1/session/renew/")
        failure = ""

        while True:
            if may_send(request):
                try:
                    response = await session.send(request)
                except Unavailable as error:
                    may_repeat = is_idempotent or isinstance(error, NotSent)
                    if not may_repeat:
                        raise
                    failure = error.message
                else:
                    if entry is not None and response.status_code == 200:
                        await self._record(entry, is_applied=True)
                    elif entry is not None and self._has_overtaken(entry, response):
                        break  # The journal repeats the removal after the registration.

                    must_repeat = is_idempotent and is_outage(response)
                    if not must_repeat:
                        return response
                    failure = response.body.decode(errors="replace")

            if not may_hold(session, "consul", began_s):
                break
            await session.wait_for_change(forwarding.RETRY_S)
            await pause(Priority.INPUT)

        # No node has accepted the write, so the journal repeats it later if it can.
        if "consul" in session.missing_apis or not session.is_in_sync:
            failure = session.problem
        if entry is None or not self._may_defer(entry):
            raise unreachable(failure)

        validate_checks(entry)
        self._journal.require_room(entry)
        await self._record(entry, is_applied=False)
        return BufferedResponse.of()

    def _may_defer(self, entry: Entry) -> bool:
        """Return True if the registry can be expected to accept an entry later."""
        session = self._session
        if "consul" in session.missing_apis or session.is_leaving:
            return False
        # Only these refusals are final. Any other one may come from a node that lags, or from a
        # registry that was restored from an old backup.
        if session.is_revoked or isinstance(session.refusal, Invalid | Rejected):
            return False
        return not session.replay.would_drop(entry)

    def _has_overtaken(self, entry: Entry, response: BufferedResponse) -> bool:
        """Return True if a removal failed because another token's registration is still pending."""
        is_unknown = entry.is_removal and response.status_code == 404
        return is_unknown and self._journal.awaits_subject_of(entry)

    async def _leave(self) -> None:
        """Remove the machine, after a node has confirmed the client's permission."""
        self._session.leave()
        try:
            async with asyncio.timeout(LEAVE_S):
                await self._session.has_left.wait()
        except TimeoutError:
            raise unreachable("The agent will leave as soon as the registry responds.") from None

    async def _record(self, entry: Entry, *, is_applied: bool) -> None:
        """Add a write to the journal, as confirmed if ``is_applied`` and otherwise as pending."""
        self._journal.add(entry)
        if is_applied:
            self._journal.confirm(entry)
        if entry.kind != "status":
            self._session.report_soon()

        try:
            await self._journal.save()
        except OSError as error:
            message = f"The agent cannot save its registrations ({error}). Repair its --data-dir."
            log.error("%s", message)
            if not is_applied:
                raise ConsulError(500, message) from None
