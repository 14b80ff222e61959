"""The adapter that sends a caller's HTTP request to the instances that the balancer picks.

The call carries out its steps like the loops of ``_calls``, but in callbacks. It starts a task only
to look up the service, to connect, to wait or to retry, so that an ordinary call avoids that cost.
"""

import asyncio
from functools import partial
from math import inf
from time import monotonic

from waypost._balance import TrackedEndpoint
from waypost._balance.retries import Wait
from waypost._calls.failover import Step
from waypost._calls.open_body import OpenBody
from waypost._calls.request import HeaderItems
from waypost._calls.route import Route
from waypost._client.consumer.service import StartedCall
from waypost._client.settings.lanes import Mark, mark_of
from waypost._net.host_port import join_host_port
from waypost._net.http.stream import Request
from waypost._proxy.blame import cause_of
from waypost._proxy.errors import ProxyError, bad_request, stream_error, timeout_error
from waypost._proxy.forward import RETRY_BYTES_MAX, TARGET, Attempt, Forwarder
from waypost._proxy.outbound.hosts import Hosts, through_proxy
from waypost._proxy.outbound.pools import ConnectionPool, PooledConnection
from waypost._proxy.outbound.port import LocalPort, ProxyCall


class HttpHandler:
    """Starts the calls for the requests on one connection to a local port."""

    def __init__(self, port: LocalPort, local: tuple[str, int]) -> None:
        self.port, self.local, self.warn = port, local, port.warn
        self._hosts = Hosts(port.upstream.host, local, port.allowed_hosts)

    def start(self, forwarder: Forwarder) -> None:
        port, request = self.port, forwarder.request
        try:
            host = self._hosts.admit(request)
        except ProxyError as error:
            forwarder.refuse(error)
            return
        mark = self._mark(request) if port.lane or b"baggage" in request.by_name else None
        if (route := port.known_route(mark)) is None:
            forwarder.run_task(self._look_up(forwarder, host, mark))
        else:
            _HttpCall(self, route, forwarder, host).start()

    async def _look_up(self, forwarder: Forwarder, host: bytes, mark: Mark | None) -> None:
        try:
            route = await self.port.route(mark)
        except ProxyError as error:
            forwarder.refuse(error)
        else:
            _HttpCall(self, route, forwarder, host).start()

    def _mark(self, request: Request) -> Mark | None:
        """Return the request's lane, and make its ``baggage`` header carry that lane."""
        mark = mark_of(request.by_name.get(b"baggage", b"").decode("latin-1"), self.port.lane)
        if mark is not None:
            request.set(b"baggage", mark.baggage.encode("latin-1"))
        return mark


