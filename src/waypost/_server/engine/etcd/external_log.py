"""How a node takes part in an epoch whose log is in an etcd, and how it comes there and goes.

There is one way onto an etcd, for two kinds of nodes.  A member of a cluster has a disk, on which
its core keeps a copy of the log, so that the cluster can leave the etcd again.  A node of ``waypost
serve --etcd`` has none, and any number of them come and go.  Both run the same ``MemberEngine``
over the same ``ExternalCore``: what one process keeps in memory without an etcd, the second kind
keeps in memory with one, and everything that it lacks at its start it reads from there, as a
member does that was away for long.  So the log is followed, its state restored, its refusals told
and the sessions of lost nodes ended by one piece of code.  Only this differs: a node without a disk
cannot vouch for the state that a log begins with, and it ends at the Seal.

The first leader makes the layout at once, with its own state; another member does when nothing is
there after a while, which grows with its rank.  When the cluster has left for the next epoch, and
that one holds everything durably, its first leader clears away what the last one left in etcd.

Always true: nothing is taken to the log before this node has compared its state with the one there;
what the log brings reaches the core in order, each once, from where the core stands.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._consensus.core.contract import (
    KIND_BATCH,
    KIND_SEAL,
    Boot,
    Nid,
    Ns,
    Outcome,
    SnapshotMeta,
)
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.external import ExternalCore
from waypost._consensus.core.settings import Settings
from waypost._consensus.epochs.member import MemberStatus
from waypost._server.catalog.snapshot_format import dump
from waypost._server.engine.etcd.expirer import Expirer
from waypost._server.engine.etcd.layout import ballot_in, keys_of
from waypost._server.engine.etcd.log import EtcdLog
from waypost._server.engine.etcd.log_reader import Found
from waypost._server.engine.etcd.log_setup import clear, open_epoch
from waypost._server.engine.etcd.node_leases import NodeLeases
from waypost._server.engine.etcd.preflight import preflight, require_private
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient, load_grpc
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost._server.registry.node import Node
from waypost.errors import CorruptData, Invalid, Superseded, TimedOut, Unavailable, WaypostError

log = logging.getLogger("waypost.consensus.etcd")

ENDPOINTS: Final = "endpoints"
PREFIX: Final = "prefix"
ANYWAY: Final = "anyway"
ETCD: Final = "etcd"
"""Keys of an epoch's settings; under the last is the id of the etcd cluster."""
TURN_S: Final = 2.0
"""After so long without the layout it is the next member's turn to make it."""
_LOOK_S: Final = 0.01
_AGAIN_S: Final = 0.5


class Participant(msgspec.Struct, frozen=True):
    """The node that takes part."""

    nid: Nid
    """Of the member that it is, or, without a disk, of any that the epoch names."""
    node: Node
    cluster: str
    address: str
    """Where its native port is."""
    has_disk: bool


