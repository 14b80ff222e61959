"""Wait until the watchers on the other nodes have seen that an instance is draining.

A drain completes once the clients that watch the service have confirmed the revision with that
change. Those clients may be connected to any node, so the draining node asks each peer with the
``SEEN`` call.
"""

import asyncio
import logging
from collections.abc import Callable

import msgspec

from waypost._base.protocol.native.provider_wire import Drained
from waypost._server.cluster.client_counts import MISSING_NS
from waypost._server.cluster.peer_calls import RESPONSE_TIMEOUT_S, SEEN, PeerCalls
from waypost._server.registry.node import Node
from waypost._server.registry.reads.drains import Confirmations
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import PeerHello
from waypost._server.transport.peers import Peers
from waypost.errors import WaypostError

log = logging.getLogger("waypost.cluster")

_decode_drain = msgspec.msgpack.Decoder(tuple[str, int, int, str]).decode
_decode_seen = msgspec.msgpack.Decoder(tuple[Confirmations, list[str]]).decode


class PeerDrains:
    def __init__(
        self,
        node: Node,
        peers: Peers,
        calls: PeerCalls,
        *,
        serving: Callable[[], set[str]],
        last_contact_ns: Callable[[str], int],
    ) -> None:
        self._node = node
        self._peers = peers
        self._calls = calls

        # Returns the names of the nodes that may have clients, including the unreachable ones.
        self._serving = serving

        self._last_contact_ns = last_contact_ns  # Returns when the named node last sent a message.
        self._started_ns = node.clock()
        calls.serve(SEEN, self._handle_seen)

    async def all_seen(
        self, service: str, revision: int, deadline_ms: int, instance_id: str = ""
    ) -> Drained:
        """Wait until all watchers of a service on the other nodes have applied ``revision``.

        This method does not wait for a node that is not connected, because every drain would then
        last until its deadline while one node is down. It lists that node in ``unreached`` if the
        node may still have clients. That is the case if the node has been silent for less than
        ``MISSING_NS``, or if one of the peers is still connected to it.
        """
        body = peer_frames.encode((service, revision, deadline_ms, instance_id))
        within_s = deadline_ms / 1000 + RESPONSE_TIMEOUT_S
        connected = list(self._peers.present)

        connected_names = {hello.name for hello in connected}
        absent = self._serving() - {self._node.name} - connected_names
        unreached = self._recently_heard(absent)

        async def count_at(peer: PeerHello) -> Confirmations:
            """Return the counts of a peer's watchers, and add to ``unreached``."""
            try:
                response = await self._calls.call(peer.nid, SEEN, body, within_s)
            except WaypostError as error:
                log.info("A peer did not confirm the drain of %s: %s", service, error)
                unreached.add(peer.name)
                return Confirmations(watchers=0, unseen=0)
            counts, its_peers = _decode_seen(response)
            unreached.update(absent.intersection(its_peers))
            return counts

        counts = await asyncio.gather(*map(count_at, connected))
        return Drained(
            revision,
            watchers=sum(count.watchers for count in counts),
            unseen=sum(count.unseen for count in counts),
            connections=sum(count.connections for count in counts),
            unreached=tuple(sorted(unreached)),
        )

    def _recently_heard(self, names: set[str]) -> set[str]:
        """Return those of the named nodes that have been silent for less than ``MISSING_NS``."""
        recent_ns = self._node.clock() - MISSING_NS
        recent = set[str]()
        for name in names:
            # This node cannot know whether the other was silent before this node started.
            silent_since_ns = max(self._started_ns, self._last_contact_ns(name))
            if silent_since_ns > recent_ns:
                recent.add(name)
        return recent

    async def _handle_seen(self, src: int, body: bytes) -> bytes:  # noqa: ARG002
        """Answer a peer's ``all_seen`` with the watchers' counts and the connected nodes' names."""
        service, revision, deadline_ms, instance_id = _decode_drain(body)
        # Catch up with the log first. This node cannot send a revision to its watchers until the
        # node has applied that revision.
        await self._node.barrier()
        watches = self._node.observers.watches
        counts = await watches.drains.all_seen(service, revision, deadline_ms / 1000, instance_id)
        return peer_frames.encode((counts, [hello.name for hello in self._peers.present]))
