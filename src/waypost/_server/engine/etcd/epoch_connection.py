"""Join, follow and leave the epochs whose log is stored in etcd.

``EtcdLogs`` creates an ``EtcdEpoch`` whenever such an epoch starts. Two kinds of nodes follow it. A
cluster member keeps a copy of the log on its disk, so that the cluster can later move off etcd. A
node started with ``waypost serve --etcd`` has no disk, and any number of such nodes may join and
leave. At startup, a diskless node reads the whole state from etcd, just like a member that was
offline for a long time.

Both kinds run the same ``MemberEngine`` and ``ExternalCore``, and have the same peer links. A
diskless node cannot verify the initial state of a log, and it stops when it reaches the Seal.

The epoch's first leader immediately creates the keys in etcd from its own state. If the keys do not
appear, the other members try in turn. Once the next epoch is released, its first leader deletes
the old epoch's data from etcd.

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

import msgspec

from waypost._base.protocol.problems import NodeProblem
from waypost._consensus.core.contract import KIND_BATCH, KIND_SEAL, Boot, Ns, Outcome, SnapshotMeta
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.external import ExternalCore
from waypost._consensus.core.settings import Settings
from waypost._consensus.epochs.member import MemberStatus
from waypost._server.catalog.snapshot_format import dump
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
from waypost._server.engine.etcd.log_setup import LogOpener, clear
from waypost._server.engine.etcd.node_leases import NodeLeases
from waypost._server.engine.etcd.participant import ANYWAY, Participant
from waypost._server.engine.etcd.preflight import preflight, require_compatible, require_private
from waypost._server.engine.etcd.recovery import log_loss
from waypost._server.engine.etcd.registry_setup import require_usable_prefix
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient, load_grpc
from waypost._server.etcd_client.settings import EtcdSettings
from waypost._server.runtime.tasks import cancel_all
from waypost.errors import CorruptData, Invalid, Superseded, TimedOut, Unavailable, WaypostError

log = logging.getLogger("waypost.consensus.etcd")

# How long each member has to create the log in etcd before the next member tries. Creating the log
# uploads the whole registry state, so the members take turns to avoid duplicate uploads.
TURN_S: Final = 2.0

# The polling interval during an epoch change. Writes are blocked until the change completes, so the
# interval is short.
_POLL_S: Final = 0.01

# The delay between attempts to join an epoch. Retrying immediately would add load to an etcd
# cluster that may already be overloaded.
_RETRY_S: Final = 0.5

ETCD: Final = "etcd"  # The epoch setting that stores the etcd cluster id.


class EtcdEpoch:
    """A node's connection to one etcd epoch. Implements ``ExternalLog`` and ``EntryReceiver``.

    ``start`` joins the epoch (``enter``), obtains this node's etcd lease, and runs the expirer
    until ``leave`` is called.
    """

    def __init__(
        self, me: Participant, epoch: Epoch, core: ExternalCore, client: EtcdClient, root: str
    ) -> None:
        self._me = me
        self.epoch = epoch
        self.client = client
        self.keys = keys_of(root, me.hello.cluster, epoch)

        node = me.node
        self.etcd_log = EtcdLog(client, self.keys, node.name, self, node.clock)
        self._own = LiveNode(
            me.hello.nid, me.hello.address, node.keys.key_hash, node.keys.fingerprint
        )
        self.node_leases = NodeLeases(
            client, self.keys, node.name, self._own, node.clock, self._nodes_changed
        )
        self.members = self._list_members()

        # Expires the sessions of lost nodes. It exists only after `enter`, like `_engine`.
        self.expirer: Expirer

        # True once the node has left the epoch. Events from etcd are then ignored.
        self.is_over = False

        self._core = core
        self._root = root

        # The error of the latest failed attempt to join the epoch, or "" if there was none.
        self._join_failure = ""

        self._engine: MemberEngine
        self._task: asyncio.Task[None] | None = None

    # Lifecycle

    def start(self, engine: MemberEngine) -> None:
        """Join the epoch in the background, retrying until etcd is available."""
        self._task = asyncio.get_running_loop().create_task(self._run(engine))
        self._me.node.problems.watch(self._task, "etcd session expiry task")

    async def _run(self, engine: MemberEngine) -> None:
        while not (self.etcd_log.is_started or self.is_over):
            try:
                await self.enter(engine)
            except (CorruptData, Superseded) as error:
                engine.runner.fail(error)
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
        if not self.etcd_log.is_started:
            self.is_over = True  # No write is in flight, so no further events are needed.
        if self._task is not None:
            await cancel_all([self._task])
        await self.etcd_log.stop()
        self.is_over = True
        await self.node_leases.stop(is_sealed=self.etcd_log.is_sealed)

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

    # Joining the epoch

    async def enter(self, engine: MemberEngine) -> None:
        """Open or create the log in etcd, and wait until this node has applied all entries."""
        self._engine = engine
        self.expirer = Expirer(self._me.node, engine, self._core, self.etcd_log, self.node_leases)
        # Opening the log may upload or compare this node's state, which must be complete by then.
        await self._until_applied()

        contents = await self._open_log()
        admit = None if self._me.hello.has_disk else partial(self._admit, contents)
        # If an entry cannot be applied during startup, log what a recovery would discard. A
        # diskless node has no directory in which the operator could look that up.
        engine.runner.on_failed_entry = partial(log_loss, contents)

        await self.etcd_log.start(contents, admit)
        await self._until_applied()  # Wait for the entries that ``start`` has delivered.
        engine.runner.on_failed_entry = None

        if not self.is_over:
            engine.external_log_changed()
            log.info("Joined epoch %d in etcd at %s.", self.epoch.number, self.client.endpoint)

    async def _admit(self, contents: LogContents) -> None:
        """Raise an error if this diskless node is incompatible with the log or its nodes."""
        await self._until_applied()  # The check needs the state that was just read from etcd.
        running = await self.node_leases.read_alive()
        require_compatible(self._me.node, self._own.address, self.epoch, contents.init, running)

    async def _until_applied(self) -> None:
        """Wait until the engine has applied every entry, which may involve loading a snapshot."""
        await poll_until(lambda: self._engine.applied == self._core.last or self.is_over)

    async def _open_log(self) -> LogContents:
        """Read the part of the log that this node is missing, creating the log if needed."""
        me = self._me
        local_version = self._local_version()
        if local_version == EMPTY_LOG_VERSION:  # This node could create the log from its state.
            await self._wait_for_turn()
        return await LogOpener(
            self.client,
            self._root,
            me.hello.cluster,
            self.epoch,
            me.node.name,
            lambda: dump(me.node.catalog),
            local_version=local_version,
            chain=self._core.chain,
            is_member=me.hello.has_disk,
            fingerprint=me.node.fingerprint,
        ).open()

    def _local_version(self) -> int:
        """Return this node's position in the log as a version of etcd's ``head`` key."""
        entries_of_epoch = self._core.last - self.epoch.first + 1
        if entries_of_epoch < 0:  # This node even lacks entries of earlier epochs.
            return NO_LOCAL_COPY
        return EMPTY_LOG_VERSION + entries_of_epoch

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

    # ExternalLog, through which the engine reads the status and sends its core's requests to etcd

    @property
    def is_busy(self) -> bool:
        return self.etcd_log.is_busy

    @property
    def fresh_ns(self) -> int:
        return self.etcd_log.fresh_ns

    @property
    def has_quorum(self) -> bool:
        """True if etcd has a quorum, and this node still has its lease."""
        # The other nodes expire the sessions of a node that has lost its etcd lease.
        return self.etcd_log.has_quorum and self._me.node.name in self.node_leases.alive

    @property
    def is_expirer(self) -> bool:
        return self.node_leases.guard is not None

    @property
    def syncs(self) -> tuple[int, float]:
        return self.etcd_log.transactions

    @property
    def running(self) -> frozenset[str]:
        return frozenset(self.node_leases.alive)

    @property
    def missing(self) -> frozenset[str]:
        return self.node_leases.missing

    def problems(self) -> Iterator[NodeProblem]:
        if not self.etcd_log.is_started:
            message = self._join_failure or "This node is still connecting to etcd."
            yield NodeProblem("EtcdFailing", "critical", message)
            return
        yield from self.etcd_log.problems()
        failure = self.expirer.snapshot_failure
        if failure:
            message = f"The latest snapshot failed, so the log in etcd keeps growing. {failure}"
            yield NodeProblem("SnapshotFailing", "error", message)

    async def presence(self, at_ns: int) -> int:
        return await self.node_leases.presence(at_ns)

    def pump(self) -> bool:
        if self.is_over or not self.etcd_log.is_started:
            return False

        self._core.fresh_at(self.etcd_log.fresh_ns)
        requests = self._core.take_requests()
        for request in requests:
            if request.kind is None:  # The request is a read.
                self.etcd_log.barrier(request.number)
            else:
                self.etcd_log.append(request.payload, request.number, kind=request.kind)
        return bool(requests)

    # EntryReceiver, through which the EtcdLog passes entries and results to the core and the engine

    def entry(self, index: int, kind: int, payload: bytes, request_id: int) -> None:
        """Pass a committed entry to the core, or only compare it if the core already has it."""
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
            self._stop_at_seal()
            return

        core.entry(self._engine.now(), index, kind, payload, request_id)
        self._engine.external_log_changed()

    def _stop_at_seal(self) -> None:
        """Stop a diskless node at the end of the epoch, because it cannot follow the next one."""
        error = Unavailable(
            "The cluster has switched to a new log, which this node cannot follow while "
            "it is running. Restart this node."
        )
        if not self.etcd_log.is_started:
            raise error  # This makes ``enter`` fail.
        # The caller is now the task that watches etcd. It would mistake a raised ``Unavailable``
        # for an outage and retry.
        self.ended(error)

    async def restored(self, index: int, chain: int, chunks: list[bytes]) -> None:
        """Install a snapshot. ``chain`` is the header checksum of its last entry, ``index``."""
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
            self._engine.runner.settled()

    def ended(self, error: WaypostError) -> None:
        if not self.is_over:
            with contextlib.suppress(Exception):
                self._engine.external_log_changed()
            self._engine.runner.fail(error)


async def poll_until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - the wait is short or the node stops
        await asyncio.sleep(_POLL_S)


class EtcdLogs:
    """The etcd implementation of ``ExternalLogs``."""

    def __init__(self, me: Participant, access: EtcdSettings, core_settings: Settings) -> None:
        """Store this node's etcd options.

        If ``access`` has no endpoints, the endpoints and the key prefix come from the epoch's
        settings.
        """

        # The etcd connection for the current epoch, or None if the epoch does not use etcd.
        self.present: EtcdEpoch | None = None

        self._me = me
        self._access = access
        self._core_settings = core_settings
        self._engine: MemberEngine | None = None

        # The tasks that disconnect from epochs that have ended.
        self._finishing: set[asyncio.Task[None]] = set()

        self._is_stopping = False

        # The settings and the open client of the last preflight check, until an epoch starts.
        self._preflight_client: tuple[EtcdSettings, EtcdClient] | None = None

    def make(self, epoch: Epoch, boot: Boot, now: Ns) -> ExternalCore:
        """Create the core for an epoch and start joining the epoch."""
        self._leave()
        core = ExternalCore(self._me.nid, epoch, boot, now=now, settings=self._core_settings)
        etcd = self._access_for(epoch.settings)
        client = self._client(etcd)
        client.cluster_id = int(epoch.settings.get(ETCD, "0"), 16)

        self.present = EtcdEpoch(self._me, epoch, core, client, etcd.prefix)
        if self._engine is not None:
            self.present.start(self._engine)
        return core

    def attach(self, engine: MemberEngine) -> None:
        """Start delivering entries to ``engine``. The engine must already be running."""
        self._engine = engine
        if self.present is not None:
            self.present.start(engine)

    def moved(self, status: MemberStatus) -> None:
        if self.present is not None and status.epoch.number > self.present.epoch.number:
            self._leave()

    async def require_private(self, settings: dict[str, str]) -> None:
        """Raise ``Invalid`` if etcd is not secured, unless an admin passed ``--anyway``."""
        if ANYWAY not in settings:
            await require_private(self._access_for(settings), "pass --anyway")

    async def preflight(self, settings: dict[str, str]) -> str:
        """Check that this node's credentials allow it to use etcd. Return the etcd cluster id.

        Raises:
            Invalid: At least one check failed, or the prefix belongs to another registry.
        """
        await asyncio.to_thread(load_grpc)  # Importing gRPC would block the event loop.
        if self._me.node.catalog.identities.is_enforced:
            await self.require_private(settings)

        etcd = self._access_for(settings)
        state_bytes = 0
        for chunk in dump(self._me.node.catalog):
            state_bytes += len(chunk)
            await asyncio.sleep(0)

        client = self._client(etcd)
        try:
            findings = await preflight(client, etcd.prefix, state_bytes=state_bytes)
            if findings:
                problem = f"Node {self._me.node.name} cannot use etcd."
                raise Invalid(" ".join((problem, *findings)), field="etcd")
            await require_usable_prefix(client, etcd.prefix, self._me.hello.cluster)
        except BaseException:
            client.close()
            raise

        # Keep the connection open, so that the new epoch can reuse it and start faster.
        self._preflight_client = (etcd, client)
        return f"{client.cluster_id:x}"

    async def stop(self) -> None:
        # Do not cancel these tasks, which would leave the leases of earlier epochs running.
        self._is_stopping = True
        await asyncio.gather(*self._finishing, return_exceptions=True)

        present = self.present
        self.present = None
        if present is not None:
            await present.leave()
            present.client.close()
        if self._preflight_client is not None:
            _, client = self._preflight_client
            client.close()

    def _access_for(self, epoch_settings: dict[str, str]) -> EtcdSettings:
        """Return this node's etcd options, with the epoch's endpoints and prefix if it has none."""
        if self._access.endpoints:
            return self._access
        listed = epoch_settings.get("endpoints", "").split(",")
        endpoints = tuple(endpoint for endpoint in listed if endpoint)
        prefix = epoch_settings.get("prefix") or EtcdSettings(endpoints=()).prefix
        return msgspec.structs.replace(self._access, endpoints=endpoints, prefix=prefix)

    def _client(self, etcd: EtcdSettings) -> EtcdClient:
        """Return the preflight check's client if it has these settings, or else a new one."""
        if self._preflight_client is not None:
            checked_settings, client = self._preflight_client
            self._preflight_client = None
            if checked_settings == etcd:
                return client
            client.close()
        return EtcdClient(etcd)

    def _leave(self) -> None:
        """Start disconnecting from the current etcd epoch, if there is one."""
        ended = self.present
        self.present = None
        if ended is not None:
            ended.is_over = True
            task = asyncio.get_running_loop().create_task(self._finish(ended))
            self._finishing.add(task)
            task.add_done_callback(self._finishing.discard)

    async def _finish(self, ended: EtcdEpoch) -> None:
        """Disconnect from an epoch that has ended.

        If this node is the first leader of the next epoch, also delete the old epoch's data.
        """
        engine = self._engine
        number = ended.epoch.number
        assert engine is not None

        def is_next_released() -> bool:
            status = engine.member_status
            return status.epoch.number > number and status.released

        try:
            await ended.leave()
            # Wait until the next epoch no longer needs this data.
            await poll_until(lambda: is_next_released() or self._is_stopping)
            if not self._is_stopping and engine.member_status.epoch.first_leader == self._me.nid:
                await clear(ended.client, ended.keys)
                log.info("Deleted the data of epoch %d from etcd.", number)
        except WaypostError as error:
            log.warning("Could not delete the data of epoch %d from etcd: %s", number, error)
        finally:
            ended.client.close()