class _HttpCall(ProxyCall[Attempt]):
    """The attempts of one request, until the head of a response has arrived."""

    status_field = "status"
    _pool: ConnectionPool
    """The connections to the instance of the latest attempt."""

    def __init__(
        self, handler: HttpHandler, route: Route, forwarder: Forwarder, host: bytes
    ) -> None:
        """Prepare a call. If ``host`` is empty, the destination decides the ``Host`` header."""
        self.port = port = handler.port
        self._local, self._forwarder, self._host = handler.local, forwarder, host
        self._request = request = forwarder.request
        self._own_host = None if host else request.authority
        """The name by which the caller has addressed the proxy."""
        self._started: StartedCall | None = None
        self._attempt: Attempt | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.needs_tls = port.needs_tls
        # Servers compare Origin with Host, and WebSocket clients derive both from the URL.
        origin = None if host else request.by_name.get(b"origin")
        self._replaces_origin = bool(origin and origin == b"http://" + (self._own_host or b""))
        length = request.by_name.get(b"content-length")
        # Unlike ``int``, ``float`` accepts any number of leading zeros.
        can_resend = length is None or float(length) <= RETRY_BYTES_MAX
        super().__init__(port.router, route, request.method.decode(), can_resend, inf)

    def headers(self) -> HeaderItems:
        return self._request.headers

    def target(self) -> str:
        return self._request.target.decode("latin-1")

    def start(self) -> None:
        self._forwarder.call = self
        self._take(self.first())

    def _take(self, step: Step) -> None:
        if isinstance(step, TrackedEndpoint):
            self._begin_attempt(step)
        elif isinstance(step, Wait):
            self._forwarder.run_task(self._pause(step))
        else:
            self._give_up()

    async def _pause(self, wait: Wait) -> None:
        pause = self.route.catch_up if wait.subject == "registry" else asyncio.sleep
        await pause(wait.seconds)
        self._take(self.next_step())

    def _begin_attempt(self, endpoint: TrackedEndpoint) -> None:
        upstream, self._started = self.port.upstream, self.begin(endpoint)
        self._pool = self.port.pools.of(
            self.route.service,
            endpoint,
            upstream.host,
            upstream.port,
            self.needs_tls,
            self.settings.server_name,
        )
        # The proxy hides the instance's Keep-Alive header from the caller, so it checks the age of
        # a connection even if the service has only one instance.
        checks_age = self.checks_age or not self.is_idempotent
        if (connection := self._pool.take(endpoint, checks_age)) is None:
            self._forwarder.run_task(self._wait_for_connection(endpoint, checks_age))
        else:
            self._send(connection)

    async def _wait_for_connection(self, endpoint: TrackedEndpoint, checks_age: bool) -> None:
        pool = self._pool
        while connection := pool.take(endpoint, checks_age, can_watch=True):
            if await connection.stays_open():
                self._send(connection)
                return
        make = partial(PooledConnection, self.port.connections, pool)
        try:
            connection = await self.connect(pool.to, make)
        except Exception as error:  # noqa: BLE001
            self._take(self.after_error(self._end_attempt(), error))
        else:
            self._send(connection)

    def _send(self, connection: PooledConnection) -> None:
        request, pool = self._request, self._pool
        request.authority = host = self._host or pool.authority
        if self._replaces_origin:
            request.set(b"Origin", (b"https://" if pool.to.uses_tls else b"http://") + host)
        request.set(TARGET, pool.target)
        attempt = self._forwarder.send(connection.open_stream())
        if attempt.error is None:  # Otherwise, the call has already moved on.
            self._attempt = attempt
            if self.limit_s < inf:
                self._enforce_limit(attempt)

    def _enforce_limit(self, attempt: Attempt) -> None:
        """End an attempt after its timeout, which an upload does not use up."""
        now_s = monotonic()
        since_s = now_s if attempt.upload == "waits_for_caller" else attempt.sent_s
        if (left_s := min(since_s + self.limit_s, self.ends_s) - now_s) > 0:
            self._timer = self.port.loop.call_later(left_s, self._enforce_limit, attempt)
        else:
            attempt.time_out()

    def _end_attempt(self) -> StartedCall:
        """Stop waiting for the current attempt, and return its record."""
        started, self._started = self._started, None
        assert started is not None
        if self._timer is not None:
            self._timer.cancel()
        if self._attempt is not None and self._forwarder.size > RETRY_BYTES_MAX:
            self.forbid_resend()
        self._attempt = self._timer = None
        return started

    def on_result(self, attempt: Attempt) -> None:
        self._attempt = attempt
        started = self._end_attempt()
        if attempt.response is None:
            step = self.after_error(started, self._error_of(attempt))
        elif (following := self.after_response(started, attempt)) is None:
            self._respond(attempt)
            return
        else:
            step = following
            attempt.abort()
        if isinstance(step, TrackedEndpoint):
            self._forwarder.run_task(self._retry(step))
        else:
            self._take(step)

    async def _retry(self, endpoint: TrackedEndpoint) -> None:
        """Begin after the other events, which may close the instance's idle connections too."""
        self._begin_attempt(endpoint)

    def cancel(self) -> None:
        if self._started is not None:
            error: BaseException = asyncio.CancelledError()
            if self._attempt is not None:
                ending = self._attempt.ending("caller")
                if cause_of(ending) == "caller":
                    error = bad_request("The caller left before its request was complete.")
                elif self.is_overdue(ending.upload_idle_s):
                    self.ends_s = 0  # The caller's own timeout has expired.
                    error = timeout_error(ending.upload_idle_s, "the caller's timeout")
            self.after_error(self._end_attempt(), error)
        self.finish()

    def _give_up(self) -> None:
        try:
            attempt = self.result()
        except ProxyError as error:
            self.finish()
            self._forwarder.refuse(error)
        else:
            self._respond(attempt)

    def _respond(self, attempt: Attempt) -> None:
        if self.needs_finish:
            self.finish()
        response = attempt.response
        if response is not None and (old := response.by_name.get(b"location")):
            proxy = self._own_host or join_host_port(*self._local).encode()
            if (new := through_proxy(old, self.port.upstream.host, self._pool.to, proxy)) != old:
                response.set(b"Location", new)
        self._forwarder.respond(attempt)

    def _error_of(self, attempt: Attempt) -> ProxyError:
        if attempt.error is None:
            error = timeout_error(self.limit_s, "the service's attempt_timeout or deadline")
        else:
            error = stream_error(attempt.error)
        if cause_of(attempt.ending("instance"), self.limit_s) == "caller":
            error.outcome = "client_error"
        return error

    def has_open_body(self, response: Attempt) -> bool:
        return not response.is_complete or self._forwarder.attempt is response

    def follow(self, response: Attempt, body: OpenBody) -> None:
        response.open_body = body
