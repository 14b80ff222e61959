"""Serve the Consul API and the routes for gateways by forwarding each request to a node.

``consul_reads`` and ``consul_writes`` do the forwarding, and handle outages. This module decides
first whether a request is admitted.

An account may have only its fair share of the requests in progress (see ``SharedLimit``). The agent
cannot verify tokens, so it asks the node for the identity of each new one. Admission has these
steps:

1. Before reading the body, wait briefly for the identity, and count the connection toward it.
2. If the account is already busy, wait longer for the identity. Many clients can have the same
   address, and one of them should not be rejected because of the others.
3. Count the request toward its account, or reject it if the account's share is used up.

Blocking queries have their own limit, so they leave room for a client's other requests.
"""

import asyncio
from typing import Any, Final

import msgspec

from waypost._base.protocol.health_checks import ORIGIN_HEADER
from waypost._base.protocol.routing.readiness import READY_PREFIX
from waypost._compat.agent import forwarding
from waypost._compat.agent.clients import ClientPolicy, origin_for_checks
from waypost._compat.agent.consul_reads import ConsulReads, is_blocking_query
from waypost._compat.agent.consul_writes import ConsulWrites
from waypost._compat.agent.forwarding import path_of, unreachable, without_parameters
from waypost._compat.agent.journal import Journal
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import IDLE_MAX, NO_TOKEN, Request
from waypost._compat.consul.acl import jwt_in
from waypost._compat.consul.errors import PLAIN, ConsulError, error_response
from waypost._compat.consul.query import ConsulQuery
from waypost._compat.consul.routes import canonical_path
from waypost._server.api.http_server.request import ClientGone
from waypost._server.api.http_server.request import Request as HttpRequest
from waypost._server.api.http_server.responses import BufferedResponse, encode_headers
from waypost._server.api.http_server.validation import check_head, check_origin, read_body
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost._server.tenants import SharedLimit, account_at, describe, is_address
from waypost.errors import Overloaded, WaypostError

LEAVE_S: Final = 15.0  # How long a request to leave waits. It covers a failover and an election.

# The maximum number of blocking queries in progress. Each holds a connection to the node.
BLOCKING_MAX: Final = 8_192

# The maximum number of non-blocking requests in progress. It is only reached while an outage holds
# them.
REQUESTS_MAX: Final = 2_048

# How long a request with a new token waits for its account, which leaves time to use the cache.
ACCOUNT_S: Final = 0.25

# The number of requests in progress at which an account counts as crowded. That many requests can
# use up the idle tunnels, so the next one may have to wait for a handshake.
CROWDED: Final = IDLE_MAX

# A request in progress has one connection from its client and one to the node.
_FILES_PER_REQUEST: Final = 2

_FORWARDED_HEADERS: Final[tuple[str, ...]] = ("accept", "x-consul-namespace", "x-consul-partition")


