"""Creating, finding and deleting the log of an epoch in etcd.

If several nodes start concurrently, a create-only transaction ensures that exactly one of them
creates the log. Every node, including the creator, reads the log back and validates it before
appending.

The *current* key under the etcd prefix names the registry's cluster and its newest epoch. In etcd's
responses and conditions, a creation revision of 0 means that the key does not exist.
"""

import asyncio
import hashlib
import logging
import re
import secrets
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from waypost._consensus.core.epoch import Epoch, decode_epoch, encode_epoch
from waypost._server.engine.etcd.layout import (
    CHUNK_BYTES,
    EMPTY_LOG_VERSION,
    FORMAT,
    NO_MEMBER,
    Current,
    Init,
    Keys,
    current_key,
    decoded,
    keys_of,
    new_ulid,
)
from waypost._server.engine.etcd.log_reader import (
    NO_LOCAL_COPY,
    LogContents,
    chunk_key,
    read,
    read_chunks,
)
from waypost._server.engine.etcd.preflight import check
from waypost._server.engine.etcd.restores import (
    accept_restore,
    loss_error,
    read_registry_id,
    require_not_restored,
    restore_error,
)
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient
from waypost.errors import CorruptData, Invalid, TimedOut, Unavailable, unsupported_format

log = logging.getLogger("waypost.consensus.etcd")

_ATTEMPTS: Final = 5
"""The maximum number of attempts for each setup step.

A step normally needs two attempts, one to write a key and one to read it back. The other attempts
allow for timeouts.
"""
_ENGINE: Final = "etcd"
_EPOCH_KEY: Final = re.compile(rb"[0-9a-f]{16}/[0-9a-f]{16}/")
"""The start of an epoch's keys after the prefix. Other keys may belong to a nested prefix."""


class State(msgspec.Struct, frozen=True):
    """The metadata of a registry state that has been uploaded to etcd in chunks."""

    ulid: str
    chunks: int
    digest: str
    bytes: int


async def create_registry(client: EtcdClient, root: str) -> bool:
    """Create an empty registry under the etcd prefix ``root``. Return False if there is one.

    The first node that starts then creates the registry's log.
    """
    key = current_key(root)
    cluster = secrets.token_hex(8)
    # An epoch needs a member, so add a placeholder with a random 32-bit id other than 0.
    nid = secrets.randbelow((1 << 32) - 1) + 1
    epoch = Epoch(
        lineage=int(cluster, 16), number=1, engine=_ENGINE, members={nid: NO_MEMBER}, first=1
    )
    value = _encode_current(cluster, epoch, has_log=False)

    for _ in range(_ATTEMPTS):
        try:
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
    prefix_end = prefix[:-1] + b"0"  # "0" is the character that follows "/".
    # Read the keys first. Otherwise, a registry that is being created could look like leftovers.
    stored = await client.range(rpc.range_request(prefix, prefix_end, keys_only=True))
    current_kv = (await client.range(rpc.range_request(key))).one
    if not current_kv.create_revision:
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
    await _require_never_created(client, keys, key, current_kv)
    return False


async def require_usable_prefix(client: EtcdClient, root: str, cluster: str) -> None:
    """Raise ``Invalid`` if the etcd prefix ``root`` belongs to anything except ``cluster``."""
    key = current_key(root)
    current_kv = (await client.range(rpc.range_request(key))).one
    try:
        _require_own_prefix(root, cluster, key, current_kv)
    except CorruptData as error:
        raise Invalid(error.message, field="etcd-prefix") from None


async def find_epoch(
    client: EtcdClient, root: str, *, may_create: bool, accept_restored: bool = False
) -> tuple[str, Epoch]:
    """Return the cluster id and newest epoch of the registry under the etcd prefix ``root``.

    A diskless node cannot distinguish its first start from a loss of etcd's data, so a missing
    registry is only created if ``may_create`` is True. If ``accept_restored`` is True, accept the
    data even if etcd was restored from a backup.

    Raises:
        Invalid: There is no registry, and ``may_create`` is False.
    """
    key = current_key(root)
    while True:
        current_kv = (await client.range(rpc.range_request(key))).one
        if current_kv.create_revision:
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

    current = decoded(current_kv.value, Current, key)
    if current.format != FORMAT:
        raise unsupported_format(f"The registry under {root} in etcd", current.format, FORMAT)

    epoch = decode_epoch(current.epoch)
    if accept_restored:
        await accept_restore(client, keys_of(root, current.cluster, epoch))
    return current.cluster, epoch


