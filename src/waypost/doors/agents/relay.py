"""Passes a call on to a replica, and to another one if that is lost and nothing can run twice.

A call moves if its replica had not received it, if it is a read, or if its tool is read-only or
idempotent by its hints.  An answer is held back until it is whole, or has its first message, since
nothing can be repeated after that.  A call with a session goes only to the replica that has it.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Final

import msgspec
from starlette.types import Message, Receive, Scope, Send

from waypost.doors.agents.directory import AgentDirectory
from waypost.doors.agents.listings import AgentReplica, Listing
from waypost.doors.agents.passed_call import PassedCall, passed_back
from waypost.doors.agents.upstream import UpstreamConnection, UpstreamPool
from waypost.doors.web.disconnects import run_until_disconnect
from waypost.doors.web.door import WholeAnswer
from waypost.errors import NoInstance, Overloaded
from waypost.mcp_messages import EVENT, SESSION_GONE, list_hints, message_in
from waypost.registry.callers import CALLER
from waypost.registry.limits import share_of
from waypost.registry.metrics import Metric
from waypost.transport.dialer import Dialer, NotDialled

HELD_BYTES_MAX: Final = 1 << 20
HELD_S: Final = 10.0
"""After so long, a stream's keep-alive comments are passed on, so that the client keeps waiting."""
HINTS_S: Final = 5.0
LOOK_S: Final = 0.25
TRIES_MAX: Final = 16
RUNS_MAX: Final = 3
"""A call that crashes its replica must not go on to crash all of them."""
_NOBODY: Final = "no replica answers now: try again in a moment"
_TOO_FAST: Final = "this node opens too many connections to the replica: try again in a second"
_NOT_ALLOWED: Final = "this node may not connect to the replica: see waypost serve --check-allow"
_LOST: Final = "the replica was lost after it had received this call, which may have run"


class Relay:
    """What the calls through one node share."""

    def __init__(self, directory: AgentDirectory, dialer: Dialer, calls_max: int) -> None:
        self.directory, self.connections = directory, UpstreamPool(dialer)
        self.calls_max, self.open = calls_max, 0
        self.outcomes = Counter[str]()
        self.is_closed = False
        self._redials: dict[str, asyncio.Task[None]] = {}

    def suspend(self, listing: Listing, replica: AgentReplica) -> None:
        """Unlist a replica that takes no connections, until it does again."""
        if replica.mark not in self._redials and not self.is_closed:
            self.directory.set_reachable(replica, is_reachable=False)
            self._redials[replica.mark] = asyncio.create_task(self._redial(listing, replica))

    async def _redial(self, listing: Listing, replica: AgentReplica) -> None:
        try:
            while self.directory.current(listing, replica) == replica:  # or its check takes over
                await asyncio.sleep(LOOK_S)
                with suppress(OSError, NotDialled):
                    (await self.connections.take(replica.check, is_new=True)).close()
                    return
        finally:
            self.directory.set_reachable(replica, is_reachable=True)
            del self._redials[replica.mark]

    def metrics(self) -> list[Metric]:
        help_ = "Calls of agents and MCP servers that were answered, moved or failed."
        counts = [({"outcome": outcome}, float(n)) for outcome, n in self.outcomes.items()]
        return [Metric("waypost_agent_calls_total", "counter", help_, counts)]

    def close(self) -> None:
        self.is_closed = True
        self.connections.close()
        for task in self._redials.values():
            task.cancel()


