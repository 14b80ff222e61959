"""Request-response calls between nodes.

For example, a renewal is sent to the session's coordinator, a membership change is sent to the
leader, and a drain waits for the watchers on every node.

Invariants: Every call returns the peer's response, or raises ``Unavailable`` if the peer is lost or
too slow. Each node limits the number of calls that it handles concurrently.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    CALL,
    CALL_FAULT,
    CALL_RESPONSE,
    CallFault,
    CallResponse,
    PeerCall,
)
from waypost.errors import ERRORS_BY_CODE, Invalid, Overloaded, Unavailable, WaypostError

log = logging.getLogger("waypost.cluster")

# The RPC that renews a session on its coordinator. The request body is the session id.
RENEW: Final = "renew"

# The RPC that waits until a service's watchers on a node have acknowledged a revision.
SEEN: Final = "seen"

CLUSTER: Final = "cluster"  # The RPC that forwards a client's `ClusterRequest` to the leader.

# The RPC that tests whether a node can use etcd. The request body contains the etcd settings.
PREFLIGHT: Final = "preflight"

JOIN: Final = "join"  # The RPC that adds the calling node to the cluster (`waypost serve --join`).

# The RPC that sends a new cluster secret to a node, or checks if the node has that secret.
STAGE: Final = "stage a secret"

# The default timeout of a call. It outlasts an election, which the peer may have to wait for.
RESPONSE_TIMEOUT_S: Final = 3.0

# The maximum number of attempts to send a response. The attempts are 50 ms apart, so together they
# span the default call timeout of 3 s.
SEND_ATTEMPTS: Final = 60

# The maximum number of incoming calls that are handled concurrently. Each call runs in a separate
# task, so the limit bounds the memory that peer calls can consume.
CALLS_MAX: Final = 1_024

_ONE_WAY: Final = 0  # The request id of a call whose sender does not wait for a response.

# Sends a frame, given the peer's id, the kind and the body. Returns False if it was not sent.
Send = Callable[[int, int, bytes], bool]

# A method handler, which receives the calling node's id and the request body.
CallHandler = Callable[[int, bytes], Awaitable[bytes]]


class PeerCalls:
    def __init__(
        self,
        send: Send,
        name_of: Callable[[int], str],
        round_trip_of: Callable[[int], float] = lambda _: 0.0,
    ) -> None:
        self._send = send
        self._name_of = name_of
        self._round_trip_of = round_trip_of
        self._handlers: dict[str, CallHandler] = {}

        # The called node's id and the awaited response of each outgoing call, by request id.
        self._waiting: dict[int, tuple[int, asyncio.Future[bytes]]] = {}

        self._tasks: set[asyncio.Task[None]] = set()
        self._last_request_id = 0
        self._is_closed = False

    def serve(self, method: str, handler: CallHandler) -> None:
        self._handlers[method] = handler

    async def call(
        self, nid: int, method: str, body: bytes, within_s: float = RESPONSE_TIMEOUT_S
    ) -> bytes:
        """Return a peer's response. ``within_s`` does not include the time on the network."""
        self._last_request_id += 1
        request_id = self._last_request_id
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._waiting[request_id] = (nid, future)

        try:
            if not self._send(nid, CALL, peer_frames.encode(PeerCall(request_id, method, body))):
                raise Unavailable(
                    f"Node {self._name_of(nid)} is unreachable. Try again in a moment."
                )
            async with asyncio.timeout(within_s + self._round_trip_of(nid)):
                return await future
        except TimeoutError:
            raise Unavailable(
                f"Node {self._name_of(nid)} did not respond within {within_s:g} s."
            ) from None
        finally:
            del self._waiting[request_id]

    def send_oneway(self, nid: int, method: str, body: bytes) -> None:
        self._send(nid, CALL, peer_frames.encode(PeerCall(_ONE_WAY, method, body)))

    def take(self, src: int, kind: int, body: bytes) -> None:
        if kind == CALL:
            self._begin(src, peer_frames.decode_call(body))
        elif kind == CALL_RESPONSE:
            response = peer_frames.decode_call_response(body)
            self._resolve(src, response.request_id, response.body)
        elif kind == CALL_FAULT:
            fault = peer_frames.decode_call_fault(body)
            error_class = ERRORS_BY_CODE.get(fault.code, Unavailable)
            if error_class is Invalid:
                error: WaypostError = Invalid(fault.message, field=fault.field)
            else:
                error = error_class(fault.message)
            self._resolve(src, fault.request_id, error)

    def lost(self, nid: int) -> None:
        """Fail all pending calls to a node that has disconnected."""
        for called, future in self._waiting.values():
            if called == nid and not future.done():
                future.set_exception(
                    Unavailable(f"Node {self._name_of(nid)} disconnected before it responded.")
                )

    def close(self) -> None:
        """Cancel the incoming calls, and refuse those that arrive until the links have closed."""
        self._is_closed = True
        for task in self._tasks:
            task.cancel()

    def _resolve(self, src: int, request_id: int, result: bytes | WaypostError) -> None:
        waiting = self._waiting.get(request_id)
        if waiting is None:
            return
        nid, future = waiting
        if future.done() or nid != src:
            return
        if isinstance(result, WaypostError):
            future.set_exception(result)
        else:
            future.set_result(result)

    def _begin(self, src: int, call: PeerCall) -> None:
        if self._is_closed:
            stopping = Unavailable("This node is shutting down. Try another node.")
            self._send(src, CALL_FAULT, _fault(call.request_id, stopping))
            return

        if len(self._tasks) >= CALLS_MAX:
            overloaded = Overloaded(
                f"This node is already handling {CALLS_MAX} peer calls. Try again in a moment."
            )
            self._send(src, CALL_FAULT, _fault(call.request_id, overloaded))
            return

        task = asyncio.get_running_loop().create_task(self._respond(src, call))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _respond(self, src: int, call: PeerCall) -> None:
        try:
            handler = self._handlers.get(call.method)
            if handler is None:
                raise Unavailable(
                    f"This node does not support the peer call {call.method!r}. Upgrade it."
                )
            body = await handler(src, call.body)
        except WaypostError as error:
            await self._send_response(src, CALL_FAULT, _fault(call.request_id, error))
        except Exception:  # The calling node must get a response even after an unexpected error.
            log.exception(
                "The call %r from node %s failed unexpectedly.", call.method, self._name_of(src)
            )
            failure = Unavailable(
                f"The peer call {call.method!r} failed on the remote node. Check that node's log."
            )
            await self._send_response(src, CALL_FAULT, _fault(call.request_id, failure))
        else:
            if call.request_id == _ONE_WAY:
                return  # The response to a one-way call would only wake up the peer.
            response = CallResponse(call.request_id, body)
            await self._send_response(src, CALL_RESPONSE, peer_frames.encode(response))

    async def _send_response(self, src: int, kind: int, body: bytes) -> None:
        """Send a response, retrying if the connection to the calling node is not ready yet."""
        for _ in range(SEND_ATTEMPTS):
            if self._send(src, kind, body):
                return
            await asyncio.sleep(RESPONSE_TIMEOUT_S / SEND_ATTEMPTS)


def _fault(request_id: int, error: WaypostError) -> bytes:
    fault = CallFault(request_id, error.code, error.message, getattr(error, "field", ""))
    return peer_frames.encode(fault)
