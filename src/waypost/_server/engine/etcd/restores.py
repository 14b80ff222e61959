"""Detect that etcd was restored from a backup.

There are three signs of a restore:

1. etcd's cluster id has changed. However, etcd 3.4.16 derives the id from the peer URLs and the
   cluster token, so a restore in place keeps it.
2. The log lacks entries that this node has seen. Its length alone does not show that, because later
   appends may have taken their places.
3. etcd's own Raft log has started over, so that its term or its index is too low.

Each revision takes at least one Raft entry, so the index minus the revision normally never
decreases. A restore keeps the revision but resets the index. For example, index 900 at revision 500
may become index 5 at revision 500.

Nodes record the cluster id, the term and that difference in the log's ``init`` key, where they
become part of every backup. The first node that detects a restore overwrites the cluster id there,
so that all other nodes refuse the log too. An operator can then accept the loss (see ``recovery``).
"""

import contextlib
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._server.engine.etcd.layout import Init, Keys, LogEntry, SnapshotHead, decoded
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost.errors import CorruptData, Invalid, TimedOut, Unavailable

# The value that replaces the cluster id in the `init` key once a restore has been detected.
_RESTORED: Final = "restored"

_UNKNOWN_INDEX: Final = 0  # Stands for etcd's Raft index if this node may not read it.


def restore_error(client: EtcdClient, evidence: str) -> CorruptData:
    return CorruptData(
        f"The etcd at {client.endpoint} was replaced or restored from a backup ({evidence}), "
        "so acknowledged writes may be lost. If the nodes have data directories, stop them and "
        "run 'waypost cluster recover'. Otherwise, start one node once with --accept-data-loss."
    )


def loss_error(keys: Keys) -> CorruptData:
    return CorruptData(
        f"The registry's log under {keys.prefix} was deleted from etcd, or etcd has lost its "
        "data. If the nodes have data directories, stop them and run 'waypost cluster recover'. "
        "Otherwise, restore etcd from a backup. To start again with an empty registry, delete "
        "the whole prefix and run 'waypost cluster init'."
    )


async def require_not_restored(
    client: EtcdClient,
    keys: Keys,
    *,
    version: int = 0,
    revision: int = 0,
    last_entry: LogEntry | None = None,
) -> None:
    """Check the log for signs of a restore, and record etcd's Raft position for later checks.

    ``version`` and ``revision`` are the highest version of the head key and the highest etcd
    revision that this node has seen, and ``last_entry`` is the newest entry that it has received.

    Raises:
        CorruptData: etcd was restored from a backup, and no operator has accepted the loss.
        Unavailable: etcd did not respond.
    """
    response = await client.snapshot_of([rpc.get(keys.init), rpc.get(keys.head)])
    stored, head = (result.one for result in response.ranges)
    if not (stored.exists and head.exists):
        return  # The log has not been created yet or was deleted, which the caller handles.

    init = decoded(stored.value, Init, keys.init)
    header = response.header
    if init.cluster_id == _RESTORED:
        raise restore_error(client, "another node has detected the restore")
    if init.cluster_id != f"{client.cluster_id:x}":
        raise restore_error(client, f"its id is {client.cluster_id:x} instead of {init.cluster_id}")

    index = await _raft_index(client, header.revision)
    evidence = ""
    is_behind = head.version < version or header.revision < revision
    if is_behind or (last_entry is not None and await _has_lost(client, keys, last_entry)):
        evidence = "it lacks changes that this node has seen"
    elif header.raft_term < init.raft_term or _is_index_too_low(init, index, header.revision):
        evidence = "its Raft log has started over"

    if not evidence:
        # Record the current position, unless another node has just changed the key. If that fails,
        # the earlier record remains valid.
        with contextlib.suppress(Unavailable, Invalid):
            updated = await _with_position(client, keys, init, index)
            await client.txn(
                [rpc.modified_at(keys.init, stored.mod_revision)],
                [rpc.put(keys.init, msgspec.json.encode(updated))],
            )
        return

    # Mark the log as restored, so that the other nodes refuse it too.
    with contextlib.suppress(Unavailable, Invalid):
        value = msgspec.json.encode(replace(init, cluster_id=_RESTORED))
        await client.txn([rpc.exists(keys.init)], [rpc.put(keys.init, value)])
    raise restore_error(client, evidence)


async def _has_lost(client: EtcdClient, keys: Keys, entry: LogEntry) -> bool:
    """Return True if the log still exists, and has neither the entry nor a snapshot of it."""
    wanted = keys.head, keys.entry(entry.ulid), keys.snaphead
    response = await client.snapshot_of([rpc.get(key) for key in wanted])
    head, stored, snapshot = (result.one for result in response.ranges)
    if stored.exists or not head.exists:
        return False
    if not snapshot.exists:
        return True
    return decoded(snapshot.value, SnapshotHead, keys.snaphead).version < entry.version


def _is_index_too_low(init: Init, index: int, revision: int) -> bool:
    """Return True if the index exceeds the revision by less than ``init`` has recorded."""
    if index == _UNKNOWN_INDEX or init.raft_surplus is None:
        return False
    return index - revision < init.raft_surplus


async def is_accepted_and_in_use(client: EtcdClient, keys: Keys) -> bool:
    """Return True if nodes are running on a log that results from the latest restore."""
    try:
        await require_not_restored(client, keys)
    except CorruptData:
        return False
    alive = await client.range(rpc.range_request(keys.alive, keys.alive_end))
    return bool(alive.kvs and await read_registry_id(client, keys))


async def accepted(client: EtcdClient, keys: Keys, init: Init, registry_id: str) -> Init:
    """Return ``init`` with a new registry id, and with the id and position of this etcd."""
    header = (await client.snapshot_of([rpc.get(keys.head)])).header
    index = await _raft_index(client, header.revision)
    init = replace(init, cluster_id=f"{client.cluster_id:x}", registry_id=registry_id)
    return await _with_position(client, keys, init, index)


def abandoned(init: Init, registry_id: str) -> Init:
    """Return the ``init`` of a log that the registry has left, which all nodes refuse."""
    return replace(init, cluster_id=_RESTORED, registry_id=registry_id)


async def read_registry_id(client: EtcdClient, keys: Keys) -> str | None:
    """Read the id that the registry got when a restore was accepted.

    Returns:
        The id, "" if no restore was ever accepted, or None if the log does not exist.
    """
    stored = await client.get(keys.init)
    return decoded(stored.value, Init, keys.init).registry_id if stored.exists else None


async def _raft_index(client: EtcdClient, revision: int) -> int:
    """Return a Raft index at which etcd had reached ``revision``, or ``_UNKNOWN_INDEX``."""
    try:
        header, index = await client.raft_index()
    except Invalid:  # etcd 3.6.0 to 3.6.11 report their status only to the role root.
        return _UNKNOWN_INDEX
    if header.revision < revision:
        raise TimedOut(f"The etcd at {client.endpoint} lags behind its cluster. Try again.")
    return index


async def _with_position(client: EtcdClient, keys: Keys, init: Init, index: int) -> Init:
    """Return ``init`` with etcd's current term, and with the Raft index minus the revision."""
    # Read the revision after the index, so that the recorded difference is never too large.
    header = (await client.snapshot_of([rpc.get(keys.head)])).header
    difference = None if index == _UNKNOWN_INDEX else index - header.revision
    return replace(init, raft_term=header.raft_term, raft_surplus=difference)
