"""Sends a caller's HTTP request to an instance that the balancer picks, and retries it on others.

The call carries out its steps in callbacks, because a task for each request would be slower. It
starts a task only to connect, wait or retry.
"""

import asyncio
from functools import partial
from math import inf
from time import monotonic

from waypost._apps.proxy.blame import cause_of
from waypost._apps.proxy.errors import ProxyError, bad_request, stream_error, timeout_error
from waypost._apps.proxy.forward import TARGET, Attempt, Forwarder
from waypost._apps.proxy.outbound.hosts import HostRewriter
from waypost._apps.proxy.outbound.pages import (
    COOKIE_PREFIX,
    PageRequest,
    Validators,
    after_page_response,
    page_request_of,
    validators_of,
)
from waypost._apps.proxy.outbound.pools import ClientConnection, Pool
from waypost._apps.proxy.outbound.port import LocalPort
from waypost._apps.proxy.outbound.proxy_call import ProxyCall
from waypost._base.net.http.stream import REFUSED, ClientStream
from waypost._base.protocol.calls.destinations import WantedPort
from waypost._base.protocol.reports.statuses import CANCELED, CONNECT
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.retries import UNSENT_KINDS, Return, Wait
from waypost._client.calls.attempt_end import UNCOUNTED, UNCOUNTED_FAILURE, AttemptEnd
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.next_attempt import Step
from waypost._client.calls.open_body import OpenBody
from waypost._client.calls.report import ABANDONED
from waypost._client.calls.request import HeaderItems
from waypost._client.calls.route import Route
from waypost._client.consumer.service import StartedCall
from waypost.model import InstanceId


