"""Rejects the gRPC calls that were meant for another service."""

from collections.abc import Iterator
from typing import Any, Final

import grpc

from waypost._lifecycle.target_check import REJECTION, rejected_target
from waypost._protocol.calls.call_target import REJECTED_HEADER, TARGET_HEADER

_TARGET_PREFIX: Final = f"{TARGET_HEADER}/"
"""The text in a user agent that precedes the target of the call."""


class Rejecter(grpc.GenericRpcHandler):
    """Provides the handler for a call whose target is another service.

    As a server's last handler, it only sees calls to unknown methods. gRPC has no way to put a
    handler in front of the servicers, so an interceptor must consult it for the other calls.

    Attributes:
        name: The name of the server's own service, or "" until the server is started.
    """

    def __init__(self, *, is_async: bool) -> None:
        self.name = ""
        self._is_async = is_async

    def service(self, handler_call_details: Any) -> Any:
        """Return a handler that rejects the call, or None if the call must be served."""
        metadata = dict[str, str](handler_call_details.invocation_metadata or ())
        # Waypost's channels add "HEADER/TARGET" to the user agent. Other callers send the header.
        _, prefix, rest = metadata.get("user-agent", "").rpartition(_TARGET_PREFIX)
        called = rest.partition(" ")[0] if prefix else metadata.get(TARGET_HEADER)
        if not self.name or not called:
            return None

        target = rejected_target(self.name, called, local_port=None)  # gRPC does not tell the port.
        if not target:
            return None

        def reject(_: Any, context: Any) -> Iterator[bytes]:
            context.set_code(grpc.StatusCode.UNAVAILABLE)
            context.set_details(REJECTION)
            context.set_trailing_metadata(((REJECTED_HEADER, target),))
            return iter(())

        async def reject_async(requests: Any, context: Any) -> None:
            reject(requests, context)

        # A handler for streams in both directions suits every kind of method.
        create: Any = grpc.stream_stream_rpc_method_handler
        return create(reject_async if self._is_async else reject)
