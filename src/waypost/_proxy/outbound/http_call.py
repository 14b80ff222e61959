"""Sends a caller's HTTP request to an instance that the balancer picks, and retries it on others.

A call consists of *steps*, which the base class ``BalancedCall`` decides. A step is an endpoint to
try, a ``Wait``, or a ``Return``, which gives up. ``HttpCall`` carries out the steps in callbacks,
because a task for each request would be slower. It starts a task only to connect, wait or retry.
"""

import asyncio
from functools import partial
from math import inf
from time import monotonic

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.retries import UNSENT_KINDS, Return, Wait
from waypost._calls.failover import Step
from waypost._calls.instance_pools import InstancePools
from waypost._calls.open_body import OpenBody
from waypost._calls.request import HeaderItems
from waypost._calls.route import Route
from waypost._client.consumer.service import StartedCall
from waypost._net.host_port import join_host_port
from waypost._net.http.stream import REFUSED, ClientStream, Response
from waypost._protocol.calls.destinations import WantedPort
from waypost._protocol.reports.statuses import CONNECT
from waypost._proxy.blame import cause_of
from waypost._proxy.errors import ProxyError, bad_request, stream_error, timeout_error
from waypost._proxy.forward import TARGET, Attempt, Forwarder
from waypost._proxy.outbound.hosts import has_signed_host, through_proxy
from waypost._proxy.outbound.missing_files import after_page_response
from waypost._proxy.outbound.page_cookies import COOKIE_PREFIX, take_cookies
from waypost._proxy.outbound.page_purpose import purpose_of
from waypost._proxy.outbound.pages import PageRequest, remove_page_header
from waypost._proxy.outbound.pools import ClientConnection, Pool
from waypost._proxy.outbound.port import LocalPort
from waypost._proxy.outbound.proxy_call import ProxyCall
from waypost.model import InstanceId


