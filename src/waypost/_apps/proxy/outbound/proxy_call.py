"""The base class of the proxy's HTTP and TCP calls, which classifies a ``ProxyError``."""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf

from waypost._apps.proxy.errors import ProxyError, connect_error
from waypost._apps.proxy.outbound.dialer import Heard
from waypost._apps.proxy.outbound.port import LocalPort
from waypost._base.net.silence import silence_timeout
from waypost._base.protocol.calls.destinations import Destination
from waypost._client.balance.outcome import Outcome
from waypost._client.calls.call import BalancedCall
from waypost._client.calls.next_attempt import Step
from waypost._client.consumer.service import StartedCall


class ProxyCall[Response](BalancedCall[Response]):
    port: LocalPort

    async def connect[Connection](
        self, to: Destination, dial: Callable[[float, Heard], Awaitable[Connection]]
    ) -> Connection:
        """Open the connection of the current attempt, or raise ``ProxyError``.

        ``dial`` opens the connection. It gets ``limit_s`` and ``heard``, as ``Dialer.dial`` does.
        """
        limit_s = min(self.connect_s, self.limit_s)
        try:
            if limit_s == inf:
                return await dial(limit_s, lambda: None)
            attempt_s = None if self.limit_s == inf else self.limit_s
            async with asyncio.timeout(attempt_s), silence_timeout(limit_s) as silence:
                return await dial(limit_s, silence.heard)
        except OSError as error:
            raise connect_error(error, to) from error

    def after_error(self, started: StartedCall, error: BaseException) -> Step:
        if isinstance(error, ProxyError):
            # Break a reference cycle: the traceback refers to the future that holds the error.
            error.__traceback__ = None
            if error.kind == "http_request_denied":
                self.port.warn(error)
        return super().after_error(started, error)

    def classify(self, error: Exception) -> Outcome:
        return error.outcome if isinstance(error, ProxyError) else "client_error"

    def is_response(self, error: Exception, /) -> bool:
        """Return True for a denial by the instance's inbound proxy, which counts as a response."""
        return isinstance(error, ProxyError) and error.kind == "http_request_denied"

    def name_of(self, error: BaseException) -> str:
        if isinstance(error, ProxyError) and self.is_response(error):
            return error.grpc_code if self.is_grpc else str(error.status)
        return super().name_of(error)

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(error, ProxyError) and error.kind == "http_response_timeout"

    def no_instance(self, why: str) -> Exception:
        return ProxyError("destination_unavailable", why)