class EtcdEpoch:
    """One node's part in one epoch. Implements ``ExternalLog``, and the log's ``Follower``."""

    def __init__(
        self, me: Participant, epoch: Epoch, core: ExternalCore, client: EtcdClient, root: str
    ) -> None:
        self.epoch = epoch
        self.client = client
        self.keys = keys_of(root, me.cluster, epoch)
        node = me.node
        self.log = EtcdLog(client, self.keys, node.name, self, node.clock)
        self.node_leases = NodeLeases(
            client, self.keys, node.name, me.address, node.clock, node.changed
        )
        self.expirer: Expirer
        self.is_over = False
        """The node has left this epoch: nothing is told it of this any more."""
        self._me = me
        self._core = core
        self._root = root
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
    def syncs(self) -> tuple[int, float]:
        return self.log.transactions

    @property
    def live_nodes(self) -> dict[str, str]:
        return self.node_leases.alive

    def start(self, engine: MemberEngine) -> None:
        """Take part, as soon as etcd lets this node."""
        self._task = asyncio.get_running_loop().create_task(self._run(engine))

    async def _run(self, engine: MemberEngine) -> None:
        complaint = ""
        while not (self.log.is_started or self.is_over):
            try:
                await self.enter(engine)
            except (CorruptData, Superseded) as error:
                engine.fail(error)
                return
            except WaypostError as error:
                if error.message != complaint:
                    complaint = error.message
                    log.warning("epoch %d cannot be entered: %s", self.epoch.number, error)
                await asyncio.sleep(_AGAIN_S)
        await self.node_leases.start()
        await self.expirer.run()

    async def leave(self) -> None:
        """Finish what is on its way, and let the other nodes know."""
        self.is_over = self.is_over or not self.log.is_started
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        await self.log.stop()
        self.is_over = True
        await self.node_leases.stop()

    def pump(self) -> bool:
        """Take what the core asks for to the log; whether there was anything."""
        if self.is_over or not self.log.is_started:
            return False
        self._core.fresh_at(self.log.fresh_ns)
        requests = self._core.take_requests()
        for request in requests:
            if request.kind is None:
                self.log.barrier(request.number)
            else:
                self.log.append(request.payload, request.number, kind=request.kind)
        return bool(requests)

    # Coming

    async def enter(self, engine: MemberEngine) -> None:
        """Begin or find the log; returns when this node has everything that is in it."""
        self._engine, core = engine, self._core
        self.expirer = Expirer(self._me.node, engine, core, self.log, self.node_leases)
        await self._until_applied()
        await self.log.start(await self._find())
        await self._until_applied()
        if not self.is_over:
            engine.external_log_changed()
            log.info("epoch %d goes on in etcd at %s", self.epoch.number, self.client.endpoint)

    async def _until_applied(self) -> None:
        """A state may be being loaded."""
        await _until(lambda: self._engine.applied == self._core.last or self.is_over)

    async def _find(self) -> Found:
        """Read what the log holds beyond this node; begin it, if it is this node's turn."""
        me, epoch, core = self._me, self.epoch, self._core
        held = max(0, core.last - epoch.first + 2)
        if held == 1:
            await self._wait_for_turn()
        return await open_epoch(
            self.client,
            self._root,
            me.cluster,
            epoch,
            me.node.name,
            lambda: dump(me.node.catalog),
            held=held,
            chain=core.chain,
            is_member=me.has_disk,
        )

    async def _wait_for_turn(self) -> None:
        epoch = self.epoch
        order = sorted(epoch.members, key=lambda nid: (nid != epoch.first_leader, nid))
        loop = asyncio.get_running_loop()
        until = loop.time() + order.index(self._me.nid) * TURN_S
        request = rpc.range_request(self.keys.init, keys_only=True)
        while loop.time() < until:
            if (await self.client.range(request)).kvs:
                return
            await asyncio.sleep(_LOOK_S)

    # Follower

    def entry(self, index: int, kind: int, payload: bytes, request_id: int) -> None:
        if self.is_over:
            return
        core = self._core
        if index <= core.last:
            if not core.holds(index, kind, payload):
                raise CorruptData(
                    f"etcd: entry {index} in {self.keys.prefix} is not the one that this node has: "
                    "one of them has diverged; stop this node and compare them"
                )
            return
        if kind == KIND_SEAL and not self._me.has_disk:
            raise Unavailable("the log is sealed, and goes on elsewhere: start anew")
        core.entry(self._engine.now(), index, kind, payload, request_id)
        self._engine.external_log_changed()

    async def restored(self, index: int, chain: int, chunks: list[bytes]) -> None:
        log.info("this node goes on from the state that etcd has at entry %d", index)
        engine, epoch = self._engine, self.epoch
        if index < epoch.first:
            snap = SnapshotMeta(index, epoch.seal_ballot, KIND_SEAL, chain)
        else:
            snap = SnapshotMeta(index, ballot_in(epoch), KIND_BATCH, chain)
        await _until(lambda: not engine.is_taking_snapshot)
        await engine.stage(snap, epoch, chunks)
        if not self.is_over:
            engine.snapshot_staged(self._me.nid, snap, epoch)

    def refused(self, request_id: int, error: WaypostError) -> None:
        """Pass a refusal on; a token of 0 is the expirer's."""
        if self.is_over:
            return
        if not request_id:
            log.warning("sessions of a lost node were not expired, and will be: %s", error)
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
        """End this process's node."""
        if not self.is_over:
            with contextlib.suppress(Exception):
                self._engine.external_log_changed()
            self._engine.fail(error)