class HttpCall(ProxyCall[Attempt]):
    """The attempts of one request, until the head of a response has arrived.

    ``start`` picks the first step, and ``_take_step`` carries out each step. An attempt gets a
    connection in ``_begin_attempt`` and sends the request in ``_send``. Its response or failure
    arrives in ``on_result``. The call ends in ``_respond``, ``_give_up`` or ``cancel``.

    ``BalancedCall`` provides ``route``, ``settings``, ``tried``, the attempt's time limit
    ``limit_s`` and the call's deadline ``ends_s``. Its methods ``first``, ``after_response``,
    ``after_error`` and ``next_step`` return the steps.

    Attributes:
        pool: The connections to the instance of the latest attempt.
        started: The balancer's record of the current attempt, which is ended with its outcome.
        attempt: The current attempt, once its request has been sent.
        timers: The timers of the current attempt, by their purpose.
    """

    # CPython stores at most 30 ordinary attributes compactly. With more, every access is slower.
    __slots__ = (
        "_callers_host", "_connection", "_host_names_proxy", "_local_address", "_pools", "attempt",
        "forwarder", "pool", "port", "request", "started", "timers", "wanted_port",
    )  # fmt: skip

    status_field = "status"
    pool: Pool
    _connection: ClientConnection
    """The connection of the latest attempt that was sent."""

    # Few calls change the following state, so it has defaults instead of being set in __init__.
    _has_new_host = False
    """Whether the latest attempt was sent with the instance's name as its ``Host``."""
    _origin_follows_host = False
    """Whether the caller's ``Origin`` has the same address as its ``Host``."""
    _was_refused = False
    """Whether an instance has refused an HTTP/2 stream of this call, without acting on it."""
    _caller_may_repeat = False
    """Whether the proxy has given up on a large request that the caller can safely send again.

    That is safe if the last instance has refused the stream, and no earlier attempt was sent.
    """
    _page: PageRequest | None = None
    """The request's place in a web page, if several versions get calls or it has a cookie."""

    def __init__(
        self,
        port: LocalPort,
        pools: InstancePools[Pool],
        route: Route,
        forwarder: Forwarder,
        local: tuple[str, int],
        names_proxy: bool,
        timeout_s: float = inf,
    ) -> None:
        """Prepare a call that has arrived at the address ``local``.

        ``names_proxy`` is True if the caller's ``Host`` names the proxy instead of a site. Only
        such a ``Host`` may be replaced.
        """
        self.port = port
        self._pools = pools
        self.wanted_port: WantedPort = port.upstream.port
        self._local_address = local
        self.forwarder = forwarder
        self._host_names_proxy = names_proxy
        request = forwarder.request
        self.request = request
        self._callers_host = request.authority
        """The ``Host`` that the caller has sent."""
        self.started: StartedCall | None = None
        self.attempt: Attempt | None = None
        self.timers: dict[str, asyncio.TimerHandle] = {}
        self.needs_tls = port.needs_tls

        length = request.by_name.get(b"content-length")
        # ``int`` has a limit on the digits, which a length with many leading zeros could exceed.
        can_resend = length is None or float(length) <= forwarder.kept_bytes_max
        super().__init__(port.router, route, request.method.decode(), can_resend, timeout_s)

    # Choosing the steps

    def start(self) -> None:
        self.forwarder.call = self
        fields = self.request.by_name
        has_page_cookie = b"cookie" in fields and COOKIE_PREFIX in fields[b"cookie"]
        if has_page_cookie or self.route.service.pool.shared_versions:
            self._take_step(self._first_for_page())
            return

        step = self.first()
        if isinstance(step, TrackedEndpoint):  # The usual case skips ``_take_step``.
            self._begin_attempt(step)
        else:
            self._take_step(step)

    def _first_for_page(self) -> Step:
        """Return the first step of a request that may have to stay on its web page's version."""
        request = self.request
        service = self.route.service
        versions = service.pool.shared_versions
        remove_page_header(request)
        cookies = take_cookies(request, service.name)
        if not versions and not cookies:  # The cookie belongs to another service.
            return self.first()

        purpose = purpose_of(request)
        if cookies or purpose != "other":
            has_key = self.key is not None
            page = PageRequest(request, purpose, service.name, cookies, versions, has_key=has_key)
            self._page = page
            if page.version is not None:
                return self.pick_of(page.version) or self.first()
        return self.first()

    def last_resorts(self) -> frozenset[InstanceId]:
        """Return the instances that a retry avoids.

        The first retry of a page's request stays on the page's version. Later ones may leave it,
        because the whole version may be broken.
        """
        avoided = super().last_resorts()
        if self._page is None or self._page.version is None or len(self.tried) > 1:
            return avoided
        return avoided | self.route.service.pool.ids_except(self._page.version)

    def _take_step(self, step: Step) -> None:
        if isinstance(step, TrackedEndpoint):
            self._begin_attempt(step)
        elif isinstance(step, Wait):
            self.forwarder.run_task(self._pause(step))
        else:
            self._give_up()

    async def _pause(self, wait: Wait) -> None:
        await self.route.pause(wait)
        self._take_step(self.next_step())

    # Sending an attempt

    def _begin_attempt(self, endpoint: TrackedEndpoint) -> None:
        if self._page is not None:
            self.page_part = self._page.part_for(endpoint.instance.version)
        self.started = self.begin(endpoint)
        self.pool = self._pools.of(
            self.route.service,
            endpoint,
            self.port.upstream.host,
            self.wanted_port,
            self.needs_tls,
            self.settings.server_name,
        )

        # A request that cannot be repeated avoids old idle connections, which the instance may be
        # closing. That applies even with a single instance, because the caller never sees the
        # instance's Keep-Alive header.
        checks_age = self.checks_age or not self.is_idempotent
        connection = self.pool.take(endpoint, checks_age)
        if connection is None:
            self.forwarder.run_task(self._wait_for_connection(endpoint, checks_age))
        else:
            self._send(connection)

    async def _wait_for_connection(self, endpoint: TrackedEndpoint, checks_age: bool) -> None:
        try:
            connection = await self.connect(
                self.pool.to, partial(self.pool.acquire, endpoint, checks_age)
            )
        except Exception as error:  # noqa: BLE001
            self._take_step(self.after_error(self._end_attempt(), error))
        else:
            self._send(connection)

    def open_attempt(self, instance: ClientStream) -> Attempt:
        """Return the receiver for a stream, whose request is sent next."""
        return Attempt(self.forwarder, instance)

    def _send(self, connection: ClientConnection) -> None:
        request = self.request
        pool = self.pool
        self._connection = connection
        if connection.label is None and self.started is not None:
            # The resetter needs to know the instance, in case the connection looks dead.
            connection.label = self.route.service, self.started.instance

        needs_new_host = pool.needs_name or self.settings.server_name or not self._callers_host
        # If the previous attempt has replaced Host, this one may have to restore the caller's.
        if needs_new_host or self._has_new_host:
            self._choose_host(needs_new_host=bool(needs_new_host))
        request.set(TARGET, pool.target)

        attempt = self.open_attempt(connection.open_stream())
        self.forwarder.send(attempt)
        if attempt.error is None:  # A failed send has already led to ``on_result``.
            self.attempt = attempt
            if self.limit_s < inf:
                self._enforce_limit(attempt)

    def _enforce_limit(self, attempt: Attempt) -> None:
        """Time out an attempt that has used up ``limit_s``, or set a timer to check again.

        The time counts from the latest part that was sent, so an upload does not use it up.
        """
        now_s = monotonic()
        since_s = now_s if attempt.upload == "waits_for_caller" else attempt.sent_s
        left_s = min(since_s + self.limit_s, self.ends_s) - now_s
        if left_s > 0:
            self.timers["limit"] = self.port.loop.call_later(left_s, self._enforce_limit, attempt)
        else:
            attempt.time_out()

    # Handling an attempt's result

    def _end_attempt(self) -> StartedCall:
        """Stop waiting for the current attempt, and return its record."""
        started = self.started
        self.started = None
        assert started is not None

        while self.timers:
            _, timer = self.timers.popitem()
            timer.cancel()

        # The forwarder discards a large body while it sends it. Once an attempt has sent such a
        # body, the proxy has nothing left to send to another instance.
        has_sent_body = self.forwarder.size and self.attempt
        if has_sent_body and not self.forwarder.has_whole_request:
            self.forbid_resend()
        self.attempt = None
        return started

    def on_result(self, attempt: Attempt) -> None:
        """Pass an attempt's response to the caller, or take the call's next step."""
        self.attempt = attempt
        started = self._end_attempt()
        step: Step | None
        if attempt.response is None:
            step = self._after_no_response(started, attempt)
        else:
            if self._page is None:
                step = self.after_response(started, attempt)
            else:
                step = after_page_response(self, self._page, started, attempt)
            if step is None:
                self._respond(attempt)
                return
            attempt.abort()

        if isinstance(step, TrackedEndpoint):
            self.forwarder.run_task(self._retry(step))
        else:
            self._take_step(step)

    def _after_no_response(self, started: StartedCall, attempt: Attempt) -> Step:
        error = self.error_of(attempt)
        if attempt.error == REFUSED:
            return self._after_refusal(started, error)
        if cause_of(attempt.ending("instance"), self.limit_s) == "caller":
            error.outcome = "client_error"
        return self.after_error(started, error)

    def error_of(self, attempt: Attempt) -> ProxyError:
        """Describe an attempt that has ended without a response."""
        if attempt.error is None:
            is_attempt_timeout = self.limit_s == self.settings.attempt_timeout_s
            name = "attempt_timeout" if is_attempt_timeout else "deadline"
            return timeout_error(self.limit_s, f"the service's {name}")
        return stream_error(attempt.error)

    def _after_refusal(self, started: StartedCall, error: ProxyError) -> Step:
        """Return the step after an instance has refused a stream without acting on its request."""
        error.outcome = "failed_before_sending"
        if not self.forwarder.has_whole_request:
            return self._after_refusal_of_large_request(started, error)

        if self._was_refused:
            return self.after_error(started, error)
        # A healthy server refuses streams too, as when it retires an old connection. The first
        # refusal is therefore not counted, and the call tries the same instance again.
        self._was_refused = True
        self.forget(started)
        self.limit_to_time_left()
        return started.endpoint

    def _after_refusal_of_large_request(self, started: StartedCall, error: ProxyError) -> Return:
        """End a refused call whose body was too large to keep. Only the caller can repeat it."""
        failures = self.failover.state.failures
        self._caller_may_repeat = all(failure.kind in UNSENT_KINDS for failure in failures)
        if self._connection.is_usable:
            self.end(started, error.outcome, CONNECT, self.name_of(error))
        else:  # The instance has only retired the connection, and the caller will try again.
            self.forget(started)
            self.is_unharmed = True  # The call does not count as failed.

        why = f"the request exceeds {self.forwarder.kept_bytes_max // 1024} KiB"
        error.add_note(f"Waypost made no further attempt, because {why}.")
        self._result = error
        return Return(why)

    async def _retry(self, endpoint: TrackedEndpoint) -> None:
        """Begin a retry in a task, so that the event loop first handles its pending events.

        Those events may close idle connections that the retry would otherwise use.
        """
        self._begin_attempt(endpoint)

    # Ending the call

    def cancel(self) -> None:
        """End the call, because the caller has left."""
        if self.started is not None:
            error = self._why_caller_left()
            has_timed_out = isinstance(error, ProxyError) and self.is_timeout(error)
            if has_timed_out:
                self.ends_s = 0  # The caller's own timeout has expired, so no time is left.

            started = self._end_attempt()
            if has_timed_out and started.is_long_poll:
                # A long poll is meant to wait, so this does not count as a failed call. The pool
                # still learns that the instance has not responded.
                self.abandon(started, "failed_after_sending")
            else:
                self.after_error(started, error)
        self.finish()

    def _why_caller_left(self) -> BaseException:
        """Return a bad request, a timeout or a cancellation as the current attempt's error."""
        if self.attempt is None:
            return asyncio.CancelledError()

        ending = self.attempt.ending("caller")
        cause = cause_of(ending)
        if cause == "caller":
            return bad_request("The caller left before its request was complete.")
        if cause == "instance" or self.is_overdue(ending.upload_idle_s):
            return timeout_error(ending.upload_idle_s, "the caller's timeout")
        return asyncio.CancelledError()

    def _give_up(self) -> None:
        """End the call with the response that it has kept, or else with its error."""
        try:
            attempt = self.result()
        except ProxyError as error:
            caller_repeats = self._caller_may_repeat and self.forwarder.let_caller_repeat()
            entry = self._recorder.entry if self._recorder else None
            if entry is not None and not caller_repeats:
                # The access log shows the status of the proxy's own response.
                entry.own_status = error.grpc_code if self.is_grpc else str(error.status)
            self.finish()

            if caller_repeats:
                self.port.warn(error)
            else:
                self.forwarder.refuse(error)
        else:
            self._respond(attempt)

    def _respond(self, attempt: Attempt) -> None:
        if self.needs_finish:
            self.finish()

        if self._has_new_host and attempt.response is not None:
            self._point_redirect_to_proxy(attempt.response)

        self.forwarder.respond(attempt)
        if attempt.tunnel is not None:
            self.port.open_calls.add(attempt.tunnel)

    # Rewriting ``Host``, for instances that expect their own name in it

    def _choose_host(self, *, needs_new_host: bool) -> None:
        """Set ``Host`` to the instance's name if that is needed and allowed, else to the caller's.

        A new ``Host`` is needed if the instance expects a certain name, or the caller sent none.
        """
        self._has_new_host = needs_new_host and self._may_replace_host()
        host = self.pool.authority if self._has_new_host else self._callers_host
        self.request.authority = host
        self._match_origin_to(host)

    def _match_origin_to(self, host: bytes | None) -> None:
        """Make ``Origin`` name ``host``, if the caller's ``Origin`` has named its own ``Host``.

        WebSocket clients derive both headers from the URL, and servers check that they agree.
        """
        # A retry no longer sees the caller's Origin if it was replaced, so remember the match.
        origin = self.request.by_name.get(b"origin")
        if self._callers_host and origin == b"http://" + self._callers_host:
            self._origin_follows_host = True

        if self._origin_follows_host and host:
            uses_tls = self._has_new_host and self.pool.to.has_own_tls
            scheme = b"https://" if uses_tls else b"http://"
            self.request.set(b"Origin", scheme + host)

    def _may_replace_host(self) -> bool:
        """Return False if ``Host`` names a site instead of the proxy, or a signature covers it."""
        is_signed = bool(self._callers_host) and has_signed_host(self.request)
        return self._host_names_proxy and not is_signed

    def _point_redirect_to_proxy(self, response: Response) -> None:
        """Rewrite a redirect to the instance's own name, so that it leads back to the proxy."""
        location = response.by_name.get(b"location")
        if not location:
            return

        proxy = self._callers_host or join_host_port(*self._local_address).encode()
        new_location = through_proxy(location, self.port.upstream.host, self.pool.to, proxy)
        if new_location != location:
            response.set(b"Location", new_location)

    # The methods that ``BalancedCall`` requires. What it calls a response is an ``Attempt`` here.

    def headers(self) -> HeaderItems:
        return self.request.headers

    def target(self) -> str:
        return self.request.target.decode("latin-1")

    def has_open_body(self, attempt: Attempt, /) -> bool:
        """Return True if the response is still arriving, or its request is still being sent."""
        return not attempt.is_complete or self.forwarder.attempt is attempt

    def follow(self, response: Attempt, body: OpenBody) -> None:
        response.open_body = body
        self.port.open_calls.add(response)