async def open_epoch(
    client: EtcdClient,
    root: str,
    cluster: str,
    epoch: Epoch,
    node: str,
    state: Callable[[], Iterable[bytes]],
    *,
    local_version: int = EMPTY_LOG_VERSION,
    chain: int = 0,
    is_member: bool = False,
    fingerprint: str = "",
) -> LogContents:
    """Create the log of an epoch if it does not exist, and read the part that this node is missing.

    Args:
        client: The etcd client.
        root: The etcd prefix of the registry.
        cluster: The registry's cluster id.
        epoch: The epoch whose log to open.
        node: This node's name.
        state: Returns this node's encoded registry state.
        local_version: The version of the head key that corresponds to this node's last entry. With
            ``EMPTY_LOG_VERSION``, the node is exactly at the start of the log and may create it.
        chain: The header checksum of the entry that precedes the log.
        is_member: Whether the node has its own copy of the data. Its state must then match the
            initial state in etcd. It skips the preflight check, which the cluster has already run.
        fingerprint: The fingerprint of the members' secret.

    Raises:
        CorruptData: The log in etcd belongs to another epoch, starts from a different state or was
            restored from a backup.
        Invalid: The prefix belongs to another registry, or etcd failed the preflight check.
        Unavailable: Another node must create the log first.
    """
    keys = keys_of(root, cluster, epoch)
    current = current_key(root)
    uploaded: State | None = None
    for _ in range(_ATTEMPTS):
        await require_not_restored(client, keys, version=local_version)
        contents = await read(client, keys, None, local_version=local_version)
        if contents is not None:
            if is_member and contents.init.registry_id:
                raise restore_error(client, "a node without a data directory has accepted the loss")
            _require_same_epoch(keys, contents.init, epoch)
            is_own_upload = uploaded is not None and uploaded.digest == contents.init.digest
            if is_member and local_version == EMPTY_LOG_VERSION and not is_own_upload:
                await _require_same_state(keys, contents.init, state())
            return contents

        # The log does not exist. Create it, and read it back in the next iteration.
        _require_initial_state(keys, local_version)
        current_kv = (await client.range(rpc.range_request(current))).one
        _require_own_prefix(root, cluster, current, current_kv)
        if not is_member:
            await _require_never_created(client, keys, current, current_kv)
            await check(client, root)

        uploaded = await upload(client, keys.chunk, in_chunks(state()))
        init = Init(
            format=FORMAT,
            s=epoch.first - 1,
            seal_ballot=epoch.seal_ballot,
            digest=uploaded.digest,
            ulid=uploaded.ulid,
            chunks=uploaded.chunks,
            cluster_id=f"{client.cluster_id:x}",
            uploader=node,
            chain=chain,
            fingerprint=fingerprint if is_member else "",
        )
        new_current = _encode_current(cluster, epoch, has_log=True)
        await _try_to_create_log(client, keys, init, current, new_current, current_kv.mod_revision)
    raise TimedOut(f"Timed out creating the log in etcd at {client.endpoint}. Try again.")


def _require_initial_state(keys: Keys, local_version: int) -> None:
    """Raise an error unless this node is at the start of the missing log, so it can create it."""
    if local_version > EMPTY_LOG_VERSION:
        raise loss_error(keys)  # This node has entries of the log, so etcd has lost data.
    if local_version == NO_LOCAL_COPY:
        raise Unavailable(
            f"The log under {keys.prefix} has not been created yet. This node will retry."
        )


async def _try_to_create_log(
    client: EtcdClient,
    keys: Keys,
    init: Init,
    current: bytes,
    new_current: bytes,
    current_revision: int,
) -> None:
    """Create the log and set the key ``current`` to ``new_current``, in one transaction.

    Nothing is written if the log exists, or if ``current`` has changed since ``current_revision``.
    """
    try:
        response = await client.txn(
            [
                rpc.created_at(keys.init, 0),
                rpc.created_at(keys.head, 0),
                rpc.modified_at(current, current_revision),
            ],
            [
                rpc.put(keys.init, msgspec.json.encode(init)),
                rpc.put(keys.head, b"init"),
                rpc.put(current, new_current),
            ],
        )
    except TimedOut:
        return  # The caller's next read shows whether the write succeeded.

    if not response.succeeded:
        # Another node was faster, so delete the chunks that this node has uploaded.
        prefix = keys.chunk + init.ulid.encode()
        await client.delete(prefix + b"/", prefix + b"0")  # "0" is the character that follows "/".


