"""Return a registry of diskless nodes to the state before a log entry that cannot be applied.

That state begins a new epoch, which becomes current in one transaction. The old epoch's keys stay
in etcd as a copy.
"""

import asyncio
import logging
from typing import Final

from msgspec.structs import replace

from waypost._consensus.core.entry import KIND_BATCH
from waypost._consensus.core.epoch import Epoch
from waypost._protocol.native.commands import decode_batch
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.failed_entry import FailedEntry, describe_loss
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.engine.etcd.layout import NO_MEMBER, ballot_in, keys_of
from waypost._server.engine.etcd.log_reader import LogContents, read
from waypost._server.engine.etcd.log_setup import open_epoch
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient

log = logging.getLogger("waypost.consensus.etcd")

_POLL_S: Final = 1.0
"""How often a recovery looks for running nodes. The lease of a crashed node lasts a few seconds."""


def log_loss(found: LogContents, failed: FailedEntry) -> None:
    """Log the writes that a recovery discards."""
    batches = _batches(found)
    discarded = [payload for index, payload in batches.items() if index >= failed.index]
    for line in describe_loss(discarded):
        log.error("%s", line)


async def discard_failed_entry(
    client: EtcdClient, root: str, cluster: str, epoch: Epoch, node: str, shut_out: tuple[str, ...]
) -> None:
    """Discard the first entry that cannot be applied and all later ones, if there is one.

    ``shut_out`` must name the failed write. Such a write cannot enter the log again, so options
    that remain from this recovery do not confirm the next one.
    """
    keys = keys_of(root, cluster, epoch)
    # Members with a data directory would not follow. They use 'waypost cluster recover'.
    if NO_MEMBER not in epoch.members.values():
        return

    while True:
        # A node whose version can apply the entry keeps writing, so read the log after this.
        alive = await client.range(rpc.range_request(keys.alive, keys.alive_end))
        found = await read(client, keys, None)
        if found is None:
            return
        failed = _failure_in(found)
        if failed is None:
            return

        names_other_write = bool(failed.names) and failed.names.isdisjoint(shut_out)
        if not shut_out or names_other_write:
            log_loss(found, failed)
            text = "Nothing was discarded, because --shut-out does not name the failed write."
            log.error(text, exc_info=failed.__cause__)
            raise failed

        if not alive.kvs:
            break
        log.warning("The recovery is waiting until all other nodes have stopped.")
        await asyncio.sleep(_POLL_S)

    log_loss(found, failed)
    state = _state_before(found, failed.index)
    new = replace(epoch, number=epoch.number + 1, first=failed.index, seal_ballot=ballot_in(epoch))
    await open_epoch(client, root, cluster, new, node, lambda: dump(state), is_member=True)
    log.warning(
        "Recovered the state before entry %d. The old log is in %s/.", new.first, keys.prefix
    )


def _failure_in(found: LogContents) -> FailedEntry | None:
    try:
        _state_before(found, found.init.s + found.position.version)
    except FailedEntry as failed:
        return failed
    return None


def _batches(found: LogContents) -> dict[int, bytes]:
    """Return the payloads of the batches that are not empty, by log index."""
    batches: dict[int, bytes] = {}
    for entry in found.entries:
        if entry.kind == KIND_BATCH and entry.payload:
            index = found.init.s + entry.version - 1
            batches[index] = entry.payload
    return batches


def _state_before(found: LogContents, end: int) -> Catalog:
    catalog = load(iter(found.chunks))
    for index, payload in _batches(found).items():
        if index < end:
            apply_entry(catalog, index, decode_batch(payload))
    return catalog
