"""Requests between nodes, each with one answer.

For example, a renewal goes to the node that owns the session, a change of members goes to the
leader, and a drain waits for the watchers at every node.

Invariants: every call is answered, either by the other node or with ``Unavailable`` if that node is
lost or takes too long.  A node limits how many calls it answers at once.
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

RENEW: Final = "renew"
"""Renew a session that the called node owns; the body is its id."""
SEEN: Final = "seen"
"""Wait until every watcher of a service at the called node has confirmed a revision."""
CLUSTER: Final = "cluster"
"""A ``wire.ClusterRequest`` for the leader, from a client of the calling node."""
PREFLIGHT: Final = "preflight"
"""Test whether the called node can use an etcd; the body is the settings of an epoch."""
JOIN: Final = "join"
"""Make the calling node a member (``waypost serve --join``)."""
STAGE: Final = "stage a secret"
"""Keep a secret that the cluster may decide on, or only tell whether the called node has it."""
UNSECURED: Final = "list unsecured clients"
LOAD: Final = "take reports of load"

RESPONSE_TIMEOUT_S: Final = 3.0
SEND_ATTEMPTS: Final = 60
CALLS_MAX: Final = 1_024

Send = Callable[[int, int, bytes], bool]
CallHandler = Callable[[int, bytes], Awaitable[bytes]]
"""Answers a verb; gets the id of the calling node and the body."""


class PeerCalls:
    """The calls that one node makes and answers."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._handlers: dict[str, CallHandler] = {}
        self._waiting: dict[int, tuple[int, asyncio.Future[bytes]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._last_request_id = 0

    def serve(self, method: str, handler: CallHandler) -> None:
        """Answer this verb from now on."""
        self._handlers[method] = handler

    async def call(
        self, nid: int, method: str, body: bytes, within_s: float = RESPONSE_TIMEOUT_S
    ) -> bytes:
        self._last_request_id += 1
        request_id = self._last_request_id
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._waiting[request_id] = (nid, future)
        try:
            if not self._send(nid, CALL, peer_frames.encode(PeerCall(request_id, method, body))):
                raise Unavailable(f"node {nid:08x} is out of reach: ask again in a moment")
            async with asyncio.timeout(within_s):
                return await future
        except TimeoutError:
            raise Unavailable(f"node {nid:08x} did not answer within {within_s:g} s") from None
        finally:
            del self._waiting[request_id]

    def send_oneway(self, nid: int, method: str, body: bytes) -> None:
        """Call a verb, and do not wait for what comes of it."""
        self._send(nid, CALL, peer_frames.encode(PeerCall(0, method, body)))

    def take(self, src: int, kind: int, body: bytes) -> None:
        """Handle a frame with a call or an answer."""
        if kind == CALL:
            self._begin(src, peer_frames.decode_call(body))
        elif kind == CALL_RESPONSE:
            response = peer_frames.decode_call_response(body)
            self._resolve(src, response.request_id, response.body, None)
        elif kind == CALL_FAULT:
            fault = peer_frames.decode_call_fault(body)
            kind_of = ERRORS_BY_CODE.get(fault.code, Unavailable)
            error = (
                Invalid(fault.message, field=fault.field)
                if kind_of is Invalid
                else kind_of(fault.message)
            )
            self._resolve(src, fault.request_id, b"", error)

    def lost(self, nid: int) -> None:
        """Fail the calls to a node that was lost."""
        for called, future in self._waiting.values():
            if called == nid and not future.done():
                future.set_exception(Unavailable(f"node {nid:08x} was lost before it answered"))

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    def _resolve(self, src: int, request_id: int, body: bytes, error: WaypostError | None) -> None:
        nid, future = self._waiting.get(request_id, (0, None))
        if future is None or future.done() or nid != src:
            return
        if error is None:
            future.set_result(body)
        else:
            future.set_exception(error)

    def _begin(self, src: int, call: PeerCall) -> None:
        if len(self._tasks) >= CALLS_MAX:
            overloaded = Overloaded(f"{CALLS_MAX} calls are open at this node")
            self._send(src, CALL_FAULT, _fault(call.request_id, overloaded))
            return
        task = asyncio.get_running_loop().create_task(self._respond(src, call))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _respond(self, src: int, call: PeerCall) -> None:
        handler = self._handlers.get(call.method)
        try:
            if handler is None:
                raise Unavailable(f"this node does not know how to {call.method}: upgrade it")
            body = await handler(src, call.body)
        except WaypostError as error:
            await self._send_response(src, CALL_FAULT, _fault(call.request_id, error))
        except Exception:  # the caller waits for an answer
            log.exception("the call %r of node %08x failed unexpectedly", call.method, src)
            mistake = Unavailable(
                f"{call.method} failed at the node that was asked, whose log says why"
            )
            await self._send_response(src, CALL_FAULT, _fault(call.request_id, mistake))
        else:
            response = CallResponse(call.request_id, body)
            await self._send_response(src, CALL_RESPONSE, peer_frames.encode(response))

    async def _send_response(self, src: int, kind: int, body: bytes) -> None:
        """Send an answer; a node that has just connected may first have to be dialled back."""
        for _ in range(SEND_ATTEMPTS):
            if self._send(src, kind, body):
                return
            await asyncio.sleep(RESPONSE_TIMEOUT_S / SEND_ATTEMPTS)


def _fault(request_id: int, error: WaypostError) -> bytes:
    fault = CallFault(request_id, error.code, error.message, getattr(error, "field", ""))
    return peer_frames.encode(fault)
