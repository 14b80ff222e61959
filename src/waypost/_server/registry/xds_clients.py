"""Remember the xDS clients that have lost their streams, so that a drain waits for them.

An xDS client keeps calling its last endpoints for as long as it has no stream. It is *cut off* if
a node has ended its stream, or if its node has stopped. It stays so until it resumes at any node,
or for ``REMEMBERED_MS``. A client that closes its own stream has left.

Every node has a copy of the table of streams, outside the log. The nodes broadcast their changes,
and send the whole table to a node that they have not heard from lately. Each also saves the table,
in case all nodes restart. Copies converge, because the state of a stream only advances.

Processes can share a name, so each resumed stream stands for any one cut-off stream of that name.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Collection, Iterable, Iterator
from hashlib import blake2b
from itertools import chain, takewhile
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._protocol import wire
from waypost._protocol.identities import ANYONE, LOCAL
from waypost._server.catalog.permissions import may_request
from waypost._server.pki.private_files import replace_private
from waypost._server.registry.node import Node
from waypost._server.registry.peer_interfaces import Channel
from waypost._server.tenants import in_turns
from waypost.model import ServiceName

log = logging.getLogger("waypost.server")

FILE: Final = "xds-clients"
REMEMBERED_MS: Final = 300_000
"""How long a client counts as cut off. gRPC waits up to two minutes between its attempts.

A client may have exited meanwhile, and must not delay drains forever.
"""
CLIENTS_MAX: Final = 16_384
"""The size of the table, which fits the streams of four full nodes."""
SERVICES_MAX: Final = 64
"""The number of services to store per client. One with more counts for all that it may resolve."""
_RENEWAL_MS: Final = 60_000
"""How often a node renews its open streams, and how long a resumed one seeks its predecessor.

A node needs up to 30 s to notice that the predecessor is dead.
"""
_BEAT_NS: Final = 1_000_000_000
"""How often a node announces that it runs, so that drains notice a stopped node within seconds."""
_SILENT_NS: Final = 3 * _BEAT_NS
"""The silence after which a node counts as stopped. It tolerates two late messages."""
_PER_MESSAGE: Final = 512
"""The number of clients in a message, which takes a few milliseconds to decode."""
_POLL_S: Final = 0.05
"""How often a drain checks whether its clients are back. Changes are sent at the same interval."""
_OPEN, _LOST, _GONE = range(3)


class _Client(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: str
    run: str
    """The random id of the node process that has served the stream."""
    identity: str
    name: str
    services: frozenset[bytes] | None
    """The digests of the client's services, or None if there are too many."""
    state: int = _OPEN
    serial: int = 0
    """The number of changes, which orders the copies with the same state."""
    until_ms: int = 0
    predecessors: int = 0
    """The number of the client's earlier streams that its node has not found yet.

    A stream inherits the number from its predecessor, whose node may have stopped too soon.
    """
    seeks_until_ms: int = 0
    origin: str = ""
    """The id of the first stream in the series of quick reconnections that has led to this one."""

    def sought(self, now_ms: int) -> int:
        """Return the number of predecessors that this stream is still looking for."""
        return self.predecessors if now_ms < self.seeks_until_ms else 0


_decode_message: Final = msgspec.msgpack.Decoder(tuple[str, str, list[_Client]]).decode
_decode_file: Final = msgspec.msgpack.Decoder(list[_Client]).decode


def _digest(service: ServiceName) -> bytes:
    return blake2b(service.encode(), digest_size=8).digest()