class EtcdLogs:
    """Implements ``ExternalLogs`` on etcd."""

    def __init__(self, me: Participant, access: EtcdSettings, settings: Settings) -> None:
        """``access`` is how to get in; for a member, the epoch names endpoints and prefix."""
        self.present: EtcdEpoch | None = None
        """The node's part in the present epoch, if that is one of these."""
        self._me = me
        self._access = access
        self._settings = settings
        self._engine: MemberEngine | None = None
        self._finishing: set[asyncio.Task[None]] = set()
        self._ready: tuple[EtcdSettings, EtcdClient] | None = None

    def make(self, epoch: Epoch, boot: Boot, now: Ns) -> ExternalCore:
        """Make the core of an epoch, and begin to take part in it."""
        self._leave()
        core = ExternalCore(self._me.nid, epoch, boot, now=now, settings=self._settings)
        settings = self._where(epoch.settings)
        client = self._client(settings)
        client.cluster_id = int(epoch.settings.get(ETCD, "0"), 16)
        self.present = EtcdEpoch(self._me, epoch, core, client, settings.prefix)
        if self._engine is not None:
            self.present.start(self._engine)
        return core

    def attach(self, engine: MemberEngine) -> None:
        """Start delivering entries to the engine, which must have been started."""
        self._engine = engine
        if self.present is not None:
            self.present.start(engine)

    def moved(self, status: MemberStatus) -> None:
        """Leave an epoch that is over."""
        if self.present is not None and status.epoch.number > self.present.epoch.number:
            self._leave()

    async def require_private(self, settings: dict[str, str]) -> None:
        """Raise ``Invalid`` if strangers can write to an etcd, unless an admin accepts that."""
        if ANYWAY not in settings:
            await require_private(self._where(settings), "say --anyway")

    async def preflight(self, settings: dict[str, str]) -> str:
        """Try what this node will do, with its own credentials; return the etcd cluster's id.

        Raises ``Invalid`` with all that is wrong.
        """
        await asyncio.to_thread(load_grpc)  # so that this node does not stand still meanwhile
        if self._me.node.catalog.identities.is_enforced:
            await self.require_private(settings)
        where = self._where(settings)
        client = self._client(where)
        state_bytes = 0
        for chunk in dump(self._me.node.catalog):
            state_bytes += len(chunk)
            await asyncio.sleep(0)
        findings = await preflight(client, where.prefix, state_bytes=state_bytes)
        if findings:
            client.close()
            raise Invalid(
                f"etcd, seen from {self._me.node.name}: " + "; ".join(findings), field="etcd"
            )
        # The epoch begins sooner on a connection that is there.
        self._ready = where, client
        return f"{client.cluster_id:x}"

    async def stop(self) -> None:
        """Finish what is on its way, and leave."""
        for task in self._finishing:
            task.cancel()
        await asyncio.gather(*self._finishing, return_exceptions=True)
        present, self.present = self.present, None
        if present is not None:
            await present.leave()
            present.client.close()
        if self._ready is not None:
            self._ready[1].close()

    def _where(self, settings: dict[str, str]) -> EtcdSettings:
        if self._access.endpoints:
            return self._access
        endpoints = tuple(filter(None, settings.get(ENDPOINTS, "").split(",")))
        prefix = settings.get(PREFIX, "") or EtcdSettings(endpoints=()).prefix
        return msgspec.structs.replace(self._access, endpoints=endpoints, prefix=prefix)

    def _client(self, settings: EtcdSettings) -> EtcdClient:
        """Connect; a connection that a preflight left is taken."""
        ready, self._ready = self._ready, None
        if ready is not None and ready[0] == settings:
            return ready[1]
        if ready is not None:
            ready[1].close()
        return EtcdClient(settings)

    def _leave(self) -> None:
        over, self.present = self.present, None
        if over is not None:
            over.is_over = True
            task = asyncio.get_running_loop().create_task(self._finish(over))
            self._finishing.add(task)
            task.add_done_callback(self._finishing.discard)

    async def _finish(self, over: EtcdEpoch) -> None:
        """Leave an epoch, and clear away what is left of it, if that is this node's to do."""
        engine, number = self._engine, over.epoch.number
        assert engine is not None

        def is_followed() -> bool:
            status = engine.member_status
            return status.epoch.number > number and status.released

        try:
            await over.leave()
            await _until(is_followed)  # nobody needs the epoch before a released one
            if engine.member_status.epoch.first_leader == self._me.nid:
                await clear(over.client, over.keys)
                log.info("epoch %d is cleared away from etcd", number)
        except WaypostError as error:
            log.warning("what epoch %d left in etcd stays there: %s", number, error)
        finally:
            over.client.close()


async def _until(condition: Callable[[], bool]) -> None:
    """Wait for what another part of this node brings about."""
    while not condition():  # noqa: ASYNC110 - it is true a moment later, or the node ends
        await asyncio.sleep(_LOOK_S)
