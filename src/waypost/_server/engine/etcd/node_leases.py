"""Node liveness and election of the expirer, based on etcd leases.

Each node attaches the key ``alive/<node>`` under the epoch's key prefix to its etcd lease, so the
key disappears when the node stops renewing. Diskless nodes find each other through these keys. The
first node to create the key ``expirer`` with its lease becomes the expirer, which expires the
sessions of lost nodes.

The expirer's transactions are conditional on the creation revision of its key (``guard``). An
expirer that was partitioned and replaced therefore cannot expire anything.

Invariant: After ``presence(at_ns)``, ``read_present`` lists this node until ``at_ns + PRESENT_NS``.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._server.engine.etcd.layout import Keys, LiveNode, decoded, end_of
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import Compacted, EtcdClient
from waypost._server.registry.freshness import BARRIER_TIMEOUT_S
from waypost._server.runtime.tasks import cancel_all
from waypost.errors import CorruptData, Unavailable, WaypostError

log = logging.getLogger("waypost.consensus.etcd")

Guard = tuple[bytes, int]  # An etcd key and its creation revision.

# The TTL of a node's etcd lease, in seconds. The TTL is long enough for the lease to survive a
# typical etcd leader election, and short enough to detect a failed node quickly.
LEASE_S: Final = 5

# The interval between lease renewals. etcd delays a renewal for up to two disk syncs. With this
# interval, the lease survives syncs of 2 s.
RENEW_S: Final = 0.5

# How long the lease must still last when a request about a native lock arrives. The latest renewal
# normally ensures that, so the request need not wait for the next one.
PRESENT_NS: Final = 4_000_000_000

# The delay before a failed etcd request is retried. The delay is short enough to allow several
# retries before the lease expires.
_RETRY_S: Final = 0.5

# How long a node counts as missing after it has lost its lease. A missing node may still serve
# clients, which need a few seconds to move to another node. The time must be limited, because
# nothing removes a diskless node that has crashed.
_MISSING_NS: Final = 60_000_000_000


class NodeLeases:
    def __init__(
        self,
        client: EtcdClient,
        keys: Keys,
        node: str,
        own: LiveNode,
        clock: Callable[[], int],
        on_change: Callable[[], None],
    ) -> None:
        """Set up the tracker. ``on_change`` is called whenever a node joins or leaves."""
        self._client = client
        self._keys = keys
        self._node = node
        self._own = own
        self._clock = clock
        self._lease = 0  # The id of this node's lease, or 0 before the first one is granted.
        self._is_announced = False  # True once etcd has confirmed the liveness key of that lease.
        self._lasts_until_ns = 0  # The earliest time at which that lease can expire.
        # The time until which `presence` has promised a key, perhaps in the node's previous run.
        self._promised_until_ns = clock() + PRESENT_NS
        self._renewed = asyncio.Event()
        self.tasks: list[asyncio.Task[None]] = []
        self.alive = {node: own}  # The nodes that hold a lease, by name.
        self.lost_ns: dict[str, int] = {}  # When each node's liveness key disappeared, by name.
        self._stopped: set[str] = set()  # The nodes in `lost_ns` that announced their shutdown.
        self._on_change = on_change

        # The expirer key and its creation revision, or None if this node does not hold that key.
        # The node that holds the key is responsible for expiring the sessions of failed nodes.
        self.guard: Guard | None = None

    @property
    def missing(self) -> frozenset[str]:
        """The names of the nodes that recently lost their lease without stopping."""
        since_ns = self._clock() - _MISSING_NS
        recent = frozenset(name for name, lost_ns in self.lost_ns.items() if lost_ns > since_ns)
        return recent - self._stopped

    async def read_alive(self) -> dict[str, LiveNode]:
        """Read the live nodes from etcd. Unlike ``alive``, this works before ``start``."""
        response = await self._client.snapshot_of([rpc.get(self._keys.alive, self._keys.alive_end)])
        living = response.ranges[0].kvs
        return {self._name(kv.key): decoded(kv.value, LiveNode, kv.key) for kv in living}

    async def read_present(self) -> set[str]:
        """Read the names of the nodes that may just have confirmed a native lock."""
        keys = self._keys
        response = await self._client.snapshot_of(
            [
                rpc.get(keys.alive, keys.alive_end),
                rpc.get(keys.stopped, end_of(keys.stopped)),
                rpc.get(keys.seal),
            ]
        )
        living, stopped, seal = response.ranges
        if seal.kvs:  # The nodes leave such an epoch without being lost.
            raise Unavailable("The cluster has switched to a new log. Retry in a moment.")

        stopped_names = {kv.key.removeprefix(keys.stopped).decode() for kv in stopped.kvs}
        return stopped_names | {self._name(kv.key) for kv in living.kvs}

    async def presence(self, at_ns: int) -> int:
        """Wait until this node's lease lasts for ``PRESENT_NS`` after a time, and return its id."""
        until_ns = at_ns + PRESENT_NS
        try:
            async with asyncio.timeout(BARRIER_TIMEOUT_S):
                while self._lasts_until_ns < until_ns:
                    self._renewed.clear()
                    await self._renewed.wait()
        except TimeoutError:
            raise Unavailable(
                "This node could not renew its lease in etcd. Check etcd, or use another node."
            ) from None

        self._promised_until_ns = max(self._promised_until_ns, until_ns)
        return self._lease

    async def start(self) -> None:
        """Register this node as alive, retrying on errors, and start watching the other nodes."""
        while not self._is_announced:
            try:
                await self._renew()
            except WaypostError as error:
                log.warning("Could not obtain an etcd lease for this node: %s", error)
                await asyncio.sleep(_RETRY_S)
        self.tasks = [asyncio.create_task(part) for part in (self._keep_renewing(), self._follow())]

    async def stop(self, *, is_sealed: bool) -> None:
        """Revoke the lease, so that the other nodes see this node leave immediately."""
        await cancel_all(self.tasks)
        self._lasts_until_ns = 0
        if self._lease:
            try:
                if self._clock() < self._promised_until_ns and not is_sealed:
                    key = self._keys.stopped + self._node.encode()
                    lease = await self._client.grant(LEASE_S)
                    await self._client.txn([], [rpc.put(key, b"", lease=lease)])
                await self._announce(replace(self._own, is_stopping=True))
                await self._client.revoke(self._lease)
            except WaypostError as error:
                log.info(
                    "Could not revoke this node's etcd lease, which will expire in %d s: %s",
                    LEASE_S,
                    error,
                )

    async def _keep_renewing(self) -> None:
        while True:
            await asyncio.sleep(RENEW_S)
            try:
                await self._renew()
            except WaypostError as error:
                log.warning("Could not renew this node's etcd lease: %s", error)

    async def _renew(self) -> None:
        """Renew this node's lease, or obtain a new one if it has none or the lease expired."""
        sent_ns = self._clock()
        if not (self._is_announced and await self._client.keep_alive(self._lease)):
            await self._obtain()
        self._lasts_until_ns = sent_ns + LEASE_S * 1_000_000_000
        self._renewed.set()

    async def _obtain(self) -> None:
        self.guard = None
        self._is_announced = False
        self._lasts_until_ns = 0
        # The other nodes may see the key before etcd responds, so `stop` must know the lease first.
        self._lease = await self._client.grant(LEASE_S)
        await self._announce(self._own)
        self._is_announced = True

    async def _announce(self, own: LiveNode) -> None:
        key = self._keys.living(self._node)
        await self._client.txn([], [rpc.put(key, msgspec.json.encode(own), lease=self._lease)])

    async def _follow(self) -> None:
        while True:
            try:
                await self._read_and_watch()
            except Compacted:
                continue
            except CorruptData:
                raise  # The node reports the crashed task. A retry would read the same value.
            except WaypostError as error:
                log.info("Could not read the list of live nodes from etcd, will retry: %s", error)
                await asyncio.sleep(_RETRY_S)

    async def _read_and_watch(self) -> None:
        """Read the live nodes and the expirer key, then watch them until an error occurs."""
        keys = self._keys
        response = await self._client.snapshot_of(
            [rpc.get(keys.alive, keys.alive_end), rpc.get(keys.expirer)]
        )
        living, expirer = response.ranges

        disappeared = set(self.alive)
        for kv in living.kvs:
            name = self._mark_alive(kv)
            disappeared.discard(name)
        for name in sorted(disappeared):
            self._mark_lost(name)
        self._on_change()

        if not expirer.kvs:
            await self._apply_for_expirer()
        elif expirer.one.value == _expirer_value(self._node, self._lease):
            # This node already holds the expirer key. An earlier transaction created the key, but
            # the response may have been lost.
            self.guard = (keys.expirer, expirer.one.create_revision)

        start = response.header.revision + 1
        # Watch the liveness and expirer keys as a single key range. That range also contains the
        # keys of the initial state, but those are only written before any node joins.
        request = rpc.watch_request(keys.alive, keys.expirer + b"\0", start)
        async for update in self._client.watch(request):
            for event in update.events:
                await self._handle_event(event)

    async def _handle_event(self, event: rpc.Event) -> None:
        if event.kv.key.startswith(self._keys.alive):
            if event.is_delete:
                self._mark_lost(self._name(event.kv.key))
            else:
                self._mark_alive(event.kv)
            self._on_change()
        elif event.kv.key == self._keys.expirer and event.is_delete:
            await self._apply_for_expirer()

    def _mark_alive(self, kv: rpc.KeyValue) -> str:
        name = self._name(kv.key)
        self.alive[name] = decoded(kv.value, LiveNode, kv.key)
        self._stopped.discard(name)
        if self.lost_ns.pop(name, None) is not None:
            log.warning("Node %s at %s is back.", name, self.alive[name].address)
        return name

    def _mark_lost(self, name: str) -> None:
        lost = self.alive.pop(name, None)
        if lost is not None:
            self.lost_ns[name] = self._clock()
            if lost.is_stopping:
                self._stopped.add(name)
                log.info("Node %s at %s has stopped.", name, lost.address)
            else:
                log.warning("Node %s at %s has lost its etcd lease.", name, lost.address)

    async def _apply_for_expirer(self) -> None:
        """Try to become the expirer by creating the expirer key, and update ``guard``."""
        key = self._keys.expirer
        value = _expirer_value(self._node, self._lease)
        response = await self._client.txn(
            [rpc.created_at(key, 0)], [rpc.put(key, value, lease=self._lease)]
        )
        self.guard = (key, response.header.revision) if response.succeeded else None

    def _name(self, key: bytes) -> str:
        return key[len(self._keys.alive) :].decode()


def _expirer_value(node: str, lease: int) -> bytes:
    """Return a value for the expirer key that is unique to this node and lease."""
    return f"{node} {lease:x}".encode()