async def clear(client: EtcdClient, keys: Keys) -> None:
    """Delete the etcd data of an epoch that has ended and is no longer needed.

    Two keys are kept. The ``init`` key prevents the epoch from being created again, and the
    ``seal`` key lets nodes that were offline find the next epoch.
    """
    seal = (await client.range(rpc.range_request(keys.seal))).one
    assert seal.create_revision, "Only a sealed epoch may be deleted."
    # Delete the three key ranges around the two keys. "0" is the character that follows "/".
    prefix = keys.prefix.encode()
    await client.delete(prefix + b"/", keys.init)
    await client.delete(keys.init + b"\0", keys.seal)
    await client.delete(keys.seal + b"\0", prefix + b"0")


async def upload(client: EtcdClient, prefix: bytes, chunks: Iterable[bytes]) -> State:
    """Upload an encoded registry state under a new ULID, and verify it by reading it back."""
    ulid = new_ulid().decode()
    digest = hashlib.sha256()
    count = size = 0
    for chunk in chunks:
        await _put_with_retries(client, chunk_key(prefix, ulid, count), chunk)
        digest.update(chunk)
        count += 1
        size += len(chunk)

    await read_chunks(client, prefix, ulid, count, digest.hexdigest())
    return State(ulid, count, digest.hexdigest(), size)


async def _put_with_retries(client: EtcdClient, key: bytes, value: bytes) -> None:
    request = [rpc.put(key, value)]
    for attempt in range(_ATTEMPTS):
        try:
            await client.txn([], request)  # Retrying is safe, because the write is idempotent.
            return
        except TimedOut:
            if attempt == _ATTEMPTS - 1:
                raise


def in_chunks(chunks: Iterable[bytes]) -> Iterable[bytes]:
    """Regroup byte strings of any size into chunks of ``CHUNK_BYTES``."""
    rest = bytearray()
    for chunk in chunks:
        rest += chunk
        while len(rest) >= CHUNK_BYTES:
            yield bytes(rest[:CHUNK_BYTES])
            del rest[:CHUNK_BYTES]
    if rest:
        yield bytes(rest)


def _require_own_prefix(root: str, cluster: str, key: bytes, current_kv: rpc.KeyValue) -> None:
    """Raise ``Invalid`` if the current key exists and names another cluster."""
    if current_kv.create_revision and decoded(current_kv.value, Current, key).cluster != cluster:
        raise Invalid(
            f"The etcd prefix {root} is used by another registry. Choose another prefix with "
            "--etcd-prefix.",
            field="etcd-prefix",
        )


async def _require_never_created(
    client: EtcdClient, keys: Keys, key: bytes, current_kv: rpc.KeyValue
) -> None:
    """Raise ``CorruptData`` if the log that a diskless node is about to create was deleted."""
    if current_kv.create_revision and not decoded(current_kv.value, Current, key).has_log:
        return  # The registry is new, so no log is expected.
    # Check again, because another node may have created the log since this node found it missing.
    if await read_registry_id(client, keys) is None:
        raise loss_error(keys)


def _require_same_epoch(keys: Keys, init: Init, epoch: Epoch) -> None:
    """Raise an error if the stored log belongs to a different epoch."""
    if init.format != FORMAT:
        raise unsupported_format(f"The etcd log under {keys.prefix}", init.format, FORMAT)
    if init.s != epoch.first - 1 or init.seal_ballot != epoch.seal_ballot:
        raise CorruptData(
            f"The etcd log under {keys.prefix} continues from entry {init.s}, but this registry "
            f"continues from entry {epoch.first - 1}. They are different logs, so do not start "
            "this node."
        )


async def _require_same_state(keys: Keys, init: Init, state: Iterable[bytes]) -> None:
    """Raise ``CorruptData`` if ``state`` differs from the initial state in etcd."""
    digest = hashlib.sha256()
    for chunk in state:
        digest.update(chunk)
        await asyncio.sleep(0)
    if digest.hexdigest() != init.digest:
        raise CorruptData(
            f"The initial state under {keys.prefix} in etcd, uploaded by node {init.uploader!r}, "
            "has diverged from this node's state. Stop both nodes and compare their data."
        )


def _encode_current(cluster: str, epoch: Epoch, *, has_log: bool) -> bytes:
    """Encode the value of the current key."""
    return msgspec.json.encode(Current(FORMAT, cluster, encode_epoch(epoch), has_log))
