"""One request and its response, on their way between a caller and an instance.

An instance may respond before it has read the request. The upload then continues, so an exchange
lasts until both messages have ended.
"""

import asyncio
from time import monotonic

from waypost._calls.open_body import OpenBody
from waypost._calls.reuse import is_event_stream
from waypost._client.settings.lanes import Mark, mark_of
from waypost._net.host_port import join_host_port
from waypost._protocol.calls.destinations import Destination
from waypost._protocol.reports.statuses import RESET
from waypost._proxy.connection import BUFFER_BYTES, Connection
from waypost._proxy.errors import ProxyError
from waypost._proxy.hosts import Hosts, through_proxy
from waypost._proxy.http_call import HttpCall
from waypost._proxy.instance import InstanceConnection
from waypost._proxy.messages import CHUNKED, Request, Response, replaced, response_of
from waypost._proxy.port import LocalPort


class Exchange:
    """Runs the call for a request, and writes the response to the caller."""

    def __init__(self, port: LocalPort, caller: Connection, hosts: Hosts, request: Request) -> None:
        self._port, self.caller, self.request = port, caller, request
        self.instance: InstanceConnection | None = None
        self.response: Response | None = None
        """The response that the caller gets."""
        self.open_body: OpenBody | None = None
        self.has_responded = False
        """Whether all of the response has been written."""
        self.is_proxy_busy = False
        """Whether other calls were in flight when this one began. See ``write_soon``."""
        self.keeps_alive = self._is_chunked = self._has_slow_caller = False
        self._task: asyncio.Task[None] | None = port.loop.create_task(self._run(hosts))

    async def _run(self, hosts: Hosts) -> None:
        port, request = self._port, self.request
        try:
            if request.error is not None:
                raise request.error
            host = hosts.admit(request)
            mark = self._mark() if port.lane or b"baggage" in request.fields else None
            call = HttpCall(port, port.known_route(mark) or await port.route(mark), self, host)
            self.is_proxy_busy = call.route.service.in_flight > 0
            response = await call.run()
            self.open_body = call.open_body
            if b"location" in response.fields:
                self._point_to_proxy(response, call.to, is_own_host=not host)
        except ProxyError as error:
            error.__traceback__ = None  # It would form a cycle with the error's request or future.
            if self._task is None:  # The exchange was canceled.
                return
            response = self._response_of(error)
        except BaseException:
            if self._task is not None:
                self.caller.transport.abort()
            raise
        self._task = None
        self._respond(response)
        self.caller.advance()

    def _mark(self) -> Mark | None:
        """Return the request's lane, and make its ``baggage`` header carry that lane."""
        request = self.request
        mark = mark_of(request.fields.get(b"baggage", b"").decode("latin-1"), self._port.lane)
        if mark is not None:
            request.lines = replaced(request.lines, b"baggage", mark.baggage.encode("latin-1"))
        return mark

    def _point_to_proxy(self, response: Response, to: Destination, *, is_own_host: bool) -> None:
        address = join_host_port(*self.caller.transport.get_extra_info("sockname")[:2]).encode()
        proxy = self.request.fields.get(b"host", address) if is_own_host else address
        old = response.fields[b"location"]
        if (new := through_proxy(old, self._port.upstream.host, to, proxy)) != old:
            response.lines = replaced(response.lines, b"Location", new)

    def _response_of(self, error: ProxyError) -> Response:
        self._port.warn(error)
        return response_of(error, self.request)

    def forward_interim(self, response: Response) -> None:
        request, is_continue = self.request, response.status == 100
        if not (request.is_http_10 or (is_continue and request.has_continued)):
            request.has_continued |= is_continue
            self.caller.write(response.head())

    def _respond(self, response: Response) -> None:
        self.response, request = response, self.request
        keeps_alive = request.keeps_alive and not self._port.is_stopping
        if not request.is_complete:
            keeps_alive &= response.keeps_alive and not request.awaits_continue
        own: list[bytes] = []
        if not response.has_known_end:
            self._is_chunked = not request.is_http_10
            keeps_alive &= self._is_chunked
            own += [CHUNKED] if self._is_chunked else []
        if response.status == 101:
            own += b"Connection: Upgrade", b"Upgrade: " + response.fields[b"upgrade"]
            self.caller.write(response.head(*own))
            self.has_responded = True
            return
        if not keeps_alive:
            own.append(b"Connection: close")
        elif request.is_http_10:
            own.append(b"Connection: keep-alive")
        self.keeps_alive = keeps_alive
        self._download(response, response.head(*own))

    def _download(self, response: Response, head: bytes = b"") -> None:
        data = b"".join(response.body)
        response.body.clear()
        data = head + (response.in_chunks(data) if self._is_chunked else data)
        if response.is_complete and self.is_proxy_busy:
            self.caller.write_soon(data)
        else:
            self.caller.write(data)
        self.has_responded = response.is_complete
        if (body := self.open_body) is not None:
            # A slow caller can prolong a response, or make the instance give up on it.
            if response.error is not None and not (self.request.is_last or self._has_slow_caller):
                body.end_with(RESET)
            elif response.is_complete:
                (body.close if self._has_slow_caller else body.arrive)()
            self._has_slow_caller |= self.caller.is_full
        if response.error is not None:
            self.break_off()

    def advance(self) -> None:
        """Forward the new parts of both messages."""
        if (error := self.request.error) is not None:
            self.cancel()
            if self.response is None:
                self._respond(self._response_of(error))
            elif not self.has_responded:
                self.break_off()
            return
        if self.instance is not None:
            self.instance.upload()
        if self.response is not None and not self.has_responded:
            self._download(self.response)
        if self.instance is not None:
            self.instance.regulate(not self.caller.is_full)

    @property
    def has_room(self) -> bool:
        """Whether more of the request's body may be read."""
        if self.instance is None:
            return self.request.size <= BUFFER_BYTES
        return not self.instance.is_full

    def break_off(self) -> None:
        """Close the caller's connection, so that an incomplete response cannot look complete."""
        self.cancel()
        if self.response is None or self.response.has_known_end or self._is_chunked:
            self.caller.close()
        else:
            self.caller.reset()

    def cancel(self) -> None:
        """Stop the call, and close its connection to the instance."""
        if (task := self._task) is not None:
            self._task = None
            task.cancel()
        if (body := self.open_body) is not None and self.response is not None:
            # Silence is normal in an event stream, which only its caller ends.
            may_pause = self._has_slow_caller or is_event_stream(self.response.content_type)
            if self.instance is None or may_pause or not self.request.is_complete:
                body.close()
            else:
                body.abandon(monotonic() - self.instance.received_s)
        if self.instance is not None:
            self.instance.abort()