class ConsulProxy:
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
        self._clients = clients
        self._reads = reads
        self._writes = ConsulWrites(session, journal)
        self._read_tasks: set[asyncio.Task[BufferedResponse]] = set()

        # Blocking queries may use half of the open-file limit, and other requests a quarter.
        requests_that_fit = connection_tracker.files.max // _FILES_PER_REQUEST
        self._blocking = SharedLimit(min(BLOCKING_MAX, requests_that_fit // 2))
        self._requests = SharedLimit(min(REQUESTS_MAX, requests_that_fit // 4))

    # Calls from the HTTP server

    def account_of(self, token: str, address: str) -> str:
        """Return a client's account, so that the server can divide its CPU time among accounts."""
        # Only the token and the sender of a request determine its account.
        request = Request("GET", b"", token or NO_TOKEN, sender=self._sender_at(address))
        return self._session.accounts.of(request)

    def at_once(self, request: HttpRequest) -> None:
        """Decline to respond synchronously, so that the server calls ``serve`` in a task."""

    def close(self) -> None:
        """Cancel the reads in progress, which include the blocking queries."""
        for task in self._read_tasks:
            task.cancel()

    abandon = close

    async def serve(self, request: HttpRequest) -> None:
        try:
            response = await self._respond(request)
        except WaypostError as error:
            response = error_response(error)
        request.respond(response)

    # Admission

    async def _respond(self, http: HttpRequest) -> BufferedResponse:
        """Admit the client's request ``http``, and forward a ``Request`` that is built from it."""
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
        without_body = self._request_without_body(http, raw_path, path)
        await self._count_connection(http, without_body)
        request = msgspec.structs.replace(without_body, body=await read_body(http))

        is_blocking = request.method == "GET" and is_blocking_query(query)
        limit = self._blocking if is_blocking else self._requests
        with http.held_back():  # The server may close the connection during this wait.
            request = await self._identify_if_crowded(path, request, limit)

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

    def _sender_at(self, address: str) -> str:
        return account_at(self.connection_tracker.accounts.network_of(address))

    def _request_without_body(self, http: HttpRequest, raw_path: bytes, path: str) -> Request:
        headers = http.headers
        method = "GET" if http.method == "HEAD" else http.method
        forwarded = {name: headers[name] for name in _FORWARDED_HEADERS if name in headers}
        if method != "GET":
            check_origin(headers)
            forwarded[ORIGIN_HEADER] = origin_for_checks(http)

        return Request(
            method=method,
            target=without_parameters(raw_path + b"?" + http.query_string, (b"token",)),
            token=self._clients.token_of(http, path),
            headers=encode_headers(forwarded),
            sender=self._sender_at(http.client.address),
        )

    async def _count_connection(self, http: HttpRequest, request: Request) -> None:
        """Count the client's connection toward the identity of its token, if that is known soon."""
        accounts = self._session.accounts
        if self._session.connections.tunnels is not None:
            # The request counts toward no limit during this wait. ``held_back`` therefore treats
            # its connection as idle, so that the server can close it to make room for others.
            with http.held_back():
                await accounts.confirm(request, ACCOUNT_S)

        account = accounts.of(request)
        if not is_address(account):
            http.client.info.count_toward_account(account)

    async def _identify_if_crowded(
        self, path: str, request: Request, limit: SharedLimit
    ) -> Request:
        """Wait for a request's identity if its current account is busy, and return the request."""
        session = self._session
        account = session.accounts.of(request)
        is_crowded = limit.held(account) >= CROWDED or not limit.room(account)
        if session.connections.tunnels is None or not is_crowded:
            return request

        await session.accounts.confirm(request, forwarding.HOLD_S)
        if path == "/v1/acl/login" and is_address(session.accounts.of(request)):
            return await self._identify_login(request, account)
        return request

    async def _identify_login(self, request: Request, address_account: str) -> Request:
        """Return a login request that counts toward the identity of its JWT, if the JWT is valid.

        A client that logs in has no token yet, so only the JWT in the body can identify it.
        """
        # Decoding the body takes time, so wait until the scheduler gives the address its turn.
        ACCOUNT.set(address_account)
        await pause(Priority.INPUT)
        jwt = jwt_in(request.body)
        if not jwt:
            return request

        sender = await self._session.account_of_login(jwt, address_account, forwarding.HOLD_S)
        return msgspec.structs.replace(request, sender=sender)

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

    # Forwarding

    async def _handle(
        self, http: HttpRequest, request: Request, query: ConsulQuery
    ) -> BufferedResponse:
        path = path_of(request.target)
        if request.method == "GET":
            return await self._read(http, path, request, query)

        response = await self._writes.write(path, request)
        if path == "/v1/acl/logout" and response.body.strip() == b"true":
            self._reads.logged_out(request)
        is_leave = request.method == "PUT" and path == "/v1/agent/leave"
        if is_leave and response.status_code == 200:
            await self._leave()
        return response

    async def _read(
        self, http: HttpRequest, path: str, request: Request, query: ConsulQuery
    ) -> BufferedResponse:
        """Run a read until it ends or its client disconnects.

        A blocking query holds a connection to the node, so it must not outlast its client.
        """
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

    async def _leave(self) -> None:
        """Remove the machine, after a node has confirmed the client's permission."""
        self._session.leave_registry()
        try:
            async with asyncio.timeout(LEAVE_S):
                await self._session.departure.has_left.wait()
        except TimeoutError:
            raise unreachable("The agent will leave as soon as the registry responds.") from None
