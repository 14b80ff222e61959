"""Create and find the registry under an etcd prefix.

A registry exists once the key ``<root>/current`` does. That key names the registry's cluster id and
its newest epoch. The first node that starts then creates the epoch's log (see ``log_setup``).
"""

import logging
import re
import secrets
from typing import Final

import msgspec

from waypost._base.protocol.versions import NEWEST
from waypost._consensus.core.epoch import Epoch, decode_epoch, encode_epoch
from waypost._server.engine.etcd.layout import (
    FORMAT,
    NO_MEMBER,
    Current,
    Keys,
    current_key,
    decoded,
    end_of,
    keys_of,
)
from waypost._server.engine.etcd.restores import loss_error, read_registry_id, require_not_restored
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost.errors import CorruptData, Invalid, TimedOut, unsupported_format

log = logging.getLogger("waypost.consensus.etcd")

# The maximum number of attempts for each setup step. A step normally needs two attempts, one to
# write a key and one to read it back. The other attempts allow for timeouts.
ATTEMPTS: Final = 5

# The start of an epoch's keys after the prefix. Other keys may belong to a nested prefix.
_EPOCH_KEY: Final = re.compile(rb"[0-9a-f]{16}/[0-9a-f]{16}/")


async def create_registry(client: EtcdClient, root: str) -> bool:
    """Create an empty registry under the etcd prefix ``root``. Return False if there is one."""
    key = current_key(root)
    cluster = secrets.token_hex(8)
    # An epoch needs a member, so add a placeholder with a random 32-bit id other than 0.
    nid = secrets.randbelow((1 << 32) - 1) + 1
    epoch = Epoch(
        lineage=int(cluster, 16), number=1, engine="etcd", members={nid: NO_MEMBER}, first=1
    )
    value = msgspec.json.encode(
        Current(FORMAT, cluster, encode_epoch(epoch), initial_version=NEWEST)
    )

    for _ in range(ATTEMPTS):
        try:
            # Write the key if it does not exist (revision 0), and read it otherwise.
            response = await client.txn(
                [rpc.created_at(key, 0)], [rpc.put(key, value)], [rpc.get(key)]
            )
        except TimedOut:
            continue  # The next attempt shows whether this one succeeded.
        # If the key exists with this value, an earlier attempt has created it despite its timeout.
        return response.succeeded or response.ranges[0].one.value == value
    raise TimedOut(f"Timed out creating the registry in etcd at {client.endpoint}. Try again.")


async def init_registry(client: EtcdClient, root: str) -> bool:
    """Create a registry like ``create_registry``, and check that nodes can use an existing one.

    Raises:
        CorruptData: The existing registry has another format, was restored or is incomplete.
    """
    key = current_key(root)
    prefix = f"{root.rstrip('/')}/".encode()
    # Read the keys first. Otherwise, a registry that is being created could look like leftovers.
    stored = await client.range(rpc.range_request(prefix, end_of(prefix), keys_only=True))
    current_kv = await read_current(client, root)
    if not current_kv.exists:
        if any(_EPOCH_KEY.match(kv.key, len(prefix)) for kv in stored.kvs):
            raise CorruptData(
                f"The etcd key {key.decode()} is missing, but other keys of a registry remain. "
                "Restore etcd from a backup. To start again with an empty registry, delete the "
                "whole prefix first."
            )
        return await create_registry(client, root)

    cluster, epoch = await find_epoch(client, root, may_create=False)
    keys = keys_of(root, cluster, epoch)
    await require_not_restored(client, keys)
    await require_log_not_lost(client, root, keys, current_kv)
    return False


async def require_usable_prefix(client: EtcdClient, root: str, cluster: str) -> None:
    """Raise ``Invalid`` if the etcd prefix ``root`` belongs to anything except ``cluster``."""
    current_kv = await read_current(client, root)
    try:
        require_own_prefix(root, cluster, current_kv)
    except CorruptData as error:
        raise Invalid(error.message, field="etcd-prefix") from None


async def find_epoch(client: EtcdClient, root: str, *, may_create: bool) -> tuple[str, Epoch]:
    """Return the cluster id and newest epoch of the registry under the etcd prefix ``root``.

    A diskless node cannot distinguish its first start from a loss of etcd's data, so a missing
    registry is only created if ``may_create`` is True.

    Raises:
        Invalid: There is no registry, and ``may_create`` is False.
    """
    while True:
        current_kv = await read_current(client, root)
        if current_kv.exists:
            break
        if not may_create:
            raise Invalid(
                f"The etcd at {client.endpoint} has no registry under {root}. If you expected "
                "one, check --etcd and --etcd-prefix, or restore etcd from a backup. To create a "
                "new, empty registry, run 'waypost cluster init' with the same etcd options.",
                field="etcd-prefix",
            )
        if await create_registry(client, root):
            log.warning(
                "Created a new, empty registry, because the etcd at %s had none under %s. If you "
                "expected existing data, stop this node, and check --etcd and --etcd-prefix or "
                "restore etcd from a backup.",
                client.endpoint,
                root,
            )

    current = _decode_current(root, current_kv)
    if current.format != FORMAT:
        raise unsupported_format(f"The registry under {root} in etcd", current.format, FORMAT)

    return current.cluster, decode_epoch(current.epoch)


async def read_current(client: EtcdClient, root: str) -> rpc.KeyValue:
    """Read the key ``current``, which may not exist."""
    return await client.get(current_key(root))


async def read_initial_version(client: EtcdClient, root: str) -> int:
    """Return the cluster version that the first node may give to an existing registry."""
    current = _decode_current(root, await read_current(client, root))
    return min(current.initial_version, NEWEST)


def encode_current(cluster: str, epoch: Epoch) -> bytes:
    """Encode the value of the key ``current`` for an epoch that has a log."""
    return msgspec.json.encode(Current(FORMAT, cluster, encode_epoch(epoch), has_log=True))


def _decode_current(root: str, current_kv: rpc.KeyValue) -> Current:
    return decoded(current_kv.value, Current, current_key(root))


def require_own_prefix(root: str, cluster: str, current_kv: rpc.KeyValue) -> None:
    """Raise ``Invalid`` if the key ``current`` exists and names another cluster."""
    if current_kv.exists and _decode_current(root, current_kv).cluster != cluster:
        raise Invalid(
            f"The etcd prefix {root} is used by another registry. Choose another prefix with "
            "--etcd-prefix.",
            field="etcd-prefix",
        )


async def require_log_not_lost(
    client: EtcdClient, root: str, keys: Keys, current_kv: rpc.KeyValue
) -> None:
    """Raise ``CorruptData`` if the log is missing although the registry is not new."""
    if current_kv.exists and not _decode_current(root, current_kv).has_log:
        return  # The registry is new, so no log is expected.

    # Read the log's init key now, because another node may just have created the log.
    has_log = await read_registry_id(client, keys) is not None
    if not has_log:
        raise loss_error(keys)