class XdsClients:
    """One node's copy of the table of xDS streams."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._offset_ms = node.wall_ms() - node.clock() // 1_000_000
        self._run = secrets.token_hex(8)
        self._clients: dict[str, _Client] = {}
        self._heard: dict[str, tuple[str, int]] = {}
        """The run of each other node, and the time of its last message."""
        self._unsent: dict[str, _Client] = {}
        self._beat_ns = 0
        self._is_seeking = False
        self._is_saved = True
        self._saving: asyncio.Future[None] | None = None
        self._file: Path | None = None
        self._channel: Channel

    def start(self) -> None:
        """Load the saved table, and start exchanging changes with the other nodes."""
        node = self._node
        if node.settings.data_dir:
            self._file = Path(node.settings.data_dir, FILE)
            with contextlib.suppress(OSError, ValueError):
                self._merge(_decode_file(self._file.read_bytes()))
        self._channel = node.peers.channel("xds clients", self._take)
        node.on_tick.append(self._tick)
        node.on_stop.append(self._save)

    # This node's streams

    def put(
        self,
        stream: str,
        identity: str,
        name: str,
        services: Collection[ServiceName],
        *,
        is_resumed: bool = False,
    ) -> None:
        """Record the services whose endpoints an open stream has.

        ``is_resumed`` states that those endpoints have replaced the ones from an earlier stream.
        """
        digests = frozenset(map(_digest, services)) if len(services) <= SERVICES_MAX else None
        client = self._clients.get(stream) or _Client(
            stream,
            self._run,
            identity,
            name,
            digests,
            predecessors=int(is_resumed),
            seeks_until_ms=self._now_ms() + _RENEWAL_MS if is_resumed else 0,
        )
        self._change(replace(client, services=digests))
        self._is_seeking |= is_resumed and not client.serial

    def end(self, stream: str, *, is_cut_off: bool) -> None:
        """Record the end of a stream."""
        if (client := self._clients.get(stream)) is not None and client.state == _OPEN:
            self._change(replace(client, state=_LOST if is_cut_off else _GONE))
            if is_cut_off:  # A drain at another node must know before this node responds to it.
                asyncio.get_running_loop().call_soon(self._send_changes)

    # Drains

    async def wait_for(self, service: ServiceName, timeout_s: float) -> int:
        """Wait until no client of a service is cut off, and return the number that still are."""
        loop = asyncio.get_running_loop()
        ends_s, digest = loop.time() + timeout_s, _digest(service)
        while missing := [
            c.id for c in self._cut_off(self._clients) if self._uses(c, service, digest)
        ]:
            if loop.time() >= ends_s:
                break
            while loop.time() < ends_s and self._cut_off(missing):  # noqa: ASYNC110
                await asyncio.sleep(min(_POLL_S, ends_s - loop.time()))
        return len(missing)

    def _live_runs(self) -> set[str]:
        since_ns = self._node.clock() - _SILENT_NS
        return {self._run, *(run for run, at_ns in self._heard.values() if at_ns > since_ns)}

    def _cut_off(self, streams: Collection[str]) -> list[_Client]:
        alive, now_ms = self._live_runs(), self._now_ms()
        return [
            each
            for each in filter(None, map(self._clients.get, streams))
            if each.state == _LOST or (each.state == _OPEN and each.run not in alive)
            if each.until_ms > now_ms
        ]

    def _uses(self, client: _Client, service: ServiceName, digest: bytes) -> bool:
        if client.services is not None:
            return digest in client.services
        identities = self._node.catalog.identities
        if not (client.identity or identities.is_enforced):
            return True
        names = (client.identity,) if client.identity else (ANYONE, LOCAL)
        candidates = filter(None, map(identities.by_name.get, names))
        return any(may_request(identity, wire.RESOLVE, service) for identity in candidates)

    # The table

    def _now_ms(self) -> int:
        """Return a Unix time that nodes can compare, and that ignores changes of the clock."""
        return self._offset_ms + self._node.clock() // 1_000_000

    def _change(self, client: _Client) -> None:
        until_ms = self._now_ms() + REMEMBERED_MS
        client = replace(client, serial=client.serial + 1, until_ms=until_ms)
        self._clients[client.id] = self._unsent[client.id] = client
        self._is_saved = False

    def _merge(self, clients: list[_Client]) -> None:
        for client in clients:
            own = self._clients.get(client.id)
            if own is None or (own.state, own.serial) < (client.state, client.serial):
                self._clients[client.id], self._is_saved = client, False

    async def _take(self, body: bytes) -> bytes:
        node, run, clients = _decode_message(body)
        now_ns = self._node.clock()
        run_before, heard_ns = self._heard.get(node, ("", 0))
        self._heard[node] = run, now_ns
        if run != run_before or now_ns - heard_ns > _SILENT_NS:
            self._send(list(self._clients.values()))
        self._merge(clients)
        return b""

    def _send_changes(self) -> None:
        if self._unsent:
            clients, self._unsent = list(self._unsent.values()), {}
            self._send(clients)

    def _send(self, clients: list[_Client]) -> None:
        for start in range(0, len(clients) or 1, _PER_MESSAGE):
            message = self._node.name, self._run, clients[start : start + _PER_MESSAGE]
            self._channel.broadcast(msgspec.msgpack.encode(message))

    def _tick(self) -> None:
        now_ns = self._node.clock()
        is_due = now_ns - self._beat_ns >= _BEAT_NS and bool(self._clients or self._heard)
        if is_due or self._is_seeking:
            self._is_seeking = False
            self._find_predecessors()
        if is_due:
            self._beat_ns = now_ns
            self._heard = {
                n: each for n, each in self._heard.items() if now_ns - each[1] < _SILENT_NS
            }
            self._renew_and_expire()
            self._save()
            if self._clients:
                self._send([])
        self._send_changes()

    def _find_predecessors(self) -> None:
        """Let each recently resumed stream of this node replace a cut-off stream of its name."""
        by_name: dict[tuple[str, str], list[_Client]] = {}
        # A stream with predecessors of its own comes first, or its successor would stop too early.
        for client in sorted(self._cut_off(self._clients), key=lambda each: -each.predecessors):
            by_name.setdefault((client.identity, client.name), []).append(client)
        if not by_name:
            return
        alive, now_ms = self._live_runs(), self._now_ms()
        by_origin = {
            (each.identity, each.origin): each
            for each in chain.from_iterable(by_name.values())
            if each.origin and each.run not in alive
        }
        for stream in [each.id for each in self._clients.values() if each.run == self._run]:
            client = self._clients[stream]
            if now_ms >= client.seeks_until_ms:
                continue
            others = by_name.get((client.identity, client.name), [])
            # The stream may be cut off by now, but is not its own predecessor.
            candidates = (each for each in others if each.id != stream)
            if not client.predecessors:
                same_origin = by_origin.pop((client.identity, client.origin), None)
                candidates = (
                    each
                    for each in self._skipped_streams(candidates, same_origin, now_ms)
                    if each.run not in alive and each.seeks_until_ms <= client.seeks_until_ms
                )
            if before := next(candidates, None):
                others.remove(before)
                self._take_over(client, self._clients[before.id], now_ms)

    def _skipped_streams(
        self, cut_off: Iterable[_Client], same_origin: _Client | None, now_ms: int
    ) -> Iterator[_Client]:
        """Yield the streams that may lie between a stream and the one that it has replaced.

        If nodes stop in quick succession, a client moves from stream A to B and then to C. The
        node of C may replace A before it learns of B. Then B is either still looking for A, or has
        replaced A too and has the same origin as C.
        """
        with_predecessors = takewhile(lambda each: each.predecessors, cut_off)
        yield from (
            each for each in with_predecessors if each.sought(now_ms) or each is same_origin
        )
        if same_origin is not None and self._clients[same_origin.id].state != _GONE:
            yield same_origin

    def _take_over(self, client: _Client, before: _Client, now_ms: int) -> None:
        """End a cut-off stream, and pass its search for predecessors to ``client``."""
        self._change(replace(before, state=_GONE, predecessors=0))
        left = max(0, client.predecessors - 1 + before.sought(now_ms))
        inherited = before.origin if now_ms < before.seeks_until_ms else ""
        origin = client.origin or inherited or before.id
        self._change(replace(client, predecessors=left, origin=origin))

    def _renew_and_expire(self) -> None:
        now_ms = self._now_ms()
        due_ms = now_ms + REMEMBERED_MS - _RENEWAL_MS
        for client in [each for each in self._clients.values() if each.until_ms <= due_ms]:
            if client.run == self._run and client.state == _OPEN:
                self._change(client)
            elif client.until_ms <= now_ms:
                del self._clients[client.id]
        if len(self._clients) > CLIENTS_MAX:
            # The largest tenant loses its own streams, beginning with those that are gone.
            by_state = sorted(self._clients.values(), key=lambda each: each.state)
            for client in in_turns(by_state, lambda each: each.identity)[CLIENTS_MAX:]:
                del self._clients[client.id]

    def _save(self) -> None:
        if self._file and not self._is_saved and (self._saving is None or self._saving.done()):
            self._is_saved = True
            clients = [each for each in self._clients.values() if each.state != _GONE]
            self._saving = asyncio.get_running_loop().run_in_executor(
                None, _write, self._file, clients
            )


def _write(file: Path, clients: list[_Client]) -> None:
    try:
        if file.parent.is_dir():
            replace_private(file, msgspec.msgpack.encode(clients))
    except OSError as error:
        log.debug("The xDS clients could not be saved: %s", error)
