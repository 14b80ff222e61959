"""Serve DNS by forwarding each query to a node over the agent's native connection.

The node answers as it would on its own DNS port. If it does not answer in time, the agent repeats
the latest reply to the same question, which RFC 8767 calls serving stale data.
"""

import asyncio
import contextlib
import time
from typing import Final

from msgspec import structs

from waypost._client.rng import random
from waypost._protocol import wire
from waypost._server.agent.cache import Cache
from waypost._server.agent.session import AgentSession
from waypost._server.api.dns.connection import DnsConnection
from waypost._server.api.dns.datagrams import Address, Datagrams, Send
from waypost._server.api.dns.forwarder import AT_ONCE_MAX, may_forward_for
from waypost._server.api.dns.message import (
    NOERROR,
    NXDOMAIN,
    QUESTION_AT,
    RD,
    SERVFAIL,
    Bad,
    Question,
    read_query,
    write_bad,
)
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.replies import Alias
from waypost._server.api.dns.reply_rate import ReplyRate
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.transport.tls_listener import listen, listen_on_loopback
from waypost.errors import WaypostError

STALE_AFTER_S: Final = 0.5
"""How long to wait for the node if a cached reply exists. Some resolvers give up after 1 s."""
TIMEOUT_S: Final = 4.5
"""How long to wait for the node otherwise. It may try two upstream servers, and glibc waits 5 s."""
CACHE_BYTES: Final = 2 << 20
"""The size of the reply cache, which fits about 1,500 questions."""


class DnsProxy:
    """The DNS server of an agent."""

    def __init__(self, session: AgentSession, connection_tracker: ConnectionTracker) -> None:
        self._session = session
        self._connection_tracker = connection_tracker
        self._counts = DnsMetrics()
        self._cache = Cache[bytes](CACHE_BYTES)
        self._servers: list[asyncio.Server] = []
        self._datagrams: list[Datagrams] = []
        self._connections: set[DnsConnection] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Listen on TCP and UDP, and return the bound host and port."""
        loop, listener = asyncio.get_running_loop(), listen(host, port)
        address: tuple[str, int] = listener.getsockname()[:2]
        rate = ReplyRate(time.monotonic, random)
        for each in (listener, *listen_on_loopback(*address)):
            self._servers.append(await loop.create_server(self._connected, sock=each))
            udp = Datagrams(
                each.family, each.getsockname(), _parse, self._forward, self._counts, rate
            )
            self._datagrams.append(udp)
            loop.add_reader(udp, udp.on_readable)
        return address

    def stop(self) -> None:
        for udp in self._datagrams:
            asyncio.get_running_loop().remove_reader(udp)
            udp.close()
        for server in self._servers:
            server.close()
        for connection in list(self._connections):
            connection.abort()
        for task in self._tasks:
            task.cancel()

    def _connected(self) -> DnsConnection:
        return DnsConnection(
            self._connections, self._on_tcp, self._counts, self._connection_tracker
        )

    def _on_tcp(self, connection: DnsConnection, data: bytes) -> None:
        parsed = _parse(data)
        if isinstance(parsed, bytes):
            connection.send(parsed)
        elif parsed is not None:
            self._forward(data, parsed, connection.peer, connection.send, over_tcp=True)

    def _forward(
        self,
        data: bytes,
        question: Question | Alias,
        client: Address,
        send: Send,
        *,
        over_tcp: bool = False,
    ) -> None:
        assert isinstance(question, Question)
        if len(self._tasks) >= AT_ONCE_MAX:
            send(_failure(data, question))
            return
        if not may_forward_for(client[0]):
            # The node sees only the agent's address, so it would resolve any name for anybody.
            data = data[:2] + (int.from_bytes(data[2:4]) & ~RD).to_bytes(2) + data[4:]
            question = structs.replace(question, flags=question.flags & ~RD)

        async def answer() -> None:
            send(await self._reply(data, question, over_tcp))

        task = asyncio.get_running_loop().create_task(answer())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _reply(self, data: bytes, question: Question, over_tcp: bool) -> bytes:
        session, key = self._session, (question, over_tcp)
        cached = None if session.refusal else self._cache.find(key, session.outage_s)
        request = wire.encode(wire.AgentQuery(session.name, data, over_tcp))
        with contextlib.suppress(TimeoutError, WaypostError):
            async with asyncio.timeout(STALE_AFTER_S if cached else TIMEOUT_S):
                if session.connection is None and cached is None:
                    await session.wait_for_change(STALE_AFTER_S)
                if (connection := session.connection) is not None:
                    reply = wire.decode_bytes(await connection.request(wire.AGENT_DNS, request))
                    code = reply[3] & 0xF
                    if code in (NOERROR, NXDOMAIN):
                        self._cache.put(key, reply, len(data) + len(reply))
                    if code != SERVFAIL:
                        return reply
        if cached is None:
            return _failure(data, question)
        return _as_reply_to(data, question, cached[0])


def _parse(data: bytes) -> bytes | Question | None:
    """Return a query's question, an error reply if it is invalid, or None to ignore it."""
    parsed = read_query(data)
    return write_bad(data, parsed) if isinstance(parsed, Bad) else parsed


def _as_reply_to(data: bytes, question: Question, reply: bytes) -> bytes:
    """Give a cached reply the id and the letter case of a new query."""
    return (
        data[:2] + reply[2:QUESTION_AT] + data[QUESTION_AT : question.end] + reply[question.end :]
    )


def _failure(data: bytes, question: Question) -> bytes:
    return write_bad(data, Bad(SERVFAIL, question.end, question.has_edns))
