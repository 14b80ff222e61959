"""Joining, following and leaving an epoch whose log is stored in etcd.

An *epoch* is a section of the log with fixed members and a fixed engine. Two kinds of nodes follow
an epoch in etcd. A cluster member keeps a copy of the log on its disk, so that the cluster can
later move off etcd. A node started with ``waypost serve --etcd`` has no disk, and any number of
such nodes may join and leave. At startup, a diskless node reads the whole state from etcd, just
like a member that was offline for a long time.

Both kinds run the same ``MemberEngine`` and ``ExternalCore``, so they share the code that follows
the log, restores state, reports rejected writes and expires the sessions of lost nodes. Both have
the same peer links. A diskless node cannot verify the initial state of a log, and it stops when it
reaches the Seal (the entry that ends an epoch).

The epoch's first leader immediately creates the keys in etcd from its own state. If the keys do not
appear, the other members try in turn.

Invariants:

- A node submits nothing to the log until it has compared its own state with the state in etcd.
- The core receives each log entry exactly once and in order, starting from its current position.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from waypost._consensus.core.contract import (
    KIND_BATCH,
    KIND_SEAL,
    Outcome,
    SnapshotMeta,
)
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.external import ExternalCore
from waypost._protocol.problems import NodeProblem
from waypost._server.catalog.snapshot_format import dump
from waypost._server.engine.etcd.admission import require_compatible
from waypost._server.engine.etcd.expirer import Expirer
from waypost._server.engine.etcd.layout import (
    EMPTY_LOG_VERSION,
    NO_MEMBER,
    LiveNode,
    ballot_in,
    keys_of,
)
from waypost._server.engine.etcd.log import EtcdLog
from waypost._server.engine.etcd.log_reader import NO_LOCAL_COPY, LogContents
from waypost._server.engine.etcd.log_setup import open_epoch
from waypost._server.engine.etcd.node_leases import NodeLeases
from waypost._server.engine.etcd.participant import Participant
from waypost._server.engine.etcd.recovery import log_loss
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient
from waypost._server.runtime.tasks import cancel_all
from waypost.errors import CorruptData, Superseded, TimedOut, Unavailable, WaypostError

log = logging.getLogger("waypost.consensus.etcd")

TURN_S: Final = 2.0
"""How long each member has to create the log in etcd before the next member tries.

Creating the log uploads the whole registry state, so the members take turns to avoid duplicate
uploads.
"""
_POLL_S: Final = 0.01
"""The polling interval during an epoch change.

Writes are blocked until the change completes, so the interval is short.
"""
_RETRY_S: Final = 0.5
"""The delay between attempts to join an epoch.