class HttpCall(ProxyCall[Attempt]):
    """The attempts of one request, until the head of a response has arrived.

    ``start`` picks the first step, and ``_take_step`` carries out each step. An attempt gets a
    connection in ``_begin_attempt`` and sends the request in ``_send``. Its response or failure
    arrives in ``on_result``. The call ends in ``_respond``, ``_give_up`` or ``cancel``.
    """

    # CPython stores at most 30 ordinary attributes compactly. With more, every access is slower.
    __slots__ = (
        "_connection", "_host_names_proxy", "_local_address", "_pools", "attempt", "forwarder",
        "pool", "port", "request", "started", "timers", "wanted_port",
    )  # fmt: skip

    status_field = "status"
    pool: Pool  # The connections to the instance of the latest attempt.
    _connection: ClientConnection

    # Each of these keeps its default unless the call meets that special case.
    _page: PageRequest | None = None
    _validators: Validators | None = None
    _host_rewriter: HostRewriter | None = None
    # Whether an instance has refused an HTTP/2 stream of this call, which was then not counted.
    _was_refused = False

    # Whether the call gave up on a request that was too large to keep, and that no instance acted
    # on.
    _caller_may_repeat = False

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
        self.started: StartedCall | None = None  # The result of `begin` for the current attempt.
        self.attempt: Attempt | None = None  # The current attempt, once its request has been sent.

        # The timers of the current attempt, by their purpose.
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
        service = self.route.service
        if has_page_cookie or service.pool.is_between_versions:
            self._page = page_request_of(
                self.request, service, self.port.own_pages, has_key=self.key is not None
            )
        if (validators := validators_of(self.request, service.name)) is not None:
            self._validators = validators

        if self._page is None or self._page.version is None:
            step = self.first()
        else:
            step = self.pick_of(self._page.version) or self.first()

        if isinstance(step, TrackedEndpoint):  # The usual case skips ``_take_step``.
            self._begin_attempt(step)
        else:
            self._take_step(step)

    def last_resorts(self) -> frozenset[InstanceId]:
        """Return the instances that a retry uses only if no other is left.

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
        if self._page is not None:  # Tell ``begin`` which page load the attempt counts for.
            self.page_part = self._page.part_for(endpoint.instance.version)
        if self._validators is not None:
            self._validators.prepare_request(endpoint.instance.version)
        self.started = self.begin(endpoint)
        self.pool = self._pools.of(
            self.route.service,
            endpoint,
            self.port.upstream.host,
            self.wanted_port,
            self.needs_tls,
            self.settings.server_name,
        )

        connection = self.pool.take(endpoint, self.checks_age)
        if connection is None:
            self.forwarder.run_task(self._wait_for_connection(endpoint))
        else:
            self._send(connection)

    async def _wait_for_connection(self, endpoint: TrackedEndpoint) -> None:
        try:
            connection = await self.connect(
                self.pool.to, partial(self.pool.acquire, endpoint, self.checks_age)
            )
        except Exception as error:  # noqa: BLE001
            started = self._stop_waiting(was_sent=False)
            self._take_step(self.after_error(started, error))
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
            # The ``Resetter`` looks up this instance if the connection seems to be dead.
            connection.label = self.route.service, self.started.instance

        expects_own_name = pool.needs_name or self.settings.server_name
        if self._host_rewriter is None and (expects_own_name or not request.authority):
            self._host_rewriter = HostRewriter(request, names_proxy=self._host_names_proxy)
        if self._host_rewriter is not None:
            self._host_rewriter.prepare_request(pool, expects_own_name=bool(expects_own_name))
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

    def _stop_waiting(self, *, was_sent: bool) -> StartedCall:
        """Stop waiting for the current attempt, and return it so that it can be ended."""
        started = self.started
        self.started = None
        self.attempt = None
        assert started is not None

        while self.timers:
            _, timer = self.timers.popitem()
            timer.cancel()

        # The forwarder discards a large body while it sends it. Once an attempt has sent such a
        # body, the proxy has nothing left to send to another instance.
        if was_sent and self.forwarder.size > self.forwarder.kept_bytes_max:
            self.forbid_resend()
        return started

    def on_result(self, attempt: Attempt) -> None:
        """Pass an attempt's response to the caller, or take the call's next step."""
        started = self._stop_waiting(was_sent=True)
        step: Step | None
        if attempt.response is None:
            step = self._after_no_response(started, attempt)
        else:
            if self._validators is not None:
                self._validators.mark(attempt.response, started.instance.version)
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
            return self._after_refused_stream(started, error)

        to_blame = cause_of(attempt.describe_ending(by="instance"), self.limit_s)
        if to_blame == "caller":  # For example, the instance has given up on a stalled upload.
            error.outcome = "client_error"
        return self.after_error(started, error)

    def _after_refused_stream(self, started: StartedCall, error: ProxyError) -> Step:
        """End an attempt whose HTTP/2 stream was refused, and return the next step.

        A refusal guarantees that the instance has not acted on the request, so any request may be
        sent again. A healthy server refuses streams too, as when it retires an old connection.
        """
        error.outcome = "failed_before_sending"
        if not self.forwarder.is_replayable:
            return self._give_up_refused(started, error)
        if self._was_refused:
            return self.after_error(started, error)

        # The first refusal is not counted, and the call tries the same instance again.
        self._was_refused = True
        self.end(started, UNCOUNTED_FAILURE)
        self.limit_to_time_left()
        return started.endpoint

    def _give_up_refused(self, started: StartedCall, error: ProxyError) -> Return:
        """End a refused call whose body was too large to keep. Only the caller can repeat it."""
        failures = self.next_attempt.state.failures
        self._caller_may_repeat = all(failure.kind in UNSENT_KINDS for failure in failures)
        if self._connection.is_usable:  # The refusal counts as a failure to connect.
            end = AttemptEnd(error.outcome, CONNECT, self.name_of(error), fails_call=True)
        else:  # The instance has only retired the connection, and the caller will try again.
            end = UNCOUNTED
        self.end(started, end)

        why = f"the request exceeds {self.forwarder.kept_bytes_max // 1024} KiB"
        error.add_note(f"Waypost made no further attempt, because {why}.")
        self.kept_result = error
        return Return(why)

    def error_of(self, attempt: Attempt) -> ProxyError:
        """Describe an attempt that has ended without a response."""
        if attempt.error is None:
            is_attempt_timeout = self.limit_s == self.settings.attempt_timeout_s
            name = "attempt_timeout" if is_attempt_timeout else "deadline"
            return timeout_error(self.limit_s, f"the service's {name}")
        return stream_error(attempt.error)

    async def _retry(self, endpoint: TrackedEndpoint) -> None:
        """Begin a retry in a task, so that the event loop first handles its pending events.

        Those events may close idle connections that the retry would otherwise use.
        """
        self._begin_attempt(endpoint)

    # Ending the call

    def cancel(self) -> None:
        if self.started is not None:
            if self.attempt is None:  # The attempt is still waiting for its connection.
                self.after_error(self._stop_waiting(was_sent=False), asyncio.CancelledError())
            else:
                self._cancel_sent_attempt(self.attempt)
        self.finish()

    def _cancel_sent_attempt(self, attempt: Attempt) -> None:
        """End an attempt whose caller has left, as a bad request, a timeout or a cancellation."""
        ending = attempt.describe_ending(by="caller")
        to_blame = cause_of(ending)
        waited_s = ending.upload_idle_s

        if to_blame == "caller":
            error = bad_request("The caller left before its request was complete.")
            self.after_error(self._stop_waiting(was_sent=True), error)
        elif to_blame == "instance" or self.is_overdue(waited_s):
            self._after_callers_timeout(waited_s)
        else:
            self.after_error(self._stop_waiting(was_sent=True), asyncio.CancelledError())

    def _after_callers_timeout(self, waited_s: float) -> None:
        self.ends_s = 0  # No time is left for a retry.
        started = self._stop_waiting(was_sent=True)
        if started.is_long_poll:
            # A long poll is meant to wait, so this does not count as a failed call. The balancer
            # still learns that the instance has not responded.
            self.end(started, AttemptEnd("failed_after_sending", CANCELED, ABANDONED))
        else:
            self.after_error(started, timeout_error(waited_s, "the caller's timeout"))

    def _give_up(self) -> None:
        """End the call with the response that it has kept, or else with its error."""
        try:
            attempt = self.result()
        except ProxyError as error:
            self._fail(error)
        else:
            self._respond(attempt)

    def _fail(self, error: ProxyError) -> None:
        """Send an error to the caller, or let the caller repeat a request that was refused."""
        if self._caller_may_repeat and self.forwarder.let_caller_repeat():
            self.finish()
            self.port.warn(error)
            return

        access_log_entry = self._recorder.entry if self._recorder else None
        if access_log_entry is not None:  # It shows the status of the proxy's own response.
            access_log_entry.own_status = error.grpc_code if self.is_grpc else str(error.status)
        self.finish()
        self.forwarder.refuse(error)

    def _respond(self, attempt: Attempt) -> None:
        self.finish()

        if self._host_rewriter is not None and attempt.response is not None:
            self._host_rewriter.point_redirect_to_proxy(
                attempt.response, self.port.upstream.host, self.pool.to, self._local_address
            )

        self.forwarder.respond(attempt)
        if attempt.tunnel is not None:
            self.port.open_calls.add(attempt.tunnel)

    # The methods that ``BalancedCall`` requires. What it calls a response is an ``Attempt`` here.

    def headers(self) -> HeaderItems:
        return self.request.headers

    def target(self) -> str:
        return self.request.target.decode("latin-1")

    def has_open_body(self, attempt: Attempt, /) -> bool:
        """Return True if the response is still arriving, or its request is still being sent."""
        return not attempt.has_whole_response or self.forwarder.attached is attempt

    def follow(self, response: Attempt, body: OpenBody) -> None:
        """Let an accepted attempt report its own outcome, once its response has ended."""
        response.open_body = body
        self.port.open_calls.add(response)
