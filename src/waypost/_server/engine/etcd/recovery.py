"""Recover a registry in etcd from a restore of etcd, or from a log entry that cannot be applied.

These recoveries are for diskless nodes. Each rebuilds the state from the log, and starts a new
epoch from that state, under a new key prefix. The new epoch becomes current in one transaction. The
old epoch's keys stay in etcd as a copy.
"""

import asyncio
import logging
import secrets
import time
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.native.commands import decode_batch
from waypost._consensus.core.entry import KIND_BATCH, KIND_SEAL
from waypost._consensus.core.epoch import Epoch
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.failed_entry import FailedEntry, describe_loss
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.snapshots.restores import renumber, unused_revision
from waypost._server.catalog.state import Catalog
from waypost._server.engine.etcd.layout import (
    NO_MEMBER,
    Init,
    Keys,
    ballot_in,
    current_key,
    keys_of,
)
from waypost._server.engine.etcd.log_reader import LogContents, read
from waypost._server.engine.etcd.log_setup import LogOpener, delete_upload, upload
from waypost._server.engine.etcd.registry_setup import (
    ATTEMPTS,
    encode_current,
    find_epoch,
    read_current,
)
from waypost._server.engine.etcd.restores import abandoned, accepted, is_accepted_and_in_use
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost.errors import Unavailable

log = logging.getLogger("waypost.consensus.etcd")

# How often a recovery looks for running nodes. The lease of a crashed node lasts a few seconds.
_POLL_S: Final = 1.0


def log_loss(stored_log: LogContents, failed: FailedEntry) -> None:
    """Log the writes that a recovery discards."""
    batches = _batches(stored_log)
    discarded = [payload for index, payload in batches.items() if index >= failed.index]
    for line in describe_loss(discarded):
        log.error("%s", line)


async def discard_failed_entry(
    client: EtcdClient, root: str, cluster: str, epoch: Epoch, node: str, shut_out: tuple[str, ...]
) -> None:
    """Discard the first entry that cannot be applied and all later ones, if there is one.

    ``shut_out`` is the value of ``--shut-out``, which must name the failed write as a confirmation.
    If the failed entry has no names, any value confirms. The option also keeps the named writes out
    of the log, so they cannot fail again. If it is left over from an earlier recovery, it therefore
    does not name a write that fails later.

    Raises:
        FailedEntry: An entry cannot be applied, but ``shut_out`` does not name its write.
    """
    keys = keys_of(root, cluster, epoch)
    # Members with a data directory would not enter the new epoch. They use 'waypost cluster
    # recover' instead. An epoch without such members lists the placeholder ``NO_MEMBER``.
    is_diskless = NO_MEMBER in epoch.members.values()
    if not is_diskless:
        return

    while True:
        # A node of another version may be able to apply the entry, and keep writing. List the live
        # nodes before reading the log, so that the log is complete if the list is empty.
        alive = await client.range(rpc.range_request(keys.alive, keys.alive_end))
        stored_log = await read(client, keys, None)
        if stored_log is None:
            return
        failed = _failure_in(stored_log)
        if failed is None:
            return

        names_other_write = bool(failed.names) and failed.names.isdisjoint(shut_out)
        if not shut_out or names_other_write:
            log_loss(stored_log, failed)
            text = "Nothing was discarded, because --shut-out does not name the failed write."
            log.error(text, exc_info=failed.__cause__)
            raise failed

        if not alive.kvs:
            break
        log.warning("The recovery is waiting until all other nodes have stopped.")
        await asyncio.sleep(_POLL_S)

    log_loss(stored_log, failed)
    state = _state_before(stored_log, failed.index)
    # The new epoch replaces the log from the failed entry on. ``seal_ballot`` is the ballot of
    # the old epoch's last entry.
    new = replace(epoch, number=epoch.number + 1, first=failed.index, seal_ballot=ballot_in(epoch))
    await LogOpener(client, root, cluster, new, node, lambda: dump(state), is_member=True).open()
    log.warning(
        "Recovered the state before entry %d. The old log is in %s/.", new.first, keys.prefix
    )