class _Unanswered(Exception):
    """The client gets this status, and this text as an error of JSON-RPC."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class RelayedCall:
    """The answer to one call, which is fetched while it is sent."""

    status_code = 200

    def __init__(self, relay: Relay, call: PassedCall) -> None:
        self._relay, self._call = relay, call
        self._tried: set[str] = set()
        self._may_repeat = call.is_read
        self._has_begun = self._is_stream = False
        """Whether the client has got a part of the answer, and whether that consists of events."""
        self._present: tuple[Listing, AgentReplica, UpstreamConnection] | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        relay, caller = self._relay, CALLER.get()
        relay.open += 1
        try:
            if relay.open > relay.calls_max:
                raise Overloaded(f"calls: {relay.calls_max} are open at this node: use another")
            with share_of(caller.usage if caller else None, "open calls", relay.calls_max):
                await run_until_disconnect(self._run(send), receive, self._watch())
            relay.outcomes["answered"] += 1
        except (_Unanswered, Overloaded) as error:
            relay.outcomes["failed"] += 1
            failure = msgspec.json.encode(self._call.message.failure(str(error)))
            if not self._has_begun:
                status = error.status if isinstance(error, _Unanswered) else 503
                await WholeAnswer.of(failure, status, b"application/json")(scope, receive, send)
            elif self._is_stream and self._call.message.id is not None:
                await send(_body(b"event: message\ndata: %b\n\n" % failure, is_last=True))
            elif self._call.is_subscription:
                await send(_body(b"", is_last=True))
            # Any other answer is left unfinished, which breaks the client's connection.
        finally:
            relay.open -= 1

    async def _run(self, send: Send) -> None:
        connections, runs, is_new, why = self._relay.connections, 0, False, ""
        for _ in range(TRIES_MAX):
            if (found := self._choose()) is None:
                break
            listing, replica = found
            try:
                connection = await connections.take(replica.check, is_new=is_new)
            except (OSError, NotDialled) as error:
                self._tried.add(replica.record.instance.id)
                why = _why_not_connected(error)
                if isinstance(error, OSError):
                    self._relay.suspend(listing, replica)
                continue
            self._present = listing, replica, connection
            try:
                if await self._exchange(listing, replica, connection, send):
                    return
                continue
            except OSError:
                is_new = True  # the others that were kept may be dead, too
            finally:
                self._present, has_sent = None, connection.has_sent
                connections.give_back(connection)
            # It may only have closed an idle connection, and a session has no other replica.
            if not connection.is_reused and not self._call.session:
                self._tried.add(replica.record.instance.id)
            runs += has_sent
            if self._has_begun or runs == RUNS_MAX:
                raise _Unanswered(502, _LOST)
            if has_sent and not await self._is_repeatable(listing):
                raise _Unanswered(502, _LOST)
            self._relay.outcomes["moved"] += 1
        else:
            why = _NOBODY
        if self._call.session and not why:
            raise _Unanswered(404, SESSION_GONE)
        raise _Unanswered(503, why or _NOBODY)

    def _choose(self) -> tuple[Listing, AgentReplica] | None:
        mark, dot, _ = self._call.session.partition(".")
        for listing in self._call.listings():
            if not self._call.session:
                with suppress(NoInstance):
                    pool = listing.pool
                    picked = pool.pick_except(self._tried) if self._tried else pool.pick()
                    return listing, listing.replicas[picked.id]
            elif dot and not self._tried:
                for replica in listing.replicas.values():
                    if replica.mark == mark:
                        return listing, replica
        return None

    async def _exchange(
        self, listing: Listing, replica: AgentReplica, connection: UpstreamConnection, send: Send
    ) -> bool:
        """Ask a replica and pass its answer on; False if it wants to be asked in another way."""
        call, asked = self._call, self._call.headers_for(replica)
        if (own := call.target_at(replica)) is None:
            raise _Unanswered(404, "this agent has no such interface: see its card")
        target = _flipped(own) if listing.flips_slash and not call.operation else own
        status, headers = await connection.request(
            call.method, target, asked, call.body, asks_first=not call.is_read
        )
        if status == 417 and not connection.has_sent:
            return False
        if status in (307, 308):  # frameworks do this for a slash at the end
            if call.operation or not headers.get("location", "").endswith(_flipped(target)):
                raise _Unanswered(502, "the replica redirects: register the path that it serves")
            listing.flips_slash = target == own
            return False
        self._is_stream = headers.get("content-type", "").startswith("text/event-stream")
        start = {"type": "http.response.start", "status": status}
        await self._pass_back(connection, start | {"headers": passed_back(headers, replica)}, send)
        return True

    async def _pass_back(self, connection: UpstreamConnection, start: Message, send: Send) -> None:
        held, loop = bytearray(), asyncio.get_running_loop()
        until_s, searched = loop.time() + HELD_S, 0

        async def release(count: int, *, is_last: bool = False) -> None:
            if not self._has_begun:
                self._has_begun = True
                await send(start)
            await send(_body(bytes(held[:count]), is_last=is_last))
            del held[:count]

        if self._is_stream and self._call.is_subscription:
            await release(0)
        while part := await connection.read():
            held.extend(part)
            if len(held) > HELD_BYTES_MAX:
                await release(len(held))
            elif self._is_stream and (end := _end_of_events(held, len(part))):
                is_due = self._has_begun or loop.time() > until_s
                if is_due or EVENT.search(held, searched, end):
                    await release(end)
                searched = end
        is_owed = self._is_stream and self._call.message.id is not None and not self._call.session
        if is_owed and not self._has_begun and b"data:" not in held:
            raise ConnectionResetError  # a stream without chunks ends like this when it is lost
        await release(len(held), is_last=True)

    async def _is_repeatable(self, listing: Listing) -> bool:
        """Whether a call that a replica of this listing has received may be sent again.

        A tool is repeated only in the version that has allowed it.  Another version cannot tell
        what the first run has done, so its tool must be read-only.
        """
        call = self._call
        is_tool = (call.protocol, call.message.method) == ("mcp", "tools/call")
        if self._may_repeat or call.session or not is_tool:
            return self._may_repeat
        for other in sorted(call.listings(), key=lambda each: each is not listing):
            if (hints := await self._hints(call.only_for(other))) is not None:
                like = hints.get(call.message.params.name)
                if like == "GET" or (like == "PUT" and other is listing):
                    self._call, self._may_repeat = call.only_for(other), True
                break
        return self._may_repeat

    async def _hints(self, call: PassedCall) -> dict[str, str] | None:
        """List the tools, as the client that has called one."""

        async def post(headers: dict[str, str], body: bytes) -> bytes:
            answer = bytearray()

            async def keep(message: Message) -> None:
                answer.extend(message.get("body", b""))
                if len(answer) > HELD_BYTES_MAX:
                    raise _Unanswered(502, "the list of tools is too long")

            question = msgspec.structs.replace(
                call, headers=headers, body=body, message=message_in(body)
            )
            await RelayedCall(self._relay, question)._run(keep)
            return bytes(answer)

        with suppress(_Unanswered, TimeoutError):
            async with asyncio.timeout(HINTS_S):
                return await list_hints(call.message, call.headers, post)
        return None

    async def _watch(self) -> None:
        """Break off where a replica is lost without closing its connections, if no harm follows.

        Other calls go on waiting: a replica that has left the registry may still finish its work.
        """
        judged = None
        while True:
            await asyncio.sleep(LOOK_S)
            if (present := self._present) is None or present is judged:
                continue
            listing, replica, connection = present
            call, now = self._call, self._relay.directory.current(listing, replica)
            is_kept = now is not None and (call.session or now.record.instance.id in listing.alive)
            has_other = not is_kept and any(each.alive for each in call.listings())
            if call.is_subscription and (self._relay.is_closed or not is_kept):
                connection.close()
            elif is_kept or (now is not None and now.record.health == "draining"):
                continue
            elif not connection.has_sent and (now is None or has_other):
                connection.close()
            elif has_other and not self._has_begun:
                judged = present
                is_harmless = await self._is_repeatable(listing)
                if is_harmless and self._present is present and not self._has_begun:
                    connection.close()


def _body(part: bytes, *, is_last: bool) -> Message:
    return {"type": "http.response.body", "body": part, "more_body": not is_last}


def _end_of_events(held: bytearray, new: int) -> int:
    """Where the last whole event ends, if that is among the new bytes; otherwise 0."""
    start = max(0, len(held) - new - 2)
    ends = [(held.rfind(blank, start), len(blank)) for blank in (b"\n\n", b"\n\r\n", b"\r\r")]
    return max((at + size for at, size in ends if at >= 0), default=0)


def _flipped(target: str) -> str:
    """Add or remove the slash at the end of the path."""
    path, mark, query = target.partition("?")
    return (path[:-1] or "/" if path.endswith("/") else f"{path}/") + mark + query


def _why_not_connected(error: Exception) -> str:
    """Empty if the replica is certainly gone."""
    if isinstance(error, NotDialled):
        return _TOO_FAST if error.is_busy else _NOT_ALLOWED
    return "" if isinstance(error, ConnectionError) else _NOBODY
