"""Find out whether the cluster has lost contact with a node, for a client whose request waits.

The client first asks its own node (``is_stranded``), and then another one (``has_lost``). Two
followers exchange a message only every ``REPORT_EVERY_S``, and so do all nodes on the etcd engine.
A node therefore sends probes when it is asked. All clients share them, and an idle node sends none.

The results only tell a client where to connect. No guarantee depends on them.
"""

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from waypost._base.net.silence import silence_timeout
from waypost._server.cluster.engine_factory import ETCD
from waypost._server.cluster.peer_health import REPORT_EVERY_S, PeerHealth
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.node import Node
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport.peers import Peers
from waypost.errors import WaypostError

# How long a contact with a quorum spares the probes. A client asks only after its request has
# waited for twice as long, so the contact is more recent than the request.
_RECENT_MS: Final = 100

# How long a node waits for a quorum, beyond the round trip. It exceeds the election timeout, so the
# others are about to replace a leader that has waited in vain.
_QUORUM_S: Final = 0.2

# The same for a node that has stalled lately, because its peers are probably short of CPU time too.
_OVERLOADED_QUORUM_S: Final = 0.5

# A peer is lost if it has sent nothing for `_QUIET_S`, and has then ignored a probe for `_PROBE_S`
# beyond the round trip. The times are short because its client has waited for it in vain too.
_QUIET_S: Final = 0.3
_PROBE_S: Final = 0.1


class _Probe(NamedTuple):
    is_answered: asyncio.Task[bool]
    sent_ns: int


class PeerContact:
    def __init__(self, node: Node, engine: MemberEngine, peers: Peers, health: PeerHealth) -> None:
        self._node = node
        self._engine = engine
        self._peers = peers
        self._health = health
        self._probes: dict[int, _Probe] = {}  # The probes without a result, by node id.
        self._search: asyncio.Task[bool] | None = None  # The latest `_misses_quorum`.
        self._reached_ns = 0  # When that has last found a quorum.

    async def close(self) -> None:
        tasks = [probe.is_answered for probe in self._probes.values()]
        await cancel_all(tasks if self._search is None else [self._search, *tasks])

    def has_lost(self, name: str) -> bool:
        """Return True if another node is silent, and this one works without it.

        The first call may only send a probe, so the client has to ask again.
        """
        now_ns = self._node.clock()
        heard_ns = self._node.peers.last_contact_ns(name)
        silent_s = (now_ns - heard_ns) / 1e9
        if silent_s < _QUIET_S:
            return False

        # A node that has never been in contact with this one may well be in contact with the rest.
        is_missing = heard_ns != 0 and silent_s > REPORT_EVERY_S + _PROBE_S
        for hello in self._peers.present:
            if hello.name == name:
                waited_s = (now_ns - self._probe(hello.nid).sent_ns) / 1e9
                is_missing |= waited_s >= _PROBE_S + self._peers.round_trip_s(hello.nid)
        return is_missing and self._node.leader not in ("", name)

    async def is_stranded(self) -> bool:
        """Return True if this node reaches neither a quorum of the members nor etcd."""
        reached_ago_ms = (self._node.clock() - self._reached_ns) // 1_000_000
        if min(reached_ago_ms, self._node.age_ms) < _RECENT_MS:
            return False

        if self._search is None or self._search.done():
            self._search = asyncio.create_task(self._misses_quorum())
        return await asyncio.shield(self._search)

    async def _misses_quorum(self) -> bool:
        members = self._engine.members
        others = [nid for nid in members if nid != self._peers.me.nid]
        # This node is a part of the quorum, unless it is a learner.
        needed = len(members) // 2 + 1 - (len(members) - len(others))
        limit_s = _QUORUM_S if self._node.ticker.is_prompt else _OVERLOADED_QUORUM_S
        limit_s += max(map(self._peers.round_trip_s, others), default=0)

        # Unlike a read of the log, the probes also succeed during an election or on a slow disk.
        probes = {self._probe(nid).is_answered for nid in others}
        etcd_read = asyncio.create_task(self._reaches_etcd())
        pending = {etcd_read, *probes}
        try:
            async with silence_timeout(limit_s):
                while pending and needed > 0:
                    done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                    passed = [task for task in done if task.result()]
                    needed = 0 if etcd_read in passed else needed - len(passed)
        except TimeoutError:
            return True
        finally:
            etcd_read.cancel()

        if needed <= 0:
            self._reached_ns = self._node.clock()
        return needed > 0

    async def _reaches_etcd(self) -> bool:
        """Return True if the log is in etcd and can be read. The node then needs no peers."""
        if self._engine.status.engine == ETCD:
            with suppress(WaypostError):
                await self._node.barrier()
                return True
        return False

    def _probe(self, nid: int) -> _Probe:
        """Return the unanswered probe of a peer, and send one if there is none."""
        if nid not in self._probes:
            task = asyncio.create_task(self._health.probe(nid))
            task.add_done_callback(lambda _: self._probes.pop(nid))
            self._probes[nid] = _Probe(task, self._node.clock())
        return self._probes[nid]