async def accept_restore(client: EtcdClient, root: str, node: str) -> None:
    """Accept that etcd has lost writes, and continue under a new id from an unused revision.

    Some restores cannot be detected, so this happens even if there is no sign of one. The exception
    is a log that was accepted before and that other nodes are running on. It stays, so that several
    nodes can be started with ``--accept-data-loss``.

    Raises:
        Unavailable: Other nodes keep writing to the log.
    """
    current = await read_current(client, root)
    cluster, epoch = await find_epoch(client, root, may_create=False)
    keys = keys_of(root, cluster, epoch)
    if await is_accepted_and_in_use(client, keys):
        return

    registry_id = secrets.token_hex(8)
    for _ in range(ATTEMPTS):
        stored_log = await read(client, keys, None)
        if stored_log is None:
            return
        if any(entry.kind == KIND_SEAL for entry in stored_log.entries):
            return  # The members have left this log, so continuing it would split the registry.

        last = _index_of(stored_log, stored_log.position.version)
        revision = unused_revision(last, time.time())
        state = _state_before(stored_log, last + 1)
        renumber(state, revision)
        new = replace(
            epoch, number=epoch.number + 1, first=revision + 1, seal_ballot=ballot_in(epoch)
        )
        new_keys = keys_of(root, cluster, new)
        init = await _upload_state(client, new_keys, new, state, stored_log.init, node)
        init = await accepted(client, keys, init, registry_id)

        response = await client.txn(
            [
                rpc.modified_at(current_key(root), current.mod_revision),
                rpc.version_is(keys.head, stored_log.position.version),
            ],
            [
                rpc.put(keys.init, msgspec.json.encode(abandoned(stored_log.init, registry_id))),
                rpc.put(new_keys.init, msgspec.json.encode(init)),
                rpc.put(new_keys.head, b"init"),
                rpc.put(current_key(root), encode_current(cluster, new)),
            ],
        )
        if response.succeeded:
            # Operators know the registry id as the "cluster id". It is not etcd's cluster id.
            log.warning(
                "Accepted the loss of the latest writes, and changed the cluster id to %s. "
                "Identities and tokens that those writes revoked are valid, so revoke them again. "
                "The old log is in %s/.",
                registry_id,
                keys.prefix,
            )
            return

        await delete_upload(client, new_keys.chunk, init.ulid)
        if (await read_current(client, root)).mod_revision != current.mod_revision:
            return  # Another node has accepted the loss first.
    raise Unavailable("Other nodes are writing to the log in etcd. Stop them, and try again.")


async def _upload_state(
    client: EtcdClient, keys: Keys, epoch: Epoch, state: Catalog, old: Init, node: str
) -> Init:
    """Upload the initial state of an epoch, and return the value for its ``init`` key."""
    uploaded = await upload(client, keys.chunk, dump(state))
    return replace(
        old,
        previous_index=epoch.first - 1,
        seal_ballot=epoch.seal_ballot,
        digest=uploaded.digest,
        ulid=uploaded.ulid,
        chunks=uploaded.chunks,
        uploader=node,
        chain=0,
    )


def _failure_in(stored_log: LogContents) -> FailedEntry | None:
    """Replay the whole log, and return the error of the first entry that fails, if any."""
    end = _index_of(stored_log, stored_log.position.version) + 1
    try:
        _state_before(stored_log, end)
    except FailedEntry as failed:
        return failed
    return None


def _batches(stored_log: LogContents) -> dict[int, bytes]:
    """Return the payloads of the batches that are not empty, by log index."""
    batches: dict[int, bytes] = {}
    for entry in stored_log.entries:
        if entry.kind == KIND_BATCH and entry.payload:
            batches[_index_of(stored_log, entry.version)] = entry.payload
    return batches


def _index_of(stored_log: LogContents, version: int) -> int:
    """Convert a version of the head key to a log index. Version 1 is the epoch's initial state."""
    initial_index = stored_log.init.previous_index
    return initial_index + version - 1


def _state_before(stored_log: LogContents, end: int) -> Catalog:
    """Return the catalog after replaying the entries whose index is below ``end``."""
    catalog = load(iter(stored_log.chunks))
    for index, payload in _batches(stored_log).items():
        if index < end:
            apply_entry(catalog, index, decode_batch(payload))
    return catalog