Retrying immediately would add load to an etcd cluster that may already be overloaded.
"""


class EtcdEpoch:
    """A node's connection to one etcd epoch.

    The class connects the engine and its ``ExternalCore`` to the ``EtcdLog``. The engine uses it as
    its ``ExternalLog``, and calls ``pump`` to submit requests. The ``EtcdLog`` uses it as its
    ``EntryReceiver``, and passes back entries and results.

    After ``start``, the node first joins the epoch (``enter``). It then obtains its etcd lease and
    runs the expirer, until ``leave`` is called.
    """

    def __init__(
        self, me: Participant, epoch: Epoch, core: ExternalCore, client: EtcdClient, root: str
    ) -> None:
        self._me = me
        self.epoch = epoch
        self.client = client
        self.keys = keys_of(root, me.hello.cluster, epoch)

        node = me.node
        self.log = EtcdLog(client, self.keys, node.name, self, node.clock)
        self._own = LiveNode(
            me.hello.nid, me.hello.address, node.keys.key_hash, node.keys.fingerprint
        )
        self.node_leases = NodeLeases(
            client, self.keys, node.name, self._own, node.clock, self._nodes_changed
        )
        self.members = self._list_members()

        self.expirer: Expirer
        self.is_over = False
        """True once the node has left the epoch. Events from etcd are then ignored."""
        self._core = core
        self._root = root
        self._join_failure = ""
        """The error of the latest failed attempt to join the epoch, or "" if there was none."""
        self._engine: MemberEngine
        self._task: asyncio.Task[None] | None = None

    @property
    def is_writable(self) -> bool:
        return self.log.is_writable

    @property
    def is_busy(self) -> bool:
        return self.log.is_busy

    @property
    def fresh_ns(self) -> int:
        return self.log.fresh_ns

    @property
    def has_quorum(self) -> bool:
        # The other nodes expire the sessions of a node that has lost its etcd lease.
        return self.log.has_quorum and self._me.node.name in self.node_leases.alive

    @property
    def is_expirer(self) -> bool:
        return self.node_leases.guard is not None

    @property
    def syncs(self) -> tuple[int, float]:
        return self.log.transactions

    @property
    def running(self) -> frozenset[str]:
        return frozenset(self.node_leases.alive)

    @property
    def missing(self) -> frozenset[str]:
        return self.node_leases.missing

    def _list_members(self) -> dict[int, Peer]:
        """Return the epoch's stored members and the nodes that hold a lease, by node id."""
        # This node stays in its own list even while it has lost its lease.
        alive = self.node_leases.alive | {self._me.node.name: self._own}
        running = {node.nid: Peer(name, node.address, node.key) for name, node in alive.items()}
        # A registry of diskless nodes stores only the placeholder NO_MEMBER.
        stored = {nid: peer for nid, peer in self.epoch.members.items() if peer != NO_MEMBER}
        return running | stored

    def _nodes_changed(self) -> None:
        self.members = self._list_members()
        if not self.is_over:
            self._engine.external_nodes_changed()

    def problems(self) -> Iterator[NodeProblem]:
        if not self.log.is_started:
            message = self._join_failure or "This node is still connecting to etcd."
            yield NodeProblem("EtcdFailing", "critical", message)
            return
        yield from self.log.problems()
        failure = self.expirer.snapshot_failure
        if failure:
            message = f"The latest snapshot failed, so the log in etcd keeps growing. {failure}"
            yield NodeProblem("SnapshotFailing", "error", message)

    def start(self, engine: MemberEngine) -> None:
        """Join the epoch in the background, retrying until etcd is available."""
        self._task = asyncio.get_running_loop().create_task(self._run(engine))
        self._me.node.problems.watch(self._task, "etcd session expiry task")

    async def _run(self, engine: MemberEngine) -> None:
        while not (self.log.is_started or self.is_over):
            try:
                await self.enter(engine)
            except (CorruptData, Superseded) as error:
                engine.fail(error)
                return
            except WaypostError as error:
                if error.message != self._join_failure:
                    self._join_failure = error.message
                    log.warning("Cannot join epoch %d: %s", self.epoch.number, error)
                await asyncio.sleep(_RETRY_S)

        await self.node_leases.start()
        for task in self.node_leases.tasks:
            self._me.node.problems.watch(task, "etcd lease task")
        await self.expirer.run()

    async def leave(self) -> None:
        """Finish the writes in flight and revoke this node's lease."""
        if not self.log.is_started:
            self.is_over = True  # No write is in flight, so no further events are needed.
        if self._task is not None:
            await cancel_all([self._task])
        await self.log.stop()
        self.is_over = True
        await self.node_leases.stop()

    def pump(self) -> bool:
        """Submit the core's pending appends and reads to etcd. Return True if there were any."""
        if self.is_over or not self.log.is_started:
            return False

        self._core.fresh_at(self.log.fresh_ns)
        requests = self._core.take_requests()
        for request in requests:
            if request.kind is None:  # The request is a read.
                self.log.barrier(request.number)
            else:
                self.log.append(request.payload, request.number, kind=request.kind)
        return bool(requests)

    # Joining the epoch

    async def enter(self, engine: MemberEngine) -> None:
        """Open or create the log in etcd, and wait until this node has applied all entries."""
        self._engine = engine
        self.expirer = Expirer(self._me.node, engine, self._core, self.log, self.node_leases)
        await self._until_applied()

        contents = await self._open_log()
        admit = None if self._me.hello.has_disk else partial(self._admit, contents)
        # If an entry cannot be applied during startup, log what a recovery would discard. A
        # diskless node has no directory in which the operator could look that up.
        engine.on_failed_entry = partial(log_loss, contents)

        await self.log.start(contents, admit)
        await self._until_applied()
        engine.on_failed_entry = None

        if not self.is_over:
            engine.external_log_changed()
            log.info("Joined epoch %d in etcd at %s.", self.epoch.number, self.client.endpoint)

    async def _admit(self, contents: LogContents) -> None:
        """Raise an error if this diskless node is incompatible with the log or its nodes."""
        await self._until_applied()
        running = await self.node_leases.read_alive()
        require_compatible(self._me.node, self._own.address, self.epoch, contents.init, running)

    async def _until_applied(self) -> None:
        """Wait until the engine has applied every entry, which may involve loading a snapshot."""
        await poll_until(lambda: self._engine.applied == self._core.last or self.is_over)

    async def _open_log(self) -> LogContents:
        """Read the part of the log that this node is missing, creating the log if needed."""
        me = self._me
        epoch = self.epoch
        core = self._core
        # Each entry adds 1 to the version of the head key. The count is negative if this node
        # lacks some entries of earlier epochs.
        entries_of_epoch = core.last - epoch.first + 1
        local_version = max(NO_LOCAL_COPY, EMPTY_LOG_VERSION + entries_of_epoch)
        if local_version == EMPTY_LOG_VERSION:  # This node could create the log from its state.
            await self._wait_for_turn()
        return await open_epoch(
            self.client,
            self._root,
            me.hello.cluster,
            epoch,
            me.node.name,
            lambda: dump(me.node.catalog),
            local_version=local_version,
            chain=core.chain,
            is_member=me.hello.has_disk,
            fingerprint=me.node.fingerprint,
        )

    async def _wait_for_turn(self) -> None:
        """Wait until it is this node's turn to create the log, or another node has created it."""
        epoch = self.epoch
        # The first leader has the first turn, and the others follow in the order of their ids.
        order = sorted(epoch.members, key=lambda nid: (nid != epoch.first_leader, nid))
        loop = asyncio.get_running_loop()
        until = loop.time() + order.index(self._me.nid) * TURN_S

        request = rpc.range_request(self.keys.init, keys_only=True)
        while loop.time() < until:
            if (await self.client.range(request)).kvs:
                return
            await asyncio.sleep(_POLL_S)

    # EntryReceiver interface

    def entry(self, index: int, kind: int, payload: bytes, request_id: int) -> None:
        if self.is_over:
            return

        core = self._core
        if index <= core.last:
            if not core.holds(index, kind, payload):
                raise CorruptData(
                    f"Entry {index} under {self.keys.prefix} in etcd differs from this node's "
                    "copy, so the logs have diverged. Stop this node and compare the two logs."
                )
            return

        if kind == KIND_SEAL and not self._me.hello.has_disk:
            error = Unavailable(
                "The cluster has switched to a new log, which this node cannot follow while "
                "it is running. Restart this node."
            )
            if not self.log.is_started:
                raise error
            self.ended(error)  # The watch would take a raised error for an outage of etcd.
            return

        core.entry(self._engine.now(), index, kind, payload, request_id)
        self._engine.external_log_changed()

    async def restored(self, index: int, chain: int, chunks: list[bytes]) -> None:
        log.info("Restoring the state from the etcd snapshot at entry %d.", index)
        engine = self._engine
        epoch = self.epoch
        if index < epoch.first:  # This is the initial state, which ends with the previous Seal.
            snap = SnapshotMeta(index, epoch.seal_ballot, KIND_SEAL, chain)
        else:
            snap = SnapshotMeta(index, ballot_in(epoch), KIND_BATCH, chain)

        await poll_until(lambda: not engine.is_taking_snapshot)
        await engine.stage(snap, epoch, chunks)
        if not self.is_over:
            engine.snapshot_staged(self._me.nid, snap, epoch)

    def refused(self, request_id: int, error: WaypostError) -> None:
        """Report a failed request to the core.

        Session expirations use request id 0. The core does not track them, so their failures are
        only logged.
        """
        if self.is_over:
            return
        if not request_id:
            log.warning("Could not expire the sessions of a lost node, will retry: %s", error)
            return

        what: Outcome = "unknown" if isinstance(error, TimedOut) else "refused"
        self._core.completed(self._engine.now(), request_id, what, error)
        self._engine.external_log_changed()

    def caught_up(self, request_id: int) -> None:
        if not self.is_over:
            self._core.confirmed(self._engine.now(), request_id)
            self._engine.external_log_changed()

    def settled(self) -> None:
        if not self.is_over:
            self._engine.settled()

    def ended(self, error: WaypostError) -> None:
        """Stop the node with a fatal error."""
        if not self.is_over:
            with contextlib.suppress(Exception):
                self._engine.external_log_changed()
            self._engine.fail(error)


async def poll_until(condition: Callable[[], bool]) -> None:
    """Poll until another task on this node makes ``condition`` true."""
    while not condition():  # noqa: ASYNC110 - the wait is short or the node stops
        await asyncio.sleep(_POLL_S)
